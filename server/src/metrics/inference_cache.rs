//! `inferencecache_*` metrics that are read from the node: index size and evictions. Lookup metrics are in
//! [`crate::metrics::lookups`].

use crate::metrics::family::{counters, gauge, gauges};
use crate::metrics::{MAX_LABEL_VALUES, OTHER};
use prefixd_raft::NodeFigures;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    prefixes_by_model: &[(Arc<str>, u64)],
    figures: &NodeFigures,
    is_known_tenant: &dyn Fn(&str) -> bool,
) -> fmt::Result {
    gauge(encoder, "inferencecache_server_up", "1 while the server is running", 1.0)?;
    gauges(
        encoder,
        "inferencecache_index_entries",
        "Distinct prefixes by model",
        prefixes_by_model.iter().map(|(model, prefixes)| ([("model", model.as_ref())], *prefixes as f64)),
    )?;
    let tenants = by_tenant(&figures.evictions.over_quota, is_known_tenant);
    counters(
        encoder,
        "inferencecache_tenant_evictions",
        "Prefixes evicted because their tenant was over its quota",
        tenants.iter().map(|(tenant, n)| ([("tenant_id", *tenant), ("reason", "over_entries")], *n)),
    )?;
    counters(
        encoder,
        "inferencecache_index_evictions",
        "Entries evicted because the index was full or they were too old",
        [
            ("lru", "cap", figures.evictions.lru_cap),
            ("lru", "ttl", figures.evictions.lru_ttl),
            ("lfu", "cap", figures.evictions.lfu_cap),
            ("lfu", "ttl", figures.evictions.lfu_ttl),
        ]
        .map(|(algorithm, reason, n)| ([("algorithm", algorithm), ("reason", reason)], n)),
    )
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
