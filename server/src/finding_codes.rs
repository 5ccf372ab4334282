//! Codes of the findings that the server reports.
//!
//! `just generate-references` copies the doc comments into docs/findings.md, so their links are relative to that page.

use prefixd_proto::finding::Code;

/// The node is loading its state.
pub const NODE_STARTING: Code = Code::new("node_starting", "The node is starting");

/// The node hasn't joined a cluster yet, or its
/// [disk is damaged or outdated](operate-a-cluster.md#damaged-and-outdated-disks).
pub const NO_CLUSTER: Code = Code::new("no_cluster", "The node takes part in no cluster");

/// Too few voters answer. Start them, repair the network, or [recover](operate-a-cluster.md#recover-from-a-lost-quorum)
/// if their disks are lost.
pub const NO_QUORUM: Code = Code::new("no_quorum", "Too few nodes are reachable to accept reports");

/// A quorum answers, but has no leader. If no election succeeds, check the network between the nodes.
pub const NO_LEADER: Code = Code::new("no_leader", "Without a leader, the cluster accepts no reports");

/// Too few voters have free disk space.
pub const DISKS_FULL: Code = Code::new("disks_full", "Too few nodes have enough disk space to accept reports");

/// The only node [runs without its disk](contributing/storage.md#a-single-node-that-routes).
pub const DISK_FAILED: Code = Code::new("disk_failed", "The node is running without its disk");

/// A voter doesn't answer, but a quorum does. Don't restart other nodes until it is back. If the voter is running,
/// check whether a firewall rejects connections to it.
pub const VOTER_MISSING: Code = Code::new("voter_missing", "A node is missing");

/// A learner doesn't answer, or this node can't read the findings of a member.
pub const FINDINGS_UNKNOWN: Code = Code::new("findings_unknown", "The state of a node is unknown");

/// A member answers, but isn't [ready](operate-a-cluster.md#readiness).
pub const NODE_NOT_READY: Code = Code::new("node_not_ready", "A node is not ready");

/// The disk of a member is low on space or has failed, but the disks of a quorum accept writes.
pub const DISK_PROBLEM: Code = Code::new("disk_problem", "A node has a problem with its disk");

/// The log writes of a member take 200 ms or more, or one of them doesn't end. Check its volume.
pub const SLOW_DISK: Code = Code::new("slow_disk", "The disk of a node is slow or stalled");

/// A member can't call a peer that is running. Check firewalls, network policies and the peer's address.
pub const LINK_CUT: Code = Code::new("link_cut", "A link between nodes is cut");

/// The [staleness](operate-a-cluster.md#staleness) of a member is at least 5 s, although the cluster has a leader.
pub const NODE_BEHIND: Code = Code::new("node_behind", "A node is behind");

/// No engine is known. The node omits this finding while it has any other finding, because that problem may be the
/// cause.
pub const NO_ENGINES: Code = Code::new("no_engines", "No engine has reported its cache yet");

/// All engines have shut down, or have been silent for four minutes.
pub const ALL_ENGINES_STOPPED: Code = Code::new("all_engines_stopped", "All engines have stopped");

/// No engine reports any more.
pub const ALL_ENGINES_SILENT: Code = Code::new("all_engines_silent", "All engines have stopped reporting");

/// Some engines have stopped reporting, so lookups ignore their caches. After four minutes, an engine is assumed to be
/// gone. The status then shows only the number of such engines, and the doctor names those that still answer.
pub const ENGINES_SILENT: Code = Code::new("engines_silent", "Some engines are not reporting");

/// Engines have served a request in the last two minutes, at least 30 s after their sidecars stopped. The nodes see
/// that with `Choose`, and for engines that they may contact.
pub const SIDECARS_MISSING: Code = Code::new("sidecars_missing", "Engines run without their sidecars");

/// Engines share a replica id, or differ in their block size.
pub const ENGINES_CONFLICT: Code = Code::new("engines_conflict", "Some engines have conflicting settings");

/// A [certificate](secure-a-cluster.md#certificates) expires soon.
pub const CERTIFICATE_EXPIRING: Code = Code::new("certificate_expiring", "A certificate expires soon");

/// A certificate has expired. The severity is failing for the gRPC port.
pub const CERTIFICATE_EXPIRED: Code = Code::new("certificate_expired", "A certificate has expired");

/// Many TLS handshakes fail. The severity is failing if no client has accepted the certificate.
pub const HANDSHAKES_FAILING: Code = Code::new("handshakes_failing", "TLS handshakes fail");

/// A changed certificate, key or token file is invalid. The previous content stays in use.
pub const FILE_REJECTED: Code = Code::new("file_rejected", "A key or certificate file is invalid");

/// The settings file can't be [reloaded](operate-a-cluster.md#reload-the-settings). The previous settings stay in use.
pub const SETTINGS_REJECTED: Code = Code::new("settings_rejected", "The settings file was rejected");

/// Changes in the settings file take effect only after a restart.
pub const SETTINGS_NEED_RESTART: Code = Code::new("settings_need_restart", "Changed settings need a restart");

/// A flag or an environment variable overrides a change in the settings file.
pub const SETTINGS_OVERRIDDEN: Code = Code::new("settings_overridden", "Changed settings have no effect");

/// A call to the Kubernetes API server has failed at every attempt for at least 10 s. The last known state stays in
/// use.
pub const KUBERNETES_FAILING: Code = Code::new("kubernetes_failing", "Calls to Kubernetes fail");

/// At least 20% of the blocks that an engine has stored in the last minute follow an
/// [unknown prefix](connect-engines.md#start-beside-a-warm-engine) that appears in no recent lookup. If the node has
/// too little memory to remember lookups for 30 s, the finding says so.
pub const BLOCKS_UNPLACED: Code = Code::new("blocks_unplaced", "New blocks of some engines aren't indexed");

/// Only some data-parallel ranks of an engine are reported, usually because the others run on
/// [another machine](connect-engines.md#an-engine-on-two-machines).
pub const RANKS_UNHEARD: Code = Code::new("ranks_unheard", "Some ranks of an engine aren't indexed");

/// In at least 5% of a model's sampled lookups with a known block, a match ends at a missing block, although the
/// replica holds a later block. See [Match rule](grpc-api.md#match-rule).
pub const BLOCKS_MISSING: Code = Code::new("blocks_missing", "Missing blocks hide cached prompts");

/// Most lookups on a node [name something that no producer reports](#lookups-that-miss).
pub const NAMES_UNKNOWN: Code = Code::new("names_unknown", "Gateways and producers use different names");

/// The engines of a model [find far more or far less than its lookups do](#lookups-that-miss).
pub const HITS_MISSED: Code = Code::new("hits_missed", "Lookups and engines disagree about cache hits");

/// The last [export of spans](collect-telemetry.md) failed or took 2 s, or its configuration is invalid.
pub const TRACES_LOST: Code = Code::new("traces_lost", "Traces are lost");

/// In the last 30 minutes, the node used more than 90% of its memory, and closed connections that kept sending.
pub const MEMORY_EXHAUSTED: Code = Code::new("memory_exhausted", "A node was almost out of memory");
