# Rendered by `kubectl kustomize overlays/gateway`, do not edit. Digests: sources c742fe6cb128ee3c, this file b1795dcda73b3287
apiVersion: v1
kind: Namespace
metadata:
  labels:
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/enforce-version: latest
    pod-security.kubernetes.io/warn: restricted
  name: prefixd
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd
  namespace: prefixd
---
apiVersion: v1
data:
  PREFIXD_DATA_DIR: /data/prefixd
  PREFIXD_ENDPOINT_PICKER_ADDR: 0.0.0.0:9002
  PREFIXD_ENDPOINT_PICKER_HEALTH_ADDR: 0.0.0.0:9003
  PREFIXD_GRPC_ADDR: 0.0.0.0:9090
  PREFIXD_HTTP_ADDR: 0.0.0.0:8080
  PREFIXD_INSECURE_GATEWAY_PORTS: "true"
  PREFIXD_INTERNAL_ADDR: 127.0.0.1:8081
  PREFIXD_LOG_FORMAT: json
  PREFIXD_NODE_ADDR: 0.0.0.0:9091
  PREFIXD_NODE_TLS_CA_FILE: /tls/node/ca.crt
  PREFIXD_NODE_TLS_CERT_FILE: /tls/node/tls.crt
  PREFIXD_NODE_TLS_KEY_FILE: /tls/node/tls.key
  PREFIXD_PEERS: prefixd-0=prefixd-0.prefixd-nodes:9091,prefixd-1=prefixd-1.prefixd-nodes:9091,prefixd-2=prefixd-2.prefixd-nodes:9091
  PREFIXD_STOP_TIMEOUT: 10s
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/part-of: prefixd
  name: prefixd-settings-65b4f7b84k
  namespace: prefixd
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd
  namespace: prefixd
spec:
  ports:
  - appProtocol: kubernetes.io/h2c
    name: grpc
    port: 9090
    protocol: TCP
    targetPort: grpc
  selector:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd-admin
  namespace: prefixd
spec:
  ports:
  - name: node
    port: 9091
    protocol: TCP
    targetPort: node
  selector:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
  name: prefixd-endpoint-picker
  namespace: prefixd
spec:
  ports:
  - appProtocol: https
    name: picker
    port: 9002
    protocol: TCP
    targetPort: picker
  - appProtocol: kubernetes.io/h2c
    name: picker-health
    port: 9003
    protocol: TCP
    targetPort: picker-health
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
    prefixd-service: nodes
  name: prefixd-nodes
  namespace: prefixd
spec:
  clusterIP: None
  ports:
  - name: node
    port: 9091
    protocol: TCP
    targetPort: node
  - appProtocol: http
    name: http
    port: 8080
    protocol: TCP
    targetPort: http
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/name: prefixd
  name: prefixd-backups
  namespace: prefixd
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 8Gi
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd
  namespace: prefixd
spec:
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 3
  revisionHistoryLimit: 5
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/name: prefixd
  serviceName: prefixd-nodes
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: prefixd
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/name: prefixd
        app.kubernetes.io/part-of: prefixd
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - serve
        - --node-name=$(POD_NAME)
        - --node-advertise-addr=$(POD_NAME).prefixd-nodes:9091
        env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: PREFIXD_ADMIN
          value: 127.0.0.1:9091
        - name: PREFIXD_CTL_TLS_SERVER_NAME
          value: $(POD_NAME).prefixd-nodes
        - name: PREFIXD_CTL_TLS_CA
          value: /tls/node/ca.crt
        - name: PREFIXD_CTL_TLS_CERT
          value: /tls/node/tls.crt
        - name: PREFIXD_CTL_TLS_KEY
          value: /tls/node/tls.key
        envFrom:
        - configMapRef:
            name: prefixd-settings-65b4f7b84k
        image: registry.example.com/prefixd:0.1.0
        lifecycle:
          preStop:
            sleep:
              seconds: 5
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 10
          timeoutSeconds: 5
        name: prefixd
        ports:
        - containerPort: 9002
          name: picker
          protocol: TCP
        - containerPort: 9003
          name: picker-health
          protocol: TCP
        - containerPort: 9090
          name: grpc
          protocol: TCP
        - containerPort: 8080
          name: http
          protocol: TCP
        - containerPort: 9091
          name: node
          protocol: TCP
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: http
          periodSeconds: 2
          timeoutSeconds: 2
        resources:
          limits:
            ephemeral-storage: 256Mi
            memory: 16Gi
          requests:
            cpu: "2"
            ephemeral-storage: 64Mi
            memory: 8Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 150
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 2
          timeoutSeconds: 2
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /data
          name: data
        - mountPath: /tls/node
          name: node-tls
          readOnly: true
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: prefixd
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: node
            app.kubernetes.io/name: prefixd
        maxSkew: 1
        minDomains: 3
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: node
            app.kubernetes.io/name: prefixd
        maxSkew: 1
        minDomains: 3
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: DoNotSchedule
      volumes:
      - name: node-tls
        secret:
          defaultMode: 288
          secretName: prefixd-node-tls
  updateStrategy:
    type: RollingUpdate
  volumeClaimTemplates:
  - metadata:
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/name: prefixd
        app.kubernetes.io/part-of: prefixd
      name: data
    spec:
      accessModes:
      - ReadWriteOncePod
      resources:
        requests:
          storage: 20Gi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/name: prefixd
  name: prefixd-backup
  namespace: prefixd
spec:
  concurrencyPolicy: Forbid
  failedJobsHistoryLimit: 3
  jobTemplate:
    metadata:
      labels:
        app.kubernetes.io/component: backup
        app.kubernetes.io/name: prefixd
    spec:
      activeDeadlineSeconds: 3600
      backoffLimit: 2
      template:
        metadata:
          labels:
            app.kubernetes.io/component: backup
            app.kubernetes.io/name: prefixd
            prefixd-access: operator
        spec:
          automountServiceAccountToken: false
          containers:
          - command:
            - find
            - /backups
            - -name
            - prefixd-backup-*.pfbk
            - -mtime
            - "+14"
            - -delete
            image: busybox:1.37.0
            name: prune
            resources:
              limits:
                ephemeral-storage: 64Mi
                memory: 512Mi
              requests:
                cpu: 100m
                ephemeral-storage: 16Mi
                memory: 128Mi
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
            volumeMounts:
            - mountPath: /backups
              name: backups
          enableServiceLinks: false
          initContainers:
          - args:
            - ctl
            - --admin
            - prefixd-admin:9091
            - backup
            - /backups/$(POD_NAME).pfbk
            env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: PREFIXD_CTL_TLS_CA
              value: /tls/operator/ca.crt
            - name: PREFIXD_CTL_TLS_CERT
              value: /tls/operator/tls.crt
            - name: PREFIXD_CTL_TLS_KEY
              value: /tls/operator/tls.key
            image: registry.example.com/prefixd:0.1.0
            name: take
            resources:
              limits:
                ephemeral-storage: 64Mi
                memory: 512Mi
              requests:
                cpu: 100m
                ephemeral-storage: 16Mi
                memory: 128Mi
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
            terminationMessagePolicy: FallbackToLogsOnError
            volumeMounts:
            - mountPath: /backups
              name: backups
            - mountPath: /tls/operator
              name: operator-tls
              readOnly: true
          - args:
            - backup
            - verify
            - /backups/$(POD_NAME).pfbk
            env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            image: registry.example.com/prefixd:0.1.0
            name: verify
            resources:
              limits:
                ephemeral-storage: 64Mi
                memory: 512Mi
              requests:
                cpu: 100m
                ephemeral-storage: 16Mi
                memory: 128Mi
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
            terminationMessagePolicy: FallbackToLogsOnError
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
          - name: operator-tls
            secret:
              defaultMode: 288
              secretName: prefixd-operator-tls
  schedule: 17 3 * * *
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 3
  timeZone: Etc/UTC
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd
  namespace: prefixd
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/name: prefixd
  unhealthyPodEvictionPolicy: AlwaysAllow
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  labels:
    app.kubernetes.io/name: prefixd
  name: prefixd
  namespace: prefixd
spec:
  groups:
  - name: prefixd-cluster
    rules:
    - alert: PrefixdNoLeader
      annotations:
        description: Writes fail with UNAVAILABLE. Lookups are still answered, from
          data that gets stale. No acknowledged write is lost.
        runbook: deploy/statefulset/README.md#no-leader
        summary: prefixd in {{ $labels.namespace }} has no leader
      expr: max by (namespace) (prefixd_raft_leader_known) == 0
      for: 1m
      labels:
        severity: critical
    - alert: PrefixdLeaderChurn
      annotations:
        description: Each change delays writes by up to two election timeouts. Usual
          causes are a slow disk, too little CPU, or packet loss.
        runbook: deploy/statefulset/README.md#leader-churn
        summary: prefixd in {{ $labels.namespace }} changed its leader {{ $value |
          humanize }} times in 15 minutes
      expr: max by (namespace) (increase(prefixd_raft_leader_changes_total[15m]))
        > 5
      for: 5m
      labels:
        severity: warning
    - alert: PrefixdQuorumMargin
      annotations:
        description: A node is down, unreachable or still catching up. Writes stop
          if another one fails.
        runbook: deploy/statefulset/README.md#quorum-margin
        summary: prefixd in {{ $labels.namespace }} can lose no further node
      expr: max by (namespace) (prefixd_raft_quorum_margin) < 1 and max by (namespace)
        (prefixd_raft_members{kind="voter"}) > 2
      for: 5m
      labels:
        severity: warning
    - alert: PrefixdDigestMismatch
      annotations:
        description: Their digests at the same log index differ. This is a bug or
          corrupted memory. The node is unready and gets no requests; the others continue.
        runbook: deploy/statefulset/README.md#digest-mismatch
        summary: The state of prefixd node {{ $labels.pod }} differs from its leader
      expr: prefixd_audit_mismatches_total > 0
      labels:
        severity: critical
    - alert: PrefixdMemberLags
      annotations:
        description: Above --max-lag (10,000) it becomes unready. A quorum can't use
          it until it has caught up.
        runbook: deploy/statefulset/README.md#member-lags
        summary: prefixd member {{ $labels.member }} in {{ $labels.namespace }} is
          {{ $value | humanize }} log entries behind
      expr: max by (namespace, member) (prefixd_raft_member_lag_entries) > 5000
      for: 5m
      labels:
        severity: warning
    - alert: PrefixdApplyLags
      annotations:
        description: Entries are committed faster than the node applies them, so its
          lookups return older data.
        runbook: deploy/statefulset/README.md#member-lags
        summary: prefixd node {{ $labels.pod }} is {{ $value | humanize }} committed
          entries behind in applying them
      expr: prefixd_raft_apply_lag_entries > 1000
      for: 5m
      labels:
        severity: warning
    - alert: PrefixdWritesFail
      annotations:
        description: 'unavailable: no leader, or no quorum in time. resource_exhausted:
          a queue is full, because engines report faster than the disks of a quorum
          can write.'
        runbook: deploy/statefulset/README.md#writes-fail
        summary: prefixd in {{ $labels.namespace }} rejects writes with {{ $labels.code
          }}
      expr: sum by (namespace, code) (rate(prefixd_ingest_failures_total[5m])) > 0
      for: 10m
      labels:
        severity: warning
  - name: prefixd-routing
    rules:
    - alert: PrefixdHitsFell
      annotations:
        description: Engines compute more of the prompts, so answers begin later.
        runbook: deploy/statefulset/README.md#hits-fell
        summary: Only {{ $value | humanizePercentage }} of the prompt tokens in {{
          $labels.namespace }} are cached, less than half of yesterday
      expr: sum by (namespace) (rate(prefixd_route_prompt_tokens_total{kind="cached"}[30m]))
        / sum by (namespace) (rate(prefixd_route_prompt_tokens_total{kind="asked"}[30m]))
        < 0.5 * sum by (namespace) (rate(prefixd_route_prompt_tokens_total{kind="cached"}[30m]
        offset 1d)) / sum by (namespace) (rate(prefixd_route_prompt_tokens_total{kind="asked"}[30m]
        offset 1d))
      for: 15m
      labels:
        severity: warning
    - alert: PrefixdRoutesBlindly
      annotations:
        description: The label reason of prefixd_route_requests_total says why, and
          prefixd ctl status says what to do.
        runbook: deploy/statefulset/README.md#routes-blindly
        summary: prefixd in {{ $labels.namespace }} refuses {{ $value | humanizePercentage
          }} of the requests, or routes them without their cache
      expr: sum by (namespace) (rate(prefixd_route_requests_total{reason!~"cached_prefix|load|stored_response|no_prompt"}[10m]))
        / sum by (namespace) (rate(prefixd_route_requests_total[10m])) > 0.25
      for: 10m
      labels:
        severity: warning
    - alert: PrefixdIndexFull
      annotations:
        description: It evicts blocks that engines still have, so hits are lost. Give
          the nodes more memory, or raise --max-index-bytes or --max-index-entries
          if one is set.
        runbook: deploy/statefulset/README.md#index-full
        summary: The index of prefixd in {{ $labels.namespace }} is full
      expr: sum by (namespace) (rate(inferencecache_index_evictions_total{reason="cap"}[10m]))
        > 0
      for: 15m
      labels:
        severity: warning
    - alert: PrefixdReportsStopped
      annotations:
        description: Hints end with the time to live of the entries. Requests are
          still answered, but with more prefill.
        runbook: deploy/statefulset/README.md#reports-stopped
        summary: No engine reports its cache to prefixd in {{ $labels.namespace }}
          any more
      expr: sum by (namespace) (rate(prefixd_ingest_updates_total[10m])) == 0 and
        sum by (namespace) (rate(prefixd_ingest_updates_total[10m] offset 30m)) >
        0
      for: 5m
      labels:
        severity: warning
  - name: prefixd-node
    rules:
    - alert: PrefixdNodeDown
      annotations:
        description: The process is down or starting, or port 8080 is blocked.
        runbook: deploy/statefulset/README.md#node-down-or-not-ready
        summary: Prometheus can't reach prefixd node {{ $labels.pod }}
      expr: up{job="prefixd-nodes"} == 0
      for: 5m
      labels:
        severity: warning
    - alert: PrefixdNodeNotReady
      annotations:
        description: It gets no requests from clients. GET /readyz on the node returns
          the reason.
        runbook: deploy/statefulset/README.md#node-down-or-not-ready
        summary: prefixd node {{ $labels.pod }} is running but not ready
      expr: prefixd_ready == 0
      for: 10m
      labels:
        severity: warning
    - alert: PrefixdSlowFsync
      annotations:
        description: Every write waits for fsync on a quorum. Above 100 ms heartbeats
          get late as well, and leadership changes.
        runbook: deploy/statefulset/README.md#slow-fsync
        summary: fsync takes {{ $value | humanizeDuration }} (p99) on prefixd node
          {{ $labels.pod }}
      expr: histogram_quantile(0.99, sum by (namespace, pod, le) (rate(prefixd_storage_fsync_seconds_bucket[5m])))
        > 0.1
      for: 10m
      labels:
        severity: warning
    - alert: PrefixdDiskStandsStill
      annotations:
        description: The disk is stalled. The node can neither vote nor store entries.
          The others continue, but writes stop if another disk stalls.
        runbook: deploy/statefulset/README.md#slow-fsync
        summary: A log write on prefixd node {{ $labels.pod }} has been pending for
          {{ $value | humanizeDuration }}
      expr: prefixd_storage_log_write_pending_seconds > 10
      labels:
        severity: warning
    - alert: PrefixdDiskShort
      annotations:
        description: It still answers lookups and can't lead. With two such nodes
          of three, all writes stop. It resumes by itself when there is space.
        runbook: deploy/statefulset/README.md#disk-low
        summary: 'prefixd node {{ $labels.pod }} rejects writes: disk space is below
          the reserve'
      expr: sum by (namespace, pod) (prefixd_storage_disk_condition{condition!="ok"})
        > 0
      for: 1m
      labels:
        severity: critical
    - alert: PrefixdDiskLow
      annotations:
        description: That is less than twice the reserve. Below the reserve it rejects
          writes.
        runbook: deploy/statefulset/README.md#disk-low
        summary: prefixd node {{ $labels.pod }} has {{ $value | humanize1024 }}B of
          disk space left
      expr: prefixd_storage_disk_free_bytes < 2 * prefixd_storage_disk_reserve_bytes
      for: 5m
      labels:
        severity: warning
    - alert: PrefixdDiskFills
      annotations:
        description: Projected from the last six hours. The log is purged after snapshots,
          so steady growth means a growing index or failing snapshots.
        runbook: deploy/statefulset/README.md#disk-low
        summary: The disk of prefixd node {{ $labels.pod }} will be full within a
          day
      expr: predict_linear(prefixd_storage_disk_free_bytes[6h], 86400) < 0
      for: 1h
      labels:
        severity: warning
    - alert: PrefixdSnapshotOld
      annotations:
        description: The log has grown by {{ $value | humanize }} times as much as
          calls for one. It fills the disk, and a restart replays all of it.
        runbook: deploy/statefulset/README.md#snapshot-old
        summary: A snapshot of prefixd node {{ $labels.pod }} is overdue
      expr: prefixd_storage_log_growth_ratio > 2
      for: 15m
      labels:
        severity: warning
    - alert: PrefixdSnapshotSetAside
      annotations:
        description: A snapshot on its disk failed verification. The node recovered
          without loss from an older one, its log or a peer. Replace the disk.
        runbook: deploy/statefulset/README.md#snapshot-set-aside
        summary: prefixd node {{ $labels.pod }} found a corrupted snapshot
      expr: prefixd_storage_snapshots_set_aside_total > 0
      labels:
        severity: warning
    - alert: PrefixdClockSkew
      annotations:
        description: Nothing expires early. If this node became the leader, cluster
          time would drift towards its clock by up to 1%. A positive value means its
          clock is ahead.
        runbook: deploy/statefulset/README.md#clock-skew
        summary: The clock of prefixd node {{ $labels.pod }} is {{ $value | humanize
          }} seconds off cluster time
      expr: abs(prefixd_clock_skew_seconds) > 5
      for: 5m
      labels:
        severity: warning
    - alert: PrefixdCertificateExpires
      annotations:
        description: It should have been renewed by now. After it expires new connections
          fail; between nodes this stops writes.
        runbook: deploy/statefulset/README.md#certificate-expires
        summary: The {{ $labels.port }} certificate of prefixd node {{ $labels.pod
          }} expires in {{ $value | humanizeDuration }}
      expr: prefixd_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
      for: 1h
      labels:
        severity: warning
    - alert: PrefixdCertificateEnds
      annotations:
        description: After it expires new connections fail; between nodes this stops
          writes.
        runbook: deploy/statefulset/README.md#certificate-expires
        summary: The {{ $labels.port }} certificate of prefixd node {{ $labels.pod
          }} expires in {{ $value | humanizeDuration }}
      expr: prefixd_tls_certificate_expiry_timestamp_seconds - time() < 2 * 86400
      labels:
        severity: critical
    - alert: PrefixdReloadFailed
      annotations:
        description: It keeps using the old content. Usual causes are a key that doesn't
          match its certificate, an expired certificate or an invalid file; the node's
          log has the reason.
        runbook: deploy/statefulset/README.md#certificate-expires
        summary: prefixd node {{ $labels.pod }} could not reload {{ $labels.file }}
      expr: increase(prefixd_file_reloads_total{result="error"}[15m]) > 0
      labels:
        severity: warning
  - name: prefixd-backup
    rules:
    - alert: PrefixdBackupOld
      annotations:
        description: Backups did not run, failed, or failed verification. Without
          kube-state-metrics this alert never fires.
        runbook: deploy/statefulset/README.md#backup-old
        summary: The last successful backup of prefixd in {{ $labels.namespace }}
          is {{ $value | humanizeDuration }} old
      expr: time() - max by (namespace, cronjob) (kube_cronjob_status_last_successful_time{cronjob="prefixd-backup"}
        or kube_cronjob_created{cronjob="prefixd-backup"}) > 129600
      for: 15m
      labels:
        severity: warning
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  labels:
    app.kubernetes.io/name: prefixd
  name: prefixd
  namespace: prefixd
spec:
  endpoints:
  - interval: 15s
    path: /metrics
    port: http
    scrapeTimeout: 10s
  sampleLimit: 60000
  selector:
    matchLabels:
      app.kubernetes.io/name: prefixd
      prefixd-service: nodes
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd-egress
  namespace: prefixd
spec:
  egress:
  - ports:
    - port: 9091
      protocol: TCP
    to:
    - podSelector:
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/name: prefixd
  - ports:
    - port: 53
      protocol: UDP
    - port: 53
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/name: prefixd
  policyTypes:
  - Egress
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/name: prefixd
  name: prefixd-endpoint-picker
  namespace: prefixd
spec:
  ingress:
  - from:
    - namespaceSelector: {}
      podSelector:
        matchLabels:
          prefixd-access: gateway
    ports:
    - port: 9002
      protocol: TCP
    - port: 9003
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/name: prefixd
  policyTypes:
  - Ingress
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd-grpc-port
  namespace: prefixd
spec:
  ingress:
  - from:
    - namespaceSelector: {}
      podSelector:
        matchLabels:
          prefixd-access: client
    ports:
    - port: 9090
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/name: prefixd
  policyTypes:
  - Ingress
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd-http-port
  namespace: prefixd
spec:
  ingress:
  - from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
    ports:
    - port: 8080
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/name: prefixd
  policyTypes:
  - Ingress
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd-node-port
  namespace: prefixd
spec:
  ingress:
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/component: node
          app.kubernetes.io/name: prefixd
    - podSelector:
        matchLabels:
          prefixd-access: operator
    ports:
    - port: 9091
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/name: prefixd
  policyTypes:
  - Ingress
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/name: prefixd
  name: prefixd-tokenize
  namespace: prefixd
spec:
  egress:
  - to:
    - namespaceSelector: {}
      podSelector:
        matchLabels:
          prefixd-access: client
  podSelector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/name: prefixd
  policyTypes:
  - Egress
