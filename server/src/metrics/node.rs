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
    gauges(encoder, "prefixd_build_info", "Always 1; the label is the version", [(build, 1.0)])?;
    let ready = f64::from(status.ready);
    gauge(encoder, "prefixd_ready", "1 when this node is ready", ready)?;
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
    gauges(encoder, "prefixd_raft_role", "1 for the role of this node, 0 for the others", roles)?;
    let known = f64::from(status.leader.is_some());
    let help = "1 when this node heard from a leader within twice --election-max";
    gauge(encoder, "prefixd_raft_leader_known", help, known)?;
    let changes = status.leader_changes;
    counter(encoder, "prefixd_raft_leader_changes", "Leader changes that this node has seen", changes)?;

    let voters = status.members.iter().filter(|member| member.voter).count();
    let learners = status.members.len() - voters;
    let members = [("voter", voters), ("learner", learners)].map(|(kind, n)| ([("kind", kind)], n as f64));
    gauges(encoder, "prefixd_raft_members", "Members of the cluster", members)?;
    let lags = status.members.iter().filter_map(|member| {
        let lag = member.lag?;
        Some(([("member", member.name.as_str())], lag as f64))
    });
    gauges(encoder, "prefixd_raft_member_lag_entries", "Log entries a member is behind; only on the leader", lags)?;
    let margin = status.quorum_margin.map(|voters| ([], voters as f64));
    let help = "Voters that can fail before writes stop; only on the leader";
    gauges(encoder, "prefixd_raft_quorum_margin", help, margin)
}

/// Encodes the metrics of the write path, and of the conditions that delay or restrict it.
fn encode_writes(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus, writes: &WriteMetrics) -> fmt::Result {
    gauge(encoder, "prefixd_raft_queue_bytes", "Bytes of updates queued on this node", status.queue_bytes as f64)?;
    let help = "Pauses of this process longer than an election timeout";
    counter(encoder, "prefixd_process_stalls", help, status.process_stalls)?;
    gauge(encoder, "prefixd_feature_level", "Feature level of the cluster", f64::from(status.feature_level))?;
    counter(encoder, "prefixd_ingest_early_acks", "Writes acknowledged before their commit", writes.early_acks)?;
    let help = "Blocks whose removal or queued report was acknowledged, but not committed in time";
    counter(encoder, "prefixd_ingest_lost_removals", help, writes.lost_blocks)?;
    let proposal = [([], buckets(&writes.proposal))];
    let help = "Time from proposing a log entry until it is applied";
    histograms(encoder, "prefixd_raft_proposal_seconds", help, proposal)
}

fn encode_log(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus) -> fmt::Result {
    let lag = status.committed_index.saturating_sub(status.applied_index);
    gauge(encoder, "prefixd_raft_last_log_index", "Last index in the log", status.last_log_index as f64)?;
    gauge(encoder, "prefixd_raft_committed_index", "Highest committed index", status.committed_index as f64)?;
    gauge(encoder, "prefixd_raft_applied_index", "Highest applied index", status.applied_index as f64)?;
    gauge(encoder, "prefixd_raft_apply_lag_entries", "Committed entries that are not applied yet", lag as f64)?;
    let busy = [("entries", status.apply_entries_us), ("other", status.apply_other_us)];
    let busy = busy.map(|(work, time_us)| ([("work", work)], time_us as f64 / 1e6));
    counters(encoder, "prefixd_raft_apply_busy_seconds", "Time for which the apply thread has worked", busy)?;
    gauge(
        encoder,
        "prefixd_raft_snapshot_index",
        "Index of the newest snapshot",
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
    let help = "1 when the digest of this node's index is not that of a majority";
    gauge(encoder, "prefixd_diverged", help, f64::from(status.has_diverged))?;
    let duplicates = status.duplicate_batches;
    counter(encoder, "prefixd_duplicate_batches", "Batches skipped because they were applied before", duplicates)?;
    let help = "Updates and registrations ignored because of a tenant limit, invalid content or a lack of memory";
    counter(encoder, "prefixd_refused_updates", help, status.refused_updates)?;
    let help = "Reports of registered engines that were skipped because they came late or twice";
    counter(encoder, "prefixd_engine_stale_reports", help, status.stale_reports)
}

fn encode_storage(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus, writes: &WriteMetrics) -> fmt::Result {
    let fsync = [([], buckets(&writes.fsync))];
    histograms(encoder, "prefixd_storage_fsync_seconds", "Duration of fdatasync on the log", fsync)?;
    let pending = status.log_write_pending_us.unwrap_or(0) as f64 / 1e6;
    gauge(encoder, "prefixd_storage_log_write_pending_seconds", "Duration of the current log write so far", pending)?;
    gauge(encoder, "prefixd_storage_log_bytes", "Size of the log on disk", status.log_bytes as f64)?;
    let bytes = status.snapshot_bytes as f64;
    gauge(encoder, "prefixd_storage_snapshot_bytes", "Size of the newest snapshot on disk", bytes)?;
    let help = "Log after the newest snapshot, as a share of the size at which the next one is taken";
    gauge(encoder, "prefixd_storage_log_growth_ratio", help, status.log_growth)?;
    let age = status.snapshot_age_seconds.map(|seconds| ([], seconds as f64));
    gauges(encoder, "prefixd_storage_snapshot_age_seconds", "Age of the newest snapshot", age)
}

fn encode_disk(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus) -> fmt::Result {
    let free = status.disk_free_bytes as f64;
    gauge(encoder, "prefixd_storage_disk_free_bytes", "Free bytes on the filesystem of the data directory", free)?;
    let reserve = status.disk_reserve_bytes as f64;
    let help = "Free bytes below which this node rejects writes";
    gauge(encoder, "prefixd_storage_disk_reserve_bytes", help, reserve)?;
    let condition = DiskCondition::ALL
        .map(|condition| ([("condition", condition.as_str())], f64::from(condition == status.disk_condition)));
    gauges(encoder, "prefixd_storage_disk_condition", "1 for the condition of the disk, 0 for the others", condition)?;
    let reopenings = status.log_reopenings;
    let help = "Times the log was reopened after the disk was full";
    counter(encoder, "prefixd_storage_log_reopenings", help, reopenings)?;
    let set_aside = status.snapshots_set_aside;
    counter(encoder, "prefixd_storage_snapshots_set_aside", "Corrupt snapshots that were renamed", set_aside)
}

fn encode_clock(encoder: &mut DescriptorEncoder<'_>, status: &NodeStatus) -> fmt::Result {
    let cluster = status.cluster_time_us.map(|time_us| ([], time_us as f64 / 1e6));
    gauges(encoder, "prefixd_cluster_timestamp_seconds", "Cluster time in seconds since the Unix epoch", cluster)?;
    let skew = status.cluster_time_us.map(|time_us| ([], (status.wall_us as f64 - time_us as f64) / 1e6));
    gauges(encoder, "prefixd_clock_skew_seconds", "Wall clock of this node minus cluster time", skew)?;
    let help = "Time since the applied index of this node was the commit index of the leader";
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
    gauge(encoder, "prefixd_index_entries", "Entries in the index", totals.entries as f64)?;
    gauge(encoder, "prefixd_index_prefixes", "Distinct prefixes in the index", totals.prefixes as f64)?;
    gauge(encoder, "prefixd_index_bytes", "Memory of the index", index.bytes as f64)?;
    gauge(
        encoder,
        "prefixd_index_max_entries",
        "Entries that fit; 0 for no limit",
        status.max_entries.unwrap_or(0) as f64,
    )?;
    gauge(encoder, "prefixd_index_bytes_per_entry", "Memory of an entry", per_entry)?;
    let dead = totals.dead_entries as f64;
    gauge(encoder, "prefixd_index_dead_entries", "Entries of cleared replicas that are not removed yet", dead)?;
    // The totals count only the stats in the log. Registered engines send theirs in heartbeats.
    let with_stats = totals.stats_rows + engines_with_stats;
    gauge(encoder, "prefixd_index_stats_rows", "Replicas with stats", with_stats as f64)?;
    let help = "Ingest sessions kept to detect repeated batches";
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
