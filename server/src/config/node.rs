//! Conversion of the settings to the configuration types of the other crates.

use crate::config::limits::{MAX_PROMPT_BYTES, MAX_TOKEN_IDS, saturating_usize};
use crate::config::{Config, memory};
use prefixd_index::RankConfig;
use prefixd_index::command::{ClusterMeta, TenantLimits};
use prefixd_net::http_server::HttpLimits;
use prefixd_net::tls::ConnectionLimiter;
use prefixd_raft::{Limits, NodeConfig, Timing};
use prefixd_tokenizer::TokenLimits;
use std::time::Duration;

/// Time to live of an idle ingest session. Sessions let the cluster skip reports that it has already applied.
const SESSION_TTL: Duration = Duration::from_hours(1);

impl Config {
    /// Configuration of the Raft node, without TLS, which [`crate::startup::run`] adds.
    pub fn node(&self) -> NodeConfig {
        let settings = &self.settings;
        NodeConfig {
            data_dir: settings.data_dir.clone(),
            node_name: self.node_name.clone(),
            peers: settings.peers.clone(),
            members: settings.members.clone(),
            bootstrap: self.bootstrap,
            advertise_addr: settings.node_advertise_addr.clone(),
            meta: self.cluster_meta(),
            timing: Timing {
                heartbeat: settings.heartbeat,
                election_min: settings.election_min,
                election_max: settings.election_max,
                propose_timeout: settings.propose_timeout,
                sweep_interval: settings.sweep_interval,
                audit_interval: settings.audit_interval,
                max_staleness: settings.max_staleness,
                replica_timeout: (!settings.replica_timeout.is_zero()).then_some(settings.replica_timeout),
            },
            limits: Limits {
                memory_bytes: saturating_usize(memory::node_bytes()),
                queue_bytes: self.write_queue_bytes(),
                snapshot_log_entries: settings.snapshot_log_entries,
                keep_log_entries: settings.keep_log_entries,
                snapshot_lag_bytes: memory::snapshot_preimage_bytes(self),
                disk_reserve_bytes: settings.disk_reserve_bytes.map(|bytes| bytes as u64),
                ..Limits::default()
            },
            rank: self.rank(),
            max_token_ids: MAX_TOKEN_IDS,
            tls: None,
            feature_max: prefixd_raft::FEATURE_MAX,
            policy_source: self.policy_source(),
            standalone: self.is_standalone(),
        }
    }

    /// Connection limit of the gRPC port. If callers authenticate, a full port evicts a connection of the caller
    /// that has the most.
    pub fn grpc_connections(&self) -> ConnectionLimiter {
        if self.settings.authenticates_grpc_callers() {
            ConnectionLimiter::evicting_largest_caller(self.max_connections())
        } else {
            ConnectionLimiter::new(self.max_connections())
        }
    }

    /// Limits of one HTTP port. Ports don't share them: each call returns a new connection limit.
    pub fn http_limits(&self) -> HttpLimits {
        let connections = ConnectionLimiter::evicting_oldest(self.limits.max_http_connections);
        HttpLimits { connections, timeout: self.settings.http_timeout }
    }

    /// Limits for tokenizing prompts and rendering templates.
    pub fn token_limits(&self) -> TokenLimits {
        TokenLimits {
            max_bytes: MAX_PROMPT_BYTES,
            max_concurrent: self.limits.max_tokenizations,
            timeout: self.settings.tokenization_timeout,
            request_wait: self.limits.tokens_wait,
        }
    }

    /// Settings for ranking the results of lookups.
    pub fn rank(&self) -> RankConfig {
        let settings = &self.settings;
        RankConfig {
            pressure_weight: settings.pressure_weight,
            slo_tight_ttft_ms: settings.slo_tight_ttft_ms,
            slo_tight_bias: settings.slo_tight_bias,
            tenant_hot_min_hit_rate: settings.tenant_hot_min_hit_rate,
            tenant_hot_max_age_us: micros(settings.tenant_hot_max_age),
            minimum_matched_tokens: settings.minimum_matched_tokens,
            routing_floor_score: settings.routing_floor_score,
            // The setting's range fits into a `u32`.
            block_size: settings.engine_block_size.and_then(|tokens| u32::try_from(tokens).ok()),
            match_rule: settings.match_rule,
            hides_other_tenants: settings.tenant_token_file.is_some(),
            ..RankConfig::default()
        }
    }

    /// Cluster-wide parameters that this node proposes when it becomes leader.
    fn cluster_meta(&self) -> ClusterMeta {
        let settings = &self.settings;
        ClusterMeta {
            default_ttl_us: micros(settings.default_ttl),
            max_entries: settings.max_index_entries,
            max_bytes: self.max_index_bytes(),
            session_ttl_us: micros(SESSION_TTL),
            tenant_limits: TenantLimits {
                max_replicas: u32::try_from(settings.tenant_max_replicas).unwrap_or(u32::MAX),
                ..TenantLimits::default()
            },
            ..ClusterMeta::default()
        }
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
