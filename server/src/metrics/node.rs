//! Metrics of the node itself: Raft, storage, clock and index size. An unknown value is encoded as a family without
//! samples.

use crate::metrics::family::{Buckets, counter, counters, gauge, gauges, histograms};
use prefixd_index::IndexStatus;
use prefixd_raft::{DiskCondition, Histogram, NodeStatus, Role, WriteMetrics};
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;

const ROLES: [Role; 5] = [Role::Unassigned, Role::Learner, Role::Follower, Role::Candidate, Role::Leader];

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    status: &NodeStatus,
    writes: &WriteMetrics,
    index: &IndexStatus,
    engines_with_stats: u64,
) -> fmt::Result {
    let build = [("version", env!("CARGO_PKG_VERSION"))];
    gauges(encoder, "prefixd_build_info", "Always 1. The label is the version", [(build, 1.0)])?;
    let ready = f64::from(status.ready);
    gauge(encoder, "prefixd_ready", "1 if /readyz returns 200", ready)?;
    encode_raft(encoder, status)?;
    encode_writes(encoder, status, writes)?;
    encode_log(encoder, status)?;
    encode_apply_results(encoder, status)?;
    encode_storage(encoder, status, writes)?;
    encode_disk(encoder, status)?;
    encode_clock(encoder, status)?;
    encode_index(encoder, status, index, engines_with_stats)
}

fn encode_raft(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus) -> fmt::Result {
    gauge(encoder, "prefixd_raft_term", "Current term", status.term as f64)?;
    let roles = ROLES.map(|role| ([("role", role.as_str())], f64::from(role == status.role)));
    let help = "1 for the node's current role: unassigned, learner, follower, candidate or leader";
    gauges(encoder, "prefixd_raft_role", help, roles)?;
    let known = f64::from(status.leader.is_some());
    let help = "1 if a leader, or on the leader a quorum, was in contact within twice --election-max";
    gauge(encoder, "prefixd_raft_leader_known", help, known)?;
    let changes = status.leader_changes;
    counter(encoder, "prefixd_raft_leader_changes", "Leader changes that this node has seen", changes)?;

    let voters = status.members.iter().filter(|member| member.voter).count();
    let learners = status.members.len() - voters;
    let members = [("voter", voters), ("learner", learners)].map(|(kind, n)| ([("kind", kind)], n as f64));
    gauges(encoder, "prefixd_raft_members", "Members of the cluster: voter or learner", members)?;
    let lags = status.members.iter().filter_map(|member| {
        let lag = member.lag?;
        Some(([("member", member.name.as_str())], lag as f64))
    });
    let help = "Log entries by which a member lags behind the leader. Exported only by the leader";
    gauges(encoder, "prefixd_raft_member_lag_entries", help, lags)?;
    let margin = status.quorum_margin.map(|voters| ([], voters as f64));
    let help = "Additional voters that can fail without stopping writes. Exported only by the leader";
    gauges(encoder, "prefixd_raft_quorum_margin", help, margin)
}

/// Encodes the metrics of the write path, and of the conditions that delay or restrict it.
fn encode_writes(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus, writes: &WriteMetrics) -> fmt::Result {
    gauge(encoder, "prefixd_raft_queue_bytes", "Bytes of updates queued on this node", status.queue_bytes as f64)?;
    let help = "Times that the process was suspended or starved of CPU for longer than --election-min";
    counter(encoder, "prefixd_process_stalls", help, status.process_stalls)?;
    let help = "Highest format level that all members can read";
    gauge(encoder, "prefixd_feature_level", help, f64::from(status.feature_level))?;
    let help = "Writes that were acknowledged before their commit, with --default-ack=queued";
    counter(encoder, "prefixd_ingest_early_acks", help, writes.early_acks)?;
    let help = "Blocks of evictions and queued reports that this node acknowledged, but couldn't commit in time";
    counter(encoder, "prefixd_ingest_lost_removals", help, writes.lost_blocks)?;
    let proposal = [([], buckets(&writes.proposal))];
    let help = "Time from the leader's proposal of a log entry until the entry is committed and applied";
    histograms(encoder, "prefixd_raft_proposal_seconds", help, proposal)
}

fn encode_log(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus) -> fmt::Result {
    let lag = status.committed_index.saturating_sub(status.applied_index);
    gauge(encoder, "prefixd_raft_last_log_index", "Last index in the log of this node", status.last_log_index as f64)?;
    let help = "Highest log index that this node knows to be committed";
    gauge(encoder, "prefixd_raft_committed_index", help, status.committed_index as f64)?;
    let help = "Highest log index that this node has applied";
    gauge(encoder, "prefixd_raft_applied_index", help, status.applied_index as f64)?;
    let help = "Committed log entries that this node hasn't applied yet";
    gauge(encoder, "prefixd_raft_apply_lag_entries", help, lag as f64)?;
    let busy = [("entries", status.apply_entries_us), ("other", status.apply_other_us)];
    let busy = busy.map(|(work, time_us)| ([("work", work)], time_us as f64 / 1e6));
    let help = "Time for which the thread that owns the index has worked, on log entries (entries) or on jobs such as \
                snapshots (other). The thread saturates as the rate for entries approaches 1";
    counters(encoder, "prefixd_raft_apply_busy_seconds", help, busy)?;
    gauge(
        encoder,
        "prefixd_raft_snapshot_index",
        "Log index of the newest snapshot",
        status.snapshot_index.unwrap_or(0) as f64,
    )?;
    gauge(
        encoder,
        "prefixd_raft_purged_index",
        "Highest index removed from the log",
        status.purged_index.unwrap_or(0) as f64,
    )
}

fn encode_apply_results(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus) -> fmt::Result {
    let help = "1 while the finding digest_mismatch names this node";
    gauge(encoder, "prefixd_diverged", help, f64::from(status.has_diverged))?;
    let duplicates = status.duplicate_batches;
    counter(encoder, "prefixd_duplicate_batches", "Batches skipped because they were already applied", duplicates)?;
    let help = "Updates and registrations that the index ignored after their commit. Usually, the tenant has reached \
                --tenant-max-replicas, or its memory limit for names or registrations";
    counter(encoder, "prefixd_refused_updates", help, status.refused_updates)?;
    let help = "Late or duplicate reports of registered engines that were skipped";
    counter(encoder, "prefixd_engine_stale_reports", help, status.stale_reports)
}

fn encode_storage(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus, writes: &WriteMetrics) -> fmt::Result {
    let fsync = [([], buckets(&writes.fsync))];
    histograms(encoder, "prefixd_storage_fsync_seconds", "Duration of fdatasync on the log", fsync)?;
    let pending = status.log_write_pending_us.unwrap_or(0) as f64 / 1e6;
    let help = "Elapsed time of the log write in progress. A stalled disk appears here first";
    gauge(encoder, "prefixd_storage_log_write_pending_seconds", help, pending)?;
    gauge(encoder, "prefixd_storage_log_bytes", "Size of the log on disk", status.log_bytes as f64)?;
    let bytes = status.snapshot_bytes as f64;
    gauge(encoder, "prefixd_storage_snapshot_bytes", "Size of the newest snapshot on disk", bytes)?;
    let help = "Growth of the log, as a fraction of the growth that triggers a snapshot";
    gauge(encoder, "prefixd_storage_log_growth_ratio", help, status.log_growth)?;
    let age = status.snapshot_age_seconds.map(|seconds| ([], seconds as f64));
    gauges(encoder, "prefixd_storage_snapshot_age_seconds", "Age of the newest snapshot", age)
}

fn encode_disk(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus) -> fmt::Result {
    let free = status.disk_free_bytes as f64;
    gauge(encoder, "prefixd_storage_disk_free_bytes", "Free bytes on the filesystem of the data directory", free)?;
    let reserve = status.disk_reserve_bytes as f64;
    let help = "Free space below which the node rejects writes (--disk-reserve-bytes)";
    gauge(encoder, "prefixd_storage_disk_reserve_bytes", help, reserve)?;
    let condition = DiskCondition::ALL
        .map(|condition| ([("condition", condition.as_str())], f64::from(condition == status.disk_condition)));
    let help = "1 for the disk's condition: ok, low (below the reserve), reopening (after a full disk) or failed";
    gauges(encoder, "prefixd_storage_disk_condition", help, condition)?;
    let reopenings = status.log_reopenings;
    let help = "Times that the node reopened its log after a full disk";
    counter(encoder, "prefixd_storage_log_reopenings", help, reopenings)?;
    let set_aside = status.snapshots_set_aside;
    let help = "Snapshots renamed to bad-N after a checksum mismatch";
    counter(encoder, "prefixd_storage_snapshots_set_aside", help, set_aside)
}

fn encode_clock(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus) -> fmt::Result {
    let cluster = status.cluster_time_us.map(|time_us| ([], time_us as f64 / 1e6));
    let help = "Cluster time, as Unix time. Absent until the node has caught up";
    gauges(encoder, "prefixd_cluster_timestamp_seconds", help, cluster)?;
    let skew = status.cluster_time_us.map(|time_us| ([], (status.wall_us as f64 - time_us as f64) / 1e6));
    let help = "The node's wall clock minus the cluster time. Absent until the node has caught up";
    gauges(encoder, "prefixd_clock_skew_seconds", help, skew)?;
    let help = "Time since this node's applied index was the leader's commit index; 2147483.647 if the node hasn't \
                caught up since its start";
    gauge(encoder, "prefixd_stale_seconds", help, status.stale_ms as f64 / 1e3)
}

fn encode_index(
    encoder: &mut DescriptorEncoder<'_>,
    status: &NodeStatus,
    index: &IndexStatus,
    engines_with_stats: u64,
) -> fmt::Result {
    let totals = &index.totals;
    let per_entry = if totals.entries == 0 { 0.0 } else { index.bytes as f64 / totals.entries as f64 };
    let help = "Entries in the index. An entry is one prefix on one replica";
    gauge(encoder, "prefixd_index_entries", help, totals.entries as f64)?;
    gauge(encoder, "prefixd_index_prefixes", "Distinct prefixes in the index", totals.prefixes as f64)?;
    let help = "Memory used by entries, names and registrations, limited by --max-index-bytes";
    gauge(encoder, "prefixd_index_bytes", help, index.bytes as f64)?;
    gauge(
        encoder,
        "prefixd_index_max_entries",
        "Entries of the current average size that --max-index-entries and --max-index-bytes allow; 0 for no limit",
        status.max_entries.unwrap_or(0) as f64,
    )?;
    gauge(encoder, "prefixd_index_bytes_per_entry", "Mean memory per entry", per_entry)?;
    let dead = totals.dead_entries as f64;
    gauge(encoder, "prefixd_index_dead_entries", "Entries of cleared replicas that haven't been purged yet", dead)?;
    // The totals count only the stats in the log. Registered engines send theirs in heartbeats.
    let with_stats = totals.stats_rows + engines_with_stats;
    gauge(encoder, "prefixd_index_stats_rows", "Replicas with statistics", with_stats as f64)?;
    let help = "Ingest sessions retained to detect duplicate batches";
    gauge(encoder, "prefixd_index_sessions", help, totals.sessions as f64)?;
    counter(encoder, "prefixd_sweeps", "Expiry sweeps applied", status.sweeps)
}

/// Converts cumulative counts to counts per bucket.
fn buckets(histogram: &Histogram) -> Buckets {
    let mut in_lower_buckets = 0;
    let bounds = histogram.bounds_seconds.iter().copied().chain([f64::INFINITY]);
    let counts = histogram.counts.iter().copied().chain([histogram.count]);
    let mut buckets = Vec::new();
    for (bound, cumulative) in bounds.zip(counts) {
        let count = cumulative.saturating_sub(in_lower_buckets);
        buckets.push((bound, count));
        in_lower_buckets += count;
    }
    Buckets { buckets, sum_seconds: histogram.sum_seconds }
}
