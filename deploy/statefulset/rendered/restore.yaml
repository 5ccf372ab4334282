# Rendered by `kubectl kustomize jobs/restore`, do not edit. Digests: sources c742fe6cb128ee3c, this file c800dc01ca3f64d3
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
  name: data-prefixd-0
  namespace: prefixd
spec:
  accessModes:
  - ReadWriteOncePod
  resources:
    requests:
      storage: 20Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  labels:
    app.kubernetes.io/component: restore
    app.kubernetes.io/name: prefixd
  name: prefixd-restore
  namespace: prefixd
spec:
  activeDeadlineSeconds: 3600
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/component: restore
        app.kubernetes.io/name: prefixd
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - restore
        - /backups/$(BACKUP_FILE)
        - --data-dir
        - /data/prefixd
        - --node-name
        - prefixd-0
        env:
        - name: BACKUP_FILE
          valueFrom:
            configMapKeyRef:
              key: file
              name: prefixd-restore
        image: registry.example.com/prefixd:0.1.0
        name: restore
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
        - mountPath: /backups
          name: backups
          readOnly: true
        - mountPath: /data
          name: data
      enableServiceLinks: false
      initContainers:
      - args:
        - backup
        - verify
        - /backups/$(BACKUP_FILE)
        env:
        - name: BACKUP_FILE
          valueFrom:
            configMapKeyRef:
              key: file
              name: prefixd-restore
        image: registry.example.com/prefixd:0.1.0
        name: verify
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
        - mountPath: /backups
          name: backups
          readOnly: true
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
      - name: backups
        persistentVolumeClaim:
          claimName: prefixd-backups
          readOnly: true
      - name: data
        persistentVolumeClaim:
          claimName: data-prefixd-0
