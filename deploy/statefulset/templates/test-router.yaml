{{- if and (include "prefixd.hasTests" .) .Values.pools (not .Values.tls.requireClientCertificates) -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "prefixd.name" $ }}-test
  namespace: {{ quote .Release.Namespace }}
  annotations: { helm.sh/hook: test, helm.sh/hook-delete-policy: before-hook-creation }
spec:
  {{- include "prefixd.jobPod" . | nindent 2 }}
  containers:
    - name: test
      {{- include "prefixd.image" (list $ $.Values.toolsImage) | nindent 6 }}
      command:
        - sh
        - -c
        - | {{- .Files.Get "cache-hit.sh" | replace "$(" "$$(" | nindent 10 }}
      env:
        - { name: PROXY, value: "http{{ if .Values.tls.clientPortsSecret }}s{{ end }}://{{ include "prefixd.service" $ }}:8000" }
        - { name: POOLS, value: {{ keys .Values.pools | sortAlpha | join " " | quote }} }
        {{- if .Values.tenantTokensSecret }}
        - { name: KEY, valueFrom: { secretKeyRef: { name: {{ .Values.tenantTokensSecret }}, key: test-token } } }
        {{- else if .Values.engineKeySecret }}
        - { name: KEY, valueFrom: { secretKeyRef: { name: {{ .Values.engineKeySecret }}, key: key } } }
        {{- end }}
      {{- include "prefixd.smallContainer" . | nindent 6 }}
{{- end }}
