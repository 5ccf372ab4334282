//! Codes of the findings that the server reports. docs/findings.md describes each code.

use prefixd_proto::finding::Code;

/// The node hasn't loaded its state.
pub const NODE_STARTING: Code = Code::new("node_starting", "The node is starting");

/// The node knows no voters.
pub const NO_CLUSTER: Code = Code::new("no_cluster", "The node takes part in no cluster");

/// Fewer voters answer than a quorum needs.
pub const NO_QUORUM: Code = Code::new("no_quorum", "Too few nodes are reachable to accept reports");

/// A quorum answers, but has no leader.
pub const NO_LEADER: Code = Code::new("no_leader", "Without a leader, the cluster accepts no reports");

/// Fewer voters have disk space than a quorum needs.
pub const DISKS_FULL: Code = Code::new("disks_full", "Too few nodes have enough disk space to accept reports");

/// The only node has stopped Raft because of its disk.
pub const DISK_FAILED: Code = Code::new("disk_failed", "The node is running without its disk");

/// A voter doesn't answer, but a quorum does.
pub const VOTER_MISSING: Code = Code::new("voter_missing", "A node is missing");
/// A member can't be asked for its findings.
pub const FINDINGS_UNKNOWN: Code = Code::new("findings_unknown", "The state of a node is unknown");

/// A member answers, but isn't ready.
pub const NODE_NOT_READY: Code = Code::new("node_not_ready", "A node is not ready");

/// A member's disk accepts no writes, but the disks of a quorum do.
pub const DISK_PROBLEM: Code = Code::new("disk_problem", "A node has a problem with its disk");

/// The log writes of a member are slow, or one of them doesn't end.
pub const SLOW_DISK: Code = Code::new("slow_disk", "The disk of a node is slow or stalled");

/// A member can't call a peer that is running.
pub const LINK_CUT: Code = Code::new("link_cut", "A link between nodes is cut");

/// The index of a member is stale, although the cluster has a leader.
pub const NODE_BEHIND: Code = Code::new("node_behind", "A node is behind");

/// The node knows no engine, and has no other finding.
pub const NO_ENGINES: Code = Code::new("no_engines", "No engine has reported its cache yet");

/// Every engine has announced that it stops, or is assumed to be gone.
pub const ALL_ENGINES_STOPPED: Code = Code::new("all_engines_stopped", "All engines have stopped");

/// Every engine that has not stopped is silent.
pub const ALL_ENGINES_SILENT: Code = Code::new("all_engines_silent", "All engines have stopped reporting");

/// Some engines are silent, and others report.
pub const ENGINES_SILENT: Code = Code::new("engines_silent", "Some engines are not reporting");

/// Engines take requests although their sidecars have stopped.
pub const SIDECARS_MISSING: Code = Code::new("sidecars_missing", "Engines run without their sidecars");

/// An engine's registration contradicts that of another engine.
pub const ENGINES_CONFLICT: Code = Code::new("engines_conflict", "Some engines have conflicting settings");

/// The certificate of a port is near the end of its validity.
pub const CERTIFICATE_EXPIRING: Code = Code::new("certificate_expiring", "A certificate expires soon");

/// The certificate of a port is no longer valid.
pub const CERTIFICATE_EXPIRED: Code = Code::new("certificate_expired", "A certificate has expired");

/// Many recent handshakes on the gRPC port have failed.
pub const HANDSHAKES_FAILING: Code = Code::new("handshakes_failing", "TLS handshakes fail");

/// A changed certificate, key or token file can't be loaded.
pub const FILE_REJECTED: Code = Code::new("file_rejected", "A key or certificate file is invalid");

/// The changed settings file can't be applied.
pub const SETTINGS_REJECTED: Code = Code::new("settings_rejected", "The settings file was rejected");

/// The settings file has changes that can't be reloaded.
pub const SETTINGS_NEED_RESTART: Code = Code::new("settings_need_restart", "Changed settings need a restart");

/// Flags or environment variables override changes in the settings file.
pub const SETTINGS_OVERRIDDEN: Code = Code::new("settings_overridden", "Changed settings have no effect");

/// A watch or another call to the API server fails.
pub const KUBERNETES_FAILING: Code = Code::new("kubernetes_failing", "Calls to Kubernetes fail");

/// A subscriber can't report new blocks, because it doesn't know the blocks before them.
pub const BLOCKS_UNPLACED: Code = Code::new("blocks_unplaced", "New blocks of some engines aren't indexed");

/// Only some of an engine's data-parallel ranks are reported.
pub const RANKS_UNHEARD: Code = Code::new("ranks_unheard", "Some ranks of an engine aren't indexed");

/// Matches end at a block that the index lacks, although it has later blocks.
pub const BLOCKS_MISSING: Code = Code::new("blocks_missing", "Missing blocks hide cached prompts");

/// Most lookups name a tenant, model, hash scheme or adapter that no producer reports.
pub const NAMES_UNKNOWN: Code = Code::new("names_unknown", "Gateways and producers use different names");

/// The engines of a model find far more in their caches than its lookups find in the index.
pub const HITS_MISSED: Code = Code::new("hits_missed", "Lookups and engines disagree about cache hits");

/// The OTLP collector fails or is slow, or the exporter's configuration is invalid.
pub const TRACES_LOST: Code = Code::new("traces_lost", "Traces are lost");

/// A port has closed connections for lack of memory.
pub const MEMORY_EXHAUSTED: Code = Code::new("memory_exhausted", "A node was almost out of memory");
