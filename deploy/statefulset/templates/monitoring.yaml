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
  {{- .Files.Get "alerts.yaml" | replace "job=\"prefixd-" (printf "job=\"%s-" (include "prefixd.name" $)) | nindent 2 }}
{{- end }}
