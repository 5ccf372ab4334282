//! Finds how many leading blocks of a chain each replica holds, without ranking them.

use crate::catalog::tables::Tables;
use crate::lookup::request::LookupRequest;
use crate::lookup::resume_points;
use crate::lookup::scoring::Freshness;
use crate::lookup::scratch::LookupScratch;
use crate::store::chain_lookup::{self, ChainProbe};
use crate::store::span;
use crate::store::work_limit::WorkLimit;
use std::sync::Arc;

/// Calls `each` with every replica that holds the first blocks of the request's chain, the number of these blocks,
/// and their coldest tier. Without a chain, these are the replicas that hold its single hash.
pub(crate) fn for_each<B: AsRef<[u8]>>(
    tables: &Tables,
    request: &LookupRequest<'_, B>,
    now_us: u64,
    scratch: &mut LookupScratch,
    mut each: impl FnMut(&Arc<str>, u32, i32),
) {
    let LookupScratch { ranking, scope_cache, hint, .. } = scratch;
    let matches = &mut ranking.matches;
    let hashes = request.block_hashes;
    chain_lookup::prefetch_first_hashes(hashes);
    let Some(names) = scope_cache.find(tables, request) else { return };
    let Some(partition) = &names.partition else { return };
    let first = hashes.first().map_or(request.prefix_hash, AsRef::as_ref);
    if first.is_empty() {
        return;
    }
    let freshness = Freshness::new(now_us, tables.settings.load().ttl_us(request.tenant));
    let probe = ChainProbe { domain: names.domain.id, partition: partition.id, oldest_us: freshness.oldest_us() };
    probe.prefetch(&tables.store, first);
    // Pin before loading the replica slots: then none of them is reused for another replica meanwhile.
    let _pin = tables.store.readers.pin(*hint);
    chain_lookup::prefetch_later_hashes(hashes);
    let slots = names.directory.slots.load();
    if hashes.is_empty() {
        probe.exact(&tables.store, first, matches);
    } else {
        probe.chain(&tables.store, hashes, matches, &mut WorkLimit::new(&|| false));
        resume_points::shorten(&probe, &tables.store, hashes, matches);
    }
    for found in matches.iter() {
        if let Some(slot) = slots.get(found.slot) {
            each(&slot.name, found.depth, span::reported_tier(found.coldness));
        }
    }
}
