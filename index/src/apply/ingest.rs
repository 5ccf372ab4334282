//! Applies reports of producers. A log may contain anything, so whatever exceeds the limits of the API contract is
//! rejected and counted here again, and the rest of the report is applied.

use crate::applied::Applied;
use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::apply::write::{EntryOwner, continues_chain};
use crate::catalog::names::is_same_name;
use crate::delta::{Delta, EntryGroup, Event, EventKind, Update};
use crate::limits::{MAX_CHAIN_BLOCKS, MAX_HASH_BYTES, MAX_ID_BYTES, RESERVED_TENANT};
use crate::store::{Block, ChainTail, EntryAttributes};

/// Consecutive single entries that look like blocks of one chain. They are written together, like a reported chain,
/// even if each is in an update of its own.
#[derive(Default)]
pub(crate) struct PendingRun<'u> {
    /// Update of the last entry, and its time.
    source: Option<(&'u Update, u64)>,
    /// Replica and partition of the entries, or of the entry before them.
    owner: Option<EntryOwner>,
    tier: i32,
    /// Difference between the token counts of neighbours; 0 for a single entry.
    step: i32,
    blocks: Vec<(&'u [u8], i32)>,
}

impl<'u> PendingRun<'u> {
    /// True if the run isn't empty and the update has the same replica, tenant, model, hash scheme and time.
    fn is_from(&self, update: &Update, at_us: u64) -> bool {
        let is_same_source = |of: &Update| {
            is_same_name(&of.replica, &update.replica)
                && is_same_name(&of.model, &update.model)
                && is_same_name(&of.tenant, &update.tenant)
                && is_same_name(&of.scheme, &update.scheme)
        };
        !self.blocks.is_empty() && self.source.is_some_and(|(of, of_us)| of_us == at_us && is_same_source(of))
    }

    /// Adds the entry if it continues the run. Returns false if it doesn't.
    fn try_extend(&mut self, adapter: &str, tier: i32, (hash, token_count): (&'u [u8], i32)) -> bool {
        let (Some(owner), Some(&(_, tokens))) = (&self.owner, self.blocks.last()) else { return false };
        let partition_number = owner.partition.number;
        let tail = ChainTail { slab: 0, position: 0, partition_number, tokens, step: self.step };
        let is_next = *owner.partition.adapter == *adapter
            && self.tier == tier
            && continues_chain(&tail, partition_number, token_count);
        if is_next {
            self.step = token_count - tokens;
            self.blocks.push((hash, token_count));
        }
        is_next
    }
}

/// True if the name has a valid length.
pub(super) fn is_valid_name(id: &str) -> bool {
    (1..=MAX_ID_BYTES).contains(&id.len())
}

/// True if the hash has a valid length.
pub(super) fn is_valid_hash(hash: &[u8]) -> bool {
    (1..=MAX_HASH_BYTES).contains(&hash.len())
}

/// Tier of a group's entries; `None` if the group is invalid.
pub(super) fn valid_tier(group: &EntryGroup) -> Option<i32> {
    let EntryGroup { adapter, chain, singles, tier } = group;
    let is_valid = chain.as_ref().map_or(!singles.is_empty(), |chain| chain.is_valid(MAX_HASH_BYTES, MAX_CHAIN_BLOCKS));
    (is_valid && adapter.len() <= MAX_ID_BYTES).then_some(if *tier == 0 { 1 } else { *tier })
}

impl Index {
    /// Applies one report. `stamp_us` is the time of the log entry.
    pub(crate) fn apply_delta<'u>(
        &mut self,
        guard: &CatalogGuard<'_>,
        delta: &'u Delta,
        stamp_us: u64,
        run: &mut PendingRun<'u>,
        applied: &mut Applied,
    ) {
        let (tenant, model, replica) = delta.names();
        if tenant == RESERVED_TENANT {
            return;
        }
        if ![replica, tenant, model].into_iter().all(is_valid_name) {
            applied.refused += 1;
            return;
        }
        match delta {
            Delta::Update(update) => self.apply_update(guard, update, stamp_us, run, applied),
            Delta::Event(event) => {
                self.write_run(guard, run, applied);
                self.evict_deferred(guard, applied);
                let names = (event.tenant.as_str(), event.model.as_str(), event.replica.as_str());
                self.apply_event(guard, names, &event.kind, stamp_us, applied);
            }
            Delta::Engine(report) => {
                self.write_run(guard, run, applied);
                run.owner = None;
                self.finish_pending_eviction(guard);
                self.evict_deferred(guard, applied);
                self.apply_engine_report(guard, report, applied);
            }
        }
    }

    /// Prefetches the table bucket for an eviction event, if it has the same tenant and model as the last report.
    pub(crate) fn prefetch(&self, delta: &Delta) {
        if let (Delta::Event(Event { kind: EventKind::PrefixEvicted { hash, .. }, tenant, model, .. }), Some(last)) =
            (delta, &self.last_replica)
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
        stamp_us: u64,
        run: &mut PendingRun<'u>,
        applied: &mut Applied,
    ) {
        self.finish_pending_eviction(guard);
        let at_us = effective_time_us(update.timestamp_us, stamp_us);
        if !self.can_defer(&update.tenant, at_us) {
            self.evict_deferred(guard, applied);
        }
        if !self.admits_replica(guard, update, applied) || !self.admits_names(guard, update, applied) {
            applied.refuse_replica(update.replica_id());
            return;
        }
        if !run.is_from(update, at_us) {
            self.write_run(guard, run, applied);
            run.owner = None;
        }
        run.source = Some((update, at_us));
        let mut added = 0;
        if is_valid_name(&update.scheme) {
            for group in &update.entries {
                added += self.apply_group(guard, update, group, at_us, run, applied);
            }
            if update.stats.is_none() && self.is_free_of_limits(&update.tenant, run.blocks.len()) {
                // No limit can remove anything, not even after the run is written. So the next update may extend the
                // run.
                return;
            }
            added += self.write_run(guard, run, applied);
        } else {
            applied.refused += update.entries.len() as u64;
        }
        self.apply_stats(guard, update, at_us);
        if !self.try_defer(added, &update.tenant, at_us) {
            self.enforce_limits(guard, &update.tenant, added, applied);
        }
    }

    /// Replaces the stats of a replica, if the update has any.
    pub(super) fn apply_stats(&mut self, guard: &CatalogGuard<'_>, update: &Update, at_us: u64) {
        if let Some(stats) = &update.stats
            && let Some(replica) = self.ensure_replica(guard, &update.tenant, &update.model, &update.replica)
        {
            self.replace_stats(&replica, stats, at_us);
        }
    }

    /// Removes entries after an update of a tenant has added some.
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
        update: &'u Update,
        group: &'u EntryGroup,
        last_seen_us: u64,
        run: &mut PendingRun<'u>,
        applied: &mut Applied,
    ) -> u64 {
        let EntryGroup { adapter, chain, singles, .. } = group;
        let Some(tier) = valid_tier(group) else {
            applied.refused += 1;
            return 0;
        };
        let mut added = 0;
        if let Some(chain) = chain {
            added += self.write_run(guard, run, applied);
            let mut blocks: Vec<Block<'_>> = Vec::with_capacity(chain.len());
            blocks.extend(chain.blocks());
            let Some(&(first, _)) = blocks.first() else { return added };
            let Some(owner) = self.prepare_owner(guard, update, adapter, first, last_seen_us, run, applied) else {
                return added;
            };
            let attributes = EntryAttributes { seen_us: last_seen_us, tier, accesses: 0 };
            added += self.write_open_chain(guard, &owner, &blocks, attributes, None, applied);
            run.owner = self.remove_owner_if_empty(guard, owner, &blocks, applied);
        }
        for (hash, token_count) in singles.iter() {
            if !is_valid_hash(hash) || token_count < 0 {
                applied.refused += 1;
            } else if !run.try_extend(adapter, tier, (hash, token_count)) {
                added += self.write_run(guard, run, applied);
                let owner = self.prepare_owner(guard, update, adapter, hash, last_seen_us, run, applied);
                let Some(owner) = owner else { return added };
                run.owner = Some(owner);
                (run.tier, run.step) = (tier, 0);
                run.blocks.push((hash, token_count));
            }
        }
        added
    }

    /// Finds or creates the replica and partition of entries that start with the hash `first`. Makes the deferred
    /// evictions if they might include that entry.
    #[expect(clippy::too_many_arguments, reason = "a struct would only be used for this call")]
    fn prepare_owner(
        &mut self,
        guard: &CatalogGuard<'_>,
        update: &Update,
        adapter: &str,
        first: &[u8],
        last_seen_us: u64,
        run: &mut PendingRun<'_>,
        applied: &mut Applied,
    ) -> Option<EntryOwner> {
        let owner = self.ensure_owner(guard, update, adapter, run.owner.take())?;
        if !self.has_deferred() || !self.has_older(&owner, first, last_seen_us) {
            return Some(owner);
        }
        self.evict_deferred(guard, applied);
        // The replica or partition is gone if the eviction removed its last entry.
        self.ensure_owner(guard, update, adapter, None)
    }

    /// True if the tenant has this replica or may have another one. The deferred evictions may remove replicas, so they
    /// are made before one is rejected.
    pub(super) fn admits_replica(&mut self, guard: &CatalogGuard<'_>, update: &Update, applied: &mut Applied) -> bool {
        let limit = self.meta.tenant_limits.max_replicas;
        if limit == 0 {
            return true;
        }
        let is_full = |index: &Self| {
            let tenant = guard.tables.tenant(&update.tenant, &guard.names);
            tenant.is_some_and(|tenant| index.tenants[tenant.number].replicas >= limit)
        };
        if !is_full(self) {
            return true;
        }
        self.evict_deferred(guard, applied);
        !is_full(self) || self.find_replica(guard, &update.tenant, &update.model, &update.replica).is_some()
    }

    /// True if an update of the tenant can't cause a removal, nor would `more` additional entries.
    fn is_free_of_limits(&self, tenant: &str, more: usize) -> bool {
        let fits = self.meta.max_entries == 0 || self.capped_entries() + more as u64 <= self.meta.max_entries;
        fits && !self.has_cleared_replicas() && !self.policies.quotas.contains_key(tenant)
    }

    /// Writes the entries of the run. Returns the number of new ones.
    pub(super) fn write_run(
        &mut self,
        guard: &CatalogGuard<'_>,
        run: &mut PendingRun<'_>,
        applied: &mut Applied,
    ) -> u64 {
        let Some((_, seen_us)) = run.source.filter(|_| !run.blocks.is_empty()) else { return 0 };
        let Some(owner) = run.owner.take() else { return 0 };
        let attributes = EntryAttributes { seen_us, tier: run.tier, accesses: 0 };
        let mut added = 0;
        let mut rest = run.blocks.as_slice();
        while let Some(&(hash, tokens)) = rest.first() {
            let parent = self.take_parent(&owner, (hash, tokens));
            // The blocks of different answers can look like a run, but are further apart than a block and its parent.
            let is_alone = parent.is_some_and(|parent| tokens - parent.tokens < run.step);
            let (blocks, later) = rest.split_at(if is_alone { 1 } else { rest.len() });
            added += self.write_open_chain(guard, &owner, blocks, attributes, parent, applied);
            rest = later;
        }
        run.owner = self.remove_owner_if_empty(guard, owner, &run.blocks, applied);
        run.blocks.clear();
        added
    }

    /// Returns the end of the chain that a single entry probably continues.
    fn take_parent(&mut self, owner: &EntryOwner, (hash, tokens): Block<'_>) -> Option<ChainTail> {
        let is_new = self.store.find(owner.replica.domain.id, owner.partition.id, hash).is_none();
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
        let added = self.write_at_cap(guard, owner, blocks, attributes, parent, applied);
        if added > 0 {
            self.replicas[owner.replica.number].keep_chain_open(attributes.seen_us as u32);
        }
        added
    }

    /// Returns the owner of blocks that were just written. If the store had no space for any of them, and the replica
    /// has no other entries, it is removed: a replica without entries isn't in snapshots.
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
    pub(super) fn has_older(&self, owner: &EntryOwner, hash: &[u8], seen_us: u64) -> bool {
        let found = self.store.find(owner.replica.domain.id, owner.partition.id, hash);
        found.is_some_and(|(slab, at)| self.store.has_older(slab, owner.replica.slot, (at, at + 1), seen_us))
    }

    pub(super) fn ensure_owner(
        &mut self,
        guard: &CatalogGuard<'_>,
        update: &Update,
        adapter: &str,
        last: Option<EntryOwner>,
    ) -> Option<EntryOwner> {
        match last {
            Some(last) if *last.partition.adapter == *adapter => Some(last),
            last => {
                let replica = match last {
                    Some(last) => last.replica,
                    None => self.ensure_replica(guard, &update.tenant, &update.model, &update.replica)?,
                };
                let partition = self.ensure_partition(guard, &replica.domain, &update.scheme, adapter)?;
                Some(EntryOwner { replica, partition })
            }
        }
    }

    #[inline]
    pub(crate) fn apply_event(
        &mut self,
        guard: &CatalogGuard<'_>,
        (tenant, model, replica): (&str, &str, &str),
        kind: &EventKind,
        stamp_us: u64,
        applied: &mut Applied,
    ) {
        if let EventKind::PrefixEvicted { hash, adapter } = kind {
            let adapter = Some(adapter.as_str()).filter(|adapter| !adapter.is_empty());
            self.evict_reported(guard, (tenant, model, replica), hash, adapter);
            return;
        }
        self.finish_pending_eviction(guard);
        let replica = self.find_replica(guard, tenant, model, replica);
        match kind {
            EventKind::PrefixEvicted { .. } => {}
            EventKind::AllCleared => {
                if let Some(replica) = replica {
                    self.clear_replica(guard, &replica);
                }
                applied.purged += self.purge(guard, self.slice_entries());
            }
            EventKind::ReplicaUpdated { timestamp_us } => {
                if let Some(replica) = replica {
                    self.confirm_alive(&replica, effective_time_us(*timestamp_us, stamp_us));
                }
            }
        }
    }
}

/// Time of a report. Missing timestamps and those after the log entry are replaced by the time of the log entry.
pub(super) fn effective_time_us(timestamp_us: u64, stamp_us: u64) -> u64 {
    if timestamp_us == 0 { stamp_us } else { timestamp_us.min(stamp_us) }
}
