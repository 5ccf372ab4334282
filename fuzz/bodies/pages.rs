//! Reads any bytes as each HTTP page of an engine. Checks the limits, and that no socket is on another host.

use prefixd_kinds::description::Events;
use prefixd_kinds::metrics::MAX_RANKS;
use prefixd_kinds::models::{MAX_MODELS, MAX_NAME_BYTES, parse_models};
use prefixd_kinds::{Kind, Pages, Usage};

/// Tests one input: a page.
pub fn run(data: &[u8]) {
    for kind in Kind::KNOWN {
        check(kind, data);
    }
}

fn check(kind: Kind, data: &[u8]) {
    let profile = kind.profile();
    let paths = [profile.signature_pages, profile.load_pages, profile.description_pages].concat();
    let pages = Pages::repeated(&paths, data);
    kind.has_signature(&pages);
    kind.usage(data, Usage::default());
    let metrics = kind.load(&pages).unwrap_or_default();
    assert!(metrics.ranks.len() <= MAX_RANKS);
    for rank in metrics.ranks.values() {
        let values = [rank.running, rank.waiting, rank.kv_usage, rank.work_counter, Some(rank.queries())];
        assert!(values.into_iter().flatten().all(|value| value.is_finite() && value >= 0.0));
    }
    let models = parse_models(data).unwrap_or_default();
    assert!(models.len() <= MAX_MODELS && models.iter().all(|model| model.id.len() <= MAX_NAME_BYTES));
    let Ok(engine) = kind.description(models, &pages, "engine") else { return };
    let Events::On(ranks) = engine.events else { return };
    assert!(ranks.len() <= MAX_RANKS);
    for address in ranks.values().flat_map(|sockets| sockets.replay.iter().chain([&sockets.events])) {
        assert!(address.starts_with("tcp://engine:") || !address.starts_with("tcp://"), "{address}");
    }
}
