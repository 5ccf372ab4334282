{{- if .Values.backup.enabled -}}
apiVersion: v1
kind: PersistentVolumeClaim
{{ include "prefixd.metadata" (list . "-backups") }}
  annotations: { helm.sh/resource-policy: keep }
spec: {{- include "prefixd.claim" .Values.backup.storage | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
{{ include "prefixd.metadata" (list . "-backup") }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels: {{- include "prefixd.labels" . | nindent 12 }}
        spec:
          {{- include "prefixd.jobPod" . | nindent 10 }}
          initContainers:
            # The file is named after the pod, so that every attempt writes a new one.
            - name: take
              {{- include "prefixd.image" (list $ $.Values.image) | nindent 14 }}
              args: [ctl, --admin, "{{ include "prefixd.name" $ }}-admin:9091", backup, "/backups/$(POD_NAME).pfbk"]
              env:
                - name: POD_NAME
                  valueFrom: { fieldRef: { fieldPath: metadata.name } }
                {{- include "prefixd.ctlVariables" . | nindent 16 }}
              {{- include "prefixd.smallContainer" . | nindent 14 }}
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: node-tls, mountPath: /secrets/node, readOnly: true }
          containers:
            # Deletes old backups, only after the new one was verified, and lists the others.
            - name: prune
              {{- include "prefixd.image" (list $ $.Values.toolsImage) | nindent 14 }}
              command: [sh, -ec, "cd /backups; find . -name '*.pfbk' -mtime +{{ .Values.backup.keepDays }} -exec rm {} +; ls -tr *.pfbk"]
              {{- include "prefixd.smallContainer" . | nindent 14 }}
              volumeMounts: [{ name: backups, mountPath: /backups }]
          volumes:
            - { name: backups, persistentVolumeClaim: { claimName: {{ include "prefixd.name" $ }}-backups } }
            {{- include "prefixd.tlsVolume" . | nindent 12 }}
{{- end }}
