# Envoy with the settings that Istio gives an InferencePool with FailOpen and a DestinationRule with TLS. The picker has
# no authority, retry policy or health check. envoy.rs replaces the names in capitals.
node: { id: gateway, cluster: gateway }
admin: { address: { socket_address: { address: 127.0.0.1, port_value: ADMIN_PORT } } }
static_resources:
  listeners:
  - address: { socket_address: { address: 127.0.0.1, port_value: LISTENER_PORT } }
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: gateway
          route_config:
            virtual_hosts:
            - name: engines
              domains: ["*"]
              routes:
              - match: { prefix: "/" }
                route: { cluster: engines, timeout: 0s }
                typed_per_filter_config:
                  envoy.filters.http.ext_proc:
                    "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExtProcPerRoute
                    overrides:
                      failure_mode_allow: true
                      grpc_service: { envoy_grpc: { cluster_name: &picker "outbound|9002||prefixd.default.svc.cluster.local" } }
                      processing_mode:
                        request_header_mode: SEND
                        request_body_mode: FULL_DUPLEX_STREAMED
                        request_trailer_mode: SEND
                        response_header_mode: SEND
                        response_body_mode: FULL_DUPLEX_STREAMED
                        response_trailer_mode: SEND
          http_filters:
          - name: envoy.filters.http.ext_proc
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_proc.v3.ExternalProcessor
              # The route replaces this service and this mode.
              grpc_service: { envoy_grpc: { cluster_name: engines }, timeout: 10s }
              processing_mode: { request_header_mode: SKIP, response_header_mode: SKIP }
              failure_mode_allow: true
              message_timeout: 1000s
              metadata_options: { receiving_namespaces: { untyped: [envoy.lb] }, forwarding_namespaces: { untyped: [envoy.lb] } }
          - name: envoy.filters.http.router
            typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
  clusters:
  - name: engines
    connect_timeout: 10s
    circuit_breakers: &unlimited { thresholds: [{ max_connections: 1000000, max_pending_requests: 1000000, max_requests: 1000000 }] }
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
  - name: *picker
    type: EDS
    eds_cluster_config: { service_name: picker, eds_config: { path_config_source: { path: "ENDPOINTS_FILE" } } }
    connect_timeout: 10s
    circuit_breakers: *unlimited
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        upstream_http_protocol_options: { auto_sni: true }
        # From the chart's DestinationRule.
        explicit_http_config: { http2_protocol_options: { max_concurrent_streams: 512 } }
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context: { alpn_protocols: [h2] }
