{{- $hasTls := not (empty .Values.tls.clientPortsSecret) }}
{{- $http := ternary "https" "http" $hasTls }}
{{- $grpc := ternary "https" "kubernetes.io/h2c" $hasTls -}}
# For gRPC clients, which get the addresses of all ready nodes and choose among them.
apiVersion: v1
kind: Service
{{ include "prefixd.metadata" (list . "-grpc") }}
spec:
  clusterIP: None
  selector: {{- include "prefixd.nodeLabels" . | nindent 4 }}
  ports:
    - { name: grpc, port: 9090, targetPort: grpc, appProtocol: {{ $grpc }} }
---
# One address for all ready nodes. Each connection stays with one node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "prefixd.service" . }}
  namespace: {{ quote .Release.Namespace }}
  {{- if and .Values.monitoring.serviceLabels (not .Values.monitoring.enabled) }}
  labels: {{- merge (dict) .Values.monitoring.serviceLabels (include "prefixd.labels" . | fromYaml) | toYaml | nindent 4 }}
  {{- else }}
  labels: {{- include "prefixd.labels" . | nindent 4 }}
  {{- end }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- range $field, $value := omit .Values.service "name" "extraPorts" "annotations" }}
  {{- if $value }}
  {{ $field }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  {{- with .Values.trafficDistribution }}
  trafficDistribution: {{ . }}
  {{- end }}
  selector: {{- include "prefixd.nodeLabels" . | nindent 4 }}
  ports:
    - { name: grpc, port: 9090, targetPort: grpc, appProtocol: {{ $grpc }} }
    {{- range .Values.service.extraPorts }}
    - {{ toJson . }}
    {{- end }}
{{- if include "prefixd.hasRouter" . }}
    - { name: proxy, port: 8000, targetPort: proxy, appProtocol: {{ $http }} }
    - { name: route, port: 8090, targetPort: route, appProtocol: {{ $http }} }
---
# For Envoy, which gets the addresses of all nodes and checks their health itself.
apiVersion: v1
kind: Service
{{ include "prefixd.metadata" (list . "-endpoint-picker") }}
spec:
  clusterIP: None
  selector: {{- include "prefixd.nodeLabels" . | nindent 4 }}
  ports:
    - { name: picker, port: 9002, targetPort: picker, appProtocol: kubernetes.io/h2c }
{{- end }}
---
# A DNS name for each pod, also for unready ones: for the other nodes and for Prometheus.
apiVersion: v1
kind: Service
{{ include "prefixd.metadata" (list . "-nodes") }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "prefixd.nodeLabels" . | nindent 4 }}
  ports:
    - { name: node, port: 9091, targetPort: node }
    - { name: http, port: 8080, targetPort: http, appProtocol: http }
---
# The node port of any ready node, for `prefixd ctl`.
apiVersion: v1
kind: Service
{{ include "prefixd.metadata" (list . "-admin") }}
spec:
  selector: {{- include "prefixd.nodeLabels" . | nindent 4 }}
  ports:
    - { name: node, port: 9091, targetPort: node }
{{- range $name, $pool := include "prefixd.pools" . | fromYaml }}
---
# The endpoint picker of one pool, for `endpointPickerRef` of an InferencePool.
apiVersion: v1
kind: Service
{{ include "prefixd.metadata" (list $ (print "-pool-" $name)) }}
spec:
  {{- with $.Values.trafficDistribution }}
  trafficDistribution: {{ . }}
  {{- end }}
  selector: {{- include "prefixd.nodeLabels" $ | nindent 4 }}
  ports:
    # The port has TLS, but Istio would speak HTTP/1.1 to the protocol `https`.
    - { name: picker, port: 9002, targetPort: {{ $pool.pickerPortName }}, appProtocol: kubernetes.io/h2c }
{{- if $pool.createInferencePool }}
---
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
{{ include "prefixd.metadata" (list $ (print "-" $name)) }}
spec:
  selector: { matchLabels: {{ toJson $pool.selector }} }
  targetPorts:
    {{- range $pool.ports }}
    - { number: {{ . }} }
    {{- end }}
  endpointPickerRef: { name: {{ include "prefixd.name" $ }}-pool-{{ $name }}, port: { number: 9002 }, failureMode: FailOpen }
{{- end }}
{{- end }}
