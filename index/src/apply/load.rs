//! Builds an index from snapshot records. It behaves exactly like the index that the snapshot was taken of. Records
//! come from disks and other nodes, so any value is possible and none may cause a panic.

use crate::apply::Index;
use crate::apply::registry::CatalogGuard;
use crate::apply::write::{EntryOwner, continues_chain};
use crate::catalog::names::{LoggedStats, Replica};
use crate::limits::{MAX_ID_BYTES, is_valid_name};
use crate::policy::PolicySet;
use crate::rows::{EntryPage, EntryRun, PageEntry, ReplicaName, RowError, StatsRow};
use crate::snapshot::LoadError;
use crate::snapshot::record::{SnapshotHeader, SnapshotRecord};
use crate::store::{Block, EntryAttributes};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Builds an index from records.
pub struct SnapshotLoader {
    index: Index,
    header: Option<SnapshotHeader>,
    /// Collected from several records, and applied at the end.
    policies: PolicySet,
    /// Cleared replicas that still have entries, by *clear number*, which is the order of their clearing.
    cleared: BTreeMap<u64, Arc<Replica>>,
}

impl SnapshotLoader {
    /// Creates an empty loader. See [`Index::new`] for `hash_seed`.
    pub fn new(hash_seed: u64) -> Self {
        Self { index: Index::new(hash_seed), header: None, policies: PolicySet::default(), cleared: BTreeMap::new() }
    }

    /// Adds the next record.
    ///
    /// # Errors
    /// The record is invalid, the first record isn't the header, or the header is repeated.
    pub fn push(&mut self, record: SnapshotRecord) -> Result<(), LoadError> {
        let is_header = matches!(record, SnapshotRecord::Header(_));
        let expects_header = self.header.is_none();
        if is_header != expects_header {
            return Err(LoadError::Header);
        }
        match record {
            SnapshotRecord::Header(header) => self.load_header(header)?,
            SnapshotRecord::Policies(policies) => self.policies.policies.extend(policies),
            SnapshotRecord::Quotas(quotas) => self.policies.quotas.extend(quotas),
            SnapshotRecord::Sessions(rows) => rows.into_iter().for_each(|row| self.index.sessions.insert(row)),
            SnapshotRecord::Stats(rows) => rows.iter().try_for_each(|row| self.load_stats(row))?,
            SnapshotRecord::Engines(rows) => self.index.set_engines(rows),
            SnapshotRecord::EngineOverrides(overrides) => self.index.replace_overrides(overrides),
            SnapshotRecord::EntryWeights(weights) => self.index.set_entry_weights(&weights),
            SnapshotRecord::Restore(progress) => self.index.restore = Some(progress),
            SnapshotRecord::Templates(templates) => {
                for template in templates {
                    self.index.replace_template(&template.id.clone(), Some(template));
                }
            }
            SnapshotRecord::Entries(page) => self.load_page(&page)?,
        }
        Ok(())
    }

    /// Finishes the index at `log_index`, if its digest is the expected one.
    ///
    /// # Errors
    /// Records are missing, or the digest or the totals differ from the header.
    pub fn finish(mut self, log_index: u64, expected_digest: u128) -> Result<Index, LoadError> {
        let header = self.header.ok_or(LoadError::Header)?;
        self.index.set_policies(&self.policies);
        self.index.hide_inactive_replicas();
        let found = self.index.digest();
        if found != expected_digest {
            return Err(LoadError::Digest { found, expected: expected_digest });
        }
        let totals = self.index.totals();
        if totals != header.totals {
            return Err(LoadError::Totals { found: Box::new(totals), expected: Box::new(header.totals) });
        }
        self.index.finish_log_entry(log_index);
        Ok(self.index)
    }

    fn load_header(&mut self, header: SnapshotHeader) -> Result<(), LoadError> {
        header.check_version()?;
        self.index.time_us = header.time_us;
        self.index.next_clear_number = header.next_clear_number;
        self.index.sweep_exhausted_budget = header.sweep_was_full;
        self.index.period = header.period;
        self.index.set_meta(&header.meta);
        self.header = Some(header);
        Ok(())
    }

    fn load_stats(&mut self, row: &StatsRow) -> Result<(), RowError> {
        check_names(&row.tenant, &row.model, &row.replica)?;
        let tables = Arc::clone(&self.index.tables);
        let guard = CatalogGuard::new(&tables);
        let replica =
            self.index.ensure_replica(&guard, &row.tenant, &row.model, &row.replica).ok_or(RowError::TooManyNames)?;
        if replica.logged_stats.load().is_some() {
            return Err(RowError::DuplicateStats);
        }
        let logged = LoggedStats { stats: row.stats, reported_us: row.payload_us, liveness_us: row.liveness_us };
        self.index.set_logged_stats(&replica, Some(logged));
        Ok(())
    }

    fn load_page(&mut self, page: &EntryPage) -> Result<(), RowError> {
        let tables = Arc::clone(&self.index.tables);
        let guard = CatalogGuard::new(&tables);
        // Consecutive chains usually have the same replica and partition, which are then looked up once.
        let mut last_owner = None;
        page.for_each_chain(|entry, blocks| {
            let owner_key = (entry.run.replica, entry.run.partition);
            let owner = match last_owner.take() {
                Some((last_key, owner)) if last_key == owner_key => owner,
                _ => self.ensure_owner(&guard, entry)?,
            };
            let new_entries = self.index.write_saved(&owner, blocks, entry.run);
            if new_entries != blocks.len() as u64 {
                return Err(RowError::DuplicateEntry);
            }
            last_owner = Some((owner_key, owner));
            Ok(())
        })?;
        self.index.store.reclaim();
        Ok(())
    }

    fn ensure_owner(&mut self, guard: &CatalogGuard<'_>, entry: &PageEntry<'_>) -> Result<EntryOwner, RowError> {
        let ReplicaName { tenant, model, replica: name, cleared } = entry.replica;
        check_names(tenant, model, name)?;
        let scheme = &entry.partition.scheme;
        let adapter = &entry.partition.adapter;
        if !is_valid_name(scheme) || adapter.len() > MAX_ID_BYTES {
            return Err(RowError::InvalidPartitionName);
        }
        let replica = match cleared {
            None => self.index.ensure_replica(guard, tenant, model, name).ok_or(RowError::TooManyNames)?,
            Some(clear_number) => self.ensure_cleared_replica(guard, entry.replica, *clear_number)?,
        };
        let partition =
            self.index.ensure_partition(guard, &replica.domain, scheme, adapter).ok_or(RowError::TooManyNames)?;
        Ok(EntryOwner { replica, partition })
    }

    fn ensure_cleared_replica(
        &mut self,
        guard: &CatalogGuard<'_>,
        name: &ReplicaName,
        clear_number: u64,
    ) -> Result<Arc<Replica>, RowError> {
        if clear_number >= self.index.next_clear_number {
            return Err(RowError::UnassignedClearNumber);
        }
        if let Some(replica) = self.cleared.get(&clear_number) {
            if !replica.has_names(&name.tenant, &name.model, &name.replica) {
                return Err(RowError::DuplicateClearNumber);
            }
            return Ok(Arc::clone(replica));
        }
        let replica =
            self.index.create_replica(guard, &name.tenant, &name.model, &name.replica).ok_or(RowError::TooManyNames)?;
        replica.is_cleared.store(true, Ordering::Relaxed);
        self.index.queue_for_purge(&replica, clear_number);
        self.cleared.insert(clear_number, Arc::clone(&replica));
        Ok(replica)
    }
}

impl Index {
    /// Writes entries with the attributes of a saved run. Returns the number of new ones.
    pub(super) fn write_saved(&mut self, owner: &EntryOwner, blocks: &[Block<'_>], run: &EntryRun) -> u64 {
        let attributes = EntryAttributes { seen_us: run.last_seen_us, tier: run.tier, accesses: run.accesses };
        // If the run continues the previous one, it is appended to the same slab.
        let tail = match (self.replicas[owner.replica.number].tail, blocks.first()) {
            (Some(tail), Some(&Block { tokens, .. })) if continues_chain(&tail, owner.partition.number, tokens) => {
                Some(tail)
            }
            _ => None,
        };
        self.write(owner, blocks, attributes, tail)
    }
}

fn check_names(tenant: &str, model: &str, name: &str) -> Result<(), RowError> {
    if [tenant, model, name].into_iter().all(is_valid_name) { Ok(()) } else { Err(RowError::InvalidReplicaName) }
}
