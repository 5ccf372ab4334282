//! The table of the router's settings: key, type, default value, allowed range and help text. After a change, run
//! `just generate-references`.

use crate::settings::parse::{header_name, inference_paths, networks, policies, pool_addrs, pools};
use axum::http::HeaderName;
use prefixd_routing::api::proxy::InferencePaths;
use prefixd_routing::engines::config::DefinedPools;
use prefixd_routing::engines::networks::Networks;
use prefixd_routing::pick::Policy;
use prefixd_server::config::parse::{self, days, ms};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

prefixd_server::settings_table! {
    /// The values of the router's settings, each valid on its own.
    pub struct RouterSettings;
    /// The router's settings, in the order of the help text.
    pub const SPECS;

    "Router: common" {
        /// Engines to route to, as `[POOL=]URL` separated by commas. For example:
        /// `http://gpu1:8000,canary=http://canary.svc:8000`. `prefill=URL`, `decode=URL` and `POOL:ROLE=URL` assign
        /// roles. A host name expands to all its addresses. `pods://NAMESPACE:PORT?LABEL=VALUE&…` and
        /// `inferencepool://NAMESPACE/NAME` expand to ready Kubernetes pods. Nodes subscribe to the KV events of every
        /// engine that has no sidecar. Engines without a pool name form the default pool. If there are no such engines,
        /// the default pool is the subset that the gateway sends, or else the engines with sidecars.
        engines: DefinedPools = "", pools, UnsetExplicitly;
        /// Address of the proxy, which clients use as their OpenAI or Anthropic base URL. Disabled by default.
        proxy_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        /// File with the API key of the engines in --engines. The node sends this key with its own requests and with
        /// proxied requests that carry a tenant token. If unset, the node uses the key of the request being routed, and
        /// cannot subscribe to engines that require a key.
        engine_key_file: Option<PathBuf> = "", parse::optional(parse::path), UnsetExplicitly;
    }
    "Router: proxy and policies" {
        /// How engines are chosen, as `[POOL=]POLICY` separated by commas. The policies are `prefixd`, `round-robin`,
        /// `least-requests` and `sticky`. A policy without a pool applies to all other pools. Only `prefixd` uses the
        /// queue.
        routing: BTreeMap<String, Policy> = "prefixd", policies, Always;
        /// Tenant that owns --engines, and that the proxy, the endpoint picker and --route-addr use by default. An HTTP
        /// request can select another tenant with the path prefix `/t/TENANT`.
        default_tenant: String = "default", parse::text;
        /// Additional paths that the proxy forwards for every client, separated by commas. `*` matches one path
        /// segment, and a trailing `**` matches one or more.
        proxy_paths: InferencePaths = "", inference_paths;
        /// Maximum time that the proxy waits for an engine's response or for its next bytes. The proxy then returns
        /// status 504, or closes the connection if the response has started.
        proxy_timeout: Duration = "30m", parse::duration(ms(100)..=days(1));
        /// Time after which a stream that waits in the queue or for a separate prefill receives keep-alives, so that
        /// load balancers don't close its connection; 0 for no keep-alives.
        keep_alive_delay: Duration = "45s", parse::duration(ms(0)..=days(1));
        /// File to which the node appends one JSON line per request, or `-` for standard output. The file is reopened
        /// every second, so you can rotate it by renaming it. Disabled by default.
        access_log: Option<PathBuf> = "", parse::optional(parse::path);
        /// File in which to record the requests of all nodes for `prefixd replay`. The trace contains times, lengths,
        /// keyed hashes and the speed of the engines, and is limited to 1 GiB.
        record_trace: Option<PathBuf> = "", parse::optional(parse::path);
    }
    "Router: queue" {
        /// Hold requests while that helps other keys, shorter prompts or conversations that would be evicted. If
        /// disabled, each request is sent at once.
        queue: bool = "true", parse::switch, Always;
        /// Maximum time that a request waits in the queue before it is rejected with status 429.
        admission_timeout: Duration = "9m", parse::duration(ms(100)..=days(1)), Always;
        /// Header that carries a request's priority, from -255 to 255. Requests with a higher priority go first.
        /// Set this only if the token file limits the priorities, or your gateway removes the clients' header.
        priority_header: Option<HeaderName> = "", parse::optional(header_name), Always;
        /// Reject requests with status 429 when every engine has this many waiting requests, including its share of
        /// prefixd's queue; 0 for no limit.
        max_waiting_requests: u64 = "0", parse::whole(0..=u32::MAX as u64), Always;
    }
    "Router: gateways" {
        /// Address of the endpoint picker (ext_proc), which selects engines for Envoy and for Kubernetes Gateway API
        /// implementations. Disabled by default.
        endpoint_picker_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        /// Additional endpoint picker addresses that each serve one pool, as `POOL=ADDR` separated by commas. Use them
        /// for gateways that cannot send a pool name.
        pool_picker_addrs: Vec<(String, SocketAddr)> = "", pool_addrs;
        /// Serve the endpoint picker over TLS. The node uses --tls-cert-file if set, and otherwise a self-signed
        /// certificate.
        endpoint_picker_tls: bool = "true", parse::switch;
        /// Additional address for the endpoint picker's gRPC health service, without TLS. Disabled by default.
        endpoint_picker_health_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        /// Address of POST /v1/route, which accepts an OpenAI API request and returns the selected engine. Disabled by
        /// default.
        route_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
    }
    "Router: access control" {
        /// Networks that are allowed for registered engines and for the engines in a gateway's subset, as CIDR blocks
        /// separated by commas. Nodes send prompts to these engines. `TENANT=CIDR` reserves a network for one tenant,
        /// and `none` allows only the addresses in --engines. Default: all addresses that are not link-local.
        engine_networks: Networks = "", networks;
        /// Forward the fields and headers that are reserved for routers, such as kv_transfer_params, priorities and
        /// ranks. These fields let a client make an engine connect to any address.
        trust_clients: bool = "false", parse::switch;
        /// Accept requests without a token on the proxy, the endpoint picker and --route-addr, even on non-loopback
        /// addresses.
        insecure_anonymous_clients: bool = "false", parse::switch;
        /// Accept requests without a token on the endpoint picker only. Most gateways cannot send a token to an
        /// endpoint picker.
        insecure_endpoint_picker: bool = "false", parse::switch;
    }
}
