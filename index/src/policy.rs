//! Policies and quotas of tenants, as part of the replicated state. The `proto` crate parses and normalises them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// All policies and quotas.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct PolicySet {
    /// Policies by tenant.
    pub policies: BTreeMap<String, TenantPolicy>,
    /// Maximum number of prefixes by tenant; 0 allows none.
    pub quotas: BTreeMap<String, u64>,
}

/// A change of one tenant's quota and TTL. In both fields, `None` keeps the value, and `Some(None)` removes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantChange {
    /// Tenant.
    pub tenant: String,
    /// Maximum number of prefixes.
    pub quota: Option<Option<u64>>,
    /// Time to live of entries in microseconds.
    pub ttl_us: Option<Option<u64>>,
}

/// Policy of a tenant. `None` uses the default of the node or cluster.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct TenantPolicy {
    /// Time to live of entries in microseconds.
    pub ttl_us: Option<u64>,
    /// Requests for fewer tokens get no PREFIX_MATCH and no TENANT_HOT.
    pub minimum_prefix_tokens: Option<i32>,
    /// Replicas that match fewer tokens are left out; 0 for no minimum.
    pub minimum_matched_tokens: Option<i32>,
    /// Minimum score of the best replica for a PREFIX_MATCH; 0 or less for no minimum.
    pub routing_floor_score: Option<f32>,
    /// Lookups that take longer than this many milliseconds return TIMEOUT.
    pub lookup_timeout_ms: Option<u32>,
    /// Order in which the tenant's entries are evicted when the index is full.
    pub eviction: EvictionPolicy,
    /// Allows AFFINITY_HINT. On by default.
    pub affinity_routing: Option<bool>,
    /// Which kinds of lookup are allowed.
    pub strategy: Option<Strategy>,
}

/// Order in which entries are evicted at the cap.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum EvictionPolicy {
    /// Least recently reported first.
    #[default]
    Lru,
    /// Least often returned by lookups first.
    Lfu,
}

/// Which kinds of lookup are allowed.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Strategy {
    /// Match chains of block hashes. If false, only the single hash is looked up.
    pub enable_chain_matching: bool,
    /// Reject requests without a valid chain (POLICY_REQUIRES_CHAIN).
    pub require_chain: bool,
    /// Allow TENANT_HOT hints.
    pub enable_tenant_hot: bool,
}

impl Default for Strategy {
    fn default() -> Self {
        Self { enable_chain_matching: true, require_chain: false, enable_tenant_hot: true }
    }
}
