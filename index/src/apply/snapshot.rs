//! Takes a snapshot of the index in slices, while commands are applied in between.
//!
//! The snapshot has the state at its beginning. Everything but the entries is copied at once. Before the store changes
//! entries that the snapshot hasn't read yet, it saves a copy of them, their *preimage*.

use crate::apply::Index;
use crate::delta::EngineLoad;
use crate::engine::{EngineState, RegisteredEngine};
use crate::rows::StatsRow;
use crate::snapshot::page::{SnapshotNames, SnapshotReplica};
use crate::snapshot::record::{MAX_RECORD_BYTES, SNAPSHOT_VERSION, SessionRow, SnapshotHeader, SnapshotRecord};
use crate::snapshot::walk::SnapshotWalk;
use crate::snapshot::{SnapshotAborted, SnapshotInfo, SnapshotSlice};
use crate::template::Template;
use std::collections::VecDeque;
use std::sync::Arc;

/// Size in bytes at which a record is finished. Half the limit leaves room for any single item.
const TARGET_RECORD_BYTES: usize = MAX_RECORD_BYTES / 2;

// The encoded size of each kind of item without its strings, rounded up.
const POLICY_BYTES: usize = 80;
const QUOTA_BYTES: usize = 16;
const STATS_BYTES: usize = 80 + size_of::<EngineLoad>();
const ENGINE_BYTES: usize = 128;
const TEMPLATE_BYTES: usize = 32;

impl Index {
    /// Begins a snapshot of the current state, and aborts one that is in progress.
    pub fn begin_snapshot(&mut self) -> SnapshotInfo {
        let info = SnapshotInfo { digest: self.digest(), totals: self.totals(), time_us: self.time_us };
        let names = SnapshotNames {
            replicas: self.replicas.map_by_number(|state| SnapshotReplica {
                replica: Arc::clone(&state.shared),
                clear_number: state.clear_number,
            }),
            partitions: self.partitions.map_by_number(|state| Arc::clone(&state.shared)),
            slots: self.replica_slots(),
        };
        self.store.begin_snapshot();
        self.snapshot_walk = Some(SnapshotWalk::new(self.records_without_entries(&info), names));
        info
    }

    /// Returns the next records, after reading at most `max_entries` entries. A limit of 0 counts as 1, so that every
    /// call makes progress.
    ///
    /// # Errors
    /// Fails if no snapshot is in progress.
    pub fn snapshot_slice(&mut self, max_entries: usize) -> Result<SnapshotSlice, SnapshotAborted> {
        // The walk is put back only if the snapshot continues.
        let mut walk = self.snapshot_walk.take().ok_or(SnapshotAborted)?;
        let slice = walk.slice(&mut self.store, max_entries.max(1));
        if slice.done {
            self.store.end_snapshot();
        } else {
            self.snapshot_walk = Some(walk);
        }
        Ok(slice)
    }

    /// Memory of the preimages that the snapshot in progress hasn't read. The next slices read them first.
    pub fn preimage_bytes(&self) -> usize {
        self.store.preimage_bytes()
    }

    /// Aborts the snapshot in progress, if any.
    pub fn abort_snapshot(&mut self) {
        self.snapshot_walk = None;
        self.store.end_snapshot();
    }

    /// All records other than entries.
    fn records_without_entries(&self, info: &SnapshotInfo) -> VecDeque<SnapshotRecord> {
        let mut records = VecDeque::from([SnapshotRecord::Header(SnapshotHeader {
            version: SNAPSHOT_VERSION,
            time_us: info.time_us,
            meta: self.meta().clone(),
            next_clear_number: self.next_clear_number,
            sweep_was_full: self.sweep_exhausted_budget,
            period: self.period,
            digest: info.digest,
            totals: info.totals,
        })]);
        let policies = self.policies().policies.iter().map(|(tenant, policy)| (tenant.clone(), policy.clone()));
        push_records(policies, |(tenant, _)| tenant.len() + POLICY_BYTES, SnapshotRecord::Policies, &mut records);

        let quotas = self.policies().quotas.iter().map(|(tenant, &quota)| (tenant.clone(), quota));
        push_records(quotas, |(tenant, _)| tenant.len() + QUOTA_BYTES, SnapshotRecord::Quotas, &mut records);

        push_records(self.sessions.rows(), |_| size_of::<SessionRow>(), SnapshotRecord::Sessions, &mut records);

        let size = |row: &StatsRow| row.tenant.len() + row.model.len() + row.replica.len() + STATS_BYTES;
        push_records(self.stats_rows(), size, SnapshotRecord::Stats, &mut records);

        let engines = self.tables.engines.load();
        let engines = engines.iter().map(|engine| (engine.engine.clone(), **engine.state.load()));
        let size = |(engine, _): &(RegisteredEngine, EngineState)| engine.registration.estimated_bytes() + ENGINE_BYTES;
        push_records(engines, size, SnapshotRecord::Engines, &mut records);

        let templates = self.tables.templates.load();
        let templates = templates.values().map(|template| (**template).clone());
        let size = |template: &Template| {
            template.id.tenant.len() + template.id.name.len() + template.text.len() + TEMPLATE_BYTES
        };
        push_records(templates, size, SnapshotRecord::Templates, &mut records);

        let overrides = self.tables.overrides.load();
        let were_ever_set = overrides.revision > 0;
        if were_ever_set {
            records.push_back(SnapshotRecord::EngineOverrides((**overrides).clone()));
        }
        let has_weights = !self.entry_weights().0.is_empty();
        if has_weights {
            records.push_back(SnapshotRecord::EntryWeights(self.entry_weights().clone()));
        }
        records.extend(self.restore.map(SnapshotRecord::Restore));
        records
    }

    fn stats_rows(&self) -> impl Iterator<Item = StatsRow> + '_ {
        self.replicas.iter().filter_map(|(_, replica)| {
            let logged = replica.shared.logged_stats.load_full()?;
            Some(StatsRow {
                tenant: replica.shared.domain.tenant.name.to_string(),
                model: replica.shared.domain.model.to_string(),
                replica: replica.shared.name.to_string(),
                stats: logged.stats,
                payload_us: logged.reported_us,
                liveness_us: logged.liveness_us,
            })
        })
    }
}

/// Groups items into records of about [`TARGET_RECORD_BYTES`].
fn push_records<T>(
    items: impl Iterator<Item = T>,
    item_size: impl Fn(&T) -> usize,
    to_record: impl Fn(Vec<T>) -> SnapshotRecord,
    records: &mut VecDeque<SnapshotRecord>,
) {
    let mut group = Vec::new();
    let mut group_size = 0;
    for item in items {
        group_size += item_size(&item);
        group.push(item);
        if group_size >= TARGET_RECORD_BYTES {
            records.push_back(to_record(std::mem::take(&mut group)));
            group_size = 0;
        }
    }
    if !group.is_empty() {
        records.push_back(to_record(group));
    }
}
