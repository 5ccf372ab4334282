# Envoy in front of two engines. prefixd picks the engine of each request (ext_proc); without it, requests go to the engines round-robin.
# run.sh replaces the names in capitals.
admin: { address: { socket_address: { address: 127.0.0.1, port_value: ADMIN_PORT } } }
static_resources:
  listeners:
  - name: openai
    address: { socket_address: { address: 127.0.0.1, port_value: LISTENER_PORT } }
    per_connection_buffer_limit_bytes: 10485760
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: openai
          # Only the picker may set these headers. It removes them too, but requests also pass while it is away.
          early_header_mutation_extensions:
          - name: envoy.http.early_header_mutation.header_mutation
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.http.early_header_mutation.header_mutation.v3.HeaderMutation
              mutations:
              - remove: x-gateway-destination-endpoint
              - remove: x-prefiller-host-port
              - remove: x-data-parallel-rank
              - remove: x-data-parallel-host-port
              - remove: x-encoder-hosts-ports
              - remove: x-kv-cache-source-host-port
              - remove: x-vllm-priority
              - remove: x-sgl-supernode-peer
              - remove: x-body-compressed
              - remove_on_match: { key_matcher: { prefix: x-override- } }
              - remove_on_match: { key_matcher: { prefix: x-prefixd- } }
          route_config:
            virtual_hosts:
            - name: engines
              domains: ["*"]
              # Tells the picker when its engine failed and another one answered.
              include_attempt_count_in_response: true
              routes:
              # Envoy would refuse a body that doesn't fit into its buffer, so the picker only gets the headers.
              - match:
                  prefix: "/"
                  headers: [{ name: content-length, range_match: { start: 10000000, end: 1000000000000 } }]
                typed_per_filter_config:
                  envoy.filters.http.ext_proc:
                    "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExtProcPerRoute
                    overrides: { processing_mode: { request_body_mode: NONE } }
                route: &engines
                  cluster: engines
                  timeout: 0s
                  # A request whose answer hasn't begun can be repeated on another engine.
                  retry_policy:
                    retry_on: connect-failure,refused-stream,reset-before-request,reset,gateway-error
                    num_retries: 3
                    retry_host_predicate:
                    - name: envoy.retry_host_predicates.previous_hosts
                      typed_config:
                        "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                    host_selection_retry_max_attempts: 5
              - match: { prefix: "/" }
                route: *engines
          http_filters:
          - name: envoy.filters.http.ext_proc
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor
              # The stream has no timeout, because it lasts until the response begins.
              grpc_service:
                envoy_grpc: { cluster_name: prefixd }
                # Asks another node if one has crashed. In full duplex the request would fail otherwise.
                retry_policy: { retry_on: "connect-failure,refused-stream,reset", num_retries: 5 }
              message_timeout: 1s
              # Without an answer, the load balancer of the cluster decides.
              failure_mode_allow: true
              # With SKIP for the headers, Envoy would choose the engine before the picker's answer.
              processing_mode: { request_header_mode: SEND, request_body_mode: BUFFERED, response_header_mode: SEND }
              # The picker reads no other headers, and its choice doesn't change the route. Both settings save time.
              forward_rules:
                allowed_headers:
                  patterns: [{ exact: ":path" }, { exact: authorization }, { exact: content-length },
                             { exact: ":status" }, { exact: content-type }, { exact: x-envoy-attempt-count }]
              route_cache_action: RETAIN
              metadata_options: { receiving_namespaces: { untyped: [envoy.lb, prefixd] } }
          - name: envoy.filters.http.router
            typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
  clusters:
  - name: engines
    type: STATIC
    connect_timeout: 1s
    # Closes a connection to a machine that has lost power after 10 s (TCP_USER_TIMEOUT), so that its request is repeated.
    upstream_bind_config: { socket_options: [{ level: 6, name: 18, int_value: 10000, state: STATE_PREBIND }] }
    upstream_connection_options: { tcp_keepalive: { keepalive_time: 5, keepalive_interval: 5 } }
    # By default only 3 requests may be repeated at a time, but all requests of an engine fail together.
    circuit_breakers: { thresholds: [{ max_retries: 10000, max_connections: 10000, max_pending_requests: 10000, max_requests: 10000 }] }
    load_balancing_policy:
      policies:
      - typed_extension_config:
          name: envoy.load_balancing_policies.override_host
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.override_host.v3.OverrideHost
            override_host_sources: [{ metadata: { key: envoy.lb, path: [{ key: x-gateway-destination-endpoint }] } }]
            fallback_policy:
              policies:
              - typed_extension_config:
                  name: envoy.load_balancing_policies.round_robin
                  typed_config: { "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.round_robin.v3.RoundRobin }
    load_assignment:
      cluster_name: engines
      endpoints: [{ lb_endpoints: [ENGINES] }]
  - name: prefixd
    type: STATIC
    connect_timeout: 1s
    circuit_breakers: { thresholds: [{ max_retries: 10000, max_pending_requests: 10000, max_requests: 10000 }] }
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config:
          # Finds out that a node is gone although its connections are still open.
          http2_protocol_options: { max_concurrent_streams: 512, connection_keepalive: { interval: 1s, timeout: 1s } }
    # The nodes have certificates that they made themselves.
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config: { "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext }
    health_checks:
    - timeout: 1s
      interval: 1s
      no_traffic_interval: 1s
      unhealthy_threshold: 1
      healthy_threshold: 1
      grpc_health_check: { service_name: envoy.service.ext_proc.v3.ExternalProcessor }
    load_assignment:
      cluster_name: prefixd
      endpoints: [{ lb_endpoints: [PICKERS] }]
