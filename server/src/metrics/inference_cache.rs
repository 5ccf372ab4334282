//! `inferencecache_*` metrics that are read from the node: index size and evictions. Lookup metrics are in
//! [`crate::metrics::lookups`].

use crate::metrics::family::{counters, gauge, gauges};
use crate::metrics::model_labels::ModelPrefixes;
use crate::metrics::{MAX_LABEL_VALUES, OTHER};
use prefixd_raft::WriteMetrics;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::BTreeMap;
use std::fmt;

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    prefixes_by_model: &[ModelPrefixes],
    writes: &WriteMetrics,
    is_known_tenant: &dyn Fn(&str) -> bool,
) -> fmt::Result {
    gauge(encoder, "inferencecache_server_up", "1 while the process serves requests", 1.0)?;

    let prefixes = prefixes_by_model.iter().map(|row| ([("model", &*row.model)], row.prefixes as f64));
    // The API fixes this name, although the value counts prefixes.
    gauges(encoder, "inferencecache_index_entries", "Distinct prefixes, excluding the reserved tenant", prefixes)?;

    let evictions = &writes.evictions;
    let tenants = by_tenant(&evictions.over_quota, is_known_tenant);
    let samples = tenants.iter().map(|&(tenant, count)| ([("tenant_id", tenant), ("reason", "over_entries")], count));
    let help = "Prefixes evicted because the tenant exceeded its quota (over_entries)";
    counters(encoder, "inferencecache_tenant_evictions", help, samples)?;

    let samples = [
        ([("algorithm", "lru"), ("reason", "cap")], evictions.lru_cap),
        ([("algorithm", "lru"), ("reason", "ttl")], evictions.lru_ttl),
        ([("algorithm", "lfu"), ("reason", "cap")], evictions.lfu_cap),
        ([("algorithm", "lfu"), ("reason", "ttl")], evictions.lfu_ttl),
    ];
    let help = "Entries evicted by lru or lfu, because the index was full (cap) or they expired (ttl)";
    counters(encoder, "inferencecache_index_evictions", help, samples)
}

/// Counts by tenant. Tenants that the index does not know, and those above the limit, are summed under [`OTHER`].
fn by_tenant<'a>(counts: &'a BTreeMap<String, u64>, is_known: &dyn Fn(&str) -> bool) -> Vec<(&'a str, u64)> {
    let mut named = Vec::new();
    let mut other = 0u64;
    for (tenant, n) in counts {
        if named.len() < MAX_LABEL_VALUES && tenant != OTHER && is_known(tenant) {
            named.push((tenant.as_str(), *n));
        } else {
            other = other.saturating_add(*n);
        }
    }
    if other > 0 {
        named.push((OTHER, other));
    }
    named
}
