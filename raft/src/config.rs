//! Configuration of a node.

use prefixd_index::RankConfig;
use prefixd_index::command::ClusterMeta;
use prefixd_net::tls::NodeTls;
use prefixd_proto::policy::PolicySource;
use std::path::PathBuf;
use std::time::Duration;

/// Another node and its address, such as an entry of the peer list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Name of the member, unique in the list.
    pub name: String,
    /// host:port of its node port. A host name is resolved again every few seconds.
    pub addr: String,
}

/// What a node does when it starts with an empty data directory.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum BootstrapMode {
    /// Creates a cluster of one node.
    Solo,
    /// Creates a cluster with all peers if all of them are empty, else asks to join theirs.
    Peers,
    /// Asks to join the peers' cluster; never creates one.
    Never,
}

/// Timing of Raft and of the background tasks.
///
/// Retries and time limits between nodes derive from `heartbeat` and the election timeouts where they can, so that
/// these three adapt a cluster to a slow network. docs/contributing/index-design.md lists the times that operators can
/// notice.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Interval of the leader's heartbeats, and of the followers' probes.
    pub heartbeat: Duration,
    /// Time after which followers replace a leader that is silent or doesn't answer, unless their disks are slow.
    pub election_min: Duration,
    /// Duration of the leader's lease. A leader also hands over when a log write stalls for this long.
    pub election_max: Duration,
    /// Time limit for a batch to be committed and applied on this node.
    pub propose_timeout: Duration,
    /// Interval of the sweeps, which remove expired index entries.
    pub sweep_interval: Duration,
    /// Interval of the audits, in which each node compares the digest of its index with the leader's.
    pub audit_interval: Duration,
    /// Staleness above which this node is not ready, if it knows of a fresher peer.
    pub max_staleness: Duration,
    /// Time after which the leader hides a registered engine that doesn't report. `None`: the default TTL of index
    /// entries.
    pub replica_timeout: Option<Duration>,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(250),
            election_min: Duration::from_millis(1_000),
            election_max: Duration::from_millis(2_000),
            propose_timeout: Duration::from_secs(10),
            sweep_interval: Duration::from_secs(60),
            audit_interval: Duration::from_secs(60),
            max_staleness: Duration::from_secs(10),
            replica_timeout: Some(Duration::from_secs(30)),
        }
    }
}

/// Limits of queues, batches, snapshots and the log.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Memory of the node in bytes. The sizes of its caches and backlogs are derived from it.
    pub memory_bytes: usize,
    /// Target size of a log entry in bytes. A single larger delta still gets an entry of its own.
    pub entry_bytes: usize,
    /// Maximum bytes of deltas that wait on this node; above it, submissions get [`crate::SubmitError::QueueFull`].
    pub queue_bytes: usize,
    /// If set, a snapshot is also taken after this many log entries, however small they are.
    pub snapshot_log_entries: Option<u64>,
    /// Number of log entries that are kept before the last snapshot, so that a peer can catch up after a short absence.
    pub keep_log_entries: u64,
    /// Memory for *pre-images*: the old values of the index entries that change before a snapshot has read them. At
    /// this limit, log entries wait for the snapshot.
    pub snapshot_lag_bytes: usize,
    /// Free bytes of the disk below which this node rejects writes. `None`: space for one snapshot and two log records
    /// (docs/contributing/storage.md). 0: no reserve.
    pub disk_reserve_bytes: Option<u64>,
}

impl Limits {
    /// Size of the log's record cache.
    pub(crate) fn log_cache_bytes(&self) -> usize {
        (self.memory_bytes / 64).min(32 << 20)
    }

    /// Maximum bytes of log entries that wait to be written. The same limit applies to the entries that wait to be
    /// applied on a follower.
    pub(crate) fn log_backlog_bytes(&self) -> usize {
        (self.memory_bytes / 32).min(128 << 20)
    }

    /// Maximum bytes of the recent changes that are kept for watchers.
    pub(crate) fn change_history_bytes(&self) -> usize {
        self.memory_bytes / 16
    }

    /// Size of the largest index that keeps answering lookups while a snapshot is loaded beside it.
    pub(crate) fn max_kept_index_bytes(&self) -> u64 {
        self.memory_bytes as u64 / 5
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            memory_bytes: 4 << 30,
            entry_bytes: 1 << 20,
            queue_bytes: 64 << 20,
            snapshot_log_entries: None,
            keep_log_entries: 5_000,
            snapshot_lag_bytes: 128 << 20,
            disk_reserve_bytes: None,
        }
    }
}

/// Configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Directory of the identity, the log and the snapshots.
    pub data_dir: PathBuf,
    /// Name of this node; must be in `peers` unless that is empty.
    pub node_name: String,
    /// The peer list (`--peers`): the nodes with which this node creates or joins a cluster, itself included. Empty
    /// for a single node.
    pub peers: Vec<Peer>,
    /// The membership that the cluster should converge to. Empty if operators change the members by hand.
    pub members: Vec<Peer>,
    /// What the node does if its data directory is empty.
    pub bootstrap: BootstrapMode,
    /// host:port that peers use for this node. `None`: the bound address.
    pub advertise_addr: Option<String>,
    /// Cluster parameters that this node proposes when it leads.
    pub meta: ClusterMeta,
    /// Intervals and timeouts.
    pub timing: Timing,
    /// Limits of memory and disk use.
    pub limits: Limits,
    /// Settings of lookups on this node, for ExplainRoute.
    pub rank: RankConfig,
    /// Maximum number of token ids of a lookup, for ExplainRoute.
    pub max_token_ids: usize,
    /// Mutual TLS of the node port; `None` accepts any connection.
    pub tls: Option<NodeTls>,
    /// Highest feature level that this node reads: [`crate::FEATURE_MAX`], except in tests of mixed releases.
    pub feature_max: u32,
    /// Who sets the policies.
    pub policy_source: PolicySource,
    /// True for a single node that routes requests. It starts and stays ready even if its disk can't be used.
    pub standalone: bool,
}

impl NodeConfig {
    /// True if this node, with an empty data directory, would join its peers, and never create a cluster beside theirs.
    pub(crate) fn can_rejoin(&self) -> bool {
        let has_other_peers = self.peers.iter().any(|peer| peer.name != self.node_name);
        has_other_peers && self.bootstrap != BootstrapMode::Solo
    }
}
