//! Status and metrics of a node, as plain values.

use prefixd_index::EvictionCounts;
use prefixd_proto::admin::MemberStatus;

/// Condition of a node's disk.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Default)]
pub enum DiskCondition {
    /// Enough free space.
    #[default]
    Ok,
    /// Free space is below the reserve: the node answers lookups and votes, but accepts no log entries.
    Low,
    /// The disk was full, and the log is being reopened. The node answers lookups.
    Reopening,
    /// The node has given up its disk until it is restarted. It routes requests, but neither votes nor accepts writes.
    Failed,
}

impl DiskCondition {
    /// All conditions.
    pub const ALL: [DiskCondition; 4] =
        [DiskCondition::Ok, DiskCondition::Low, DiskCondition::Reopening, DiskCondition::Failed];

    /// Value of the metric label `condition`.
    pub fn as_str(self) -> &'static str {
        match self {
            DiskCondition::Ok => "ok",
            DiskCondition::Low => "low",
            DiskCondition::Reopening => "reopening",
            DiskCondition::Failed => "failed",
        }
    }
}

/// Raft role of a node.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Default)]
pub enum Role {
    /// Not a member of a cluster yet.
    #[default]
    Unassigned,
    /// Receives the log, has no vote.
    Learner,
    /// Follows a leader, or waits for one.
    Follower,
    /// Stands for election.
    Candidate,
    /// Leads.
    Leader,
}

impl Role {
    /// The role in lower case, as in status output and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Unassigned => "unassigned",
            Role::Learner => "learner",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        }
    }
}

/// Status of a node and its view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    /// Name of this node.
    pub node_name: String,
    /// Id of this node's disk.
    pub node_id: u64,
    /// Number of starts of this disk.
    pub incarnation: u64,
    /// Random id of this start.
    pub start_id: u64,
    /// The cluster, if this node belongs to one.
    pub cluster_id: Option<u128>,
    /// Raft role.
    pub role: Role,
    /// Current term, once it is saved; 0 while Raft isn't running.
    pub term: u64,
    /// The leader, if one is reachable.
    pub leader: Option<u64>,
    /// Leader changes since the start.
    pub leader_changes: u64,
    /// All members as Raft sees them. The fields that only a member itself knows are not set.
    pub members: Vec<MemberStatus>,
    /// Number of further voters that can fail before writes stop; negative without a quorum. Known only on the leader.
    pub quorum_margin: Option<i64>,
    /// Last index in the log.
    pub last_log_index: u64,
    /// Highest index known to be committed.
    pub committed_index: u64,
    /// Highest index applied to the state.
    pub applied_index: u64,
    /// Log index of the newest snapshot, if there is one.
    pub snapshot_index: Option<u64>,
    /// Highest index purged from the log, if any.
    pub purged_index: Option<u64>,
    /// Size of the log files in bytes.
    pub log_bytes: u64,
    /// Microseconds that the current write of the log has taken so far; `None` while the log is idle.
    pub log_write_pending_us: Option<u64>,
    /// Number of pauses of this process longer than the shortest election timeout, since the start.
    pub process_stalls: u64,
    /// Size of the newest snapshot in bytes.
    pub snapshot_bytes: u64,
    /// Growth of the log since the newest snapshot. The next snapshot is due at 1.0.
    pub log_growth: f64,
    /// Estimated capacity of the index in entries of the current average size; `None` for no limit.
    pub max_entries: Option<u64>,
    /// Age of the newest snapshot in seconds; `None` for no snapshot.
    pub snapshot_age_seconds: Option<u64>,
    /// Digest of the state at `applied_index`.
    pub digest: u128,
    /// Cluster time in microseconds; `None` until this node has caught up with a leader.
    pub cluster_time_us: Option<u64>,
    /// Wall clock of this node in microseconds.
    pub wall_us: u64,
    /// Staleness in milliseconds (see [`crate::Node::stale_ms`]).
    pub stale_ms: u64,
    /// The node is ready to answer.
    pub ready: bool,
    /// Why the node is not ready, or what is wrong with the disk of a ready one.
    pub problem: Option<String>,
    /// Feature level of the cluster.
    pub feature_level: u32,
    /// Bytes in this node's ingest queues.
    pub queue_bytes: u64,
    /// Free bytes of the data directory's file system.
    pub disk_free_bytes: u64,
    /// Free bytes below which this node rejects writes.
    pub disk_reserve_bytes: u64,
    /// Condition of the disk.
    pub disk_condition: DiskCondition,
    /// Number of times that the log was reopened after a full disk, since the start.
    pub log_reopenings: u64,
    /// Invalid snapshots set aside since the start.
    pub snapshots_set_aside: u64,
    /// Sweeps applied since the start.
    pub sweeps: u64,
    /// True if this node's digest at the last audit is not that of a majority of the members.
    pub has_diverged: bool,
    /// Batches skipped as duplicates since the start.
    pub duplicate_batches: u64,
    /// Updates, entries and registrations that the index refused, see [`prefixd_index::applied::Applied::refused`].
    pub refused_updates: u64,
    /// Reports of registered engines that were skipped, because a later report or registration was already applied.
    pub stale_reports: u64,
    /// Microseconds for which the apply thread has applied log entries.
    pub apply_entries_us: u64,
    /// Microseconds for which the apply thread has worked on snapshots, listings and measurements.
    pub apply_other_us: u64,
}

/// Cumulative histogram: `counts[i]` is the number of observations up to `bounds_seconds[i]`.
#[derive(Clone, Debug, Default)]
pub struct Histogram {
    /// Upper bounds in seconds, ascending.
    pub bounds_seconds: Vec<f64>,
    /// Observations up to each bound.
    pub counts: Vec<u64>,
    /// All observations.
    pub count: u64,
    /// Sum of all observations in seconds.
    pub sum_seconds: f64,
}

impl Histogram {
    /// An empty histogram with these bounds.
    pub(crate) fn new(bounds_seconds: &[f64]) -> Self {
        Self { bounds_seconds: bounds_seconds.to_vec(), counts: vec![0; bounds_seconds.len()], ..Self::default() }
    }

    /// Adds one observation.
    pub fn observe(&mut self, seconds: f64) {
        for (bound, count) in self.bounds_seconds.iter().zip(&mut self.counts) {
            if seconds <= *bound {
                *count += 1;
            }
        }
        self.count += 1;
        self.sum_seconds += seconds;
    }
}

/// Metrics of writes and evictions, which are not part of the [`NodeStatus`].
#[derive(Clone, Debug, Default)]
pub struct WriteMetrics {
    /// Duration of the log's fdatasync calls.
    pub fsync: Histogram,
    /// Time from the proposal of a log entry by this node as leader until it is applied.
    pub proposal: Histogram,
    /// Submissions that were acknowledged before their commit.
    pub early_acks: u64,
    /// Blocks whose write this node acknowledged early, but then failed to commit.
    pub lost_blocks: u64,
    /// Entries that were evicted or expired while this node led.
    pub evictions: EvictionCounts,
}
