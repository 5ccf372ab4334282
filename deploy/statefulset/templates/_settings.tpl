{{/* The settings of the nodes that follow from the values, as YAML. docs/CONFIGURATION.md explains each. */}}
{{- define "prefixd.settings" -}}
{{- $engines := list }}
{{- $pickers := list }}
{{- $admission := list }}
{{- range $name, $pool := include "prefixd.pools" . | fromYaml }}
{{- $labels := list }}
{{- range $label, $value := $pool.selector }}
{{- $labels = append $labels (printf "%s=%s" $label $value) }}
{{- end }}
{{- $url := printf "pods://%s:%v?%s" $pool.namespace $pool.port (join "&" $labels) }}
{{- if $pool.inferencePool }}
{{- $url = printf "inferencepool://%s/%s" $pool.namespace $pool.inferencePool }}
{{- end }}
{{- $engines = append $engines (printf "%s=%s" $name $url) }}
{{- if $pool.admission }}
{{- $admission = append $admission $name }}
{{- end }}
{{- $pickers = append $pickers (printf "%s=0.0.0.0:%v" $name $pool.pickerPort) }}
{{- end -}}
PREFIXD_PEERS: {{ include "prefixd.peers" . }}
# A subdirectory, since the root of a new volume may contain lost+found.
PREFIXD_DATA_DIR: /data/prefixd
PREFIXD_LOG_FORMAT: json
PREFIXD_STOP_TIMEOUT: {{ .Values.stopTimeoutSeconds }}s
PREFIXD_PROXY_ADDR: 0.0.0.0:8000
PREFIXD_HTTP_ADDR: 0.0.0.0:8080
PREFIXD_ROUTE_ADDR: 0.0.0.0:8090
PREFIXD_ENDPOINT_PICKER_ADDR: 0.0.0.0:9002
PREFIXD_GRPC_ADDR: 0.0.0.0:9090
PREFIXD_NODE_ADDR: 0.0.0.0:9091
PREFIXD_GATEWAY_TENANT: {{ .Values.tenant | default .Release.Namespace | quote }}
{{- if $engines }}
# Only the pods of the pools get prompts, whatever is registered on the gRPC port.
PREFIXD_ENGINE_NETWORKS: none
PREFIXD_ENGINES: {{ join "," $engines | quote }}
PREFIXD_POOL_PICKER_ADDRS: {{ join "," $pickers | quote }}
{{- end }}
{{- with $admission }}
PREFIXD_ADMISSION: {{ join "," . | quote }}
{{- end }}
{{- if .Values.engineKeySecret }}
PREFIXD_ENGINE_KEY_FILE: /secrets/engine/key
{{- end }}
{{- if .Values.tenantTokensSecret }}
PREFIXD_TENANT_TOKEN_FILE: /secrets/tenants/tokens
{{- else }}
PREFIXD_INSECURE_GATEWAY_PORTS: true
{{- end }}
{{- if eq .Values.tls.nodes "none" }}
PREFIXD_INSECURE_DISABLE_AUTH: true
{{- else }}
PREFIXD_NODE_TLS_CERT_FILE: /secrets/node/tls.crt
PREFIXD_NODE_TLS_KEY_FILE: /secrets/node/tls.key
PREFIXD_NODE_TLS_CA_FILE: /secrets/node/ca.crt
{{- end }}
{{- if .Values.tls.clientPortsSecret }}
PREFIXD_TLS_CERT_FILE: /secrets/clients/tls.crt
PREFIXD_TLS_KEY_FILE: /secrets/clients/tls.key
{{- end }}
{{- if .Values.tls.requireClientCertificates }}
{{- $_ := required "tls.requireClientCertificates needs tls.clientPortsSecret" .Values.tls.clientPortsSecret }}
PREFIXD_TLS_CLIENT_CA_FILE: /secrets/clients/ca.crt
{{- end }}
PREFIXD_POLICY_SOURCE: {{ .Values.policies.source }}
{{- if eq .Values.policies.source "file" }}
PREFIXD_POLICY_FILE: /policy/policy.json
{{- end }}
{{- if .Values.policies.controller.namespace }}
{{- $_ := required "policies.controller needs a secret" .Values.policies.controller.secret }}
PREFIXD_INTERNAL_ADDR: 0.0.0.0:8081
PREFIXD_INTERNAL_TLS_CERT_FILE: /secrets/controller/tls.crt
PREFIXD_INTERNAL_TLS_KEY_FILE: /secrets/controller/tls.key
PREFIXD_POLICY_TOKEN_FILE: /secrets/controller/policy-tokens
PREFIXD_CONTROLLER_TOKEN_FILE: /secrets/controller/controller-tokens
{{- end }}
{{- end }}
