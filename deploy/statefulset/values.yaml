# With these defaults, the chart deploys the index alone. `pools`, `engineNetworks` or `gateway.provider` adds the router.

# No image is published yet: build it with deploy/Dockerfile. The default tag is the chart's appVersion.
image: { registry: "", repository: prefixd, tag: "", digest: "", pullPolicy: "" }
# Image with a shell, for the router's `helm test` and for deleting old backups.
toolsImage: { registry: "", repository: busybox, tag: 1.37.0, digest: "", pullPolicy: "" }
imagePullSecrets: []
# Shared with a parent chart. The registry replaces the registries of both images.
global: { imageRegistry: "", imagePullSecrets: [] }

# Objects are named after the release: RELEASE, or RELEASE-prefixd in a subchart. `nameOverride` gives RELEASE-NAME, and
# `fullnameOverride` replaces the whole name. Don't change them after the install: the volumes have this name too.
nameOverride: ""
fullnameOverride: ""

# The values from here to `engineKeySecret` apply only to the router.
#
# The engines, by the name of their pool. Each pool has one of `selector`, `inferencePool` and `urls`.
#   llama:
#     selector: { app: vllm-llama }   # labels of the pods
#     port: 8000                      # their HTTP port; default: 8000
#     ports: [8000, 8001]             # instead of `port`, if each pod has several engines or data-parallel ranks
#     namespace: inference            # default: that of the release
#     createInferencePool: true       # also create an InferencePool that names this release as its endpoint picker
#   qwen:
#     inferencePool: qwen             # take the labels and the ports from this InferencePool
#   lab:
#     urls: [http://gpu1:8000]        # engines anywhere; for their KV events, add a rule to networkPolicy.egress
# For separate prefill and decode, label the pods with prefixd.io/role or llm-d.ai/role, or write URLs as prefill=URL and
# decode=URL (docs/separate-prefill.md).
pools: {}
# Networks of engines that are in no pool and register through a sidecar, as CIDR or TENANT=CIDR (docs/secure-a-cluster.md).
engineNetworks: []

# The gateway that calls the endpoint picker: README.md, "Connect a gateway".
gateway:
  # istio, agentgateway, nginx, gke or envoy. With any of them, the endpoint picker needs no tenant token.
  provider: ""
  # Further namespaces and CIDR blocks from which the network policy admits calls of the endpoint picker.
  namespaces: []
  networks: []

# docs/queue-requests.md
admission:
  # Longest wait in the queue.
  timeoutSeconds: 540
  # Header with a request's priority. Set it only if your gateway keeps clients from sending it.
  priorityHeader: ""
  # Requests get status 429 when all engines have this many waiting requests; 0 for no limit.
  maxWaitingRequests: 0
# Paths that the proxy forwards besides the inference paths, such as /v1/files/** (docs/proxy-reference.md).
proxyPaths: []
# Pass on the fields with which clients can instruct an engine, such as kv_transfer_params (docs/secure-a-cluster.md).
trustClients: false
# One line of JSON for each request, on standard output (docs/inspect-requests.md).
accessLog: false
# Tenant of the pools' engines and of the gateways' requests. Default: the namespace of the release.
tenant: ""
# Secret whose entry `key` is the API key of the pools' engines, if they need one.
engineKeySecret: ""

logLevel: info
# Collector of traces, such as http://collector.monitoring:4317 (docs/collect-telemetry.md).
otlpEndpoint: ""
# Secret whose entry `tokens` has the keys that clients then need, with their rights, names and cache salts
# (docs/secure-a-cluster.md). Its entry `test-token` is the key for `helm test`: a key of the tenant `helm-test`, or
# with pools a key of their tenant.
tenantTokensSecret: ""

# Number of nodes. Lower it by two at a time, apart from other changes, and not below three: README.md,
# "Scale the nodes".
replicas: 3
# Upgrades even if a pod is down, and the rollout would stop writes while it replaces another pod.
allowQuorumLoss: false
# The index takes up to 40% of the memory limit (docs/size-a-cluster.md), so the memory request defaults to the limit.
# There is no CPU limit, since a throttled leader misses heartbeats.
resources:
  requests: { cpu: 500m }
  limits: { memory: 2Gi }
# Volume of each node. The default holds the snapshots and the log of the largest index that 8 GiB of memory
# allow. To change these values later: README.md, "Enlarge the volumes".
storage: { size: 20Gi, class: "" }
# Time for which a terminating pod still accepts requests, until every gateway has dropped its endpoint.
stopDelaySeconds: 15
# Time for which the router then lets the responses end that pass through its proxy or its endpoint picker.
stopTimeoutSeconds: 120
# Further settings of the nodes, as environment variables (docs/configuration.md).
# They override the values above.
#   PREFIXD_PROXY_TIMEOUT: 1h
settings: {}
# Further variables in the format of a container, for values from a Secret.
#   - { name: NAME, valueFrom: { secretKeyRef: { name: SECRET, key: KEY } } }
env: []

# The Service RELEASE, with the gRPC API, and with the router's proxy and POST /v1/route. Before you expose it, set
# tenantTokensSecret and tls.clientPortsSecret, and add the callers to networkPolicy.clients. gRPC clients inside the
# cluster use the headless Service RELEASE-grpc instead.
service:
  # Another name for this Service alone.
  name: ""
  # Further ports of the Service. Their targets are `http` (8080) and, with policies.controller, `internal` (8081).
  #   - { name: controller, port: 8081, targetPort: internal }
  extraPorts: []
  type: ClusterIP
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  externalTrafficPolicy: ""
  ipFamilyPolicy: ""
  ipFamilies: []
# Listen on IPv6 as well as IPv4. Clusters and Services with IPv6 need this. The engines' KV cache events then need
# other settings too (docs/supported-engines.md).
ipv6: false
clusterDomain: cluster.local
# Clients use the nodes of their own zone if there are any, and so don't notice a failure in another one. With "" they
# use all nodes.
trafficDistribution: PreferClose

# Nodes prefer different machines and zones. If true, a pod stays pending unless it gets a machine without another node.
requireSpread: false
# A `podAntiAffinity` replaces the chart's spreading. A `nodeAffinity` also applies to the jobs.
affinity: {}
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# Annotations of the StatefulSet.
annotations: {}
# The default name is the name of the StatefulSet.
serviceAccount: { create: true, name: "", annotations: {} }
# Fields that replace the defaults of all pods. runAsUser, runAsGroup and fsGroup are 65532, and may be any other id.
podSecurityContext: {}
# Leave these ids to OpenShift, and allow its DNS port. Helm detects OpenShift, unless it only renders the chart.
openShift: false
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
  # The certificate needs the names RELEASE-grpc and RELEASE-grpc.NAMESPACE.svc for clients, and
  # *.RELEASE-nodes.NAMESPACE.svc for `helm test`. That test and the commands in the pods also need the secret's ca.crt.
  clientPortsSecret: ""
  # If true, clients need a certificate of the CA in that secret's ca.crt.
  requireClientCertificates: false

networkPolicy:
  enabled: true
  # Namespaces whose pods may use the gRPC API and the router, besides the namespaces of the release and of its pools.
  clientNamespaces: []
  # Further clients, as peers of a NetworkPolicy:
  #   - namespaceSelector: {}            # all namespaces
  #   - ipBlock: { cidr: 10.1.0.0/16 }
  clients: []
  # Ports of the Kubernetes API server, before and after the translation of its Service.
  apiServerPorts: [443, 6443]
  # Further rules for outgoing connections, such as to engines that were added with `prefixd ctl engine add`.
  egress: []

policies:
  # Source of policies and quotas (docs/set-policies.md):
  #   push        `prefixd ctl policy set`, or an external controller
  #   file        `document` below
  #   kubernetes  the CachePolicy and CacheTenant resources of all namespaces
  source: push
  # A node doesn't start with an invalid document. Write evictionTTL with a unit, such as 1h.
  document: { version: 7 }
  # With the source kubernetes: install the definitions of the resources, unless the cluster has them from elsewhere.
  installDefinitions: true
  # An external controller (docs/secure-a-cluster.md, "Controller tokens"). It needs `secret`, `serviceAccount` or both.
  controller:
    # Opens port 8081 to the pods of this namespace that have all of `podLabels`.
    namespace: ""
    podLabels: {}
    # Secret with policy-tokens and controller-tokens, and with tls.crt and tls.key for the port.
    secret: ""
    # Service account in that namespace whose tokens are accepted. The nodes get a ClusterRole to create TokenReviews.
    serviceAccount: ""
    # If true, the port has no TLS, and the tokens are sent unencrypted. Required if there is no secret.
    plaintext: false

# A ServiceMonitor and alerts, for the Prometheus operator.
monitoring:
  enabled: false
  # Namespace of Prometheus, which may read the metrics.
  namespace: monitoring
  # Labels by which Prometheus selects the two objects.
  labels: {}
  # Labels of the Service RELEASE, for a ServiceMonitor of your own. They are left out if `enabled` is true, so that no
  # node is scraped twice.
  serviceLabels: {}
  # Every node reports the whole index in inferencecache_index_entries. If true, Prometheus stores the nodes' series as
  # inferencecache_node_index_entries, and records their maximum under the original name, so that a sum is correct.
  countEntriesOnce: false

# Verified backups on a volume of their own. The nightly schedule protects policies, quotas and templates. Entries expire
# within their TTL, and producers report them again (docs/operate-a-cluster.md).
backup:
  enabled: false
  schedule: "17 3 * * *"
  keepDays: 14
  # Allow 20 bytes per backup for each entry of the index.
  storage: { size: 20Gi, class: "" }
