{{/* Labels of all objects of a release. */}}
{{- define "prefixd.labels" -}}
app.kubernetes.io/name: prefixd
app.kubernetes.io/instance: {{ .Release.Name }}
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
  name: {{ $.Release.Name }}{{ last . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "prefixd.labels" $ | nindent 4 }}
{{- end }}

{{/* The pools with their defaults, as YAML. A Service refers to a pool's port by name, since the numbers can shift. */}}
{{- define "prefixd.pools" -}}
{{- range $number, $name := keys .Values.pools | sortAlpha }}
{{- $pool := get $.Values.pools $name }}
{{- $namespace := $pool.namespace | default $.Release.Namespace }}
{{- if eq (empty $pool.selector) (empty $pool.inferencePool) }}
{{- fail (printf "pools.%s needs either selector or inferencePool" $name) }}
{{- else if and $pool.inferencePool (or $pool.port $pool.createInferencePool) }}
{{- fail (printf "pools.%s: port and createInferencePool need selector, not inferencePool" $name) }}
{{- else if and $pool.createInferencePool (ne $namespace $.Release.Namespace) }}
{{- fail (printf "pools.%s: an InferencePool must be in the namespace of its endpoint picker" $name) }}
{{- end }}
{{ $name | quote }}:
  namespace: {{ $namespace | quote }}
  port: {{ $pool.port | default 8000 }}
  inferencePool: {{ $pool.inferencePool | default "" | quote }}
  createInferencePool: {{ $pool.createInferencePool | default false }}
  admission: {{ $pool.admission | default false }}
  pickerPort: {{ add 9100 $number }}
  pickerPortName: pool-{{ sha256sum $name | trunc 10 }}
  selector:
    {{- range $label, $value := $pool.selector }}
    {{ $label | quote }}: {{ kindIs "float64" $value | ternary (int64 $value) $value | toString | quote }}
    {{- end }}
{{- end }}
{{- end }}

{{/* The founding members. Further pods join through them, so scaling beyond three restarts no pod. */}}
{{- define "prefixd.peers" -}}
{{- $name := .Release.Name }}
{{- range $n := until (min 3 .Values.replicas | int) }}
{{- if $n }},{{ end }}{{ $name }}-{{ $n }}={{ $name }}-{{ $n }}.{{ $name }}-nodes:9091
{{- end }}
{{- end }}

{{/* The names in the nodes' certificate, as a YAML list. */}}
{{- define "prefixd.nodeNames" -}}
- {{ .Release.Name }}-admin
{{- range until 7 }}
- {{ $.Release.Name }}-{{ . }}.{{ $.Release.Name }}-nodes
{{- end }}
{{- end }}

{{/* Fields of every pod. */}}
{{- define "prefixd.pod" -}}
# Kubernetes would add variables for each Service, which prefixd could read as settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- range $field, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Fields of a pod that runs once. */}}
{{- define "prefixd.jobPod" -}}
{{ include "prefixd.pod" . }}
restartPolicy: Never
automountServiceAccountToken: false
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
  secret: { secretName: {{ .Release.Name }}-node-tls, defaultMode: 288 }
  {{- end }}
{{- end }}

{{/* Variables for `prefixd ctl`, as items of a list. */}}
{{- define "prefixd.ctlVariables" -}}
{{- if ne .Values.tls.nodes "none" -}}
- { name: PREFIXD_CTL_TLS_SERVER_NAME, value: {{ .Release.Name }}-admin }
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
