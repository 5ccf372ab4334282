//! Records what a log entry changes in the caches of replicas, for streams of events. It isn't part of the state.

use crate::apply::write::EntryOwner;
use crate::catalog::names::{Partition, Replica};
use crate::store::{Block, HashList};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Kind of a [`CacheChange`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeKind {
    /// The replica lost all its prefixes and statistics.
    Cleared,
    /// The replica's statistics were reported or confirmed.
    Updated,
    /// The replica reported that it has the prefix. It may have had it before.
    Added,
    /// The replica reported the prefix as evicted, or the index removed it.
    Removed,
}

/// Change of one replica's cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheChange {
    /// Kind of the change.
    pub kind: ChangeKind,
    /// Tenant.
    pub tenant: Arc<str>,
    /// Model.
    pub model: Arc<str>,
    /// Replica.
    pub replica: Arc<str>,
    /// The prefix that was added or removed; `None` if the change concerns the whole replica.
    pub prefix: Option<ChangedPrefix>,
}

/// The prefix of a [`CacheChange`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangedPrefix {
    /// Hash scheme.
    pub scheme: Arc<str>,
    /// Adapter; empty for the base model.
    pub adapter: Arc<str>,
    /// Hash of the prefix.
    pub hash: Box<[u8]>,
}

/// Changes in the order in which they were made, which can differ between nodes.
#[derive(Default)]
pub struct RecordedChanges {
    changes: Vec<Record>,
    /// Number of changes, counting each hash separately.
    len: usize,
}

struct Record {
    replica: Arc<Replica>,
    change: Change,
}

enum Change {
    Cleared,
    Updated,
    Prefixes { partition: Arc<Partition>, hashes: HashList, kind: ChangeKind },
}

/// Net effect of all changes of a replica.
#[derive(Default)]
struct NetChanges<'c> {
    is_cleared: bool,
    is_updated: bool,
    /// The last change of each prefix.
    prefixes: BTreeMap<PrefixKey<'c>, ChangeKind>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PrefixKey<'c> {
    scheme: &'c Arc<str>,
    adapter: &'c Arc<str>,
    hash: &'c [u8],
}

impl RecordedChanges {
    pub(crate) fn clear(&mut self) {
        self.changes.clear();
        self.len = 0;
    }

    pub(crate) fn record_cleared(&mut self, replica: &Arc<Replica>) {
        self.push(replica, Change::Cleared, 1);
    }

    pub(crate) fn record_updated(&mut self, replica: &Arc<Replica>) {
        self.push(replica, Change::Updated, 1);
    }

    /// Records prefixes that a replica reported.
    pub(crate) fn record_added(&mut self, owner: &EntryOwner, blocks: &[Block<'_>]) {
        // The hashes of a `HashList` have one length.
        for blocks in blocks.chunk_by(|a, b| a.hash.len() == b.hash.len()) {
            self.push_prefixes(&owner.replica, &owner.partition, HashList::of_blocks(blocks), ChangeKind::Added);
        }
    }

    /// Records prefixes that a replica no longer has.
    pub(crate) fn record_removed(&mut self, replica: &Arc<Replica>, partition: &Arc<Partition>, hashes: HashList) {
        self.push_prefixes(replica, partition, hashes, ChangeKind::Removed);
    }

    fn push_prefixes(
        &mut self,
        replica: &Arc<Replica>,
        partition: &Arc<Partition>,
        hashes: HashList,
        kind: ChangeKind,
    ) {
        let len = hashes.len();
        self.push(replica, Change::Prefixes { partition: Arc::clone(partition), hashes, kind }, len);
    }

    /// Records a change that counts as `len` changes. The self-test, which uses the reserved tenant, isn't recorded.
    fn push(&mut self, replica: &Arc<Replica>, change: Change, len: usize) {
        if !replica.domain.tenant.is_reserved && len > 0 {
            self.changes.push(Record { replica: Arc::clone(replica), change });
            self.len += len;
        }
    }

    /// Number of changes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Memory in bytes of these changes, of their [sorted](Self::sorted) copy, and of the names that they keep alive.
    pub fn estimated_bytes(&self) -> usize {
        let mut bytes = self.changes.capacity() * size_of::<Record>();
        bytes += self.len * size_of::<CacheChange>();
        // Consecutive changes usually share their names, which then count once.
        let mut last_replica = None;
        let mut last_partition = None;
        for Record { replica, change } in &self.changes {
            if last_replica.replace(Arc::as_ptr(replica)) != Some(Arc::as_ptr(replica)) {
                bytes += replica.counted_bytes() as usize;
            }
            let Change::Prefixes { partition, hashes, .. } = change else { continue };
            // The sorted copy has the hashes too.
            bytes += 2 * hashes.bytes();
            if last_partition.replace(partition.id) != Some(partition.id) {
                bytes += partition.counted_bytes() as usize;
            }
        }
        bytes
    }

    /// True if there are no changes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the net effect of all changes, with at most one change for each prefix of a replica. It is sorted by
    /// names and hashes, and is therefore the same on all nodes.
    pub fn sorted(&self) -> Vec<CacheChange> {
        let mut replicas: BTreeMap<[&Arc<str>; 3], NetChanges<'_>> = BTreeMap::new();
        for Record { replica, change } in &self.changes {
            let names = [&replica.domain.tenant.name, &replica.domain.model, &replica.name];
            let result = replicas.entry(names).or_default();
            match change {
                Change::Cleared => *result = NetChanges { is_cleared: true, ..Default::default() },
                Change::Updated => result.is_updated = true,
                Change::Prefixes { partition, hashes, kind } => {
                    for hash in hashes.iter() {
                        let key = PrefixKey { scheme: &partition.scheme, adapter: &partition.adapter, hash };
                        result.prefixes.insert(key, *kind);
                    }
                }
            }
        }
        let mut sorted = Vec::with_capacity(self.len);
        for ([tenant, model, replica], changes) in replicas {
            let change = |kind, prefix| CacheChange {
                kind,
                tenant: Arc::clone(tenant),
                model: Arc::clone(model),
                replica: Arc::clone(replica),
                prefix,
            };
            if changes.is_cleared {
                sorted.push(change(ChangeKind::Cleared, None));
            }
            if changes.is_updated {
                sorted.push(change(ChangeKind::Updated, None));
            }
            for (PrefixKey { scheme, adapter, hash }, kind) in changes.prefixes {
                let prefix =
                    ChangedPrefix { scheme: Arc::clone(scheme), adapter: Arc::clone(adapter), hash: hash.into() };
                sorted.push(change(kind, Some(prefix)));
            }
        }
        sorted
    }
}
