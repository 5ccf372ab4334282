//! Reads any bytes as each HTTP page of an engine. Checks the limits, and that no socket is on another host.

use bytes::Bytes;
use futures::FutureExt;
use prefixd_net::engine_metrics::{MAX_RANKS, Metrics};
use prefixd_net::engine_models::{MAX_MODELS, MAX_NAME_BYTES, parse_models};
use prefixd_sidecar::discovery::{Events, describe};

/// Tests one input: a page.
pub fn run(data: &[u8]) {
    let metrics = Metrics::parse(&String::from_utf8_lossy(data)).unwrap_or_default();
    assert!(metrics.ranks.len() <= MAX_RANKS);
    for rank in metrics.ranks.values() {
        let values = [rank.running, rank.waiting, rank.kv_usage, rank.generated_tokens, Some(rank.queries())];
        assert!(values.into_iter().flatten().all(|value| value.is_finite() && value >= 0.0));
    }
    let models = parse_models(data).unwrap_or_default();
    assert!(models.len() <= MAX_MODELS && models.iter().all(|model| model.id.len() <= MAX_NAME_BYTES));
    let page = |_| std::future::ready(Ok(Some(Bytes::copy_from_slice(data))));
    let Some(Ok(engine)) = describe(models, "engine", page).now_or_never() else { return };
    let Events::On(ranks) = engine.events else { return };
    assert!(ranks.len() <= MAX_RANKS);
    for address in ranks.values().flat_map(|sockets| sockets.replay.iter().chain([&sockets.events])) {
        assert!(address.starts_with("tcp://engine:") || !address.starts_with("tcp://"), "{address}");
    }
}
