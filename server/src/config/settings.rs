//! All settings of a node: key, type, default value, allowed range and help text. The key is the name in the TOML file;
//! the flag is the key with dashes, the environment variable is `PREFIXD_` and the key in capitals.
//!
//! To add a setting, add it to the table below and run `just generate-references`. Values are merged from their sources
//! in [`crate::config::sources`]; rules between settings are in [`crate::config::validate`]. A limit that users don't
//! need to change belongs in [`FixedLimits`](crate::config::FixedLimits) instead.

use crate::config::limits::CALL_TIMEOUT;
use crate::config::raw::RawSettings;
use crate::config::{Problem, parse};
use axum::http::HeaderName;
use prefixd_index::RankConfig;
use prefixd_index::limits::MAX_INDEX_BYTES;
use prefixd_net::BaseUrl;
use prefixd_proto::policy::PolicySource;
use prefixd_raft::{BootstrapMode, Peer};
use prefixd_routing::api::proxy::InferencePaths;
use prefixd_routing::engines::config::DefinedPools;
use prefixd_routing::engines::networks::Networks;
use prefixd_routing::pick::Policy;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Description of one setting.
#[derive(Copy, Clone, Debug)]
pub struct SettingSpec {
    /// The key in the TOML file.
    pub key: &'static str,
    /// The heading in the help text.
    pub group: &'static str,
    /// Returns the default value as text; empty for an optional setting.
    pub default: fn() -> String,
    /// The help text.
    pub help: &'static str,
    /// The Rust type of the value, as written in the table.
    type_name: &'static str,
}

impl SettingSpec {
    /// The long flag without its dashes.
    pub fn flag(&self) -> String {
        flag_of(self.key)
    }

    /// The environment variable.
    pub fn variable(&self) -> String {
        format!("PREFIXD_{}", self.key.to_ascii_uppercase())
    }

    /// True for booleans, whose flag needs no value.
    pub(super) fn is_switch(&self) -> bool {
        self.type_name == "bool"
    }

    /// The placeholder for the value in the help text.
    pub(super) fn value_name(&self) -> &'static str {
        match self.type_name.trim_start_matches("Option").trim_matches(['<', '>', ' ']) {
            _ if self.key.ends_with("_addr") => "HOST:PORT",
            _ if self.key.ends_with("_dir") => "DIR",
            _ if self.key.ends_with("_bytes") => "SIZE",
            "bool" => "BOOL",
            "u64" => "N",
            "Duration" => "DURATION",
            "PathBuf" => "FILE",
            _ => "VALUE",
        }
    }
}

/// Returns the long flag for a key, without its dashes.
pub fn flag_of(key: &str) -> String {
    key.replace('_', "-")
}

macro_rules! settings {
    ($($group:literal {
        $($(#[doc = $help:literal])+ $key:ident: $type:ty = $default:expr, $parse:expr;)*
    })*) => {
        /// The values of all settings, each valid on its own.
        #[derive(Clone, Debug)]
        pub struct Settings {
            $($($(#[doc = $help])+ pub $key: $type,)*)*
        }

        /// All settings, in the order of the help text.
        pub const SPECS: &[SettingSpec] = &[$($(SettingSpec {
            key: stringify!($key),
            group: $group,
            default: || $default.to_string(),
            help: concat!($($help),+).trim_ascii(),
            type_name: stringify!($type),
        },)*)*];

        impl Settings {
            /// Parses every setting.
            ///
            /// # Errors
            /// All values that can't be parsed.
            pub fn parse(raw: &RawSettings) -> Result<Self, Vec<Problem>> {
                let mut problems = Vec::new();
                $($(let $key: Option<$type> = raw.parse(stringify!($key), $parse, &mut problems);)*)*
                $($(let Some($key) = $key else { return Err(problems) };)*)*
                Ok(Self { $($($key,)*)* })
            }
        }
    };
}

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}
const fn days(n: u64) -> Duration {
    Duration::from_secs(n * 86_400)
}
const NONE: Duration = Duration::ZERO;
const MAX: u64 = u64::MAX;

settings! {
    "Common" {
        /// Engines to route to, as `[POOL=]URL` separated by commas. For example:
        /// `http://gpu1:8000,canary=http://canary.svc:8000`. `prefill=URL`, `decode=URL` and `POOL:ROLE=URL` assign
        /// roles. A host name expands to all its addresses. `pods://NAMESPACE:PORT?LABEL=VALUE&…` and
        /// `inferencepool://NAMESPACE/NAME` expand to ready Kubernetes pods. Nodes subscribe to the KV events of every
        /// engine that has no sidecar. Engines without a pool name form the default pool. If there are no such engines,
        /// the default pool is the subset that the gateway sends, or else the engines with sidecars.
        engines: DefinedPools = "", parse::pools;
        /// Address of the proxy, which clients use as their OpenAI or Anthropic base URL. Disabled by default.
        proxy_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        /// File with the API key of the engines in --engines. The node sends this key with its own requests and with
        /// proxied requests that carry a tenant token. If unset, the node uses the key of the request being routed, and
        /// cannot subscribe to engines that require a key.
        engine_key_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// Directory for this node's identity, Raft log and snapshots.
        data_dir: PathBuf = "./prefixd-data", parse::path;
        /// All cluster members including this node, as `NAME=HOST:PORT` separated by commas. Each address is the
        /// member's node port (--node-addr).
        peers: Vec<Peer> = "", parse::peers;
        /// Name of this node in the cluster. Default: the host name if --peers is set, otherwise `prefixd`.
        node_name: Option<String> = "", parse::optional(parse::member_name);
        /// Address of the node port, which serves the other nodes and `prefixd ctl` over gRPC.
        node_addr: SocketAddr = "127.0.0.1:9091", parse::bind_addr;
        /// Address of the overview page and the controller's HTTP API. The API consists of /snapshot, /policy, /probe,
        /// /explain and /overview.
        internal_addr: SocketAddr = "127.0.0.1:8081", parse::bind_addr;
        /// File with the tokens that clients, gateways and sidecars must present. Each line contains a token, a space,
        /// and the token's tenants separated by commas (`*` for all). The security guide describes further fields. If
        /// unset, every client can use every tenant.
        tenant_token_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// Log level: error, warn, info, debug or trace. Filters such as `info,prefixd=debug` are also accepted.
        log_level: String = "info", parse::log_level;
    }
    "Addresses" {
        /// Address of the gRPC API, which serves lookups and receives cache reports from sidecars and other producers.
        grpc_addr: SocketAddr = "127.0.0.1:9090", parse::bind_addr;
        /// Address of /healthz, /readyz and /metrics.
        http_addr: SocketAddr = "127.0.0.1:8080", parse::bind_addr;
        /// Address at which the other nodes reach this node's node port. Default: the bound address of --node-addr.
        node_advertise_addr: Option<String> = "", parse::optional(parse::host_port);
        /// File to which the node writes its addresses as JSON, once all ports are bound. Use it to find the ports that
        /// the system chose for addresses with port 0.
        addr_file: Option<PathBuf> = "", parse::optional(parse::path);
    }
    "Proxy and routing" {
        /// How engines are chosen, as `[POOL=]POLICY` separated by commas. The policies are `prefixd`, `round-robin`,
        /// `least-requests` and `sticky`. A policy without a pool applies to all other pools. Only `prefixd` uses the
        /// queue.
        routing: BTreeMap<String, Policy> = "prefixd", parse::policies;
        /// Tenant that owns --engines, and that the proxy, the endpoint picker and --route-addr use by default. An HTTP
        /// request can select another tenant with the path prefix `/t/TENANT`.
        default_tenant: String = "default", parse::text;
        /// Additional paths that the proxy forwards for every client, separated by commas. `*` matches one path
        /// segment, and a trailing `**` matches one or more.
        proxy_paths: InferencePaths = "", parse::inference_paths;
        /// Maximum time that the proxy waits for an engine's response or for its next bytes. The proxy then returns
        /// status 504, or closes the connection if the response has started.
        proxy_timeout: Duration = "30m", parse::duration(ms(100)..=days(1));
        /// Directory with tokenizers and chat templates, which are loaded at startup. Each model has a subdirectory
        /// with the model's name, such as `Qwen/Qwen3-8B`. If unset, only engines tokenize prompts, and gRPC lookups by
        /// prompt_text return NO_HINT.
        tokenizer_models_dir: Option<PathBuf> = "", parse::optional(parse::path);
    }
    "Queue" {
        /// Hold requests while that helps other keys, shorter prompts or conversations that would be evicted. If
        /// disabled, each request is sent at once and without a priority.
        queue: bool = "true", parse::switch;
        /// Maximum time that a request waits in the queue before it is rejected with status 429.
        admission_timeout: Duration = "9m", parse::duration(ms(100)..=days(1));
        /// Header that carries a request's priority, from 0 to 255. Requests with a higher priority are admitted first.
        /// Set this only if the token file limits the priorities, or your gateway removes the clients' header.
        priority_header: Option<HeaderName> = "", parse::optional(parse::header_name);
        /// Reject requests with status 429 when every engine has this many waiting requests; 0 for no limit.
        max_waiting_requests: u64 = "0", parse::whole(0..=u32::MAX as u64);
    }
    "Gateways" {
        /// Address of the endpoint picker (ext_proc), which selects engines for Envoy and for Kubernetes Gateway API
        /// implementations. Disabled by default.
        endpoint_picker_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        /// Additional endpoint picker addresses that each serve one pool, as `POOL=ADDR` separated by commas. Use them
        /// for gateways that cannot send a pool name.
        pool_picker_addrs: Vec<(String, SocketAddr)> = "", parse::pool_addrs;
        /// Serve the endpoint picker over TLS. The node uses --tls-cert-file if set, and otherwise a self-signed
        /// certificate.
        endpoint_picker_tls: bool = "true", parse::switch;
        /// Additional address for the endpoint picker's gRPC health service, without TLS. Disabled by default.
        endpoint_picker_health_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        /// Address of POST /v1/route, which accepts an OpenAI API request and returns the selected engine. Disabled by
        /// default.
        route_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
    }
    "TLS" {
        /// PEM certificate chain that enables TLS on --grpc-addr, --proxy-addr and --route-addr. The leaf certificate
        /// comes first. Certificate, key and token files are reloaded when they change.
        tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// PEM private key for --tls-cert-file.
        tls_key_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// CA that verifies client certificates on --grpc-addr and the endpoint picker. If set, their clients must
        /// present a certificate.
        tls_client_ca_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// PEM certificate chain that enables TLS on --internal-addr.
        internal_tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// PEM private key for --internal-tls-cert-file.
        internal_tls_key_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// PEM certificate chain that enables mutual TLS on --node-addr and on connections to other nodes.
        node_tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// PEM private key for --node-tls-cert-file.
        node_tls_key_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// CA that signs the certificates of all nodes and operators. Use a dedicated CA, because every certificate
        /// that it signs grants full access to the cluster.
        node_tls_ca_file: Option<PathBuf> = "", parse::optional(parse::path);
    }
    "Access control" {
        /// File with the tokens for /policy on --internal-addr, one per line.
        policy_token_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// File with the tokens for /snapshot, /probe, /explain and /overview on --internal-addr, one per line.
        controller_token_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// URL of the Kubernetes API server that validates tokens for --internal-addr (TokenReview), such as
        /// `https://kubernetes.default.svc`. The node authenticates with its pod's service account. Disabled by
        /// default.
        token_review_url: Option<BaseUrl> = "", parse::optional(parse::review_url);
        /// Users whose tokens are accepted after a TokenReview, separated by commas, such as
        /// `system:serviceaccount:NAMESPACE:NAME`.
        token_review_users: Vec<String> = "", parse::words;
        /// CA that verifies the certificate of an https --token-review-url.
        token_review_ca_file: Option<PathBuf> = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt",
            parse::optional(parse::path);
        /// File with the token that the node sends to --token-review-url. If the value is empty, no token is sent.
        token_review_token_file: Option<PathBuf> = "/var/run/secrets/kubernetes.io/serviceaccount/token",
            parse::optional(parse::path);
        /// Networks that are allowed for registered engines and for the engines in a gateway's subset, as CIDR blocks
        /// separated by commas. Nodes send prompts to these engines. `TENANT=CIDR` reserves a network for one tenant,
        /// and `none` allows only the addresses in --engines. Default: all addresses that are not link-local.
        engine_networks: Networks = "", parse::networks;
        /// Forward the fields and headers that are reserved for routers, such as kv_transfer_params, priorities and
        /// ranks. These fields let a client make an engine connect to any address.
        trust_clients: bool = "false", parse::switch;
        /// Accept requests without a token on the proxy, the endpoint picker and --route-addr, even on non-loopback
        /// addresses.
        insecure_anonymous_clients: bool = "false", parse::switch;
        /// Accept requests without a token on the endpoint picker only. Most gateways cannot send a token to an
        /// endpoint picker.
        insecure_endpoint_picker: bool = "false", parse::switch;
        /// Allow non-loopback addresses for --internal-addr without tokens and for --node-addr without mutual TLS.
        insecure_disable_auth: bool = "false", parse::switch;
    }
    "Logs and traces" {
        /// Log format: text or json.
        log_format: &'static str = "text", parse::word(&["text", "json"]);
        /// File to which the proxy appends one JSON line per request, or `-` for standard output. The file is reopened
        /// every second, so you can rotate it by renaming it. Disabled by default.
        access_log: Option<PathBuf> = "", parse::optional(parse::path);
        /// OTLP collector that receives traces over gRPC, such as `http://127.0.0.1:4317`. Disabled by default.
        otlp_endpoint: Option<String> = "", parse::optional(parse::endpoint);
        /// File in which to record the requests of all nodes for `prefixd replay`. The trace contains times, lengths,
        /// keyed hashes and the speed of the engines, and is limited to 1 GiB.
        record_trace: Option<PathBuf> = "", parse::optional(parse::path);
    }
    "Index and policies" {
        /// File with the policy document, which sets the lookup rules and quotas of tenants. The format is JSON, or
        /// YAML if the name ends in .yaml or .yml. The file is reloaded when it changes.
        policy_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// Source of the policy document: `push` (POST /policy and `prefixd ctl policy set`), `file` (--policy-file),
        /// or `kubernetes` (CachePolicy and CacheTenant resources). Default: `file` if --policy-file is set, otherwise
        /// `push`.
        policy_source: Option<PolicySource> = "", parse::optional(parse::policy_source);
        /// Time to live of index entries and replica statistics, unless the tenant's policy overrides it. The entries
        /// of a registered engine do not expire while the engine is active.
        default_ttl: Duration = "30m", parse::duration(ms(1)..=days(36_500));
        /// Time without a report after which a registered engine is no longer recommended; 0 to use --default-ttl. The
        /// leader's value applies.
        replica_timeout: Duration = "30s", parse::duration(ms(0)..=days(1));
        /// Interval at which expired entries are removed.
        sweep_interval: Duration = "60s", parse::duration(ms(100)..=days(1));
    }
    "Lookups" {
        /// Tokens per KV cache block, for lookups by token_ids while no engine is registered. The value must match the
        /// engines' block size.
        engine_block_size: u64 = RankConfig::default().block_size, parse::whole(1..=65_536);
        /// Omit replicas that match fewer tokens; 0 for no minimum. Applies to tenants without a policy.
        minimum_matched_tokens: i32 = RankConfig::default().minimum_matched_tokens, parse::tokens;
        /// Minimum score of the best replica for a PREFIX_MATCH; 0 or less for no minimum. The policy field
        /// `routingFloorScore` overrides this value.
        routing_floor_score: f32 = RankConfig::default().routing_floor_score, parse::real(-1e9..=1e9);
        /// Weight with which a replica's reported pressure lowers its score; 0 to ignore pressure.
        pressure_weight: f32 = RankConfig::default().pressure_weight, parse::real(0.0..=1e6);
        /// Lookups with a positive slo.ttft_ms below this value prefer replicas with fresher entries; 0 to disable.
        slo_tight_ttft_ms: i32 = RankConfig::default().slo_tight_ttft_ms, parse::tokens;
        /// Strength of the preference for fresher entries (see --slo-tight-ttft-ms); 0 to disable.
        slo_tight_bias: f32 = RankConfig::default().slo_tight_bias, parse::real(0.0..=1e6);
        /// Minimum cache hit rate of a replica for a TENANT_HOT hint.
        tenant_hot_min_hit_rate: f32 = RankConfig::default().tenant_hot_min_hit_rate, parse::real(0.0..=1.0);
        /// Maximum age of a replica's statistics for a TENANT_HOT hint; 0 to disable these hints.
        tenant_hot_max_age: Duration = "5m", parse::duration(NONE..=days(365));
        /// Maximum tokenization time for a lookup without a deadline. The lookup then returns TIMEOUT.
        tokenization_timeout: Duration = "5s", parse::duration(ms(1)..=days(1));
    }
    "Limits" {
        /// Memory limit of the index entries (the metric prefixd_index_bytes), at most 12GiB; 0 for no limit. The
        /// lowest value among all nodes applies. Default: 40% of the cgroup's memory limit or of the machine's memory.
        max_index_bytes: Option<usize> = "", parse::optional(parse::bytes(0..=MAX_INDEX_BYTES));
        /// Maximum number of index entries; 0 to limit the index by --max-index-bytes only.
        max_index_entries: u64 = "0", parse::whole(0..=MAX);
        /// Maximum number of replicas per tenant; 0 for no limit. A replica is counted once per model, and replicas
        /// above the limit are ignored.
        tenant_max_replicas: u64 = "4096", parse::whole(0..=1_000_000);
        /// Maximum number of connections on each of --proxy-addr, --grpc-addr, --route-addr and the endpoint picker's
        /// addresses. At the limit, gRPC ports close new connections, and HTTP ports replace an unauthorized or idle
        /// connection. Default: one per 768KiB of memory, at most 8192.
        max_connections: Option<u64> = "", parse::optional(parse::whole(1..=1_000_000));
        /// Maximum number of open ReportCacheState streams. At the limit, a new stream replaces a stream of the caller
        /// with the most streams, or else fails with RESOURCE_EXHAUSTED.
        max_ingest_streams: u64 = "4096", parse::whole(1..=1_000_000);
        /// Maximum size of a message on --grpc-addr. Larger messages are rejected with OUT_OF_RANGE.
        max_message_bytes: usize = "8MiB", parse::bytes(64 << 10..=1 << 30);
        /// Memory limit of partly received requests and unsent responses on --grpc-addr, excluding messages up to
        /// 16KiB. Default: 1/16 of the node's memory up to 256MiB, but at least twice --max-message-bytes.
        max_call_bytes: Option<usize> = "", parse::optional(parse::bytes(256 << 10..=1 << 40));
        /// Memory limit of the updates that wait on this node for the Raft log. Default: 1/16 of the node's memory,
        /// between 16MiB and 64MiB.
        write_queue_bytes: Option<usize> = "", parse::optional(parse::bytes(1 << 20..=16 << 30));
        /// Timeout for HTTP request headers, request bodies, idle connections and clients that stop reading. On
        /// --proxy-addr, the timeout applies to each chunk of a body, and a client may stop reading for six times as
        /// long. The idle timeout on --proxy-addr and --route-addr is always 620s.
        http_timeout: Duration = "10s", parse::duration(ms(100)..=days(1));
        /// Minimum free disk space; 0 for no minimum. With less space, the node rejects writes but still serves
        /// lookups. Default: the size of one snapshot plus 128MiB.
        disk_reserve_bytes: Option<usize> = "", parse::optional(parse::bytes(0..=MAX));
    }
    "Cluster" {
        /// How a node with an empty data directory becomes a member. `solo` creates a single-node cluster. `peers`
        /// creates a cluster of all --peers, or joins that cluster if it exists. `never` only joins an existing
        /// cluster. Default: `peers` if --peers is set, `solo` if --node-addr is a loopback address; otherwise the
        /// setting is required.
        bootstrap: Option<BootstrapMode> = "", parse::optional(parse::bootstrap);
        /// Maximum duration of a graceful shutdown after SIGTERM. Default: 2m if the proxy or the endpoint picker is
        /// enabled, otherwise 10s.
        stop_timeout: Option<Duration> = "", parse::optional(parse::duration(ms(100)..=days(1)));
        /// Interval at which the configuration, certificate, key and token files are checked for changes.
        reload_interval: Duration = "2s", parse::duration(ms(10)..=ms(3_600_000));
        /// Interval between the Raft leader's heartbeats.
        heartbeat: Duration = "250ms", parse::duration(ms(10)..=ms(60_000));
        /// Minimum time that a follower waits for a heartbeat before it starts an election.
        election_min: Duration = "1s", parse::duration(ms(20)..=ms(600_000));
        /// Maximum election timeout. Each timeout is chosen at random between --election-min and this value.
        election_max: Duration = "2s", parse::duration(ms(20)..=ms(600_000));
        /// Time without contact with the leader after which a node becomes unready, provided that other nodes still
        /// reach the leader.
        max_staleness: Duration = "60s", parse::duration(ms(100)..=days(1));
        /// Maximum time for a write to be committed and applied on this node. The write then fails, but may still take
        /// effect.
        propose_timeout: Duration = "10s", parse::duration(ms(50)..=CALL_TIMEOUT);
        /// Interval at which the nodes compare the digests of their indexes.
        audit_interval: Duration = "60s", parse::duration(ms(100)..=days(1));
        /// Number of log entries that triggers a snapshot. By default, only the size of the log triggers snapshots.
        snapshot_log_entries: Option<u64> = "", parse::optional(parse::whole(10..=1_000_000_000));
        /// Number of log entries to retain from before a snapshot, so that a node can catch up after a short outage.
        keep_log_entries: u64 = "5000", parse::whole(0..=1_000_000_000);
    }
}
