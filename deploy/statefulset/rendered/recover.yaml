# Rendered by `kubectl kustomize jobs/recover`, do not edit. Digests: sources c742fe6cb128ee3c, this file 69beb2070f2e29a4
apiVersion: batch/v1
kind: Job
metadata:
  labels:
    app.kubernetes.io/component: recover
    app.kubernetes.io/name: prefixd
  name: prefixd-recover
  namespace: prefixd
spec:
  activeDeadlineSeconds: 600
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/component: recover
        app.kubernetes.io/name: prefixd
        prefixd-access: operator
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - recover
        - --data-dir=/data/prefixd
        - --peers=prefixd-0=prefixd-0.prefixd-nodes:9091,prefixd-1=prefixd-1.prefixd-nodes:9091,prefixd-2=prefixd-2.prefixd-nodes:9091
        - --lost=prefixd-1,prefixd-2
        - --yes
        env:
        - name: PREFIXD_NODE_TLS_CERT_FILE
          value: /tls/node/tls.crt
        - name: PREFIXD_NODE_TLS_KEY_FILE
          value: /tls/node/tls.key
        - name: PREFIXD_NODE_TLS_CA_FILE
          value: /tls/node/ca.crt
        image: registry.example.com/prefixd:0.1.0
        name: recover
        resources:
          limits:
            ephemeral-storage: 64Mi
            memory: 4Gi
          requests:
            cpu: "1"
            ephemeral-storage: 16Mi
            memory: 2Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        volumeMounts:
        - mountPath: /data
          name: data
        - mountPath: /tls/node
          name: node-tls
          readOnly: true
      enableServiceLinks: false
      restartPolicy: Never
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: prefixd
      volumes:
      - name: node-tls
        secret:
          defaultMode: 288
          secretName: prefixd-node-tls
      - name: data
        persistentVolumeClaim:
          claimName: data-prefixd-0
