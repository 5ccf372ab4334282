{{- define "prefixd.namespace" -}}
namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: {{ quote . }} } }
{{- end }}
{{- if .Values.networkPolicy.enabled }}
{{- $pools := include "prefixd.pools" . | fromYaml }}
{{- $namespaces := list .Release.Namespace }}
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
        - { port: 8000 }
        - { port: 8090 }
        - { port: 9002 }
        - { port: 9090 }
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
    # Prometheus only, since metrics contain the names of tenants and models.
    - ports: [{ port: 8080 }]
      from:
        - {{ include "prefixd.namespace" .Values.monitoring.namespace }}
    {{- with .Values.policies.controller.namespace }}
    - ports: [{ port: 8081 }]
      from:
        - {{ include "prefixd.namespace" . }}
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
        {{- range .Values.networkPolicy.apiServerPorts }}
        - { port: {{ . }} }
        {{- end }}
    {{- range $pools }}
    # All ports of a pool's pods, since each engine says on which ones it publishes its events.
    - to:
        - {{ include "prefixd.namespace" .namespace }}
          {{- with .selector }}
          podSelector: { matchLabels: {{ toJson . }} }
          {{- end }}
    {{- end }}
    {{- range .Values.networkPolicy.egress }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
