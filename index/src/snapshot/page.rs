//! Groups entries into pages. Consecutive entries that only differ in their hash and a constant step of the token
//! count are stored as one run. The blocks of a chain lie side by side in a [slab](crate::store::slab), so most runs
//! are long.
//!
//! The store refers to replicas and partitions by *number*, and to the replica of a [span](crate::store::span) by its
//! *slot* in the *domain* (tenant and model). A page lists the names that it uses, and refers to them by *index*.

use crate::block_hash::BlockHash;
use crate::catalog::names::{Partition, Replica};
use crate::delta::PackedHashes;
use crate::rows::{EntryPage, EntryRun, PartitionName, ReplicaName};
use crate::snapshot::record::{MAX_RECORD_BYTES, SnapshotRecord};
use crate::store::{PositionRange, SlabImage, Span};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Size at which a page is finished. Half the limit leaves room for any single entry.
const PAGE_BYTES: usize = MAX_RECORD_BYTES / 2;
/// Upper bound of the encoded size of a [`ReplicaName`], without its text.
const REPLICA_OVERHEAD_BYTES: usize = 40;
/// Upper bound of the encoded size of a [`PartitionName`], without its text.
const PARTITION_OVERHEAD_BYTES: usize = 24;

/// A replica as it was when the snapshot began.
pub(crate) struct SnapshotReplica {
    pub(crate) replica: Arc<Replica>,
    /// Number of the ALL_CLEARED event that cleared the replica, if any.
    pub(crate) clear_number: Option<u64>,
}

/// The names that slabs and spans referred to when the snapshot began. `None` is an unused number.
pub(crate) struct SnapshotNames {
    /// By replica number.
    pub(crate) replicas: Vec<Option<SnapshotReplica>>,
    /// By partition number.
    pub(crate) partitions: Vec<Option<Arc<Partition>>>,
    /// The replica number in each slot, by domain id.
    pub(crate) slots: BTreeMap<u64, Vec<u32>>,
}

impl SnapshotNames {
    fn replica_number(&self, partition_number: u32, slot: u32) -> Option<u32> {
        let partition = self.partitions.get(partition_number as usize)?.as_ref()?;
        self.slots.get(&partition.domain.id)?.get(slot as usize).copied()
    }
}

/// Builds the pages of one slice.
pub(crate) struct PageBuilder<'n> {
    names: &'n SnapshotNames,
    /// Receives the finished pages.
    records: &'n mut Vec<SnapshotRecord>,
    replicas: Vec<ReplicaName>,
    partitions: Vec<PartitionName>,
    /// Indexes into `replicas` and `partitions`, by the store's numbers.
    replica_indexes: BTreeMap<u32, u32>,
    partition_indexes: BTreeMap<u32, u32>,
    runs: Vec<EntryRun>,
    hashes: Vec<BlockHash>,
    /// Estimated size of the current page.
    bytes: usize,
}

impl<'n> PageBuilder<'n> {
    pub(crate) fn new(names: &'n SnapshotNames, records: &'n mut Vec<SnapshotRecord>) -> Self {
        Self {
            names,
            records,
            replicas: Vec::new(),
            partitions: Vec::new(),
            replica_indexes: BTreeMap::new(),
            partition_indexes: BTreeMap::new(),
            runs: Vec::new(),
            hashes: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds the entries of a span at the positions in `range`. Finishes each page that becomes full.
    ///
    /// The slab and the names show the same state, so every name exists. An entry without a name would be skipped, and
    /// the snapshot would fail its digest check.
    pub(crate) fn push_entries(&mut self, slab: &SlabImage, span: &Span, range: PositionRange) {
        let Some(replica_number) = self.names.replica_number(slab.partition_number, span.slot) else { return };
        for position in range.iter() {
            self.push_entry(replica_number, slab, span, position);
        }
    }

    fn push_entry(&mut self, replica_number: u32, slab: &SlabImage, span: &Span, position: u32) {
        let Some(replica) = self.replica_index(replica_number) else { return };
        let Some(partition) = self.partition_index(slab.partition_number) else { return };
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
        if !self.runs.last_mut().is_some_and(|last| try_extend(last, &run)) {
            self.runs.push(run);
            self.bytes += size_of::<EntryRun>();
        }
        let hash = slab.hash(position);
        // One more byte may be needed for the length of the hash.
        self.bytes += hash.len() + 1;
        self.hashes.push(BlockHash::new(hash));
        if self.bytes >= PAGE_BYTES {
            self.finish_page();
        }
    }

    /// Finishes the current page and adds it to `records`.
    pub(crate) fn finish_page(&mut self) {
        let hashes = std::mem::take(&mut self.hashes);
        // Packing can't fail: stored hashes are shorter than 255 bytes.
        if let Some(hashes) = PackedHashes::pack(&hashes)
            && !hashes.is_empty()
        {
            self.records.push(SnapshotRecord::Entries(EntryPage {
                replicas: std::mem::take(&mut self.replicas),
                partitions: std::mem::take(&mut self.partitions),
                runs: std::mem::take(&mut self.runs),
                hashes,
            }));
        }
        self.replica_indexes.clear();
        self.partition_indexes.clear();
        self.bytes = 0;
    }

    /// Returns the index of a replica in the current page, and adds its name if necessary.
    fn replica_index(&mut self, number: u32) -> Option<u32> {
        if let Some(&known) = self.replica_indexes.get(&number) {
            return Some(known);
        }
        let SnapshotReplica { replica, clear_number } = self.names.replicas.get(number as usize)?.as_ref()?;
        let name = ReplicaName {
            tenant: replica.domain.tenant.name.to_string(),
            model: replica.domain.model.to_string(),
            replica: replica.name.to_string(),
            cleared: *clear_number,
        };
        self.bytes += name.tenant.len() + name.model.len() + name.replica.len() + REPLICA_OVERHEAD_BYTES;
        let index = u32::try_from(self.replicas.len()).ok()?;
        self.replicas.push(name);
        self.replica_indexes.insert(number, index);
        Some(index)
    }

    /// Returns the index of a partition in the current page, and adds its name if necessary.
    fn partition_index(&mut self, number: u32) -> Option<u32> {
        if let Some(&known) = self.partition_indexes.get(&number) {
            return Some(known);
        }
        let partition = self.names.partitions.get(number as usize)?.as_ref()?;
        let name = PartitionName { scheme: partition.scheme.to_string(), adapter: partition.adapter.to_string() };
        self.bytes += name.scheme.len() + name.adapter.len() + PARTITION_OVERHEAD_BYTES;
        let index = u32::try_from(self.partitions.len()).ok()?;
        self.partitions.push(name);
        self.partition_indexes.insert(number, index);
        Some(index)
    }
}

/// Appends the single entry `next` to `run`. Returns false if the entry doesn't continue the run.
fn try_extend(run: &mut EntryRun, next: &EntryRun) -> bool {
    if !run.has_same_attributes(next) || run.blocks == u32::MAX {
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
