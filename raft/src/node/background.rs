//! Starts the background tasks of a node. The tasks in this file take snapshots, purge the log, poll the peers, and
//! update the node's health.

use crate::context::Context;
use crate::disk::storage::Storage;
use crate::disk::{directory_monitor, leader_handoff, log_recovery, space_monitor};
use crate::election;
use crate::election::task::Voter as _;
use crate::health::stall_detector;
use crate::membership::feature_level::UnsupportedLevel;
use crate::node::{Inner, index_cap, leader_tasks};
use crate::runtime::Ticker;
use crate::transport::peer_identity::PeerIdentity;
use crate::transport::peer_statuses::POLL_INTERVAL;
use crate::types::{TypeConfig, current_members};
use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use prefixd_storage::{PeerDisk, PeerDisks, peer_disks_path};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which each task checks what is due.
const TICK: Duration = Duration::from_millis(100);
/// Interval at which the record of the peers' disks is stored if only positions have changed.
const DISK_HISTORY_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum growth of the log between two snapshots, in bytes.
const SNAPSHOT_LOG_BYTES: u64 = 128 << 20;
/// Interval at which a full index is logged.
const FULL_INDEX_INTERVAL: Duration = Duration::from_secs(300);
/// Time after which a snapshot is triggered again if it hasn't appeared.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(30);

/// Starts all background tasks. They run until the node stops.
pub(crate) fn start(inner: &Arc<Inner>) {
    // With boxed futures, the task code of tokio is compiled once instead of once for each task.
    let tasks = [
        leader_tasks::run(inner.clone()).boxed(),
        compact_log(inner.storage.clone()).boxed(),
        poll_peers(inner.context.clone()).boxed(),
        store_disk_history(inner.context.clone()).boxed(),
        inner.membership.clone().watch_for_removal().boxed(),
        inner.membership.clone().remove_unwanted_members().boxed(),
        space_monitor::run(inner.storage.clone()).boxed(),
        directory_monitor::run(inner.storage.clone()).boxed(),
        leader_handoff::run(inner.membership.clone()).boxed(),
        hold_elections(inner.clone()).boxed(),
        log_recovery::run(inner.storage.clone()).boxed(),
        stall_detector::run(inner.storage.clone()).boxed(),
        stop_raft_without_disk(inner.context.clone()).boxed(),
        watch_raft(inner.clone()).boxed(),
    ];
    for task in tasks {
        tokio::spawn(task);
    }
}

/// Runs until Raft has stopped, because the pending writes of a stopping node may need an election.
async fn hold_elections(inner: Arc<Inner>) {
    let context = &inner.context;
    context.stopped.run_until_cancelled(election::task::run(inner.clone())).await;
}

async fn poll_peers(context: Arc<Context>) {
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.stopping);
    while ticker.tick().await {
        // In a task of its own, so that an unreachable peer does not delay the next round.
        let context = context.clone();
        tokio::spawn(async move {
            let addrs: Vec<String> = context.peer_addrs().into_values().collect();
            let mut poll = std::pin::pin!(context.peer_statuses.poll(addrs.clone()));
            let is_late = tokio::time::timeout(POLL_INTERVAL, &mut poll).await.is_err();
            exchange_disk_records(&context, &addrs);
            context.record_running_peers();
            if is_late {
                // A later round uses the late answers.
                context.stopping.run_until_cancelled(poll).await;
            }
        });
    }
}

/// Updates the history of the members' disks from the replication and from the peers' statuses. Fails this node if a
/// peer rejects its disk.
fn exchange_disk_records(context: &Context, addrs: &[String]) {
    let Some((me, _)) = context.raft() else { return };
    if let Some(metrics) = context.metrics() {
        context.disk_history.record_replication(&metrics);
    }
    for status in addrs.iter().filter_map(|addr| Some(context.peer_statuses.recent(addr)?.status)) {
        if !me.is_in_cluster(&status.cluster_id) {
            continue;
        }
        context.disk_history.merge(&status.disk_records);
        if !status.disk_rejection.is_empty() {
            context.fail(context.reject_disk(&status.node_name, &status.disk_rejection).to_string());
        }
    }
}

/// Stores the history of the members' disks. A restart of a peer is rare, and is stored at once. Other changes are
/// stored every [`DISK_HISTORY_INTERVAL`].
async fn store_disk_history(context: Arc<Context>) {
    let starts = |disks: &[PeerDisk]| -> Vec<_> { disks.iter().map(|disk| (disk.node_id, disk.start_id)).collect() };
    let mut stored = context.disk_history.disks();
    let mut stored_at = Instant::now();
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.stopping);
    while ticker.tick().await {
        let Some((me, _)) = context.raft() else { continue };
        let disks = context.disk_history.disks();
        let is_due = stored_at.elapsed() >= DISK_HISTORY_INTERVAL && disks != stored;
        if !is_due && starts(&disks) == starts(&stored) {
            continue;
        }
        let path = peer_disks_path(&context.config.data_dir);
        let known = PeerDisks { cluster_id: me.cluster_id, disks: disks.clone() };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || known.write(&path)).await {
            tracing::debug!(%error, "the record of the peers' disks can't be stored");
        }
        stored = disks;
        stored_at = Instant::now();
    }
}

/// Takes a snapshot whenever the log has grown by the size of the last snapshot, and purges the log. Snapshots
/// therefore at most double the bytes that a node writes, and the bytes that it reads at a restart.
async fn compact_log(storage: Arc<Storage>) {
    let context = &storage.context;
    let mut ticker = Ticker::new(TICK, &context.stopping);
    // The total size of the applied entries at the last snapshot, and at the trigger of the next snapshot.
    let mut bytes_at_snapshot = 0;
    let mut bytes_at_trigger = None;
    let mut last_snapshot = storage.snapshot_index();
    let mut triggered_at: Option<Instant> = None;
    while ticker.tick().await {
        let Some((_, raft)) = context.raft() else { continue };
        let snapshot = storage.snapshot_index();
        let applied_bytes = context.state.published.summary().applied_bytes;
        if snapshot != last_snapshot {
            last_snapshot = snapshot;
            bytes_at_snapshot = bytes_at_trigger.take().unwrap_or(applied_bytes);
            triggered_at = None;
        }
        let applied = context.state.published.applied_index();
        let due_bytes = storage.snapshots.latest().map_or(0, |latest| latest.bytes()).max(SNAPSHOT_LOG_BYTES);
        let growth = (applied_bytes - bytes_at_snapshot) as f64 / due_bytes as f64;
        storage.log_growth.store(growth.to_bits(), Ordering::Relaxed);
        let new_entries = applied.saturating_sub(snapshot);
        let has_many_entries = context.config.limits.snapshot_log_entries.is_some_and(|max| new_entries >= max);
        let is_due = growth >= 1.0 || has_many_entries;
        // openraft ignores the trigger while it builds a snapshot.
        if is_due && triggered_at.is_none_or(|at| at.elapsed() > SNAPSHOT_RETRY) {
            triggered_at = Some(Instant::now());
            bytes_at_trigger.get_or_insert(applied_bytes);
            if let Err(error) = raft.trigger().snapshot().await {
                tracing::warn!(%error, "could not trigger a snapshot");
            }
        }
        purge_log(&storage).await;
    }
}

/// Purges log entries that two snapshots cover, except those kept for peers that were away for a short time. A follower
/// that needs a purged entry gets a snapshot. See `--keep-log-entries`.
async fn purge_log(storage: &Storage) {
    let Some((_, raft)) = storage.context.raft() else { return };
    let Some(previous) = storage.previous_snapshot_index() else { return };
    let kept = storage.context.config.limits.keep_log_entries;
    let up_to = previous.min(storage.snapshot_index().saturating_sub(kept));
    if up_to > storage.purged_index()
        && let Err(error) = raft.trigger().purge_log(up_to).await
    {
        tracing::warn!(%error, up_to, "could not trigger a purge of the log");
    }
}

/// Stops Raft once the node has given up its disk, including an instance that was still starting at that time.
async fn stop_raft_without_disk(context: Arc<Context>) {
    let mut ticker = Ticker::new(TICK, &context.stopping);
    while ticker.tick().await {
        if context.disk_space.has_failed()
            && context.raft().is_some()
            && let Err(error) = context.raft.stop().await
        {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
    }
}

/// Watches Raft for failures, a new leader, new addresses and a higher feature level, logs a full index,
/// and updates the staleness, the readiness and the refusal of writes.
async fn watch_raft(inner: Arc<Inner>) {
    let context = &inner.context;
    let mut ticker = Ticker::new(TICK, &context.stopping);
    let mut had_ended = false;
    let mut warned_at: Option<Instant> = None;
    while ticker.tick().await {
        if let Some((me, raft)) = context.raft() {
            let metrics = raft.metrics().borrow_watched().clone();
            // Raft also ends on a full disk, and is then restarted. The end is fatal only if two checks in a row see
            // it.
            match &metrics.running_state {
                Err(fatal) if !context.disk_space.is_reopening() => {
                    if had_ended {
                        context.fail(format!("Raft has ended: {fatal}"));
                    }
                    had_ended = true;
                }
                _ => had_ended = false,
            }
            if context.dialer.address_book.update(&current_members(&metrics)) {
                tracing::info!("the address of a member has changed");
            }
            record_leader(&inner, &metrics);
            update_feature_level(context, &me);
        }
        if warned_at.is_none_or(|at| at.elapsed() >= FULL_INDEX_INTERVAL)
            && let Some(finding) = index_cap::finding(context)
        {
            tracing::warn!("{finding}");
            warned_at = Some(Instant::now());
        }
        context.update_progress(inner.disk_latency());
        inner.health.outcomes.lock().observe(context.metrics().as_ref());
        inner.health.update_readiness();
        inner.health.update_write_refusal();
    }
}

fn record_leader(inner: &Inner, metrics: &RaftMetrics<TypeConfig>) {
    let context = &inner.context;
    let is_leader = metrics.state == ServerState::Leader;
    if let Some(id) = metrics.current_leader
        && context.last_known_leader() != Some(id)
    {
        inner.health.leader_changes.fetch_add(1, Ordering::Relaxed);
        context.set_last_known_leader(id);
        tracing::info!(term = metrics.current_term, leader = format!("{id:016x}"), this_node = is_leader, "new leader");
    }
    context.state.published.counts_evictions.store(is_leader, Ordering::Relaxed);
}

/// Puts the cluster's feature level into the headers of calls, and fails the node if it doesn't support that level.
fn update_feature_level(context: &Context, me: &PeerIdentity) {
    let level = context.state.published.summary().meta.feature_level;
    me.feature_level.store(level, Ordering::Relaxed);
    let own_max = context.config.feature_max;
    if level > own_max {
        context.fail(UnsupportedLevel { level, own_max }.to_string());
    }
}
