{{/* The settings file, which the nodes reload. docs/configuration.md explains each setting. */}}
{{- define "prefixd.settingsFile" -}}
log_level = {{ quote .Values.logLevel }}
members = {{ include "prefixd.members" . | quote }}
{{- if include "prefixd.hasRouter" . }}
{{ include "prefixd.routerSettingsFile" . }}
{{- end }}
{{- end }}

{{/* The router's part of the settings file. */}}
{{- define "prefixd.routerSettingsFile" -}}
{{- $engines := list }}
{{- $pickers := list }}
{{- range $name, $pool := include "prefixd.pools" . | fromYaml }}
{{- $urls := $pool.urls }}
{{- if $pool.inferencePool }}
{{- $urls = list (printf "inferencepool://%s/%s" $pool.namespace $pool.inferencePool) }}
{{- else if $pool.selector }}
{{- $labels := list }}
{{- range $label, $value := $pool.selector }}
{{- $labels = append $labels (printf "%s=%s" $label $value) }}
{{- end }}
{{- range $pool.ports }}
{{- $urls = append $urls (printf "pods://%s:%v?%s" $pool.namespace . (join "&" $labels)) }}
{{- end }}
{{- end }}
{{- range $urls }}
{{- $hasRole := regexMatch "^[a-z]+=" . }}
{{- $engines = append $engines (print $name ($hasRole | ternary ":" "=") .) }}
{{- end }}
{{- $pickers = append $pickers (printf "%s=%s:%v" $name (include "prefixd.host" $) $pool.pickerPort) }}
{{- end -}}
engines = {{ join "," $engines | quote }}
{{- /* Not reloaded, but a container that restarts during a rollout needs the same pools here as in `engines`. */}}
pool_picker_addrs = {{ join "," $pickers | quote }}
admission_timeout = "{{ int .Values.admission.timeoutSeconds }}s"
priority_header = {{ quote .Values.admission.priorityHeader }}
max_waiting_requests = {{ int .Values.admission.maxWaitingRequests }}
{{- end }}

{{/* The router's settings that need a restart, as YAML. */}}
{{- define "prefixd.routerSettings" -}}
{{- $host := include "prefixd.host" . -}}
PREFIXD_PROXY_ADDR: "{{ $host }}:8000"
PREFIXD_ROUTE_ADDR: "{{ $host }}:8090"
PREFIXD_ENDPOINT_PICKER_ADDR: "{{ $host }}:9002"
PREFIXD_ENDPOINT_PICKER_HEALTH_ADDR: "{{ $host }}:9003"
PREFIXD_DEFAULT_TENANT: {{ .Values.tenant | default .Release.Namespace | quote }}
{{- if or .Values.pools .Values.engineNetworks }}
# By default only the engines of the pools get prompts, whatever is registered on the gRPC port.
PREFIXD_ENGINE_NETWORKS: {{ join "," .Values.engineNetworks | default "none" | quote }}
{{- end }}
{{- if .Values.accessLog }}
PREFIXD_ACCESS_LOG: "-"
{{- end }}
{{- with .Values.proxyPaths }}
PREFIXD_PROXY_PATHS: {{ join "," . | quote }}
{{- end }}
{{- if .Values.trustClients }}
PREFIXD_TRUST_CLIENTS: true
{{- end }}
{{- if .Values.engineKeySecret }}
PREFIXD_ENGINE_KEY_FILE: /secrets/engine/key
{{- end }}
{{- if .Values.tenantTokensSecret }}
{{- if .Values.gateway.provider }}
PREFIXD_INSECURE_ENDPOINT_PICKER: true
{{- end }}
{{- else }}
PREFIXD_INSECURE_ANONYMOUS_CLIENTS: true
{{- end }}
{{- end }}

{{/* The settings that need a restart, as YAML. They become environment variables, so a change replaces the pods. */}}
{{- define "prefixd.settings" -}}
{{- $host := include "prefixd.host" . -}}
PREFIXD_PEERS: {{ include "prefixd.peers" . }}
# A subdirectory, since the root of a new volume may contain lost+found.
PREFIXD_DATA_DIR: /data/prefixd
PREFIXD_LOG_FORMAT: json
PREFIXD_STOP_TIMEOUT: {{ include "prefixd.stopTimeout" . }}s
PREFIXD_HTTP_ADDR: "{{ $host }}:8080"
PREFIXD_GRPC_ADDR: "{{ $host }}:9090"
PREFIXD_NODE_ADDR: "{{ $host }}:9091"
{{- if include "prefixd.hasRouter" . }}
{{ include "prefixd.routerSettings" . }}
{{- end }}
{{- with .Values.otlpEndpoint }}
PREFIXD_OTLP_ENDPOINT: {{ quote . }}
{{- end }}
{{- if .Values.tenantTokensSecret }}
PREFIXD_TENANT_TOKEN_FILE: /secrets/tenants/tokens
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
{{- $controller := .Values.policies.controller }}
{{- if $controller.namespace }}
PREFIXD_INTERNAL_ADDR: "{{ $host }}:8081"
{{- if not $controller.plaintext }}
PREFIXD_INTERNAL_TLS_CERT_FILE: /secrets/controller/tls.crt
PREFIXD_INTERNAL_TLS_KEY_FILE: /secrets/controller/tls.key
{{- end }}
{{- if $controller.secret }}
PREFIXD_POLICY_TOKEN_FILE: /secrets/controller/policy-tokens
PREFIXD_CONTROLLER_TOKEN_FILE: /secrets/controller/controller-tokens
{{- end }}
{{- if $controller.serviceAccount }}
PREFIXD_TOKEN_REVIEW_URL: https://kubernetes.default.svc
PREFIXD_TOKEN_REVIEW_USERS: system:serviceaccount:{{ $controller.namespace }}:{{ $controller.serviceAccount }}
{{- end }}
{{- end }}
{{- end }}
