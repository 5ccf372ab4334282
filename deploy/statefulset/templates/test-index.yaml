{{- /* A container of the test. Takes the chart's context, the name, the number of a node, and a command with its flags. */}}
{{- define "prefixd.testStep" -}}
{{- $ := first . -}}
name: {{ index . 1 }}
{{ include "prefixd.image" (list $ $.Values.image) }}
args:
  {{- range last . }}
  - {{ . }}
  {{- end }}
  - --server={{ include "prefixd.nodeServer" (list $ (index . 2)) }}
  - --tenant=helm-test
  {{- if $.Values.tenantTokensSecret }}
  - --token-file=/secrets/token
  {{- end }}
  {{- if $.Values.tls.clientPortsSecret }}
  - --tls-ca=/secrets/ca.crt
  {{- end }}
env: [{ name: POD_UID, valueFrom: { fieldRef: { fieldPath: metadata.uid } } }]
{{ include "prefixd.smallContainer" $ }}
volumeMounts: [{ name: secrets, mountPath: /secrets, readOnly: true }]
{{- end }}
{{- if and (include "prefixd.hasTests" .) (not (or .Values.pools .Values.tls.requireClientCertificates)) }}
{{- /* The adapter differs in each run, so that a lookup can't match the entries of an earlier run. */}}
{{- $prefix := list "--adapter=$(POD_UID)" "--blocks=0a01,0a02" "--block-tokens=64" -}}
# Reports a prefix to the first node, looks it up on each node, and removes it. The image has no shell, so each step is
# a container.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "prefixd.name" $ }}-test
  namespace: {{ quote .Release.Namespace }}
  annotations: { helm.sh/hook: test, helm.sh/hook-delete-policy: before-hook-creation }
spec:
  {{- include "prefixd.jobPod" . | nindent 2 }}
  initContainers:
    - {{- include "prefixd.testStep" (list $ "report" 0 (concat (list "report" "--replica=helm-test") $prefix)) | nindent 6 }}
    {{- range $node := until (int .Values.replicas) }}
    {{- $lookup := concat (list "lookup" "--require-match") $prefix }}
    - {{- include "prefixd.testStep" (list $ (print "lookup-" $node) $node $lookup) | nindent 6 }}
    {{- end }}
  containers:
    - {{- include "prefixd.testStep" (list $ "clear" 0 (list "report" "--replica=helm-test" "--clear")) | nindent 6 }}
  volumes:
    - name: secrets
      {{- if or .Values.tenantTokensSecret .Values.tls.clientPortsSecret }}
      projected:
        defaultMode: 288
        sources:
          {{- with .Values.tenantTokensSecret }}
          - secret: { name: {{ . }}, items: [{ key: test-token, path: token }] }
          {{- end }}
          {{- with .Values.tls.clientPortsSecret }}
          - secret: { name: {{ . }}, items: [{ key: ca.crt, path: ca.crt }] }
          {{- end }}
      {{- else }}
      emptyDir: {}
      {{- end }}
{{- end }}
