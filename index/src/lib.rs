//! Replicated index of prefix caches: which inference engine holds which prefix. A deterministic library without async,
//! IO, clock or randomness; `clippy.toml` bans them. The node feeds it the committed log and answers lookups from it.
//!
//! The folders, each of which may import only those below it and the plain types at the top level:
//!
//! - `apply`: applies the log. Reports, counts, limits, eviction; takes and loads snapshots.
//! - `lookup`: answers lookups and aggregate queries.
//! - `snapshot`: the state as a stream of records.
//! - `catalog`: names and settings that the writer shares with readers.
//! - `store`: the entries in memory.
//!
//! docs/contributing/index-design.md explains the design.

pub mod applied;
mod apply;
mod block_hash;
mod catalog;
pub mod command;
pub mod delta;
mod digest;
pub mod engine;
pub mod limits;
mod lookup;
pub mod overrides;
mod packed_hashes;
pub mod period;
pub mod policy;
pub mod restore;
mod rows;
pub mod shares;
pub mod snapshot;
mod store;
pub mod template;

#[cfg(test)]
mod tests;

pub use applied::{Applied, BatchOutcome, EvictionCounts, IndexStatus, Totals};
pub use apply::Index;
pub use apply::changes::{CacheChange, ChangeKind, ChangedPrefix, RecordedChanges};
pub use apply::listing::{EntryFilter, ListedEntry, Listing, ListingPage};
pub use apply::load::SnapshotLoader;
pub use catalog::engines::EngineSummary;
pub use lookup::aggregates::{CacheState, IndexSummary, LatestStats, ReplicaStatus, ReplicaSummary, ReportedStats};
pub use lookup::block_size::{BlockSize, BlockSizeConflict, BlockSizeConflicts, BlockSizeSource};
pub use lookup::config::RankConfig;
pub use lookup::explanation::{Explanation, InputKind, LookupInput, PromptDepths, ReplicaDepth, ReplicaMatch, RunEnd};
pub use lookup::heartbeats::NotRegistered;
pub use lookup::match_rule::MatchRule;
pub use lookup::matches::{HeldBlocks, Holders};
pub use lookup::reason::{Gate, Reason};
pub use lookup::request::{LookupAnswer, LookupRequest, Prompt, ReplicaScore};
pub use lookup::response::{AnswerRef, ScoreRef};
pub use lookup::scratch::LookupScratch;
pub use lookup::tenants::TenantStatus;
pub use lookup::view::{ClusterEpoch, View};
pub use prefixd_fingerprint as fingerprint;
pub use snapshot::{LoadError, RecordDigest, SnapshotAborted, SnapshotInfo, SnapshotRecord, SnapshotSlice};
pub use store::memory::disable_huge_pages_in;
