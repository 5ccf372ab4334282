//! Metrics of the registered engines: their totals, and the load and the [unplaced blocks](crate::advice::engines) of
//! each replica.

use crate::advice::engines::unplaced_share;
use crate::metrics::family::{Labels, counters, gauges};
use crate::metrics::{MAX_LABEL_BYTES, MAX_LABEL_VALUES};
use prefixd_index::delta::{CacheCounters, Stats};
use prefixd_index::engine::EngineStatus;
use prefixd_index::{ReportedStats, View};
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The labels of a replica's series. They omit the tenant, so a replica that serves several tenants is listed once,
/// with the value that was read last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReplicaLabels {
    model: String,
    replica: String,
}

impl ReplicaLabels {
    /// Returns `None` if a name is too long for a label.
    fn new(model: &str, replica: &str) -> Option<Self> {
        let fits = model.len() <= MAX_LABEL_BYTES && replica.len() <= MAX_LABEL_BYTES;
        fits.then(|| Self { model: model.to_owned(), replica: replica.to_owned() })
    }

    fn pairs(&self) -> Labels<'_, 2> {
        [("model", &self.model), ("replica", &self.replica)]
    }
}

/// Encodes the number of engines in each state, and the tokens that they have counted.
pub(super) fn encode_totals(
    encoder: &mut DescriptorEncoder<'_>,
    statuses: &[EngineStatus],
    tokens: CacheCounters,
) -> fmt::Result {
    let mut states = Vec::new();
    for (name, status) in
        [("active", EngineStatus::Active), ("silent", EngineStatus::Silent), ("leaving", EngineStatus::Leaving)]
    {
        let count = statuses.iter().filter(|other| **other == status).count();
        states.push(([("state", name)], count as f64));
    }
    gauges(encoder, "prefixd_registered_engines", "Registered engines that are active, silent or leaving", states)?;

    let help = "Prompt tokens as counted by the registered engines, except decode engines: queried (all) or found \
                (cache hits in any tier)";
    let kinds = [([("kind", "queried")], tokens.queried_tokens), ([("kind", "found")], tokens.found_tokens)];
    counters(encoder, "prefixd_registered_engine_prompt_tokens", help, kinds)
}

/// The latest stats of each replica.
pub(super) type EngineLoads = BTreeMap<ReplicaLabels, Stats>;

/// Reads the stats of at most [`MAX_LABEL_VALUES`] registered replicas.
pub(super) fn read_loads(view: &View) -> EngineLoads {
    let engines = view.engines();
    // The view returns stats by tenant and model, including those of unregistered replicas.
    let mut registered: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for summary in &engines {
        let id = &summary.engine.registration.id;
        registered.entry((&id.tenant, &id.model)).or_default().insert(&id.replica);
    }
    let mut loads = BTreeMap::new();
    for ((tenant, model), replicas) in registered {
        for ReportedStats { replica, stats, .. } in view.replica_stats(tenant, model) {
            if loads.len() < MAX_LABEL_VALUES
                && replicas.contains(&*replica)
                && let Some(labels) = ReplicaLabels::new(model, &replica)
            {
                loads.insert(labels, stats);
            }
        }
    }
    loads
}

/// Encodes the loads of the engines.
pub(super) fn encode_loads(encoder: &mut DescriptorEncoder<'_>, loads: &EngineLoads) -> fmt::Result {
    let mut family = |name, help, value: fn(&Stats) -> Option<f64>| {
        let samples = loads.iter().filter_map(|(labels, stats)| Some((labels.pairs(), value(stats)?)));
        gauges(encoder, name, help, samples)
    };
    family("prefixd_replica_running_requests", "Running requests of a registered engine", |stats| {
        stats.load.running_requests.map(f64::from)
    })?;
    family("prefixd_replica_waiting_requests", "Queued requests of a registered engine", |stats| {
        stats.load.waiting_requests.map(f64::from)
    })?;
    family("prefixd_replica_kv_usage_ratio", "Fraction of a registered engine's KV cache in use", |stats| {
        stats.load.kv_usage.map(f64::from)
    })?;
    family("prefixd_replica_hit_rate_ratio", "Prefix cache hit rate of a registered engine", |stats| {
        Some(f64::from(stats.hit_rate))
    })
}

/// The share of each replica's recently stored blocks that are unplaced.
pub(super) type UnplacedShares = BTreeMap<ReplicaLabels, f64>;

/// Reads the shares of at most [`MAX_LABEL_VALUES`] replicas that have recently stored blocks.
pub(super) fn read_unplaced(view: &View, now_us: u64) -> UnplacedShares {
    let mut shares = BTreeMap::new();
    for (id, heartbeat) in view.heartbeats() {
        if let Some(share) = unplaced_share(&heartbeat, now_us)
            && shares.len() < MAX_LABEL_VALUES
            && let Some(labels) = ReplicaLabels::new(&id.model, &id.replica)
        {
            shares.insert(labels, share);
        }
    }
    shares
}

/// Encodes the shares of unplaced blocks.
pub(super) fn encode_unplaced(encoder: &mut DescriptorEncoder<'_>, shares: &UnplacedShares) -> fmt::Result {
    let help = "Share of a registered engine's blocks of the last minute that follow an unknown prefix, and so are \
                missing from the index";
    let samples = shares.iter().map(|(labels, share)| (labels.pairs(), *share));
    gauges(encoder, "prefixd_replica_unplaced_blocks_ratio", help, samples)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_do_not_become_labels() {
        let long = "x".repeat(257);
        assert!(ReplicaLabels::new(&long[1..], &long[1..]).is_some());
        assert!(ReplicaLabels::new(&long, "r").is_none());
        assert!(ReplicaLabels::new("m", &long).is_none());
    }
}
