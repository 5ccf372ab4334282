//! The document of GET /snapshot: the contents of the index by replica and by tenant, for the controller. It is
//! unrelated to Raft snapshots.
//!
//! The API fixes the field names, and has no nulls: an unknown number is 0, and an unknown time is in the year 1.

use crate::time_format;
use prefixd_index::{IndexSummary, ReplicaSummary};
use serde::Serialize;
use std::collections::BTreeMap;

/// The response body.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Document {
    pub(crate) replicas: Vec<Replica>,
    pub(crate) tenants: Vec<Tenant>,
    pub(crate) total_prefixes: u64,
    /// Always 0; the API requires the field.
    pub(crate) hot_prefixes: u64,
}

/// Values of one replica of one tenant. `t2` is its second cache tier.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Replica {
    pub(crate) replica_id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) tenant: String,
    pub(crate) cache_memory_bytes: i64,
    pub(crate) hit_rate: f32,
    pub(crate) pressure: f32,
    pub(crate) last_update: String,
    /// Number of the replica's entries.
    prefix_count: u64,
    last_event_at: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stats_reported: bool,
    #[serde(skip_serializing_if = "is_zero")]
    t2_hit_tokens: i64,
    #[serde(skip_serializing_if = "is_zero")]
    t2_query_tokens: i64,
}

/// Values of one tenant.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Tenant {
    pub(crate) tenant_id: String,
    /// Number of distinct prefixes.
    pub(crate) index_entries: u64,
    pub(crate) hit_rate: f64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    hit_rate_reported: bool,
    /// Always 0; the API requires the field.
    pub(crate) memory_used: u64,
}

/// Creates the document from a summary of the index.
pub(crate) fn document(summary: &IndexSummary) -> Document {
    Document {
        replicas: summary.replicas.iter().map(replica).collect(),
        tenants: tenants(summary),
        total_prefixes: summary.total_prefixes,
        hot_prefixes: 0,
    }
}

fn replica(row: &ReplicaSummary) -> Replica {
    let stats = row.stats.as_ref().map(|latest| latest.stats).unwrap_or_default();
    // `rfc3339` formats 0 as the unknown time.
    let last_update_us = row.stats.as_ref().map_or(0, |latest| latest.liveness_us);
    Replica {
        replica_id: row.replica.as_ref().into(),
        tenant: row.tenant.as_ref().into(),
        cache_memory_bytes: stats.cache_memory_bytes,
        hit_rate: stats.hit_rate,
        pressure: stats.pressure,
        last_update: time_format::rfc3339(last_update_us),
        prefix_count: row.entries,
        last_event_at: time_format::rfc3339(row.last_event_us.unwrap_or(0)),
        stats_reported: row.stats.is_some(),
        t2_hit_tokens: stats.t2_hit_tokens,
        t2_query_tokens: stats.t2_query_tokens,
    }
}

#[derive(Default)]
struct TenantTotals {
    prefixes: u64,
    hit_rates: Vec<f64>,
}

/// All tenants with prefixes or replicas. The hit rate is the mean of the replicas that reported stats.
fn tenants(summary: &IndexSummary) -> Vec<Tenant> {
    let mut by_name: BTreeMap<&str, TenantTotals> = BTreeMap::new();
    for (tenant, prefixes) in &summary.prefixes_by_tenant {
        by_name.entry(tenant.as_ref()).or_default().prefixes = *prefixes;
    }
    for row in &summary.replicas {
        let totals = by_name.entry(row.tenant.as_ref()).or_default();
        if let Some(latest) = &row.stats {
            totals.hit_rates.push(latest.stats.hit_rate.into());
        }
    }
    let mut tenants = Vec::new();
    for (name, TenantTotals { prefixes, hit_rates }) in by_name {
        let hit_rate_reported = !hit_rates.is_empty();
        let hit_rate = if hit_rate_reported { hit_rates.iter().sum::<f64>() / hit_rates.len() as f64 } else { 0.0 };
        tenants.push(Tenant {
            tenant_id: name.into(),
            index_entries: prefixes,
            hit_rate,
            hit_rate_reported,
            memory_used: 0,
        });
    }
    tenants
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero(value: &i64) -> bool {
    *value == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::LatestStats;
    use prefixd_index::delta::Stats;
    use serde_json::json;

    #[test]
    fn aggregates_rows_by_replica_and_tenant() {
        let row = |replica: &str, stats| ReplicaSummary {
            tenant: "t".into(),
            replica: replica.into(),
            stats,
            entries: 2,
            last_event_us: Some(1_000_000),
        };
        let stats = |hit_rate, liveness_us| {
            let stats = Stats { hit_rate, cache_memory_bytes: 9, t2_query_tokens: 4, ..Stats::default() };
            Some(LatestStats { model: "m".into(), stats, liveness_us })
        };
        let summary = IndexSummary {
            replicas: vec![row("r1", stats(0.5, 2_000_000)), row("r2", stats(0.25, 3_000_000)), row("r3", None)],
            prefixes_by_tenant: [("t".into(), 5)].into(),
            total_prefixes: 5,
        };
        let document = serde_json::to_value(document(&summary)).unwrap();
        let with_stats = json!({
            "replicaId": "r1", "tenant": "t", "cacheMemoryBytes": 9, "hitRate": 0.5, "pressure": 0.0,
            "lastUpdate": "1970-01-01T00:00:02Z", "prefixCount": 2, "lastEventAt": "1970-01-01T00:00:01Z",
            "statsReported": true, "t2QueryTokens": 4,
        });
        let without_stats = json!({
            "replicaId": "r3", "tenant": "t", "cacheMemoryBytes": 0, "hitRate": 0.0, "pressure": 0.0,
            "lastUpdate": "0001-01-01T00:00:00Z", "prefixCount": 2, "lastEventAt": "1970-01-01T00:00:01Z",
        });
        assert_eq!(document["replicas"][0], with_stats);
        assert_eq!(document["replicas"][2], without_stats);
        let tenant =
            json!([{"tenantId": "t", "indexEntries": 5, "hitRate": 0.375, "hitRateReported": true, "memoryUsed": 0}]);
        assert_eq!(document["tenants"], tenant);
        assert_eq!(document["totalPrefixes"], json!(5));
        assert_eq!(document["hotPrefixes"], json!(0));
    }

    #[test]
    fn an_empty_index_gives_an_empty_document() {
        let document = serde_json::to_value(document(&IndexSummary::default())).unwrap();
        assert_eq!(document, json!({"replicas": [], "tenants": [], "totalPrefixes": 0, "hotPrefixes": 0}));
    }
}
