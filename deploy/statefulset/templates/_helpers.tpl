{{/* The name of the StatefulSet, with which the names of all other objects begin. */}}
{{- define "prefixd.name" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride }}
{{- else if or .Values.nameOverride (not .Chart.IsRoot) }}
{{- .Release.Name }}-{{ .Values.nameOverride | default .Chart.Name }}
{{- else }}
{{- .Release.Name }}
{{- end }}
{{- end }}

{{/* The name of the Service with one address for all ready nodes. */}}
{{- define "prefixd.service" -}}
{{ .Values.service.name | default (include "prefixd.name" .) }}
{{- end }}

{{/* "true" if the values ask for the router, otherwise empty. */}}
{{- define "prefixd.hasRouter" -}}
{{- if or .Values.pools .Values.engineNetworks .Values.gateway.provider }}true{{ end }}
{{- end }}

{{/* "true" if the nodes may call the Kubernetes API server, otherwise empty. */}}
{{- define "prefixd.usesApiServer" -}}
{{- if or (include "prefixd.hasRouter" .) (eq .Values.policies.source "kubernetes") .Values.policies.controller.serviceAccount }}true{{ end }}
{{- end }}

{{/* "true" if Helm manages the release, or with `--api-versions helm.sh/test`. kubectl would run a test pod at once,
and could never update it. */}}
{{- define "prefixd.hasTests" -}}
{{- if or (lookup "v1" "ServiceAccount" .Release.Namespace "") (.Capabilities.APIVersions.Has "helm.sh/test") }}true{{ end }}
{{- end }}

{{/* The longest graceful shutdown of a node, in seconds. Only the router has long responses to finish. */}}
{{- define "prefixd.stopTimeout" -}}
{{ include "prefixd.hasRouter" . | empty | ternary 10 (int .Values.stopTimeoutSeconds) }}
{{- end }}

{{/* The address of one node's gRPC port. Takes the chart's context and the number of the node. */}}
{{- define "prefixd.nodeServer" -}}
{{- $ := first . }}
{{- $name := include "prefixd.name" $ }}
{{- printf "%s-%d.%s-nodes.%s.svc:9090" $name (last .) $name $.Release.Namespace }}
{{- end }}

{{/* "true" on OpenShift, otherwise empty. */}}
{{- define "prefixd.isOpenShift" -}}
{{- if or .Values.openShift (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}true{{ end }}
{{- end }}

{{/* The image fields of a container. Takes the chart's context and the values of the image. */}}
{{- define "prefixd.image" -}}
{{- $ := first . }}
{{- $image := last . }}
{{- $name := list ($.Values.global.imageRegistry | default $image.registry) $image.repository | compact | join "/" }}
{{- $tag := kindIs "float64" $image.tag | ternary (int64 $image.tag) $image.tag | default $.Chart.AppVersion -}}
image: "{{ $name }}:{{ $tag }}{{ with $image.digest }}@{{ . }}{{ end }}"
{{- with $image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* Labels that select the objects of a release. */}}
{{- define "prefixd.labels" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* Labels of the nodes' pods. */}}
{{- define "prefixd.nodeLabels" -}}
{{ include "prefixd.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* Metadata of an object in the release's namespace. Takes the chart's context and the end of the name. */}}
{{- define "prefixd.metadata" -}}
{{- $ := first . -}}
metadata:
  name: {{ include "prefixd.name" $ }}{{ last . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "prefixd.labels" $ | nindent 4 }}
{{- end }}

{{/* The pools with their defaults, as YAML. A Service refers to a pool's port by name, since the numbers can shift. */}}
{{- define "prefixd.pools" -}}
{{- range $number, $name := keys .Values.pools | sortAlpha }}
{{- $pool := get $.Values.pools $name }}
{{- $namespace := $pool.namespace | default $.Release.Namespace }}
{{- if ne (list $pool.selector $pool.inferencePool $pool.urls | compact | len) 1 }}
{{- fail (printf "pools.%s needs exactly one of selector, inferencePool and urls" $name) }}
{{- else if and (not $pool.selector) (or $pool.port $pool.ports $pool.createInferencePool) }}
{{- fail (printf "pools.%s: port, ports and createInferencePool need selector" $name) }}
{{- else if has $name (list "prefill" "decode" "both") }}
{{- fail (printf "pools.%s is named like a role: put the engines of both phases into one pool" $name) }}
{{- else if and $pool.port $pool.ports }}
{{- fail (printf "pools.%s has both port and ports" $name) }}
{{- else if and $pool.createInferencePool (ne $namespace $.Release.Namespace) }}
{{- fail (printf "pools.%s: an InferencePool must be in the namespace of its endpoint picker" $name) }}
{{- end }}
{{ $name | quote }}:
  namespace: {{ $namespace | quote }}
  ports: {{ $pool.ports | default (list ($pool.port | default 8000)) | toJson }}
  urls: {{ $pool.urls | default list | toJson }}
  inferencePool: {{ $pool.inferencePool | default "" | quote }}
  createInferencePool: {{ $pool.createInferencePool | default false }}
  pickerPort: {{ add 9100 $number }}
  pickerPortName: pool-{{ sha256sum $name | trunc 10 }}
  selector:
    {{- range $label, $value := $pool.selector }}
    {{ $label | quote }}: {{ kindIs "float64" $value | ternary (int64 $value) $value | toString | quote }}
    {{- end }}
{{- end }}
{{- end }}

{{/* All pods as NAME=HOST:PORT, separated by commas. */}}
{{- define "prefixd.members" -}}
{{- $name := include "prefixd.name" $ }}
{{- range $n := until (int .Values.replicas) }}
{{- if $n }},{{ end }}{{ $name }}-{{ $n }}={{ $name }}-{{ $n }}.{{ $name }}-nodes:9091
{{- end }}
{{- end }}

{{/* The founding members. Further pods join through them, so scaling beyond three restarts no pod. */}}
{{- define "prefixd.peers" -}}
{{- slice (include "prefixd.members" . | splitList ",") 0 (min 3 .Values.replicas | int) | join "," }}
{{- end }}

{{/* The names in the nodes' certificate, as a YAML list. */}}
{{- define "prefixd.nodeNames" -}}
- {{ include "prefixd.name" $ }}-admin
{{- range until 7 }}
- {{ include "prefixd.name" $ }}-{{ . }}.{{ include "prefixd.name" $ }}-nodes
{{- end }}
{{- end }}

{{/* Fields of every pod. */}}
{{- define "prefixd.pod" -}}
# Kubernetes would add variables for each Service, which prefixd could read as settings.
enableServiceLinks: false
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not (include "prefixd.isOpenShift" .) }}
{{- $context = merge $context (dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532) }}
{{- end }}
{{- range $field, $value := .Values.podSecurityContext }}
{{- $_ := set $context $field $value }}
{{- end }}
securityContext: {{ toJson $context }}
{{- with concat .Values.imagePullSecrets (.Values.global.imagePullSecrets | default list) }}
imagePullSecrets:
  {{- range . }}
  - {{ kindIs "string" . | ternary (dict "name" .) . | toJson }}
  {{- end }}
{{- end }}
{{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Spreads the nodes. Topology spread constraints would ignore every machine that has no zone label. */}}
{{- define "prefixd.antiAffinity" -}}
{{- $nodes := dict "matchLabels" (include "prefixd.nodeLabels" . | fromYaml) | toJson -}}
podAntiAffinity:
  {{- if .Values.requireSpread }}
  requiredDuringSchedulingIgnoredDuringExecution:
    - { topologyKey: kubernetes.io/hostname, labelSelector: {{ $nodes }} }
  {{- end }}
  preferredDuringSchedulingIgnoredDuringExecution:
    {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
    - { weight: 100, podAffinityTerm: { topologyKey: {{ . }}, labelSelector: {{ $nodes }} } }
    {{- end }}
{{- end }}

{{/* The name of the nodes' ServiceAccount. */}}
{{- define "prefixd.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (include "prefixd.name" .) }}
{{- end }}

{{/* The address on which the ports listen. On Linux, [::] accepts IPv4 too. */}}
{{- define "prefixd.host" -}}
{{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}
{{- end }}

{{/* Fields of a pod that runs once. */}}
{{- define "prefixd.jobPod" -}}
{{ include "prefixd.pod" . }}
restartPolicy: Never
automountServiceAccountToken: false
{{- with .Values.affinity.nodeAffinity }}
affinity: { nodeAffinity: {{ toJson . }} }
{{- end }}
{{- end }}

{{/* Fields of every container. */}}
{{- define "prefixd.container" -}}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* Fields of a container that doesn't load the index. */}}
{{- define "prefixd.smallContainer" -}}
{{ include "prefixd.container" . }}
resources:
  requests: { cpu: 100m, memory: 128Mi }
  limits: { memory: 512Mi }
{{- end }}

{{/* The volume with the nodes' certificate, as an item of a list. It is empty without TLS. */}}
{{- define "prefixd.tlsVolume" -}}
- name: node-tls
  {{- if eq .Values.tls.nodes "none" }}
  emptyDir: {}
  {{- else }}
  secret: { secretName: {{ include "prefixd.name" $ }}-node-tls, defaultMode: 288 }
  {{- end }}
{{- end }}

{{/* Variables for `prefixd ctl`, as items of a list. */}}
{{- define "prefixd.ctlVariables" -}}
{{- if ne .Values.tls.nodes "none" -}}
- { name: PREFIXD_CTL_TLS_SERVER_NAME, value: {{ include "prefixd.name" $ }}-admin }
- { name: PREFIXD_CTL_TLS_CA, value: /secrets/node/ca.crt }
- { name: PREFIXD_CTL_TLS_CERT, value: /secrets/node/tls.crt }
- { name: PREFIXD_CTL_TLS_KEY, value: /secrets/node/tls.key }
{{- end }}
{{- end }}

{{/* The specification of a volume claim. Takes `size` and `class`. */}}
{{- define "prefixd.claim" -}}
accessModes: [ReadWriteOnce]
resources: { requests: { storage: {{ .size }} } }
{{- with .class }}
storageClassName: {{ . }}
{{- end }}
{{- end }}
