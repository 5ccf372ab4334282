//! All settings of a node: key, type, default value, allowed range and help text. The key is the name in the TOML file;
//! the flag is the key with dashes, the environment variable is `PREFIXD_` and the key in capitals.
//!
//! To add a setting, add a line to the table below and regenerate docs/CONFIGURATION.md (see `config/tests.rs`). Values
//! are merged from their sources in [`crate::config::sources`]; rules between settings are in
//! [`crate::config::validate`].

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
    /// True for booleans, whose flag needs no value.
    pub switch: bool,
}

impl SettingSpec {
    /// The long flag without its dashes.
    pub fn flag(&self) -> String {
        self.key.replace('_', "-")
    }

    /// The environment variable.
    pub fn variable(&self) -> String {
        format!("PREFIXD_{}", self.key.to_ascii_uppercase())
    }
}

macro_rules! settings {
    ($($group:literal { $(#[doc = $help:literal] $key:ident: $type:ty = $default:expr, $parse:expr;)* })*) => {
        /// The values of all settings, each valid on its own.
        #[derive(Clone, Debug)]
        pub struct Settings {
            $($(#[doc = $help] pub $key: $type,)*)*
        }

        /// All settings, in the order of the help text.
        pub const SPECS: &[SettingSpec] = &[$($(SettingSpec {
            key: stringify!($key),
            group: $group,
            default: || $default.to_string(),
            help: $help,
            switch: matches!(stringify!($type).as_bytes(), b"bool"),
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
        #[doc = "Engines, as [POOL=]URL separated by commas, such as `http://gpu1:8000,canary=http://canary.svc:8000`. `prefill=URL`, `decode=URL` and `POOL:ROLE=URL` assign roles. A host name stands for all its addresses. `pods://NAMESPACE:PORT?LABEL=VALUE&…` and `inferencepool://NAMESPACE/NAME` stand for ready pods in Kubernetes. The nodes follow the KV events of those that have no sidecar. Items without a name form the pool of requests that name none; without such items, that pool is the gateway's subset, or else the engines with sidecars."]
        engines: DefinedPools = "", parse::pools;
        #[doc = "HTTP address that clients use as their OpenAI or Anthropic base URL. The node passes each request to the best engine. Off by default."]
        proxy_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        #[doc = "File with the API key of the engines in --engines, for the node's own requests and for proxied ones with a tenant token. Unset: the node uses the key of the request that it routes, and can't follow engines that need one."]
        engine_key_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Directory of this node's identity, log and snapshots."]
        data_dir: PathBuf = "./prefixd-data", parse::path;
        #[doc = "All members including this node, as name=host:port,… with the address of each node port."]
        peers: Vec<Peer> = "", parse::peers;
        #[doc = "Name of this node in the cluster. Default: the host name if --peers is set, otherwise \"prefixd\"."]
        node_name: Option<String> = "", parse::optional(parse::member_name);
        #[doc = "gRPC address for the other nodes and for `prefixd ctl` (the node port)."]
        node_addr: SocketAddr = "127.0.0.1:9091", parse::bind_addr;
        #[doc = "HTTP address for the overview in a browser, and for the controller: /snapshot, /policy, /probe, /explain and /overview."]
        internal_addr: SocketAddr = "127.0.0.1:8081", parse::bind_addr;
        #[doc = "Tokens of tenants for --grpc-addr, --proxy-addr and the ports for gateways. Each line has a token, a space, and the tenants that it may use, separated by commas (* for all); docs/SECURITY.md has its rights, names and cache salts. If unset, every client may use any tenant_id."]
        tenant_token_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Log level: error, warn, info, debug or trace, or a filter such as info,prefixd=debug."]
        log_level: String = "info", parse::log_level;
    }
    "Node" {
        #[doc = "How a node with an empty data directory becomes a member. solo: create a one-node cluster. peers: create a cluster with all --peers, or join theirs if it exists. never: only join an existing cluster. Default: peers if --peers is set, solo if --node-addr is a loopback address, otherwise required."]
        bootstrap: Option<BootstrapMode> = "", parse::optional(parse::bootstrap);
        #[doc = "Write the bound addresses to this file, as JSON, once all ports are bound."]
        addr_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Time limit for a graceful shutdown after SIGTERM; the process exits when it has passed. Default: 10s, or 2m with a proxy or an endpoint picker, whose responses can take long."]
        stop_timeout: Option<Duration> = "", parse::optional(parse::duration(ms(100)..=days(1)));
    }
    "Addresses" {
        #[doc = "gRPC address for gateways and for producers, which report what engines have cached."]
        grpc_addr: SocketAddr = "127.0.0.1:9090", parse::bind_addr;
        #[doc = "HTTP address for /healthz, /readyz and /metrics."]
        http_addr: SocketAddr = "127.0.0.1:8080", parse::bind_addr;
        #[doc = "The host:port at which the other nodes reach this node's node port. Default: the address that --node-addr was bound to."]
        node_advertise_addr: Option<String> = "", parse::optional(parse::host_port);
        #[doc = "Allow --internal-addr without tokens and --node-addr without mutual TLS on addresses that aren't loopback."]
        insecure_disable_auth: bool = "false", parse::switch;
    }
    "TLS and tokens" {
        #[doc = "Certificate chain for --grpc-addr, --proxy-addr and --route-addr in PEM, leaf certificate first; without it, TLS is off. All files with certificates, keys and tokens are reloaded when they change."]
        tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Private key of --tls-cert-file in PEM."]
        tls_key_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "CA of client certificates on --grpc-addr. If set, clients must present a certificate; by default they need none."]
        tls_client_ca_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Certificate chain for --internal-addr in PEM; without it, TLS is off on that port."]
        internal_tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Private key of --internal-tls-cert-file in PEM."]
        internal_tls_key_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "This node's certificate chain in PEM, for --node-addr and for connections to other nodes; without it, mutual TLS between nodes is off."]
        node_tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Private key of --node-tls-cert-file in PEM."]
        node_tls_key_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "CA of the certificates of all nodes and operators. It must sign nothing else: its certificates give full access to the cluster."]
        node_tls_ca_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Tokens accepted for /policy on --internal-addr, one per line."]
        policy_token_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Tokens accepted for /snapshot, /probe, /explain and /overview on --internal-addr, one per line."]
        controller_token_file: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Kubernetes API server that validates tokens for --internal-addr (TokenReview), e.g. `https://kubernetes.default.svc`. Off by default."]
        token_review_url: Option<BaseUrl> = "", parse::optional(parse::review_url);
        #[doc = "CA of the Kubernetes API server, for an https URL."]
        token_review_ca_file: Option<PathBuf> = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt", parse::optional(parse::path);
        #[doc = "This node's own token for the Kubernetes API server; if empty, no token is sent."]
        token_review_token_file: Option<PathBuf> = "/var/run/secrets/kubernetes.io/serviceaccount/token", parse::optional(parse::path);
        #[doc = "Audience that a reviewed token must have for /policy."]
        token_review_policy_audience: String = "inferencecache.io/policy", parse::text;
        #[doc = "Audience that a reviewed token must have for /snapshot, /probe, /explain and /overview."]
        token_review_controller_audience: String = "inferencecache.io/controller", parse::text;
        #[doc = "Users whose reviewed tokens are accepted, separated by commas, e.g. system:serviceaccount:NAMESPACE:NAME."]
        token_review_users: Vec<String> = "", parse::words;
        #[doc = "Timeout of a token review; the request is then answered with 503."]
        token_review_timeout: Duration = "5s", parse::duration(ms(10)..=ms(60_000));
        #[doc = "How long to cache an accepted token; 0 reviews the token of every request."]
        token_review_remember: Duration = "10s", parse::duration(NONE..=ms(300_000));
        #[doc = "How often the settings file and the files with certificates, keys and tokens are checked for changes."]
        reload_interval: Duration = "2s", parse::duration(ms(10)..=ms(3_600_000));
    }
    "Logs and traces" {
        #[doc = "Log format: text or json."]
        log_format: &'static str = "text", parse::word(&["text", "json"]);
        #[doc = "File to which the proxy appends one line of JSON for each request; `-` for standard output. It is opened again every second, so it can be rotated by renaming. Off by default."]
        access_log: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Send traces to this OTLP collector (gRPC), e.g. http://127.0.0.1:4317. Off by default."]
        otlp_endpoint: Option<String> = "", parse::optional(parse::endpoint);
    }
    "Index" {
        #[doc = "Time to live of entries and stats, for tenants whose policy sets none. Entries of a registered engine don't expire while it is active."]
        default_ttl: Duration = "30m", parse::duration(ms(1)..=days(36_500));
        #[doc = "How often expired entries are removed in the background."]
        sweep_interval: Duration = "60s", parse::duration(ms(100)..=days(1));
        #[doc = "Maximum number of entries; 0 for as many as --max-index-bytes allows."]
        max_index_entries: u64 = "0", parse::whole(0..=MAX);
        #[doc = "Memory for the entries of the index (the metric prefixd_index_bytes), at most 12GiB; 0 for no limit. The lowest value of all nodes counts. Default: 40% of the memory limit of the cgroup, or of the machine's memory."]
        max_index_bytes: Option<usize> = "", parse::optional(parse::bytes(0..=MAX_INDEX_BYTES));
        #[doc = "Maximum number of entries of a tenant for each prefix of its quota; 0 for no limit. Tenants without a quota have no such limit."]
        tenant_entries_per_prefix: u64 = "64", parse::whole(0..=1_000_000);
        #[doc = "Maximum number of replicas of a tenant, counted once for each model; further ones are ignored. 0 for no limit."]
        tenant_max_replicas: u64 = "4096", parse::whole(0..=1_000_000);
        #[doc = "Maximum number of entries removed in one step of a background removal."]
        slice_entries: u64 = "2048", parse::whole(1..=1_000_000);
        #[doc = "How long an idle ingest session is remembered. Sessions let the cluster skip updates that it has already applied."]
        session_ttl: Duration = "1h", parse::duration(Duration::from_secs(60)..=days(365));
    }
    "Ranking" {
        #[doc = "How much the reported pressure of a replica lowers its score; 0 ignores it."]
        pressure_weight: f32 = RankConfig::default().pressure_weight, parse::real(0.0..=1e6);
        #[doc = "Requests with an slo.ttft_ms above 0 and below this value prefer replicas with fresher entries; 0 turns this off."]
        slo_tight_ttft_ms: i32 = RankConfig::default().slo_tight_ttft_ms, parse::tokens;
        #[doc = "Strength of the preference for fresher entries (see --slo-tight-ttft-ms); 0 turns it off."]
        slo_tight_bias: f32 = RankConfig::default().slo_tight_bias, parse::real(0.0..=1e6);
        #[doc = "Minimum cache hit rate of a replica for a TENANT_HOT hint."]
        tenant_hot_min_hit_rate: f32 = RankConfig::default().tenant_hot_min_hit_rate, parse::real(0.0..=1.0);
        #[doc = "Maximum age of a replica's stats for a TENANT_HOT hint; 0 turns these hints off."]
        tenant_hot_max_age: Duration = "5m", parse::duration(NONE..=days(365));
    }
    "Lookup rules for tenants without a policy" {
        #[doc = "Leave out replicas that match fewer tokens; 0 for no minimum."]
        minimum_matched_tokens: i32 = RankConfig::default().minimum_matched_tokens, parse::tokens;
        #[doc = "Minimum score of the best replica for a PREFIX_MATCH; 0 or less for no minimum."]
        routing_floor_score: f32 = RankConfig::default().routing_floor_score, parse::real(-1e9..=1e9);
        #[doc = "Requests for fewer tokens get no PREFIX_MATCH and no TENANT_HOT; 0 for no minimum."]
        minimum_prefix_tokens: i32 = "0", parse::tokens;
        #[doc = "Lookups that take longer than this many milliseconds return TIMEOUT; 0 for no limit."]
        lookup_timeout_ms: u64 = "0", parse::whole(0..=3_600_000);
        #[doc = "If nothing matches, suggest a replica that stays the same for the same prompt (AFFINITY_HINT)."]
        affinity_routing: bool = RankConfig::default().affinity_routing, parse::switch;
        #[doc = "Match chains of block hashes."]
        chain_matching: bool = RankConfig::default().strategy.enable_chain_matching, parse::switch;
        #[doc = "Reject lookups without a valid chain of block hashes (POLICY_REQUIRES_CHAIN)."]
        require_chain: bool = RankConfig::default().strategy.require_chain, parse::switch;
        #[doc = "If an exact lookup finds nothing, suggest replicas on which the tenant has a high cache hit rate (TENANT_HOT)."]
        tenant_hot: bool = RankConfig::default().strategy.enable_tenant_hot, parse::switch;
    }
    "Policy" {
        #[doc = "Who sets policies and quotas: `push` (POST /policy and `prefixd ctl policy set`), `file` (--policy-file), or `kubernetes` (the CachePolicy and CacheTenant resources). Default: `file` with --policy-file, otherwise `push`."]
        policy_source: Option<PolicySource> = "", parse::optional(parse::policy_source);
        #[doc = "File with policies and quotas: the JSON of POST /policy, or YAML if the name ends in .yaml or .yml. The file is watched for changes."]
        policy_file: Option<PathBuf> = "", parse::optional(parse::path);
    }
    "Gateways" {
        #[doc = "gRPC address for Envoy and gateways of the Kubernetes Gateway API, which ask there for the engine of each request (endpoint picker, ext_proc). Off by default."]
        endpoint_picker_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        #[doc = "Further addresses of the endpoint picker, each for one pool, as POOL=ADDR separated by commas. They serve gateways that can't name the pool."]
        pool_picker_addrs: Vec<(String, SocketAddr)> = "", parse::pool_addrs;
        #[doc = "TLS on --endpoint-picker-addr, with --tls-cert-file or, without that, a certificate that the node makes itself."]
        endpoint_picker_tls: bool = "true", parse::switch;
        #[doc = "gRPC address for the health of the endpoint picker, without TLS. --endpoint-picker-addr has it too. Off by default."]
        endpoint_picker_health_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        #[doc = "HTTP address for POST /v1/route, which takes a request of the OpenAI API and returns its engine. Off by default."]
        route_addr: Option<SocketAddr> = "", parse::optional(parse::bind_addr);
        #[doc = "Tenant of --engines, and of the requests on --proxy-addr and on these addresses. HTTP requests can name another one: /t/TENANT/v1/route."]
        gateway_tenant: String = "default", parse::text;
        #[doc = "Networks in which registered engines, and those of a gateway's subset, may be, as CIDR blocks separated by commas. `TENANT=CIDR` reserves one for a tenant, and `none` allows only the addresses of --engines. Nodes send these engines prompts. Unset: all but link-local addresses."]
        engine_networks: Networks = "", parse::networks;
        #[doc = "Paths that the proxy forwards for every client besides its inference paths, separated by commas. `*` stands for one segment, and `**` at the end for one or more."]
        proxy_paths: InferencePaths = "", parse::inference_paths;
        #[doc = "Pass on the fields and headers with which a router instructs an engine, such as kv_transfer_params, priorities and ranks. With them, a client can make an engine connect to any address."]
        trust_clients: bool = "false", parse::switch;
        #[doc = "Longest time that the proxy waits for an engine's response, or for its next bytes. It then answers 504, or closes the connection."]
        proxy_timeout: Duration = "30m", parse::duration(ms(100)..=days(1));
        #[doc = "Pools in which a new conversation waits until the engines' caches have room for it, separated by commas; `*` for all. The pool of requests that name none is `default`."]
        admission: Vec<String> = "", parse::pool_names;
        #[doc = "Longest wait for room. The request then gets status 429."]
        admission_timeout: Duration = "9m", parse::duration(ms(100)..=days(1));
        #[doc = "Header with a request's priority for admission, from 0 to 255; higher ones go first. Set it only if your gateway keeps clients from sending it."]
        priority_header: Option<HeaderName> = "", parse::optional(parse::header_name);
        #[doc = "Pools in which short prefills overtake long ones, separated by commas; `*` for all. Engines get priorities, and the proxy holds long prompts or sends them in slices."]
        shortest_first: Vec<String> = "", parse::pool_names;
        #[doc = "With --shortest-first, send long prompts to vLLM in slices. Without slices the engines' metrics count only real requests, but a prefill that has begun can't be overtaken."]
        prefill_slices: bool = "true", parse::switch;
        #[doc = "File to which the requests of all nodes are appended for `prefixd replay`, up to 1 GiB: times, lengths and keyed hashes."]
        record_trace: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Requests get status 429 when all engines have this many waiting requests; 0 for no limit."]
        max_waiting_requests: u64 = "0", parse::whole(0..=u32::MAX as u64);
        #[doc = "Allow --proxy-addr and the addresses of this group on other addresses than loopback without --tenant-token-file, and don't check tokens there. Most gateways can't send one."]
        insecure_gateway_ports: bool = "false", parse::switch;
        #[doc = "Like --insecure-gateway-ports, but only for the endpoint picker: the proxy and --route-addr still need tokens."]
        insecure_endpoint_picker: bool = "false", parse::switch;
    }
    "Prompt texts" {
        #[doc = "Folder with tokenizers and chat templates for lookups by prompt_text. The files of the model Qwen/Qwen3-8B are in Qwen/Qwen3-8B below it. They are loaded at the start. Unset: prompt_text always gets NO_HINT."]
        tokenizer_models_dir: Option<PathBuf> = "", parse::optional(parse::path);
        #[doc = "Maximum size of prompt_text in a lookup, and of a prompt that RenderTemplate returns. Larger lookups get NO_HINT."]
        max_prompt_bytes: usize = "1MiB", parse::bytes(0..=1 << 30);
        #[doc = "Maximum number of prompt texts that are being tokenized or wait for it; one tenant gets at most half. Further lookups get NO_HINT, and further requests are routed by load."]
        max_tokenizations: u64 = "64", parse::whole(1..=65_536);
        #[doc = "Timeout of a tokenization for lookups without a deadline; they then return TIMEOUT."]
        tokenization_timeout: Duration = "5s", parse::duration(ms(1)..=days(1));
    }
    "Request limits" {
        #[doc = "Tokens per KV cache block of the engines, for lookups by token_ids."]
        engine_block_size: u64 = RankConfig::default().block_size, parse::whole(1..=65_536);
        #[doc = "Maximum token_ids per lookup; larger requests get NO_HINT."]
        max_token_ids: u64 = "1048576", parse::whole(0..=1 << 20);
        #[doc = "Maximum size of a message on --grpc-addr; larger ones get OUT_OF_RANGE."]
        max_message_bytes: usize = "8MiB", parse::bytes(64 << 10..=1 << 30);
        #[doc = "Maximum bytes of unacknowledged updates per ingest stream; above it, the node stops reading the stream until some are committed."]
        max_unacked_bytes: usize = "8MiB", parse::bytes(64 << 10..=1 << 30);
        #[doc = "Maximum connections on --grpc-addr, on --proxy-addr, and on each port for gateways; further ones are closed before the handshake, or on HTTP ports replace an unauthorized or idle one. Default: one for each 512KiB of the node's memory, at most 8192."]
        max_grpc_connections: Option<u64> = "", parse::optional(parse::whole(1..=1_000_000));
        #[doc = "Maximum concurrent calls per gRPC connection."]
        max_concurrent_streams: u64 = "1024", parse::whole(1..=1_000_000);
        #[doc = "Maximum concurrent calls on --grpc-addr, not counting ReportCacheState. Above it, LookupRoute returns TIMEOUT and other calls get RESOURCE_EXHAUSTED."]
        max_concurrent_calls: u64 = "16384", parse::whole(1..=1_000_000);
        #[doc = "Maximum open ReportCacheState streams. At the limit, a new stream replaces one of the caller that has most; without such a caller it gets RESOURCE_EXHAUSTED."]
        max_ingest_streams: u64 = "4096", parse::whole(1..=1_000_000);
        #[doc = "Maximum time that an ingest stream waits for a whole message; it then ends with UNAVAILABLE."]
        ingest_idle_timeout: Duration = "60s", parse::duration(ms(100)..=days(1));
        #[doc = "Maximum bytes of requests that are being received and answers that are not yet sent on --grpc-addr, not counting messages up to 16KiB. Above it, calls of the caller that holds most are rejected: LookupRoute returns TIMEOUT, other calls get RESOURCE_EXHAUSTED. Default: a sixteenth of the node's memory, at most 256MiB, but twice --max-message-bytes or more."]
        max_call_bytes: Option<usize> = "", parse::optional(parse::bytes(256 << 10..=1 << 40));
        #[doc = "Timeout of calls on --grpc-addr, except ReportCacheState. LookupRoute then returns TIMEOUT, other calls get DEADLINE_EXCEEDED."]
        call_timeout: Duration = "30s", parse::duration(ms(10)..=days(1));
        #[doc = "Idle time of a gRPC connection before a keepalive ping is sent."]
        grpc_keepalive_interval: Duration = "20s", parse::duration(ms(100)..=days(1));
        #[doc = "How long to wait for the answer to a keepalive ping before the connection is closed."]
        grpc_keepalive_timeout: Duration = "10s", parse::duration(ms(100)..=days(1));
        #[doc = "Maximum connections on each of --http-addr and --internal-addr; above the limit, the oldest connection is closed."]
        max_http_connections: u64 = "512", parse::whole(1..=65_536);
        #[doc = "Timeout for HTTP headers, bodies, idle connections and stalled responses. On --proxy-addr it applies to each piece of a body, and a response may stall six times as long. There and on --route-addr, a connection may be idle for 620s."]
        http_timeout: Duration = "10s", parse::duration(ms(100)..=days(1));
    }
    "Replication" {
        #[doc = "Timeout for a batch of updates to be committed and applied on this node; its caller then gets UNAVAILABLE."]
        propose_timeout: Duration = "10s", parse::duration(ms(50)..=days(1));
        #[doc = "Interval between a leader's heartbeats."]
        heartbeat: Duration = "250ms", parse::duration(ms(10)..=ms(60_000));
        #[doc = "Minimum election timeout: how long a follower waits for a heartbeat before it starts an election."]
        election_min: Duration = "1s", parse::duration(ms(20)..=ms(600_000));
        #[doc = "Maximum election timeout."]
        election_max: Duration = "2s", parse::duration(ms(20)..=ms(600_000));
        #[doc = "How often the digests of all nodes are compared."]
        audit_interval: Duration = "60s", parse::duration(ms(100)..=days(1));
        #[doc = "A node that is behind by more log entries than this is not ready."]
        max_lag: u64 = prefixd_raft::Limits::default().max_lag_entries, parse::whole(1..=MAX);
        #[doc = "A node without contact with the leader for this long is not ready, if other nodes have contact with it."]
        max_staleness: Duration = "60s", parse::duration(ms(100)..=days(1));
        #[doc = "A registered engine whose sidecar is silent for this long is not recommended until it reports again; 0 for --default-ttl. The leader's value counts."]
        replica_timeout: Duration = "30s", parse::duration(ms(0)..=days(1));
        #[doc = "Maximum bytes of updates that are combined into one log entry."]
        entry_bytes: usize = "1MiB", parse::bytes(4 << 10..=16 << 20);
        #[doc = "Maximum bytes of updates waiting in this node; further ones get RESOURCE_EXHAUSTED. Default: a sixteenth of the node's memory, from 16MiB to 64MiB."]
        queue_bytes: Option<usize> = "", parse::optional(parse::bytes(1 << 20..=16 << 30));
        #[doc = "Also take a snapshot after this many log entries. By default one is taken when the log is as large as the last one, and at least 128MiB."]
        snapshot_log_entries: Option<u64> = "", parse::optional(parse::whole(10..=1_000_000_000));
        #[doc = "Log entries to keep from before a snapshot, so that a node that was down briefly doesn't need the snapshot."]
        keep_log_entries: u64 = "5000", parse::whole(0..=1_000_000_000);
        #[doc = "Minimum free disk space. Below it, this node rejects writes but still answers lookups; 0 for no minimum. Default: the size of one snapshot plus 128MiB."]
        disk_reserve_bytes: Option<usize> = "", parse::optional(parse::bytes(0..=MAX));
        #[doc = "Maximum number of entries that may change while a snapshot is taken, unless half of all entries are more; above it, the snapshot is aborted and retried."]
        snapshot_preimage_entries: u64 = "1000000", parse::whole(1_000..=1_000_000_000);
    }
}
