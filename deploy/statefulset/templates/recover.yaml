{{- with .Values.recover.node -}}
apiVersion: batch/v1
kind: Job
{{ include "prefixd.metadata" (list $ "-recover") }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "prefixd.labels" $ | nindent 8 }}
    spec:
      {{- include "prefixd.jobPod" $ | nindent 6 }}
      containers:
        - name: recover
          {{- include "prefixd.image" (list $ $.Values.image) | nindent 10 }}
          args:
            - recover
            - --data-dir=/data/prefixd
            - --lost={{ join "," $.Values.recover.lost | required "recover.lost must name the nodes whose disks are lost" }}
            {{- if $.Values.recover.confirm }}
            - --yes
            {{- end }}
          {{- if ne $.Values.tls.nodes "none" }}
          env:
            - { name: PREFIXD_NODE_TLS_CERT_FILE, value: /secrets/node/tls.crt }
            - { name: PREFIXD_NODE_TLS_KEY_FILE, value: /secrets/node/tls.key }
            - { name: PREFIXD_NODE_TLS_CA_FILE, value: /secrets/node/ca.crt }
          {{- end }}
          resources: {{- toYaml $.Values.resources | nindent 12 }}
          {{- include "prefixd.container" $ | nindent 10 }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: node-tls, mountPath: /secrets/node, readOnly: true }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-{{ . }} } }
        {{- include "prefixd.tlsVolume" $ | nindent 8 }}
{{- end }}
