//! Records of a snapshot. They describe the state, not how the index stores it. docs/index/formats.md documents them;
//! the caller encodes them. No record exceeds [`MAX_RECORD_BYTES`].
//!
//! Released records never change. What a later version adds is in records of its own, at the end of [`SnapshotRecord`].

use crate::applied::Totals;
use crate::command::ClusterMeta;
use crate::delta::{PackedHashes, Stats};
use crate::engine::{EngineState, RegisteredEngine};
use crate::overrides::EngineOverrides;
use crate::period::Period;
use crate::policy::TenantPolicy;
use crate::shares::EntryWeights;
use crate::snapshot::LoadError;
use crate::template::Template;
use serde::{Deserialize, Serialize};

/// Version of the snapshots that this release writes.
pub const SNAPSHOT_VERSION: u16 = 1;
/// Largest record in bytes, with fixed-width integers and 8-byte lengths.
pub const MAX_RECORD_BYTES: usize = 1 << 20;

/// Part of a snapshot. The header comes first, the others in any order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum SnapshotRecord {
    /// Everything that exists once.
    Header(SnapshotHeader),
    /// Some of the policies, by tenant.
    Policies(Vec<(String, TenantPolicy)>),
    /// Some of the quotas in prefixes, by tenant.
    Quotas(Vec<(String, u64)>),
    /// Some of the ingest sessions.
    Sessions(Vec<SessionRow>),
    /// Some of the replicas' stats.
    Stats(Vec<StatsRow>),
    /// Some of the entries.
    Entries(EntryPage),
    /// Some of the registered engines.
    Engines(Vec<(RegisteredEngine, EngineState)>),
    /// Some of the prompt templates.
    Templates(Vec<Template>),
    /// All engine overrides.
    EngineOverrides(EngineOverrides),
    /// All weights of entries. Only written if there are any.
    EntryWeights(EntryWeights),
}

/// Parts of the state that exist once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// Version of the snapshot, up to [`SNAPSHOT_VERSION`].
    pub version: u16,
    /// Time of the state in microseconds.
    pub time_us: u64,
    /// Cluster-wide parameters.
    pub meta: ClusterMeta,
    /// Number that the next ALL_CLEARED event will get.
    pub next_clear_number: u64,
    /// True if the last sweep reached its limit before everything was removed.
    pub sweep_was_full: bool,
    /// Current period.
    pub period: Period,
    /// Digest of the state.
    pub digest: u128,
    /// Sizes of the state.
    pub totals: Totals,
}

impl SnapshotHeader {
    /// Returns an error if this build can't read the version.
    pub(crate) fn check_version(&self) -> Result<(), LoadError> {
        match self.version {
            1..=SNAPSHOT_VERSION => Ok(()),
            found => Err(LoadError::Version { found, known: SNAPSHOT_VERSION }),
        }
    }
}

/// Ingest session.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRow {
    /// Session id.
    pub session: u128,
    /// Highest sequence number applied.
    pub sequence: u64,
    /// Cluster time of its last batch in microseconds.
    pub stamp_us: u64,
}

/// Stats of a replica in a (tenant, model).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatsRow {
    /// Tenant.
    pub tenant: String,
    /// Model.
    pub model: String,
    /// Replica id.
    pub replica: String,
    /// Stats payload.
    pub stats: Stats,
    /// Time of the payload in microseconds.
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
    /// Number of the ALL_CLEARED event that cleared these entries; `None` if they are visible.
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
    /// Token count of the entry at `position`; `None` if it exceeds 32 bits.
    pub(crate) fn tokens_at(&self, position: u32) -> Option<i32> {
        let tokens = i64::from(self.tokens) + i64::from(self.step) * i64::from(position);
        i32::try_from(tokens).ok()
    }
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
    /// Calls `take` for every entry of the page. Returns an error if the page is invalid.
    pub(crate) fn each<'p>(
        &'p self,
        mut take: impl FnMut(PageEntry<'p>) -> Result<(), &'static str>,
    ) -> Result<(), &'static str> {
        let mut hashes = self.hashes.iter();
        for run in &self.runs {
            let replica =
                self.replicas.get(run.replica as usize).ok_or("a run refers to a replica that isn't in the page")?;
            let partition = self.partitions.get(run.partition as usize);
            let partition = partition.ok_or("a run refers to a partition that isn't in the page")?;
            for position in 0..run.blocks {
                let hash = hashes.next().ok_or("the page has fewer hashes than entries")?;
                let tokens = run.tokens_at(position).ok_or("a token count is out of range")?;
                take(PageEntry { replica, partition, run, hash, tokens })?;
            }
        }
        match hashes.next() {
            None => Ok(()),
            Some(_) => Err("the page has more hashes than entries"),
        }
    }
}
