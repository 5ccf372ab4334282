//! Records of a snapshot. They describe the state, not how the index stores it. docs/contributing/formats.md documents
//! them; the caller encodes them. No record exceeds [`MAX_RECORD_BYTES`].
//!
//! The encoding of an existing record must never change. New state goes into a new variant at the end of
//! [`SnapshotRecord`].

use crate::applied::Totals;
use crate::command::ClusterMeta;
use crate::engine::{EngineState, RegisteredEngine};
use crate::overrides::EngineOverrides;
use crate::period::Period;
use crate::policy::TenantPolicy;
use crate::restore::RestoreProgress;
use crate::rows::{EntryPage, StatsRow};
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
    /// The version, the counters and the cluster-wide parameters.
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
    /// The last restore into the running cluster. Only written if there was one.
    Restore(RestoreProgress),
}

/// The first record of a snapshot.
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
    /// Digest of the state, against which the loaded records are verified.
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
