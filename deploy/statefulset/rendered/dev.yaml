# Rendered by `kubectl kustomize overlays/dev`, do not edit. Digests: sources c742fe6cb128ee3c, this file bee62116c2c6b07d
apiVersion: v1
kind: Namespace
metadata:
  labels:
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/enforce-version: latest
    pod-security.kubernetes.io/warn: restricted
  name: prefixd-dev
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd
  namespace: prefixd-dev
---
apiVersion: v1
data:
  PREFIXD_DATA_DIR: /data/prefixd
  PREFIXD_GRPC_ADDR: 0.0.0.0:9090
  PREFIXD_HTTP_ADDR: 0.0.0.0:8080
  PREFIXD_INSECURE_DISABLE_AUTH: "true"
  PREFIXD_INTERNAL_ADDR: 127.0.0.1:8081
  PREFIXD_LOG_FORMAT: json
  PREFIXD_LOG_LEVEL: info,prefixd=debug
  PREFIXD_NODE_ADDR: 0.0.0.0:9091
  PREFIXD_NODE_TLS_CA_FILE: ""
  PREFIXD_NODE_TLS_CERT_FILE: ""
  PREFIXD_NODE_TLS_KEY_FILE: ""
  PREFIXD_PEERS: prefixd-0=prefixd-0.prefixd-nodes:9091
  PREFIXD_STOP_TIMEOUT: 10s
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/part-of: prefixd
  name: prefixd-settings-f5k7f7m5f7
  namespace: prefixd-dev
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd
  namespace: prefixd-dev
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
  namespace: prefixd-dev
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
    app.kubernetes.io/part-of: prefixd
    prefixd-service: nodes
  name: prefixd-nodes
  namespace: prefixd-dev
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
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd
  namespace: prefixd-dev
spec:
  minReadySeconds: 0
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 1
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
        envFrom:
        - configMapRef:
            name: prefixd-settings-f5k7f7m5f7
        image: prefixd:0.1.0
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
            memory: 512Mi
          requests:
            cpu: 50m
            ephemeral-storage: 64Mi
            memory: 128Mi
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
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: node
            app.kubernetes.io/name: prefixd
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes: []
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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd
  namespace: prefixd-dev
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/name: prefixd
  unhealthyPodEvictionPolicy: AlwaysAllow
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/name: prefixd
    app.kubernetes.io/part-of: prefixd
  name: prefixd-egress
  namespace: prefixd-dev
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
    app.kubernetes.io/part-of: prefixd
  name: prefixd-grpc-port
  namespace: prefixd-dev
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
  namespace: prefixd-dev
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
  namespace: prefixd-dev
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
