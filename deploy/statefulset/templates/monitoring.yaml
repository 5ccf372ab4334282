{{- if .Values.monitoring.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "prefixd.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The Service that lists unready nodes too.
  selector:
    matchLabels: {{- include "prefixd.nodeLabels" . | nindent 6 }}
  endpoints:
    - { port: http, path: /metrics, interval: 15s, scrapeTimeout: 10s }
  sampleLimit: 60000
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "prefixd.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- $alerts := .Files.Get "alerts.yaml" | replace "job=\"prefixd-" (printf "job=\"%s-" (include "prefixd.name" $)) | fromYaml }}
  groups:
    {{- range $alerts.groups }}
    {{- if or (ne .name "prefixd-routing") (include "prefixd.hasRouter" $) }}
    - {{ toYaml . | indent 6 | trim }}
    {{- end }}
    {{- end }}
{{- end }}
