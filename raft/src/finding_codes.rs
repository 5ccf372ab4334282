//! Codes of the findings that the Raft node makes. docs/findings.md describes each code.

use prefixd_proto::finding::Code;

/// The cap on entries has recently evicted entries.
pub const INDEX_FULL: Code = Code::new("index_full", "The index is full");

/// A node in `--peers` has another cluster id.
pub const SPLIT_CLUSTER: Code = Code::new("split_cluster", "The nodes belong to different clusters");

/// The data directory contains damaged files that were moved aside.
pub const DATA_MOVED_ASIDE: Code = Code::new("data_moved_aside", "The data directory was damaged");
