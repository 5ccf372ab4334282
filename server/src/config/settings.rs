//! All settings of a node: key, type, default value, allowed range and help text. The key is the name in the TOML file;
//! the flag is the key with dashes, the environment variable is `PREFIXD_` and the key in capitals.
//!
//! To add a setting, add it to the table below and run `just generate-references`. Values are merged from their sources
//! in [`crate::config::sources`]; rules between settings are in [`crate::config::validate`].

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

/// Where a setting is documented. Flags, variables and the configuration file accept all settings.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// In `--help`, the configuration reference and at least one guide.
    Help,
    /// In the configuration reference only. The contract of the gRPC lookup API requires these settings.
    Reference,
    /// Nowhere. Tests and benchmarks use these settings to reach a limit quickly, and any release may change them.
    Tests,
}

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
    /// Where the setting is documented.
    pub visibility: Visibility,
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
    ($($group:literal: $visibility:ident {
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
            visibility: Visibility::$visibility,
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
    "Common": Help {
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
    "Addresses": Help {
        /// Address of the gRPC API, which serves lookups and receives cache reports from sidecars and other producers.
        grpc_addr: SocketAddr = "127.0.0.1:9090", parse::bind_addr;
        /// Address of /healthz, /readyz and /metrics.
        http_addr: SocketAddr = "127.0.0.1:8080", parse::bind_addr;
        /// Address at which the other nodes reach this node's node port. Default: the bound address of --node-addr.
        node_advertise_addr: Option<String> = "", parse::optional(parse::host_port);
    }
    "Proxy and routing": Help {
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
    "Queue": Help {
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
    "Gateways": Help {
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
    "TLS": Help {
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
    "Access control": Help {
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
    "Logs and traces": Help {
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
    "Index and policies": Help {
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
    }
    "Limits": Help {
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
        /// Timeout for HTTP request headers, request bodies, idle connections and clients that stop reading. On
        /// --proxy-addr, the timeout applies to each chunk of a body, and a client may stop reading for six times as
        /// long. The idle timeout on --proxy-addr and --route-addr is always 620s.
        http_timeout: Duration = "10s", parse::duration(ms(100)..=days(1));
        /// Minimum free disk space; 0 for no minimum. With less space, the node rejects writes but still serves
        /// lookups. Default: the size of one snapshot plus 128MiB.
        disk_reserve_bytes: Option<usize> = "", parse::optional(parse::bytes(0..=MAX));
    }
    "Cluster": Help {
        /// How a node with an empty data directory becomes a member. `solo` creates a single-node cluster. `peers`
        /// creates a cluster of all --peers, or joins that cluster if it exists. `never` only joins an existing
        /// cluster. Default: `peers` if --peers is set, `solo` if --node-addr is a loopback address; otherwise the
        /// setting is required.
        bootstrap: Option<BootstrapMode> = "", parse::optional(parse::bootstrap);
        /// Maximum duration of a graceful shutdown after SIGTERM. Default: 2m if the proxy or the endpoint picker is
        /// enabled, otherwise 10s.
        stop_timeout: Option<Duration> = "", parse::optional(parse::duration(ms(100)..=days(1)));
        /// Interval between the Raft leader's heartbeats.
        heartbeat: Duration = "250ms", parse::duration(ms(10)..=ms(60_000));
        /// Minimum time that a follower waits for a heartbeat before it starts an election.
        election_min: Duration = "1s", parse::duration(ms(20)..=ms(600_000));
        /// Maximum election timeout. Each timeout is chosen at random between --election-min and this value.
        election_max: Duration = "2s", parse::duration(ms(20)..=ms(600_000));
        /// Time without contact with the leader after which a node becomes unready, provided that other nodes still
        /// reach the leader.
        max_staleness: Duration = "60s", parse::duration(ms(100)..=days(1));
    }
    "Policy defaults": Reference {
        /// Omit replicas that match fewer tokens; 0 for no minimum. Policy field: `minimumMatchedTokens`.
        minimum_matched_tokens: i32 = RankConfig::default().minimum_matched_tokens, parse::tokens;
        /// Minimum score of the best replica for a PREFIX_MATCH; 0 or less for no minimum. Policy field:
        /// `routingFloorScore`.
        routing_floor_score: f32 = RankConfig::default().routing_floor_score, parse::real(-1e9..=1e9);
        /// Minimum number of tokens in a lookup for a PREFIX_MATCH or TENANT_HOT; 0 for no minimum. Policy field:
        /// `minimumPrefixTokens`.
        minimum_prefix_tokens: i32 = "0", parse::tokens;
        /// Time in milliseconds after which a lookup returns TIMEOUT; 0 for no limit. Policy field: `lookupTimeoutMs`.
        lookup_timeout_ms: u64 = "0", parse::whole(0..=3_600_000);
        /// If nothing matches, always suggest the same replica for the same prompt (AFFINITY_HINT). Policy field:
        /// `affinityRouting`.
        affinity_routing: bool = RankConfig::default().affinity_routing, parse::switch;
        /// Match chains of block hashes. Policy field: `strategy.enableChainMatching`.
        chain_matching: bool = RankConfig::default().strategy.enable_chain_matching, parse::switch;
        /// Reject lookups without a valid chain of block hashes (POLICY_REQUIRES_CHAIN). Policy field:
        /// `strategy.requireChain`.
        require_chain: bool = RankConfig::default().strategy.require_chain, parse::switch;
        /// If an exact lookup finds nothing, suggest replicas on which the tenant has a high cache hit rate
        /// (TENANT_HOT). Policy field: `strategy.enableTenantHot`.
        tenant_hot: bool = RankConfig::default().strategy.enable_tenant_hot, parse::switch;
    }
    "Lookup API tuning": Reference {
        /// Tokens per KV cache block, for lookups by token_ids. The value must match the engines' block size.
        engine_block_size: u64 = RankConfig::default().block_size, parse::whole(1..=65_536);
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
        /// Interval at which expired entries are removed.
        sweep_interval: Duration = "60s", parse::duration(ms(100)..=days(1));
        /// Maximum number of token_ids in a lookup. Larger lookups return NO_HINT.
        max_token_ids: u64 = "1048576", parse::whole(0..=1 << 20);
        /// Maximum size of prompt_text in a lookup, and of a prompt that RenderTemplate returns. Larger lookups return
        /// NO_HINT.
        max_prompt_bytes: usize = "1MiB", parse::bytes(0..=1 << 30);
        /// Maximum number of running and queued tokenizations, of which one tenant can use half. Above the limit,
        /// lookups return NO_HINT, and each engine tokenizes at most two requests at a time.
        max_tokenizations: u64 = "64", parse::whole(1..=65_536);
        /// Maximum tokenization time for a lookup without a deadline. The lookup then returns TIMEOUT.
        tokenization_timeout: Duration = "5s", parse::duration(ms(1)..=days(1));
        /// Maximum size of a message on --grpc-addr. Larger messages are rejected with OUT_OF_RANGE.
        max_message_bytes: usize = "8MiB", parse::bytes(64 << 10..=1 << 30);
    }
    "For tests only": Tests {
        /// File to which the bound addresses are written as JSON, once all ports are bound.
        addr_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// Interval at which the configuration, certificate, key and token files are checked for changes.
        reload_interval: Duration = "2s", parse::duration(ms(10)..=ms(3_600_000));
        /// CA of the Kubernetes API server, for an https URL.
        token_review_ca_file: Option<PathBuf> = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt",
            parse::optional(parse::path);
        /// File with this node's token for the Kubernetes API server. If unset, no token is sent.
        token_review_token_file: Option<PathBuf> = "/var/run/secrets/kubernetes.io/serviceaccount/token",
            parse::optional(parse::path);
        /// Timeout of a token review, after which the request fails with status 503.
        token_review_timeout: Duration = "5s", parse::duration(ms(10)..=ms(60_000));
        /// Maximum size of the unacknowledged updates of an ingest stream. At the limit, the node pauses reading.
        max_unacked_bytes: usize = "8MiB", parse::bytes(64 << 10..=1 << 30);
        /// Maximum number of concurrent calls per gRPC connection.
        max_concurrent_streams: u64 = "1024", parse::whole(1..=1_000_000);
        /// Maximum number of concurrent calls on --grpc-addr, excluding ReportCacheState.
        max_concurrent_calls: u64 = "16384", parse::whole(1..=1_000_000);
        /// Maximum time that an ingest stream waits for a complete message.
        ingest_idle_timeout: Duration = "60s", parse::duration(ms(100)..=days(1));
        /// Memory limit of partly received requests and unsent responses on --grpc-addr, excluding messages up to
        /// 16KiB. The default depends on the node's memory.
        max_call_bytes: Option<usize> = "", parse::optional(parse::bytes(256 << 10..=1 << 40));
        /// Timeout of calls on --grpc-addr, excluding ReportCacheState.
        call_timeout: Duration = "30s", parse::duration(ms(10)..=days(1));
        /// Idle time of a gRPC connection before a keepalive ping. The client must respond within half this time.
        grpc_keepalive_interval: Duration = "20s", parse::duration(ms(100)..=days(1));
        /// Maximum number of connections on each of --http-addr and --internal-addr. At the limit, the oldest
        /// connection is closed.
        max_http_connections: u64 = "512", parse::whole(1..=65_536);
        /// Maximum time for a batch of updates to be committed and applied on this node.
        propose_timeout: Duration = "10s", parse::duration(ms(50)..=days(1));
        /// Interval at which the digests of all nodes are compared.
        audit_interval: Duration = "60s", parse::duration(ms(100)..=days(1));
        /// Maximum number of log entries by which a ready node can lag.
        max_lag: u64 = prefixd_raft::Limits::default().max_lag_entries, parse::whole(1..=MAX);
        /// Memory limit of the updates that are queued on this node. The default depends on the node's memory.
        queue_bytes: Option<usize> = "", parse::optional(parse::bytes(1 << 20..=16 << 30));
        /// Number of log entries that triggers a snapshot, regardless of the size of the log.
        snapshot_log_entries: Option<u64> = "", parse::optional(parse::whole(10..=1_000_000_000));
        /// Number of log entries to retain from before a snapshot, so that a node can catch up after a short outage.
        keep_log_entries: u64 = "5000", parse::whole(0..=1_000_000_000);
    }
}
