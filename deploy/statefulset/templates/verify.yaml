{{- with .Values.restore.file -}}
# Verifies a backup file before a restore deletes the volumes of the nodes.
apiVersion: batch/v1
kind: Job
{{ include "prefixd.metadata" (list $ "-verify") }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "prefixd.labels" $ | nindent 8 }}
    spec:
      {{- include "prefixd.jobPod" $ | nindent 6 }}
      containers:
        - name: verify
          {{- include "prefixd.image" (list $ $.Values.image) | nindent 10 }}
          args: [backup, verify, "/backups/{{ . }}"]
          {{- include "prefixd.smallContainer" $ | nindent 10 }}
          volumeMounts: [{ name: backups, mountPath: /backups, readOnly: true }]
      volumes:
        - { name: backups, persistentVolumeClaim: { claimName: {{ include "prefixd.name" $ }}-backups } }
{{- end }}
