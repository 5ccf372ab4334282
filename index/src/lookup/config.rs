//! Ranking settings of a node, and how a tenant's policy overrides them. The settings aren't replicated: nodes with
//! different flags may answer differently, but their state stays equal.
//!
//! Names in capitals are the reason codes of the API's answers.

use crate::lookup::match_rule::MatchRule;
use crate::policy::{Strategy, TenantPolicy};

/// Ranking settings, set by flags of the node. [`RankConfig::default`] has the documented defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct RankConfig {
    /// Weight of a replica's pressure in its score; 0 ignores it.
    pub pressure_weight: f32,
    /// A time-to-first-token objective is *tight* if it is positive and below this many milliseconds.
    pub slo_tight_ttft_ms: i32,
    /// Weight with which a tight objective favours fresh matches; 0 ignores freshness.
    pub slo_tight_bias: f32,
    /// TENANT_HOT leaves out replicas with a lower hit rate.
    pub tenant_hot_min_hit_rate: f32,
    /// TENANT_HOT leaves out stats of this age in microseconds or older. With 0, no lookup gets TENANT_HOT.
    pub tenant_hot_max_age_us: u64,
    /// Default for the fewest matched tokens of a PREFIX_MATCH; 0 disables the limit.
    pub minimum_matched_tokens: i32,
    /// Default for the lowest top score of a PREFIX_MATCH; 0 disables the limit.
    pub routing_floor_score: f32,
    /// Default for affinity routing.
    pub affinity_routing: bool,
    /// Default for the strategy settings.
    pub strategy: Strategy,
    /// Tokens per block when a request's tokens are hashed, unless engines are registered; 0 counts as 1. With `None`,
    /// the size is inferred from the entries of the scope.
    pub block_size: Option<u32>,
    /// Match rule for unregistered replicas.
    pub match_rule: MatchRule,
    /// True if callers must not learn whether other tenants have entries: then a tenant without entries gets
    /// UNKNOWN_TENANT even if the index is empty.
    pub hides_other_tenants: bool,
}

impl Default for RankConfig {
    fn default() -> Self {
        Self {
            pressure_weight: 1.0,
            slo_tight_ttft_ms: 200,
            slo_tight_bias: 1.0,
            tenant_hot_min_hit_rate: 0.1,
            tenant_hot_max_age_us: 5 * 60 * 1_000_000,
            minimum_matched_tokens: 64,
            routing_floor_score: 0.1,
            affinity_routing: true,
            strategy: Strategy::default(),
            block_size: None,
            match_rule: MatchRule::default(),
            hides_other_tenants: false,
        }
    }
}

/// Settings of one lookup, with the tenant's policy applied.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) struct LookupRules {
    /// Fewest tokens that the request must cover. Only a policy can set this limit.
    pub(crate) minimum_prefix_tokens: Option<i32>,
    /// Fewest tokens that a replica must match to be recommended; 0 or less disables the limit.
    pub(crate) minimum_matched_tokens: i32,
    pub(crate) routing_floor_score: f32,
    pub(crate) affinity_routing: bool,
    pub(crate) strategy: Strategy,
}

impl LookupRules {
    /// Applies a tenant's policy to the node's defaults.
    pub(crate) fn of(policy: Option<&TenantPolicy>, config: &RankConfig) -> Self {
        let policy = policy.cloned().unwrap_or_default();
        Self {
            minimum_prefix_tokens: policy.minimum_prefix_tokens,
            minimum_matched_tokens: policy.minimum_matched_tokens.unwrap_or(config.minimum_matched_tokens),
            // The only float: `max` also replaces NaN, which no score would reach.
            routing_floor_score: policy.routing_floor_score.unwrap_or(config.routing_floor_score).max(0.0),
            affinity_routing: policy.affinity_routing.unwrap_or(config.affinity_routing),
            strategy: policy.strategy.unwrap_or(config.strategy),
        }
    }
}
