//! Codes of the findings that the Raft node makes.
//!
//! `just generate-references` copies the doc comments into docs/findings.md, so their links are relative to that page.

use prefixd_proto::finding::Code;

/// The index has evicted entries at [its limit](size-a-cluster.md) within the last five minutes.
pub const INDEX_FULL: Code = Code::new("index_full", "The index is full");

/// The thread that applies the log has recently been busy for at least 70% of its time. See
/// [How many engines fit](size-a-cluster.md#how-many-engines-fit).
pub const APPLY_SATURATED: Code = Code::new("apply_saturated", "Reports are close to the limit of the cluster");

/// The index of a member differed from the majority's at the last [audit](contributing/index-design.md#audits). Without
/// a majority, the finding names all members that answer.
pub const DIGEST_MISMATCH: Code = Code::new("digest_mismatch", "The indexes of the nodes differ");

/// [Reports were dropped](#dropped-reports) within the last five minutes.
pub const REPORTS_DROPPED: Code = Code::new("reports_dropped", "Reports are dropped");

/// Some replicas report another [block size](grpc-api.md#block-size) than the other replicas, the registered engines or
/// `--engine-block-size`. Lookups by hashes match only one size.
pub const BLOCK_SIZES_DIFFER: Code = Code::new("block_sizes_differ", "Some replicas have another block size");

/// The DNS lookup of a peer's name takes more than a second, so a new address may be found late.
pub const NAME_LOOKUPS_SLOW: Code = Code::new("name_lookups_slow", "Name lookups are slow");

/// The nodes in `--peers` belong to different clusters. Keep one cluster, and let the other nodes join it empty.
pub const SPLIT_CLUSTER: Code = Code::new("split_cluster", "The nodes belong to different clusters");

/// The node moved [damaged or outdated files](operate-a-cluster.md#damaged-and-outdated-disks) to `damaged-N`, and
/// started with an empty disk.
pub const DATA_MOVED_ASIDE: Code = Code::new("data_moved_aside", "Files of a node were moved aside");

/// A node in `--members` is not a voter. Start it, or remove it from the list.
pub const MEMBER_MISSING: Code = Code::new("member_missing", "A listed member is not a voter");

/// [Most lookups fail](#failing-calls) or time out.
pub const LOOKUPS_FAILING: Code = Code::new("lookups_failing", "Lookups fail");

/// [Most reports fail](#failing-calls).
pub const REPORTS_FAILING: Code = Code::new("reports_failing", "Reports fail");

/// [Most heartbeats or other calls fail](#failing-calls).
pub const CALLS_FAILING: Code = Code::new("calls_failing", "Calls fail");

/// The leader has waited at least 5 s for a commit. Check the disks, and the MTU between the nodes.
pub const WRITES_UNCOMMITTED: Code = Code::new("writes_uncommitted", "Writes are not committed");

/// This node is no longer a member of its cluster.
pub const NODE_REMOVED: Code = Code::new("node_removed", "The node was removed from its cluster");

/// A [restore](operate-a-cluster.md#restore-a-backup) is in progress, or was interrupted and must be repeated.
pub const RESTORE_UNFINISHED: Code = Code::new("restore_unfinished", "A restore is unfinished");

/// [Background work](#background-work) has failed at every attempt for at least 10 s.
pub const WORK_FAILING: Code = Code::new("work_failing", "Background work keeps failing");
