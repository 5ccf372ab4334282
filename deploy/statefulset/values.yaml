# Image, by digest if possible. Build it with deploy/Dockerfile.
image: prefixd:0.1.0
imagePullSecrets: []
# Image with a shell, for `helm test` and for deleting old backups.
toolsImage: busybox:1.37.0

# The engines, by the name of their pool. Each pool has either `selector` or `inferencePool`.
#   llama:
#     selector: { app: vllm-llama }   # labels of the pods
#     port: 8000                      # their HTTP port; default: 8000
#     namespace: inference            # default: that of the release
#     admission: true                 # new conversations wait until the caches have room (docs/ADMISSION.md)
#     createInferencePool: true       # also create an InferencePool that names this release as its endpoint picker
#   qwen:
#     inferencePool: qwen             # take the labels and the ports from this InferencePool
pools: {}

# Tenant of the pools' engines and of the gateways' requests. Default: the namespace of the release.
tenant: ""
# Secret whose entry `key` is the API key of the pools' engines, if they need one.
engineKeySecret: ""
# Secret whose entry `tokens` is a file of tenant tokens (docs/SECURITY.md), which clients then need. Its entry
# `test-token` is the one for `helm test`.
tenantTokensSecret: ""

# Number of nodes. To use fewer later, remove members first: README.md, "Scale the nodes".
replicas: 3
# If true, no node runs: for a restore or a recovery.
stopped: false
# The index takes up to 40% of the memory limit (docs/SIZING.md). There is no CPU limit, since a throttled leader
# misses heartbeats.
resources:
  requests: { cpu: 500m, memory: 1Gi }
  limits: { memory: 4Gi }
# Volume of each node. Kubernetes refuses to change these later: README.md, "Disk low".
storage: { size: 20Gi, class: "" }
# Time for which a stopping node lets responses of its proxy end.
stopTimeoutSeconds: 120
# Further settings of the nodes, as environment variables (docs/CONFIGURATION.md).
#   PREFIXD_LOG_LEVEL: debug
settings: {}
# Clients use the nodes of their own zone if there are any, and so don't notice a failure in another one. With "" they
# use all nodes.
trafficDistribution: PreferClose

# Nodes are spread over machines and zones. If true, a pod rather stays pending than share one with another.
requireSpread: false
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# Further volumes of the nodes, such as one for --tokenizer-models-dir.
volumes: []
volumeMounts: []

tls:
  # Source of the certificates for mutual TLS between the nodes. Whoever has one can change all data.
  #   helm          made at the first install, and kept by upgrades. Tools that only render the chart, such as
  #                 Argo CD, would make new ones each time: use one of the next two there.
  #   cert-manager  issued and renewed by cert-manager
  #   secret        your own, in the secret RELEASE-node-tls: README.md, "Rotate certificates"
  #   none          no TLS, for a service mesh
  nodes: helm
  # Secret with tls.crt and tls.key for the ports of clients. Without one only the endpoint picker has TLS.
  clientPortsSecret: ""
  # If true, clients need a certificate of the CA in that secret's ca.crt.
  requireClientCertificates: false

networkPolicy:
  enabled: true
  # Who may use the proxy, the endpoint picker and the gRPC API, besides all pods in the namespaces of the release and
  # of its pools. These are peers of a NetworkPolicy:
  #   - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: istio-system } }
  clients: []
  # Ports of the Kubernetes API server, before and after the translation of its Service.
  apiServerPorts: [443, 6443]
  # Further rules for outgoing connections, such as to a collector of traces, or to engines that are in no pool.
  egress: []

policies:
  # Source of policies and quotas (docs/POLICY.md):
  #   push        `prefixd ctl policy set`, or an external controller
  #   file        `document` below
  #   kubernetes  the CachePolicy and CacheTenant resources of all namespaces
  source: push
  # A node doesn't start with an invalid document. Durations are in nanoseconds.
  document: { version: 7 }
  # With the source kubernetes: install the definitions of the resources, unless the cluster has them from elsewhere.
  installDefinitions: true
  # Opens port 8081 to an external controller. The secret has tls.crt, tls.key, policy-tokens and controller-tokens.
  controller: { namespace: "", secret: "" }

# A ServiceMonitor and alerts, for the Prometheus operator.
monitoring:
  enabled: false
  # Namespace of Prometheus, which may read the metrics.
  namespace: monitoring
  # Labels by which Prometheus selects the two objects.
  labels: {}

# Verified backups on a volume of their own.
backup:
  enabled: false
  schedule: "17 3 * * *"
  keepDays: 14
  # A backup takes about 20 bytes for each entry of the index.
  storage: { size: 20Gi, class: "" }

# For the commands of the runbook only, never for `helm install` or `helm upgrade`.
restore: { file: "" }
recover: { node: "", lost: [], confirm: false }
