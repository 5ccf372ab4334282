# Replaces the server of cachebox-project/inference-cache. Install the chart in the namespace inference-cache-system.
# docs/replace-inference-cache.md has the steps, and lists the access that these values allow.

# The controller, the subscribers and the doctor call this Service.
service:
  name: inference-cache-server
  extraPorts:
    - { name: http, port: 8080, targetPort: http }
    - { name: snapshot, port: 8081, targetPort: internal }

# With a preference for its own zone, a subscriber that reconnects would return to the same node, even if that node is
# cut off from the others.
trafficDistribution: ""

# As on the pod of the old server, for a Prometheus without the operator.
podAnnotations:
  prometheus.io/scrape: "true"
  prometheus.io/path: /metrics
  prometheus.io/port: "8080"

settings:
  # The subscribers report each block only once, so a system prompt expires although the engines keep it.
  PREFIXD_MATCH_RULE: deepest-block
  # The subscribers report in every step of their engines. Queued reports share disk writes, but a crash can lose them.
  PREFIXD_DEFAULT_ACK: queued

policies:
  source: push
  # The controller sends service account tokens, and doesn't use TLS.
  controller:
    namespace: inference-cache-system
    podLabels: { app.kubernetes.io/name: inference-cache, app.kubernetes.io/component: controller }
    serviceAccount: inference-cache-controller-manager
    plaintext: true

# Subscribers run in the namespaces of the tenants, and have neither tokens nor TLS.
networkPolicy:
  clients:
    - namespaceSelector: {}

monitoring:
  # The ServiceMonitor of inference-cache selects these labels.
  serviceLabels: { app.kubernetes.io/name: inference-cache, app.kubernetes.io/component: server }
  # The remaining values take effect with `enabled: true`.
  labels: { prometheus: k8s, role: alert-rules }
  countEntriesOnce: true
