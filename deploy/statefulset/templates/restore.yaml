{{- with .Values.restore.file -}}
# The claim of the first node, which the StatefulSet will use.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ include "prefixd.name" $ }}-0
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "prefixd.nodeLabels" $ | nindent 4 }}
spec: {{- include "prefixd.claim" $.Values.storage | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
{{ include "prefixd.metadata" (list $ "-restore") }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "prefixd.labels" $ | nindent 8 }}
    spec:
      {{- include "prefixd.jobPod" $ | nindent 6 }}
      containers:
        - name: restore
          {{- include "prefixd.image" (list $ $.Values.image) | nindent 10 }}
          args: [restore, "/backups/{{ . }}", --data-dir=/data/prefixd, --node-name={{ include "prefixd.name" $ }}-0]
          resources: {{- toYaml $.Values.resources | nindent 12 }}
          {{- include "prefixd.container" $ | nindent 10 }}
          volumeMounts:
            - { name: backups, mountPath: /backups, readOnly: true }
            - { name: data, mountPath: /data }
      volumes:
        - { name: backups, persistentVolumeClaim: { claimName: {{ include "prefixd.name" $ }}-backups } }
        - { name: data, persistentVolumeClaim: { claimName: data-{{ include "prefixd.name" $ }}-0 } }
{{- end }}
