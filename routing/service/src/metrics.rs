//! Metrics of the router, and of the engines in its pools.

use prefixd_routing::pick::Work;
use prefixd_routing::router::Router;
use prefixd_server::metrics::MAX_LABEL_VALUES;
use prefixd_server::metrics::family::{counters, gauges};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::Arc;

/// Reads the metrics of a router for each scrape.
#[derive(Debug)]
pub(crate) struct RouterCollector(pub(crate) Arc<Router>);

impl Collector for RouterCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        encode(&mut encoder, &self.0)
    }
}

/// Encodes all metrics of a router.
fn encode(encoder: &mut DescriptorEncoder<'_>, router: &Router) -> fmt::Result {
    let tokenizers = router.tokenizer().states();
    gauges(
        encoder,
        "prefixd_local_tokenizers",
        "1 for each local tokenizer. The state compares its token ids with the engine's: equal, different or unchecked",
        tokenizers.iter().map(|((tenant, model), state)| {
            ([("tenant", &**tenant), ("model", &**model), ("state", state.as_str())], 1.0)
        }),
    )?;
    // By these series, `prefixd doctor` recognizes a router that checks its engines.
    if router.pools().config().may_contact_engines {
        encode_engines(encoder, router)?;
    }
    let demands = router.demands();
    gauges(
        encoder,
        "prefixd_pool_needed_engines",
        "Engines that the pool needs for its current traffic, whichever resource is short",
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
        "Prompt tokens that the replica has yet to compute, for the requests of all nodes",
        |work| work.queued_tokens,
    )?;
    family(
        "prefixd_replica_open_tokens",
        "Prompt tokens of the replica's requests in flight whose responses are observed or reported, for all nodes",
        |work| work.tracked_tokens,
    )?;
    family(
        "prefixd_replica_pace_ratio",
        "Time for the same work, relative to the other replicas of the pool and model. Small differences are reported \
         as 1",
        |work| work.token_time,
    )?;
    counters(
        encoder,
        "prefixd_replica_route_requests",
        "Requests routed to the replica. Exported while the replica is in a pool",
        router
            .replica_requests()
            .iter()
            .take(MAX_LABEL_VALUES)
            .map(|((model, replica), n)| ([("model", &**model), ("replica", &**replica)], *n)),
    )?;
    router.journal().encode(encoder)?;
    router.metrics().encode(encoder)
}

fn encode_engines(encoder: &mut DescriptorEncoder<'_>, router: &Router) -> fmt::Result {
    let engines = router.conditions();
    gauges(
        encoder,
        "prefixd_engine_condition",
        "1 for the engine's current health, as seen by this node",
        engines.iter().take(MAX_LABEL_VALUES).map(|(tenant, id, condition)| {
            ([("tenant", &**tenant), ("endpoint", &**id), ("condition", condition.as_str())], 1.0)
        }),
    )?;
    let drained = router.drained_engines();
    gauges(
        encoder,
        "prefixd_engine_drained",
        "1 for each drained engine. A drained engine has no prefixd_engine_condition",
        drained.iter().take(MAX_LABEL_VALUES).map(|(tenant, id)| ([("tenant", &**tenant), ("endpoint", &**id)], 1.0)),
    )?;
    let urls = router.engine_urls();
    gauges(
        encoder,
        "prefixd_engine_url",
        "1 for the URL of each engine that isn't drained. prefixd doctor contacts the engine at this URL",
        urls.iter()
            .take(MAX_LABEL_VALUES)
            .map(|(tenant, id, url)| ([("tenant", &**tenant), ("endpoint", &**id), ("url", url.as_str())], 1.0)),
    )
}
