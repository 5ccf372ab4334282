//! Entries and stats as snapshots and restores carry them. The derived encodings are part of both formats.

use crate::block_hash::Block;
use crate::delta::{PackedHashes, Stats};
use crate::limits::is_valid_hash;
use serde::{Deserialize, Serialize};

/// Stats of a replica in a (tenant, model).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatsRow {
    /// Tenant.
    pub tenant: String,
    /// Model.
    pub model: String,
    /// Replica id.
    pub replica: String,
    /// The latest logged stats.
    pub stats: Stats,
    /// Time at which the stats were reported, in microseconds.
    pub payload_us: u64,
    /// Last time that the replica was heard of, in microseconds.
    pub liveness_us: u64,
}

/// Page of entries, grouped into runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EntryPage {
    /// Replicas that the runs refer to by index.
    pub replicas: Vec<ReplicaName>,
    /// Partitions that the runs refer to by index.
    pub partitions: Vec<PartitionName>,
    /// Runs, in the order of `hashes`.
    pub runs: Vec<EntryRun>,
    /// Hashes of all runs.
    pub hashes: PackedHashes,
}

/// Replica in a (tenant, model).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaName {
    /// Tenant.
    pub tenant: String,
    /// Model.
    pub model: String,
    /// Replica id.
    pub replica: String,
    /// Sequence number of the ALL_CLEARED event that cleared these entries; `None` if they are visible.
    pub cleared: Option<u64>,
}

/// Partition of a (tenant, model).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartitionName {
    /// Hash scheme.
    pub scheme: String,
    /// Adapter.
    pub adapter: String,
}

/// Run of `blocks` entries with the token counts `tokens`, `tokens + step`, `tokens + 2 * step`, ...
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryRun {
    /// Index in [`EntryPage::replicas`].
    pub replica: u32,
    /// Index in [`EntryPage::partitions`].
    pub partition: u32,
    /// Cluster time of the last report of these entries, in microseconds.
    pub last_seen_us: u64,
    /// Cache tier.
    pub tier: i32,
    /// Access count.
    pub accesses: u32,
    /// Token count of the first entry.
    pub tokens: i32,
    /// Difference between the token counts of neighbouring entries.
    pub step: i32,
    /// Number of entries.
    pub blocks: u32,
}

impl EntryRun {
    /// True if the entries of both runs differ only in their hashes and token counts.
    pub(crate) fn has_same_attributes(&self, other: &Self) -> bool {
        self.replica == other.replica
            && self.partition == other.partition
            && self.last_seen_us == other.last_seen_us
            && self.tier == other.tier
            && self.accesses == other.accesses
    }

    /// Token count of the entry at `position`; `None` if it exceeds 32 bits.
    pub(crate) fn tokens_at(&self, position: u32) -> Option<i32> {
        let tokens = i64::from(self.tokens) + i64::from(self.step) * i64::from(position);
        i32::try_from(tokens).ok()
    }
}

/// The reason why a page of entries or a row of stats is invalid.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    /// [`EntryRun::replica`] is out of range.
    #[error("a run refers to a replica that isn't in the page")]
    UnknownReplica,
    /// [`EntryRun::partition`] is out of range.
    #[error("a run refers to a partition that isn't in the page")]
    UnknownPartition,
    /// The hashes of a page end before its runs.
    #[error("the page has fewer hashes than entries")]
    TooFewHashes,
    /// The runs of a page end before its hashes.
    #[error("the page has more hashes than entries")]
    TooManyHashes,
    /// A token count exceeds 32 bits.
    #[error("a token count is out of range")]
    TokenOverflow,
    /// A hash is empty or too long, or a token count is negative.
    #[error("an entry has an invalid hash length or token count")]
    InvalidEntry,
    /// The name of a tenant, model or replica is empty or too long.
    #[error("an id has an invalid length")]
    InvalidReplicaName,
    /// A hash scheme is empty or too long, or an adapter is too long.
    #[error("a partition's name has an invalid length")]
    InvalidPartitionName,
    /// An entry was already loaded.
    #[error("duplicate entry")]
    DuplicateEntry,
    /// The stats of the replica were already loaded.
    #[error("duplicate stats of a replica")]
    DuplicateStats,
    /// [`ReplicaName::cleared`] is already used by another replica.
    #[error("two replicas have the same ALL_CLEARED number")]
    DuplicateClearNumber,
    /// [`ReplicaName::cleared`] wasn't assigned yet when the snapshot began.
    #[error("the number of an ALL_CLEARED event is higher than in the header")]
    UnassignedClearNumber,
    /// The index has no free number for a name.
    #[error("too many names or replicas")]
    TooManyNames,
}

/// Entry of a page.
pub(crate) struct PageEntry<'p> {
    pub(crate) replica: &'p ReplicaName,
    pub(crate) partition: &'p PartitionName,
    pub(crate) run: &'p EntryRun,
    pub(crate) hash: &'p [u8],
    pub(crate) tokens: i32,
}

impl EntryPage {
    /// Calls `visit` for every entry of the page. Returns an error if the page is invalid.
    pub(crate) fn for_each_entry<'p>(
        &'p self,
        mut visit: impl FnMut(PageEntry<'p>) -> Result<(), RowError>,
    ) -> Result<(), RowError> {
        let mut hashes = self.hashes.iter();
        for run in &self.runs {
            let replica = self.replicas.get(run.replica as usize).ok_or(RowError::UnknownReplica)?;
            let partition = self.partitions.get(run.partition as usize).ok_or(RowError::UnknownPartition)?;
            for position in 0..run.blocks {
                let hash = hashes.next().ok_or(RowError::TooFewHashes)?;
                let tokens = run.tokens_at(position).ok_or(RowError::TokenOverflow)?;
                visit(PageEntry { replica, partition, run, hash, tokens })?;
            }
        }
        match hashes.next() {
            None => Ok(()),
            Some(_) => Err(RowError::TooManyHashes),
        }
    }

    /// Calls `visit` for each chain: consecutive entries that can be written together. It receives the first entry,
    /// and the hash and token count of every entry in the chain, in a buffer that it may change. Returns an error if
    /// the page is invalid.
    pub(crate) fn for_each_chain<'p>(
        &'p self,
        mut visit: impl FnMut(&PageEntry<'p>, &mut Vec<Block<'p>>) -> Result<(), RowError>,
    ) -> Result<(), RowError> {
        let mut chain_start: Option<PageEntry<'p>> = None;
        let mut blocks: Vec<Block<'p>> = Vec::new();
        self.for_each_entry(|entry| {
            if !is_valid_hash(entry.hash) || entry.tokens < 0 {
                return Err(RowError::InvalidEntry);
            }
            let last_tokens = blocks.last().map_or(0, |block| block.tokens);
            if let Some(ended) = chain_start.take_if(|first| !entry.continues(first.run, last_tokens)) {
                visit(&ended, &mut blocks)?;
                blocks.clear();
            }
            blocks.push(Block { hash: entry.hash, tokens: entry.tokens });
            chain_start.get_or_insert(entry);
            Ok(())
        })?;
        chain_start.map_or(Ok(()), |first| visit(&first, &mut blocks))
    }
}

impl PageEntry<'_> {
    /// True if this entry can join a chain that began in `run`. It may belong to a later run if the token counts don't
    /// fall, so that blocks that the store kept side by side are written together again.
    fn continues(&self, run: &EntryRun, last_tokens: i32) -> bool {
        let is_same_run = std::ptr::eq(run, self.run);
        is_same_run || (run.has_same_attributes(self.run) && last_tokens <= self.tokens)
    }
}
