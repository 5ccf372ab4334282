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
    - port: http
      path: /metrics
      interval: 15s
      scrapeTimeout: 10s
      # A pod gets a new address with each restart, and would start new series.
      relabelings:
        - { action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
      {{- if .Values.monitoring.countEntriesOnce }}
      metricRelabelings:
        - action: replace
          sourceLabels: [__name__]
          regex: inferencecache_index_entries
          targetLabel: __name__
          replacement: inferencecache_node_index_entries
      {{- end }}
  sampleLimit: 60000
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "prefixd.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- $absent := printf "absent(prefixd_ready{namespace=%q,job=\"%s-nodes\"})" .Release.Namespace (include "prefixd.name" $) }}
  {{- $alerts := .Files.Get "alerts.yaml" | replace "job=\"prefixd-" (printf "job=\"%s-" (include "prefixd.name" $)) | replace "absent(prefixd_ready)" $absent | fromYaml }}
  groups:
    {{- range $alerts.groups }}
    - {{ toYaml . | indent 6 | trim }}
    {{- end }}
    {{- if .Values.monitoring.countEntriesOnce }}
    - name: prefixd-entries
      interval: 15s
      rules:
        - record: inferencecache_index_entries
          expr: max without (instance, pod) (inferencecache_node_index_entries{namespace="{{ .Release.Namespace }}", job="{{ include "prefixd.name" . }}-nodes"})
    {{- end }}
{{- end }}
