//! Metrics of the engines that were chosen for gateways, and of their load.

use crate::metrics::MAX_LABEL_VALUES;
use crate::metrics::sample::{counters, gauges};
use prefixd_index::View;
use prefixd_index::delta::Stats;
use prefixd_routing::pick::Work;
use prefixd_routing::router::Router;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Load that a registered engine reported.
pub(super) struct EngineLoad {
    model: String,
    replica: String,
    stats: Stats,
}

/// Loads of all registered engines, at most [`MAX_LABEL_VALUES`]. Engines of several tenants are listed once.
pub(super) fn engine_loads(view: &View) -> Vec<EngineLoad> {
    let engines = view.engines();
    let ids = engines.iter().map(|engine| &engine.engine.registration.id);
    let scopes: BTreeSet<(&str, &str)> = ids.clone().map(|id| (&*id.tenant, &*id.model)).collect();
    let mut loads = BTreeMap::new();
    for (tenant, model) in scopes {
        let registered: BTreeSet<&str> =
            ids.clone().filter(|id| id.tenant == tenant && id.model == model).map(|id| &*id.replica).collect();
        for (replica, stats, _) in view.replica_stats(tenant, model) {
            if registered.contains(&*replica) && loads.len() < MAX_LABEL_VALUES {
                loads.insert((model.to_owned(), replica.to_string()), stats);
            }
        }
    }
    loads.into_iter().map(|((model, replica), stats)| EngineLoad { model, replica, stats }).collect()
}

/// Encodes the loads of the engines.
pub(super) fn encode_loads(encoder: &mut DescriptorEncoder<'_>, engines: &[EngineLoad]) -> fmt::Result {
    let mut family = |name, help, value: fn(&Stats) -> Option<f64>| {
        let samples = engines.iter().filter_map(|engine| {
            Some(([("model", &*engine.model), ("replica", &*engine.replica)], value(&engine.stats)?))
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

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, router: &Router) -> fmt::Result {
    let tokenizers = router.tokenizer().states();
    gauges(
        encoder,
        "prefixd_local_tokenizers",
        "Tokenizers of this node by whether they give the same token ids as the engine",
        tokenizers.iter().map(|((tenant, model), state)| {
            ([("tenant", &**tenant), ("model", &**model), ("state", state.as_str())], 1.0)
        }),
    )?;
    let engines = router.conditions();
    gauges(
        encoder,
        "prefixd_engine_condition",
        "1 for the current health condition of each engine in a pool",
        engines.iter().take(MAX_LABEL_VALUES).map(|(tenant, id, condition)| {
            ([("tenant", &**tenant), ("endpoint", &**id), ("condition", condition.as_str())], 1.0)
        }),
    )?;
    let drained = router.drained_engines();
    gauges(
        encoder,
        "prefixd_engine_drained",
        "1 for each engine that an operator has drained",
        drained.iter().take(MAX_LABEL_VALUES).map(|(tenant, id)| ([("tenant", &**tenant), ("endpoint", &**id)], 1.0)),
    )?;
    let demands = router.demands();
    gauges(
        encoder,
        "prefixd_pool_needed_engines",
        "Engines that a pool needs for its current traffic, whichever resource is short",
        demands.iter().take(MAX_LABEL_VALUES).map(|one| {
            ([("tenant", &*one.tenant), ("pool", &*one.pool), ("model", &*one.model), ("role", one.role)], one.needed)
        }),
    )?;
    let work = router.work();
    let mut family = |name, help, value: fn(&Work) -> f64| {
        let all = work.iter().take(MAX_LABEL_VALUES);
        gauges(
            encoder,
            name,
            help,
            all.map(|((tenant, id), work)| ([("tenant", &**tenant), ("replica", &**id)], value(work))),
        )
    };
    family(
        "prefixd_replica_queued_tokens",
        "Prompt tokens that a replica has yet to compute, for all nodes",
        |work| work.queued_tokens,
    )?;
    family(
        "prefixd_replica_pace_ratio",
        "Time that a replica takes for the same work, relative to the others",
        |work| work.token_time,
    )?;
    counters(
        encoder,
        "prefixd_replica_route_requests",
        "Requests of gateways by model and chosen replica",
        router
            .replica_requests()
            .iter()
            .take(MAX_LABEL_VALUES)
            .map(|((model, replica), n)| ([("model", &**model), ("replica", &**replica)], *n)),
    )?;
    router.journal().encode(encoder)?;
    router.metrics().encode(encoder)
}
