//! The settings of the index service: key, type, default value, allowed range and help text. The key is the name in the
//! TOML file; the flag is the key with dashes, the environment variable is `PREFIXD_` and the key in capitals.
//!
//! To add a setting, add it to the table below and run `just generate-references`. Values are merged from their sources
//! in [`crate::config::sources`]; rules between settings are in [`crate::config::validate`]. A limit that users don't
//! need to change belongs in [`FixedLimits`](crate::config::FixedLimits) instead.

use crate::config::parse::{self, days, ms};
use crate::config::table::settings_table;
use prefixd_index::limits::MAX_INDEX_BYTES;
use prefixd_index::{MatchRule, RankConfig};
use prefixd_net::BaseUrl;
use prefixd_proto::policy::PolicySource;
use prefixd_raft::{BootstrapMode, Peer};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Timeout of calls on the gRPC port. A call may wait for a write, so this is also the maximum of `--propose-timeout`.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const BOOTSTRAP_MODES: &[(&str, BootstrapMode)] =
    &[("solo", BootstrapMode::Solo), ("peers", BootstrapMode::Peers), ("never", BootstrapMode::Never)];
const DEFAULT_ACKS: &[(&str, DefaultAck)] = &[("commit", DefaultAck::Commit), ("queued", DefaultAck::Queued)];
const LOG_FORMATS: &[(&str, LogFormat)] = &[("text", LogFormat::Text), ("json", LogFormat::Json)];
const MATCH_RULES: &[(&str, MatchRule)] =
    &[("leading-run", MatchRule::LeadingRun), ("deepest-block", MatchRule::DeepestBlock)];
const POLICY_SOURCES: &[(&str, PolicySource)] =
    &[("push", PolicySource::Push), ("file", PolicySource::File), ("kubernetes", PolicySource::Kubernetes)];

/// When a small report or an eviction is acknowledged, unless its caller asks to wait for the commit.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum DefaultAck {
    /// After its commit.
    Commit,
    /// Once it is in an ingest queue.
    Queued,
}

/// The format of log lines.
#[derive(Copy, Clone, Debug, PartialEq, Eq, clap::ValueEnum)]
#[expect(missing_docs, reason = "clap would add the comments of the variants to the help text")]
pub enum LogFormat {
    Text,
    Json,
}

settings_table! {
    /// The values of the settings of the index service, each valid on its own.
    pub struct Settings;
    /// The settings of the index service, in the order of the help text.
    pub const SPECS;

    "Common" {
        /// Directory for this node's identity, Raft log and snapshots.
        data_dir: PathBuf = "./prefixd-data", parse::path;
        /// All cluster members including this node, as `NAME=HOST:PORT` separated by commas. Each address is the
        /// member's node port (--node-addr).
        peers: Vec<Peer> = "", parse::peers;
        /// Name of this node in the cluster. Default: the host name if --peers is set, otherwise `prefixd`.
        node_name: Option<String> = "", parse::optional(parse::member_name);
        /// Address of the gRPC API, which serves lookups and receives cache reports from sidecars and other producers.
        grpc_addr: SocketAddr = "127.0.0.1:9090", parse::bind_addr;
        /// Address of the node port, which serves the other nodes and `prefixd ctl` over gRPC.
        node_addr: SocketAddr = "127.0.0.1:9091", parse::bind_addr;
        /// Address of the overview page and the controller's HTTP API. The API consists of /snapshot, /policy, /probe,
        /// /explain and /overview.
        internal_addr: SocketAddr = "127.0.0.1:8081", parse::bind_addr;
        /// File with the tokens that clients, gateways and sidecars must present. Each line contains a token, a space,
        /// and the token's tenants separated by commas (`*` for all). The security guide describes further fields. If
        /// unset, every client can use every tenant.
        tenant_token_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// Log level: error, warn, info, debug or trace. Filters such as `info,prefixd=debug` are also accepted.
        log_level: String = "info", parse::log_level, Always;
    }
    "Addresses" {
        /// Address of /healthz, /readyz and /metrics.
        http_addr: SocketAddr = "127.0.0.1:8080", parse::bind_addr;
        /// Address at which the other nodes reach this node's node port. Default: the bound address of --node-addr.
        node_advertise_addr: Option<String> = "", parse::optional(parse::host_port);
        /// File to which the node writes its addresses as JSON, once all ports are bound. Use it to find the ports that
        /// the system chose for addresses with port 0.
        addr_file: Option<PathBuf> = "", parse::optional(parse::path);
    }
    "TLS" {
        /// PEM certificate chain that enables TLS on --grpc-addr, --proxy-addr and --route-addr. The leaf certificate
        /// comes first. Certificate, key and token files are reloaded when they change.
        tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// PEM private key for --tls-cert-file.
        tls_key_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// CA that verifies client certificates on --grpc-addr and the endpoint picker. If set, their clients must
        /// present a certificate.
        tls_client_ca_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// PEM certificate chain that enables TLS on --internal-addr.
        internal_tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// PEM private key for --internal-tls-cert-file.
        internal_tls_key_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// PEM certificate chain that enables mutual TLS on --node-addr and on connections to other nodes.
        node_tls_cert_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// PEM private key for --node-tls-cert-file.
        node_tls_key_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// CA that signs the certificates of all nodes and operators. Use a dedicated CA, because every certificate
        /// that it signs grants full access to the cluster.
        node_tls_ca_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
    }
    "Access control" {
        /// File with the tokens for /policy on --internal-addr, one per line.
        policy_token_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
        /// File with the tokens for /snapshot, /probe, /explain and /overview on --internal-addr, one per line.
        controller_token_file: Option<PathBuf> = "", parse::optional(parse::path), WhileSet;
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
        /// Allow non-loopback addresses for --internal-addr without tokens and for --node-addr without mutual TLS.
        insecure_disable_auth: bool = "false", parse::switch;
    }
    "Logs and traces" {
        /// Log format: text or json.
        log_format: LogFormat = "text", parse::one_of(LOG_FORMATS);
        /// OTLP collector that receives traces, such as `http://127.0.0.1:4317`. It overrides the endpoint in the
        /// standard `OTEL_*` variables.
        otlp_endpoint: Option<String> = "", parse::optional(parse::collector_url);
    }
    "Index and policies" {
        /// File with the policy document, which sets the lookup rules and quotas of tenants. The format is JSON, or
        /// YAML if the name ends in .yaml or .yml. The file is reloaded when it changes.
        policy_file: Option<PathBuf> = "", parse::optional(parse::path);
        /// Source of the policy document: `push` (POST /policy and `prefixd ctl policy set`), `file` (--policy-file),
        /// or `kubernetes` (CachePolicy and CacheTenant resources). Default: `file` if --policy-file is set, otherwise
        /// `push`.
        policy_source: Option<PolicySource> = "", parse::optional(parse::one_of(POLICY_SOURCES));
        /// When an eviction or a report of up to 512 blocks is acknowledged: `commit` once it is durable, or `queued`
        /// once this node has queued it. Queued writes share commits, but a crash can lose them. Calls with the header
        /// `x-prefixd-ack: commit` and registered engines always wait for the commit.
        default_ack: DefaultAck = "commit", parse::one_of(DEFAULT_ACKS);
        /// Time to live of index entries and replica statistics, unless the tenant's policy overrides it. The entries
        /// of a registered engine do not expire while the engine is active.
        default_ttl: Duration = "30m", parse::duration(ms(1)..=days(36_500));
        /// Time without a report after which a registered engine is no longer recommended; 0 to use --default-ttl. The
        /// time must be at least 3s, because sidecars send about one heartbeat per second. The leader's value applies.
        replica_timeout: Duration = "30s", parse::duration(ms(0)..=days(1));
        /// Interval at which expired entries are removed.
        sweep_interval: Duration = "60s", parse::duration(ms(100)..=days(1));
    }
    "Lookups" {
        /// Tokens per KV cache block, for lookups by token ids or text in all models without registered engines.
        /// Default: the block size of each model's reports, or 16 if it can't be inferred.
        engine_block_size: Option<u64> = "", parse::optional(parse::whole(1..=65_536));
        /// How much of a prompt a replica without a registration matches: leading-run ends at the first block that the
        /// index lacks, and deepest-block at the last block that the index has. Use deepest-block if producers report
        /// each block only once, unless their models have sliding windows.
        match_rule: MatchRule = "leading-run", parse::one_of(MATCH_RULES);
        /// Omit replicas that match fewer tokens; 0 for no minimum. Applies to tenants without a policy.
        minimum_matched_tokens: i32 = RankConfig::default().minimum_matched_tokens, parse::non_negative;
        /// Minimum score of the best replica for a PREFIX_MATCH; 0 or less for no minimum. The policy field
        /// `routingFloorScore` overrides this value.
        routing_floor_score: f32 = RankConfig::default().routing_floor_score, parse::real(-1e9..=1e9);
        /// Weight with which a replica's reported pressure lowers its score; 0 to ignore pressure.
        pressure_weight: f32 = RankConfig::default().pressure_weight, parse::real(0.0..=1e6);
        /// Lookups with a positive slo.ttft_ms below this value prefer replicas with fresher entries; 0 to disable.
        slo_tight_ttft_ms: i32 = RankConfig::default().slo_tight_ttft_ms, parse::milliseconds;
        /// Strength of the preference for fresher entries (see --slo-tight-ttft-ms); 0 to disable.
        slo_tight_bias: f32 = RankConfig::default().slo_tight_bias, parse::real(0.0..=1e6);
        /// Minimum cache hit rate of a replica for a TENANT_HOT hint.
        tenant_hot_min_hit_rate: f32 = RankConfig::default().tenant_hot_min_hit_rate, parse::real(0.0..=1.0);
        /// Maximum age of a replica's statistics for a TENANT_HOT hint; 0 to disable these hints.
        tenant_hot_max_age: Duration = "5m", parse::duration(ms(0)..=days(365));
        /// Directory with tokenizers and chat templates, which are reloaded when they change. Each model has a
        /// subdirectory with its name, such as `Qwen/Qwen3-8B`. If unset, only engines tokenize prompts, and gRPC
        /// lookups by prompt_text return NO_HINT.
        tokenizer_models_dir: Option<PathBuf> = "", parse::optional(parse::path);
        /// Maximum tokenization time for a lookup without a deadline. The lookup then returns TIMEOUT.
        tokenization_timeout: Duration = "5s", parse::duration(ms(1)..=days(1));
    }
    "Limits" {
        /// Memory limit of the index (the metric prefixd_index_bytes), at most 12GiB; 0 for no limit. The
        /// lowest value among all nodes applies. Default: 40% of the cgroup's memory limit or of the machine's memory.
        max_index_bytes: Option<usize> = "", parse::optional(parse::bytes(0..=MAX_INDEX_BYTES));
        /// Maximum number of index entries; 0 to limit the index by --max-index-bytes only.
        max_index_entries: u64 = "0", parse::whole(0..=u64::MAX);
        /// Maximum number of replicas per tenant; 0 for no limit. A replica is counted once per model, and replicas
        /// above the limit are ignored.
        tenant_max_replicas: u64 = "4096", parse::whole(0..=1_000_000);
        /// Maximum number of connections on each of --proxy-addr, --grpc-addr, --route-addr and the endpoint picker's
        /// addresses. At the limit, HTTP ports replace an unauthorized or idle connection. With tokens, --grpc-addr
        /// replaces an unauthorized connection, or one of the token with the most. Other ports close new connections.
        /// Default: one per 768KiB of memory, at most 8192.
        max_connections: Option<u64> = "", parse::optional(parse::whole(1..=1_000_000));
        /// Maximum size of a message on --grpc-addr. Larger messages are rejected with OUT_OF_RANGE.
        max_message_bytes: usize = "8MiB", parse::bytes(64 << 10..=1 << 30);
        /// Memory limit of partly received requests and unsent responses on --grpc-addr, excluding messages up to
        /// 16KiB. Default: 1/16 of the node's memory up to 256MiB, but at least twice --max-message-bytes.
        /// Updates that wait for the Raft log may take as much again, but between 16MiB and 64MiB.
        max_call_bytes: Option<usize> = "", parse::optional(parse::bytes(256 << 10..=1 << 40));
        /// Timeout for HTTP request headers, request bodies, idle connections and clients that stop reading. On
        /// --proxy-addr, the timeout applies to each chunk of a body, and a client may stop reading for six times as
        /// long. The idle timeout on --proxy-addr and --route-addr is always 620s.
        http_timeout: Duration = "10s", parse::duration(ms(100)..=days(1));
        /// Minimum free disk space; 0 for no minimum. With less space, the node rejects writes but still serves
        /// lookups. Default: the size of one snapshot plus 128MiB.
        disk_reserve_bytes: Option<usize> = "", parse::optional(parse::bytes(0..=u64::MAX));
    }
    "Cluster" {
        /// How a node with an empty data directory becomes a member. `solo` creates a single-node cluster. `peers`
        /// creates a cluster of all --peers, or joins that cluster if it exists. `never` only joins an existing
        /// cluster. Default: `peers` if --peers is set, `solo` if --node-addr is a loopback address; otherwise the
        /// setting is required.
        bootstrap: Option<BootstrapMode> = "", parse::optional(parse::one_of(BOOTSTRAP_MODES));
        /// All nodes that should be members, in the format of --peers. The leader removes any other member once no node
        /// has heard of it for 10s, and a listed node that was removed joins again at its start. No cluster is created
        /// until all of them answer. If unset, only `prefixd ctl member remove` removes a member.
        members: Vec<Peer> = "", parse::peers, Always;
        /// Maximum duration of a graceful shutdown after SIGTERM. Default: 2m if the proxy or the endpoint picker is
        /// enabled, otherwise 10s.
        stop_timeout: Option<Duration> = "", parse::optional(parse::duration(ms(100)..=days(1)));
        /// Interval at which the configuration, certificate, key and token files are checked for changes.
        reload_interval: Duration = "2s", parse::duration(ms(10)..=Duration::from_hours(1));
        /// Interval between the Raft leader's heartbeats, and between the calls with which followers check the leader.
        heartbeat: Duration = "250ms", parse::duration(ms(10)..=Duration::from_mins(1));
        /// Time after which followers replace a leader that is silent or doesn't answer. It grows with the latency of
        /// the disk. A dead process is replaced at once.
        election_min: Duration = "1s", parse::duration(ms(20)..=Duration::from_mins(10));
        /// Lease of the leader, and the duration of a stalled log write after which the leader hands over.
        election_max: Duration = "2s", parse::duration(ms(20)..=Duration::from_mins(10));
        /// Staleness above which a node becomes unready, provided that it knows of a much fresher node.
        max_staleness: Duration = "10s", parse::duration(ms(100)..=days(1));
        /// Maximum time for a write to be committed and applied on this node. The write then fails, but may still take
        /// effect.
        propose_timeout: Duration = "10s", parse::duration(ms(50)..=CALL_TIMEOUT);
        /// Interval at which the nodes compare the digests of their indexes.
        audit_interval: Duration = "60s", parse::duration(ms(100)..=days(1));
        /// Number of log entries that triggers a snapshot. By default, only the size of the log triggers snapshots.
        snapshot_log_entries: Option<u64> = "", parse::optional(parse::whole(10..=1_000_000_000));
        /// Number of log entries to retain from before a snapshot, so that a node can catch up after a short outage.
        /// None are retained while the log is larger than both 384 MiB and three snapshots.
        keep_log_entries: u64 = "5000", parse::whole(0..=1_000_000_000);
    }
}

/// A port that a setting asks for.
#[derive(Copy, Clone, Debug)]
pub struct PortSetting {
    /// The key of the setting.
    pub key: &'static str,
    /// The address to bind.
    pub addr: SocketAddr,
}

impl Settings {
    /// True if callers of the gRPC port need a token or a certificate.
    pub(super) fn authenticates_grpc_callers(&self) -> bool {
        self.tenant_token_file.is_some() || self.tls_client_ca_file.is_some()
    }

    /// Returns the ports of the index service.
    pub fn ports(&self) -> [PortSetting; 4] {
        [
            PortSetting { key: "grpc_addr", addr: self.grpc_addr },
            PortSetting { key: "http_addr", addr: self.http_addr },
            PortSetting { key: "internal_addr", addr: self.internal_addr },
            PortSetting { key: "node_addr", addr: self.node_addr },
        ]
    }
}
