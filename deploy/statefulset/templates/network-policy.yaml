{{- define "prefixd.namespace" -}}
namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: {{ quote . }} } }
{{- end }}
{{- /* The TCP port of a URL. */}}
{{- define "prefixd.urlPort" -}}
{{ regexFind ":[0-9]+$" (urlParse .).host | trimPrefix ":" | default (hasPrefix "https:" . | ternary 443 80) }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
{{- $pools := include "prefixd.pools" . | fromYaml }}
{{- $namespaces := prepend .Values.networkPolicy.clientNamespaces .Release.Namespace }}
{{- $hasRouter := include "prefixd.hasRouter" . }}
{{- range $pools }}
{{- $namespaces = append $namespaces .namespace }}
{{- end -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "prefixd.metadata" (list . "") }}
spec:
  podSelector:
    matchLabels: {{- include "prefixd.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # The other nodes, and the jobs of this release.
    - ports: [{ port: 9091 }]
      from:
        - podSelector:
            matchLabels: {{- include "prefixd.labels" . | nindent 14 }}
    # Clients and gateways.
    - ports:
        - { port: 9090 }
        {{- if $hasRouter }}
        - { port: 8000 }
        - { port: 8090 }
        - { port: 9002 }
        - { port: 9003 }
        {{- end }}
        {{- range $pools }}
        - { port: {{ .pickerPortName }} }
        {{- end }}
      from:
        {{- range uniq $namespaces }}
        - {{ include "prefixd.namespace" . }}
        {{- end }}
        {{- range .Values.networkPolicy.clients }}
        - {{ toJson . }}
        {{- end }}
    {{- if or .Values.gateway.namespaces .Values.gateway.networks }}
    # Gateways elsewhere reach only the endpoint picker.
    - ports:
        - { port: 9002 }
        - { port: 9003 }
        {{- range $pools }}
        - { port: {{ .pickerPortName }} }
        {{- end }}
      from:
        {{- range .Values.gateway.namespaces }}
        - {{ include "prefixd.namespace" . }}
        {{- end }}
        {{- range .Values.gateway.networks }}
        - ipBlock: { cidr: {{ quote . }} }
        {{- end }}
    {{- end }}
    {{- if eq .Values.gateway.provider "gke" }}
    # Google's health checks.
    - ports: [{ port: 9003 }]
      from: [{ ipBlock: { cidr: 35.191.0.0/16 } }, { ipBlock: { cidr: 130.211.0.0/22 } }]
    {{- end }}
    # Prometheus only, since metrics contain the names of tenants and models.
    - ports: [{ port: 8080 }]
      from:
        - {{ include "prefixd.namespace" .Values.monitoring.namespace }}
    {{- with .Values.policies.controller.namespace }}
    - ports: [{ port: 8081 }]
      from:
        - {{ include "prefixd.namespace" . }}
          {{- with $.Values.policies.controller.podLabels }}
          podSelector: { matchLabels: {{ toJson . }} }
          {{- end }}
    {{- end }}
  egress:
    - ports: [{ port: 9091 }]
      to:
        - podSelector:
            matchLabels: {{- include "prefixd.nodeLabels" . | nindent 14 }}
    # DNS and the API server, whose addresses differ between clusters.
    - ports:
        - { port: 53, protocol: UDP }
        - { port: 53, protocol: TCP }
        {{- if include "prefixd.isOpenShift" . }}
        - { port: 5353, protocol: UDP }
        - { port: 5353, protocol: TCP }
        {{- end }}
        {{- if include "prefixd.usesApiServer" . }}
        {{- range .Values.networkPolicy.apiServerPorts }}
        - { port: {{ . }} }
        {{- end }}
        {{- end }}
    {{- range $pools }}
    {{- if .urls }}
    # A network policy can't name a host, so these ports are open to all addresses.
    - ports:
        {{- range .urls }}
        - { port: {{ include "prefixd.urlPort" (regexReplaceAll "^[a-z]+=" . "") }} }
        {{- end }}
    {{- else }}
    # All ports of a pool's pods, since each engine says on which ones it publishes its events.
    - to:
        - {{ include "prefixd.namespace" .namespace }}
          {{- with .selector }}
          podSelector: { matchLabels: {{ toJson . }} }
          {{- end }}
    {{- end }}
    {{- end }}
    {{- range .Values.engineNetworks }}
    - to: [{ ipBlock: { cidr: {{ splitList "=" . | last | quote }} } }]
    {{- end }}
    {{- with .Values.otlpEndpoint }}
    - ports: [{ port: {{ include "prefixd.urlPort" . }} }]
    {{- end }}
    {{- range .Values.networkPolicy.egress }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
