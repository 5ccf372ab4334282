//! Groups entries into pages. Consecutive entries that only differ in their hash and a constant step of the token
//! count are stored as one run. The blocks of a chain lie side by side in the store, so most runs are long.

use crate::block_hash::BlockHash;
use crate::catalog::names::{Partition, Replica};
use crate::delta::PackedHashes;
use crate::rows::{EntryPage, EntryRun, PartitionName, ReplicaName};
use crate::snapshot::record::{MAX_RECORD_BYTES, SnapshotRecord};
use crate::store::Span;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Size at which a page is finished. Half the limit leaves room for any single entry.
const PAGE_BYTES: usize = MAX_RECORD_BYTES / 2;

/// Names that slabs and spans referred to when the snapshot began.
pub(crate) struct SnapshotNames {
    /// Replicas, with the number of the ALL_CLEARED event if they were cleared.
    pub(crate) replicas: Vec<Option<(Arc<Replica>, Option<u64>)>>,
    pub(crate) partitions: Vec<Option<Arc<Partition>>>,
    /// Replica in each replica slot, by domain.
    pub(crate) slots: BTreeMap<u64, Vec<u32>>,
}

/// Builds the pages of one slice.
pub(crate) struct PageBuilder<'n> {
    names: &'n SnapshotNames,
    replicas: Vec<ReplicaName>,
    partitions: Vec<PartitionName>,
    /// Indexes into `replicas` and `partitions`, by the writer's numbers.
    known_replicas: BTreeMap<u32, u32>,
    known_partitions: BTreeMap<u32, u32>,
    runs: Vec<EntryRun>,
    hashes: Vec<BlockHash>,
    bytes: usize,
}

impl<'n> PageBuilder<'n> {
    pub(crate) fn new(names: &'n SnapshotNames) -> Self {
        Self {
            names,
            replicas: Vec::new(),
            partitions: Vec::new(),
            known_replicas: BTreeMap::new(),
            known_partitions: BTreeMap::new(),
            runs: Vec::new(),
            hashes: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds an entry. If the page is full, it is added to `records`.
    pub(crate) fn push(
        &mut self,
        (replica, partition): (u32, u32),
        (span, position): (&Span, u32),
        hash: &[u8],
        records: &mut Vec<SnapshotRecord>,
    ) {
        let (Some(replica), Some(partition)) = (self.replica(replica), self.partition(partition)) else {
            return;
        };
        let run = EntryRun {
            replica,
            partition,
            last_seen_us: span.seen_us,
            tier: span.tier,
            accesses: span.accesses,
            tokens: span.tokens(position),
            step: 0,
            blocks: 1,
        };
        if !self.runs.last_mut().is_some_and(|last| extend(last, &run)) {
            self.runs.push(run);
            self.bytes += size_of::<EntryRun>();
        }
        self.bytes += hash.len() + 1;
        self.hashes.push(BlockHash::new(hash));
        if self.bytes >= PAGE_BYTES {
            self.finish(records);
        }
    }

    /// Finishes the current page and adds it to `records`.
    pub(crate) fn finish(&mut self, records: &mut Vec<SnapshotRecord>) {
        let hashes = std::mem::take(&mut self.hashes);
        // Can't fail: stored hashes are shorter than 255 bytes.
        if let Some(hashes) = PackedHashes::pack(&hashes).filter(|hashes| !hashes.is_empty()) {
            records.push(SnapshotRecord::Entries(EntryPage {
                replicas: std::mem::take(&mut self.replicas),
                partitions: std::mem::take(&mut self.partitions),
                runs: std::mem::take(&mut self.runs),
                hashes,
            }));
        }
        *self = Self::new(self.names);
    }

    fn replica(&mut self, at: u32) -> Option<u32> {
        if let Some(&known) = self.known_replicas.get(&at) {
            return Some(known);
        }
        let (replica, cleared) = self.names.replicas.get(at as usize)?.as_ref()?;
        let name = ReplicaName {
            tenant: replica.domain.tenant.name.to_string(),
            model: replica.domain.model.to_string(),
            replica: replica.name.to_string(),
            cleared: *cleared,
        };
        self.bytes += name.tenant.len() + name.model.len() + name.replica.len() + 40;
        let position = u32::try_from(self.replicas.len()).ok()?;
        self.replicas.push(name);
        self.known_replicas.insert(at, position);
        Some(position)
    }

    fn partition(&mut self, at: u32) -> Option<u32> {
        if let Some(&known) = self.known_partitions.get(&at) {
            return Some(known);
        }
        let partition = self.names.partitions.get(at as usize)?.as_ref()?;
        let name = PartitionName { scheme: partition.scheme.to_string(), adapter: partition.adapter.to_string() };
        self.bytes += name.scheme.len() + name.adapter.len() + 24;
        let position = u32::try_from(self.partitions.len()).ok()?;
        self.partitions.push(name);
        self.known_partitions.insert(at, position);
        Some(position)
    }
}

/// Extends a run by one entry if it continues it.
fn extend(run: &mut EntryRun, next: &EntryRun) -> bool {
    let fields = |run: &EntryRun| (run.replica, run.partition, run.last_seen_us, run.tier, run.accesses);
    if fields(run) != fields(next) || run.blocks == u32::MAX {
        return false;
    }
    if run.blocks == 1 {
        let Some(step) = next.tokens.checked_sub(run.tokens) else { return false };
        run.step = step;
    } else if run.tokens_at(run.blocks) != Some(next.tokens) {
        return false;
    }
    run.blocks += 1;
    true
}
