//! Applies the deltas that were made from the reports of producers. A log may contain anything, so the limits of the
//! API contract are checked again. An invalid part is counted as refused, and the rest of the delta is applied.
//!
//! The *owner* of an entry is its replica and partition. Single entries are collected in a *run* before they are
//! written, see [`PendingRun`].
//!
//! Removals are postponed too: evictions at the cap are [*deferred*](super::evict::deferred), reported evictions are
//! [*pending*](super::evict::reported), and the entries of a cleared replica are *dead* until they are purged.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::apply::write::{EntryOwner, continues_chain, is_next_block};
use crate::catalog::same_name::is_same_name;
use crate::delta::{Delta, DeltaNames, EntryGroup, Event, EventKind, Update};
use crate::limits::{MAX_CHAIN_BLOCKS, MAX_HASH_BYTES, MAX_ID_BYTES, RESERVED_TENANT, is_valid_hash, is_valid_name};
use crate::store::{Block, ChainTail, EntryAttributes, PositionRange, SlabPosition};
use std::num::NonZeroI32;

/// Tier of the entries whose report specifies none.
const DEFAULT_TIER: i32 = 1;

/// An update, and the last-seen time of its entries.
#[derive(Copy, Clone)]
struct TimedUpdate<'u> {
    update: &'u Update,
    seen_us: u64,
}

/// Consecutive single entries that look like blocks of one chain. They are written together, like a reported chain,
/// even if each is in an update of its own.
///
/// A run outlasts its update only if writing it can't exceed a limit, so no eviction has to follow such a late write.
/// `source` and `owner` are set whenever `blocks` isn't empty.
#[derive(Default)]
pub(crate) struct PendingRun<'u> {
    /// Update of the last entry, and its time.
    source: Option<TimedUpdate<'u>>,
    /// Owner of the entries. It is kept after a write, to save the lookup for the next entries of the same update.
    owner: Option<EntryOwner>,
    tier: i32,
    /// Difference between the token counts of neighbours; `None` until the run has two entries.
    step: Option<NonZeroI32>,
    blocks: Vec<Block<'u>>,
}

impl<'u> PendingRun<'u> {
    /// True if the run isn't empty and the update has the same replica, tenant, model, hash scheme and time.
    fn can_continue_with(&self, update: &Update, seen_us: u64) -> bool {
        let Some(source) = self.source else { return false };
        !self.blocks.is_empty()
            && source.seen_us == seen_us
            && is_same_name(&source.update.replica, &update.replica)
            && is_same_name(&source.update.model, &update.model)
            && is_same_name(&source.update.tenant, &update.tenant)
            && is_same_name(&source.update.scheme, &update.scheme)
    }

    /// Adds the first entry to an empty run.
    fn start(&mut self, owner: EntryOwner, tier: i32, block: Block<'u>) {
        self.owner = Some(owner);
        self.tier = tier;
        self.step = None;
        self.blocks.push(block);
    }

    /// Adds the entry if it continues the run. Returns false if it doesn't.
    fn try_extend(&mut self, adapter: &str, tier: i32, hash: &'u [u8], tokens: i32) -> bool {
        let Some(owner) = &self.owner else { return false };
        let Some(&Block { tokens: last_tokens, .. }) = self.blocks.last() else { return false };
        let is_next =
            *owner.partition.adapter == *adapter && self.tier == tier && is_next_block(last_tokens, self.step, tokens);
        if is_next {
            self.step = NonZeroI32::new(tokens - last_tokens);
            self.blocks.push(Block { hash, tokens });
        }
        is_next
    }
}

/// True if a group has entries, and its adapter and chain are valid. Single entries are checked one by one.
pub(super) fn is_valid_group(group: &EntryGroup) -> bool {
    let EntryGroup { adapter, chain, singles, .. } = group;
    let has_valid_entries = match chain {
        Some(chain) => chain.is_valid(MAX_HASH_BYTES, MAX_CHAIN_BLOCKS),
        None => !singles.is_empty(),
    };
    has_valid_entries && adapter.len() <= MAX_ID_BYTES
}

pub(super) fn is_valid_single(hash: &[u8], tokens: i32) -> bool {
    is_valid_hash(hash) && tokens >= 0
}

/// Tier of a group's entries. The API sends a missing tier as 0.
pub(super) fn effective_tier(group: &EntryGroup) -> i32 {
    if group.tier == 0 { DEFAULT_TIER } else { group.tier }
}

impl Index {
    /// Applies one delta. Its single entries may remain in `run`, which the caller must write in the end.
    pub(crate) fn apply_delta<'u>(
        &mut self,
        guard: &CatalogGuard<'_>,
        delta: &'u Delta,
        run: &mut PendingRun<'u>,
        applied: &mut Applied,
    ) {
        let DeltaNames { tenant, model, replica } = delta.names();
        if tenant == RESERVED_TENANT {
            return;
        }
        if ![replica, tenant, model].into_iter().all(is_valid_name) {
            applied.refused += 1;
            return;
        }
        match delta {
            Delta::Update(update) => self.apply_update(guard, update, run, applied),
            Delta::Event(event) => {
                self.write_run(guard, run, applied);
                self.evict_deferred(guard, applied);
                self.apply_event(guard, event, applied);
            }
            Delta::Engine(delta) => {
                self.write_run(guard, run, applied);
                self.finish_pending_eviction(guard);
                self.evict_deferred(guard, applied);
                self.apply_engine_delta(guard, delta, applied);
            }
        }
    }

    /// Prefetches the table bucket for an eviction event, if it has the same tenant and model as the last delta.
    pub(crate) fn prefetch_evicted_hash(&self, delta: &Delta) {
        if let Delta::Event(Event { kind: EventKind::PrefixEvicted { hash, .. }, tenant, model, .. }) = delta
            && let Some(last) = &self.last_replica
            && *last.domain.model == **model
            && *last.domain.tenant.name == **tenant
        {
            self.store.prefetch(last.domain.id, hash);
        }
    }

    fn apply_update<'u>(
        &mut self,
        guard: &CatalogGuard<'_>,
        update: &'u Update,
        run: &mut PendingRun<'u>,
        applied: &mut Applied,
    ) {
        self.finish_pending_eviction(guard);
        let seen_us = effective_time_us(update.timestamp_us, self.time_us);
        if !self.can_defer(&update.tenant, seen_us) {
            self.evict_deferred(guard, applied);
        }
        if !self.admit_update(guard, update, applied) {
            return;
        }
        if !run.can_continue_with(update, seen_us) {
            self.write_run(guard, run, applied);
            run.owner = None;
        }
        let source = TimedUpdate { update, seen_us };
        run.source = Some(source);
        let mut added = 0;
        if is_valid_name(&update.scheme) {
            for group in &update.entries {
                added += self.apply_group(guard, source, group, run, applied);
            }
            if update.stats.is_none() && self.needs_no_removal(&update.tenant, run.blocks.len()) {
                // Leave the run unwritten, so that the next update can extend it.
                return;
            }
            added += self.write_run(guard, run, applied);
        } else {
            applied.refused += update.entries.len() as u64;
        }
        self.apply_stats(guard, update, seen_us);
        if !self.try_defer(added, &update.tenant, seen_us) {
            self.enforce_limits(guard, &update.tenant, added, applied);
        }
    }

    /// Replaces the stats of a replica, if the update has any.
    pub(super) fn apply_stats(&mut self, guard: &CatalogGuard<'_>, update: &Update, seen_us: u64) {
        if let Some(stats) = &update.stats
            && let Some(replica) = self.ensure_replica(guard, &update.tenant, &update.model, &update.replica)
        {
            self.replace_stats(&replica, stats, seen_us);
        }
    }

    /// Enforces a tenant's quota and the cap, after an update has added `added` entries.
    pub(super) fn enforce_limits(&mut self, guard: &CatalogGuard<'_>, tenant: &str, added: u64, applied: &mut Applied) {
        // Purge dead entries as fast as new ones come in, so that they don't accumulate if there are no sweeps.
        applied.purged += self.purge(guard, added);
        let budget = added.saturating_add(self.slice_entries());
        self.enforce_quota(guard, tenant, budget, applied);
        self.evict_deferred(guard, applied);
        self.enforce_cap(guard, budget, applied);
    }

    /// Writes a group of reported entries, or adds them to the run. Returns the number of new index entries.
    fn apply_group<'u>(
        &mut self,
        guard: &CatalogGuard<'_>,
        source: TimedUpdate<'u>,
        group: &'u EntryGroup,
        run: &mut PendingRun<'u>,
        applied: &mut Applied,
    ) -> u64 {
        let EntryGroup { adapter, chain, singles, .. } = group;
        if !is_valid_group(group) {
            applied.refused += 1;
            return 0;
        }
        let tier = effective_tier(group);
        let mut added = 0;
        if let Some(chain) = chain {
            added += self.write_run(guard, run, applied);
            let mut blocks: Vec<Block<'_>> = Vec::with_capacity(chain.len());
            blocks.extend(chain.blocks().map(|(hash, tokens)| Block { hash, tokens }));
            let Some(&Block { hash: first_hash, .. }) = blocks.first() else { return added };
            let Some(owner) = self.prepare_owner(guard, source, adapter, first_hash, run, applied) else {
                return added;
            };
            let attributes = EntryAttributes { seen_us: source.seen_us, tier, accesses: 0 };
            added += self.write_open_chain(guard, &owner, &blocks, attributes, None, applied);
            run.owner = self.remove_owner_if_empty(guard, owner, &blocks, applied);
        }
        for (hash, tokens) in singles.iter() {
            if !is_valid_single(hash, tokens) {
                applied.refused += 1;
            } else if !run.try_extend(adapter, tier, hash, tokens) {
                added += self.write_run(guard, run, applied);
                let Some(owner) = self.prepare_owner(guard, source, adapter, hash, run, applied) else { return added };
                run.start(owner, tier, Block { hash, tokens });
            }
        }
        added
    }

    /// Finds or creates the replica and partition of entries that start with `first_hash`. Runs the deferred
    /// evictions if they might include that entry.
    fn prepare_owner(
        &mut self,
        guard: &CatalogGuard<'_>,
        source: TimedUpdate<'_>,
        adapter: &str,
        first_hash: &[u8],
        run: &mut PendingRun<'_>,
        applied: &mut Applied,
    ) -> Option<EntryOwner> {
        let owner = self.ensure_owner(guard, source.update, adapter, run.owner.take())?;
        if !self.has_deferred_evictions() || !self.has_older_entry(&owner, first_hash, source.seen_us) {
            return Some(owner);
        }
        self.evict_deferred(guard, applied);
        // The replica or partition is gone if the eviction removed its last entry.
        self.ensure_owner(guard, source.update, adapter, None)
    }

    /// True if nothing has to be evicted or purged, even after the tenant adds `new_entries` entries.
    fn needs_no_removal(&self, tenant: &str, new_entries: usize) -> bool {
        let fits = self.meta.entry_cap().is_none_or(|cap| self.capped_entries() + new_entries as u64 <= cap);
        fits && !self.has_cleared_replicas() && !self.policies.quotas.contains_key(tenant)
    }

    /// Writes the entries of the run. Returns the number of new ones.
    pub(super) fn write_run(
        &mut self,
        guard: &CatalogGuard<'_>,
        run: &mut PendingRun<'_>,
        applied: &mut Applied,
    ) -> u64 {
        if run.blocks.is_empty() {
            return 0;
        }
        let Some(source) = run.source else { return 0 };
        let Some(owner) = run.owner.take() else { return 0 };
        let attributes = EntryAttributes { seen_us: source.seen_us, tier: run.tier, accesses: 0 };
        let mut added = 0;
        let mut rest = run.blocks.as_slice();
        while let Some(&Block { hash, tokens }) = rest.first() {
            let parent = self.take_parent(&owner, hash, tokens);
            // If the block is closer to its parent than to the next block, then the next block belongs to another
            // prompt, and needs a parent of its own.
            let is_alone = parent.zip(run.step).is_some_and(|(parent, step)| tokens - parent.tokens < step.get());
            let (blocks, later) = rest.split_at(if is_alone { 1 } else { rest.len() });
            added += self.write_open_chain(guard, &owner, blocks, attributes, parent, applied);
            rest = later;
        }
        run.owner = self.remove_owner_if_empty(guard, owner, &run.blocks, applied);
        run.blocks.clear();
        added
    }

    /// Returns the end of the chain that a single entry probably continues.
    fn take_parent(&mut self, owner: &EntryOwner, hash: &[u8], tokens: i32) -> Option<ChainTail> {
        let is_new = self.find_hash(owner, hash).is_none();
        let replica = &mut self.replicas[owner.replica.number];
        if is_new && let Some(parent) = replica.open_chains.take_nearest(owner.partition.number, tokens) {
            return Some(parent);
        }
        replica.tail.filter(|last| continues_chain(last, owner.partition.number, tokens))
    }

    /// Writes consecutive blocks, and remembers where they end if any is new. Returns the number of new entries.
    fn write_open_chain(
        &mut self,
        guard: &CatalogGuard<'_>,
        owner: &EntryOwner,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        parent: Option<ChainTail>,
        applied: &mut Applied,
    ) -> u64 {
        let added = self.write_and_record(guard, owner, blocks, attributes, parent, applied);
        if added > 0 {
            // An update has no sequence number, so the low bits of its time identify it.
            let delta_id = attributes.seen_us as u32;
            self.replicas[owner.replica.number].keep_chain_open(delta_id);
        }
        added
    }

    /// Returns the owner if its replica has entries. Otherwise the store had no space for `blocks`: counts them as
    /// refused, and removes the owner, because a snapshot can't represent an empty replica.
    pub(super) fn remove_owner_if_empty(
        &mut self,
        guard: &CatalogGuard<'_>,
        owner: EntryOwner,
        blocks: &[Block<'_>],
        applied: &mut Applied,
    ) -> Option<EntryOwner> {
        if self.replicas[owner.replica.number].entries > 0 {
            return Some(owner);
        }
        applied.refused += blocks.len() as u64;
        self.remove_if_unused(guard, owner.replica.number, owner.partition.number);
        None
    }

    /// True if the replica has this block with a last-seen time before `seen_us`.
    pub(super) fn has_older_entry(&self, owner: &EntryOwner, hash: &[u8], seen_us: u64) -> bool {
        let Some(SlabPosition { slab, position }) = self.find_hash(owner, hash) else { return false };
        self.store.has_older(slab, owner.replica.slot, PositionRange::single(position), seen_us)
    }

    /// Finds or creates the owner of an update's entries for one adapter. `last` is the owner of the preceding entries
    /// of the same replica, which saves looking up the names again. Returns `None` if the index has run out of numbers.
    pub(super) fn ensure_owner(
        &mut self,
        guard: &CatalogGuard<'_>,
        update: &Update,
        adapter: &str,
        last: Option<EntryOwner>,
    ) -> Option<EntryOwner> {
        let replica = match last {
            Some(last) if *last.partition.adapter == *adapter => return Some(last),
            Some(last) => last.replica,
            None => self.ensure_replica(guard, &update.tenant, &update.model, &update.replica)?,
        };
        let partition = self.ensure_partition(guard, &replica.domain, &update.scheme, adapter)?;
        Some(EntryOwner { replica, partition })
    }

    #[inline]
    fn apply_event(&mut self, guard: &CatalogGuard<'_>, event: &Event, applied: &mut Applied) {
        let Event { kind, tenant, model, replica } = event;
        match kind {
            EventKind::PrefixEvicted { hash, adapter } => {
                // In the API, an empty adapter stands for all adapters.
                let adapter = (!adapter.is_empty()).then_some(adapter.as_str());
                self.evict_reported(guard, event, hash, adapter);
            }
            EventKind::AllCleared => self.apply_all_cleared(guard, tenant, model, replica, applied),
            EventKind::ReplicaUpdated { timestamp_us } => {
                self.finish_pending_eviction(guard);
                if let Some(replica) = self.find_replica(guard, tenant, model, replica) {
                    self.confirm_alive(&replica, effective_time_us(*timestamp_us, self.time_us));
                }
            }
        }
    }

    /// Clears a replica, and purges one slice of dead entries.
    pub(super) fn apply_all_cleared(
        &mut self,
        guard: &CatalogGuard<'_>,
        tenant: &str,
        model: &str,
        replica: &str,
        applied: &mut Applied,
    ) {
        self.finish_pending_eviction(guard);
        if let Some(replica) = self.find_replica(guard, tenant, model, replica) {
            self.clear_replica(guard, &replica);
        }
        applied.purged += self.purge(guard, self.slice_entries());
    }
}

/// Time of a report. `now_us` replaces a timestamp in the future, and a missing one, which the API sends as 0.
pub(super) fn effective_time_us(timestamp_us: u64, now_us: u64) -> u64 {
    if timestamp_us == 0 { now_us } else { timestamp_us.min(now_us) }
}
