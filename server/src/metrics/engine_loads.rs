//! Metrics of the load and the unplaced blocks that registered engines report.

use crate::advice::accuracy::unplaced_share;
use crate::metrics::family::gauges;
use crate::metrics::{MAX_LABEL_BYTES, MAX_LABEL_VALUES};
use prefixd_index::View;
use prefixd_index::delta::Stats;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Stats that registered engines reported, by model and replica id.
pub(super) type EngineLoads = BTreeMap<(String, String), Stats>;

/// Loads of all registered engines, at most [`MAX_LABEL_VALUES`]. Engines of several tenants are listed once.
pub(super) fn read(view: &View) -> EngineLoads {
    let engines = view.engines();
    let ids = engines.iter().map(|engine| &engine.engine.registration.id);
    let scopes: BTreeSet<(&str, &str)> = ids.clone().map(|id| (&*id.tenant, &*id.model)).collect();
    let mut loads = BTreeMap::new();
    for (tenant, model) in scopes {
        let registered: BTreeSet<&str> =
            ids.clone().filter(|id| id.tenant == tenant && id.model == model).map(|id| &*id.replica).collect();
        for (replica, stats, _) in view.replica_stats(tenant, model) {
            if registered.contains(&*replica) && fit_in_labels(model, &replica) && loads.len() < MAX_LABEL_VALUES {
                loads.insert((model.to_owned(), replica.to_string()), stats);
            }
        }
    }
    loads
}

fn fit_in_labels(model: &str, replica: &str) -> bool {
    model.len().max(replica.len()) <= MAX_LABEL_BYTES
}

/// Encodes the loads of the engines.
pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, engines: &EngineLoads) -> fmt::Result {
    let mut family = |name, help, value: fn(&Stats) -> Option<f64>| {
        let samples = engines.iter().filter_map(|((model, replica), stats)| {
            Some(([("model", model.as_str()), ("replica", replica.as_str())], value(stats)?))
        });
        gauges(encoder, name, help, samples)
    };
    family("prefixd_replica_running_requests", "Requests that a registered engine works on", |stats| {
        stats.load.running_requests.map(f64::from)
    })?;
    family("prefixd_replica_waiting_requests", "Requests that wait in the queue of a registered engine", |stats| {
        stats.load.waiting_requests.map(f64::from)
    })?;
    family("prefixd_replica_kv_usage_ratio", "Used part of the KV cache of a registered engine", |stats| {
        stats.load.kv_usage.map(f64::from)
    })?;
    family("prefixd_replica_hit_rate_ratio", "Hit rate of the prefix cache of a registered engine", |stats| {
        Some(f64::from(stats.hit_rate))
    })
}

/// Share of the recently stored blocks that are unplaced, by model and replica id.
pub(super) type UnplacedShares = BTreeMap<(String, String), f64>;

/// Shares of at most [`MAX_LABEL_VALUES`] engines that have recently stored blocks.
pub(super) fn read_unplaced(view: &View, now_us: u64) -> UnplacedShares {
    let mut shares = BTreeMap::new();
    for (id, heartbeat) in view.heartbeats() {
        if let Some(share) = unplaced_share(&heartbeat, now_us)
            && fit_in_labels(&id.model, &id.replica)
            && shares.len() < MAX_LABEL_VALUES
        {
            shares.insert((id.model, id.replica), share);
        }
    }
    shares
}

/// Encodes the shares of unplaced blocks.
pub(super) fn encode_unplaced(encoder: &mut DescriptorEncoder<'_>, shares: &UnplacedShares) -> fmt::Result {
    let help = "Share of the recently stored blocks of a registered engine that follow unknown blocks";
    let samples = shares
        .iter()
        .map(|((model, replica), share)| ([("model", model.as_str()), ("replica", replica.as_str())], *share));
    gauges(encoder, "prefixd_replica_unplaced_blocks_ratio", help, samples)
}
