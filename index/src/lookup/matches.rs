//! Finds how many leading blocks of a chain each replica holds, without ranking them.

use crate::catalog::directory::{NO_SLOTS, ReplicaSlots};
use crate::catalog::tables::Tables;
use crate::limits::RESERVED_TENANT;
use crate::lookup::match_rule::{MatchRule, of_slot};
use crate::lookup::request::LookupRequest;
use crate::lookup::resume_points;
use crate::lookup::scoring::Freshness;
use crate::lookup::scratch::LookupScratch;
use crate::store::chain_lookup::{self, ChainProbe, Match};
use crate::store::span;
use std::sync::Arc;

/// T1, the engine's own cache. Colder tiers have higher numbers.
pub(crate) const WARMEST_TIER: i32 = 1;

/// The replicas that hold the first blocks of a chain.
#[derive(Copy, Clone)]
pub struct Holders<'a> {
    /// Ascending by slot, the replica's number in the store.
    matches: &'a [Match],
    slots: &'a ReplicaSlots,
}

/// The first blocks of a chain that a replica holds.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldBlocks {
    /// Number of blocks.
    pub blocks: u32,
    /// Coldest tier among the blocks: 1 to 3, or 0 if unspecified, as on the wire.
    pub tier: i32,
}

impl<'a> Holders<'a> {
    /// All replicas with their blocks, in any order.
    pub fn iter(self) -> impl Iterator<Item = (&'a Arc<str>, HeldBlocks)> {
        self.matches.iter().filter_map(|found| Some((&self.slots.get(found.slot)?.name, held_blocks(found))))
    }

    /// The blocks of one replica. Takes logarithmic time.
    pub fn get(self, replica: &str) -> Option<HeldBlocks> {
        if self.matches.is_empty() {
            return None;
        }
        let sorted = self.slots.sorted();
        let order = sorted.binary_search_by(|other| (*other.name).cmp(replica)).ok()?;
        let found = of_slot(self.matches, sorted[order].replica.slot)?;
        Some(held_blocks(&found))
    }
}

fn held_blocks(found: &Match) -> HeldBlocks {
    HeldBlocks { blocks: found.depth, tier: span::reported_tier(found.coldness) }
}

/// Calls `on_result` with the replicas that hold the first blocks of the request's chain. A request without a chain is
/// matched by its `prefix_hash`. Blocks in a colder tier than `coldest_tier` count as missing.
pub(crate) fn find<B: AsRef<[u8]>, R>(
    tables: &Tables,
    request: &LookupRequest<'_, B>,
    rule: MatchRule,
    coldest_tier: Option<i32>,
    now_us: u64,
    scratch: &mut LookupScratch,
    on_result: impl FnOnce(Holders<'_>) -> R,
) -> R {
    let LookupScratch { ranking, scope_cache, reader_slot_hint, .. } = scratch;
    let matches = &mut ranking.matches;
    let hashes = request.block_hashes;
    chain_lookup::prefetch_first_hashes(hashes);
    let first_hash = hashes.first().map_or(request.prefix_hash, AsRef::as_ref);
    let no_holders = Holders { matches: &[], slots: &NO_SLOTS };
    if first_hash.is_empty() || request.tenant == RESERVED_TENANT {
        return on_result(no_holders);
    }
    let Some(names) = scope_cache.find(tables, request) else { return on_result(no_holders) };
    let Some(partition) = &names.partition else { return on_result(no_holders) };
    let oldest_us = Freshness::new(now_us, tables.settings.load().ttl_us(request.tenant)).oldest_us();
    let max_coldness = coldest_tier.map_or(ChainProbe::ALL_TIERS, span::coldness);
    let probe = ChainProbe { domain: names.domain.id, partition: partition.id, oldest_us, max_coldness };
    probe.prefetch(&tables.store, first_hash);
    // Pin before loading the replica slots: then none of them is reused for another replica meanwhile.
    let _pin = tables.store.readers.pin(*reader_slot_hint);
    chain_lookup::prefetch_later_hashes(hashes);
    let slots = names.directory.slots.load();
    if hashes.is_empty() {
        probe.exact(&tables.store, first_hash, matches);
    } else {
        let never_interrupted = || false;
        rule.find(&probe, &tables.store, hashes, matches, &never_interrupted);
        // The engine of a hybrid model can resume a prompt only at some positions.
        resume_points::shorten(&probe, &tables.store, hashes, matches);
    }
    on_result(Holders { matches, slots: &slots })
}
