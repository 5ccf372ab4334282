//! Starts the background tasks of a node. The tasks in this file poll the peers, update the node's health, and maintain
//! the [disk history](crate::transport::disk_history), which detects outdated copies of a member's disk.

use crate::consensus::instance::RunningRaft;
use crate::context::Context;
use crate::context::fatal_error::FatalError;
use crate::context::untrusted_disk::UntrustedDisk;
use crate::disk::{directory_monitor, log_recovery, space_monitor};
use crate::environment::{self, blocking_write};
use crate::health::audit;
use crate::health::leader_handoff;
use crate::health::stall_detector::StallDetector;
use crate::node::{Inner, compaction, elections, index_cap, leader_tasks};
use crate::runtime::{TICK, Ticker, panic_message};
use crate::transport::peer_identity::PeerIdentity;
use crate::transport::peer_table::{POLL_INTERVAL, PeerSample};
use crate::types::{TypeConfig, current_members};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use prefixd_proto::finding::Finding;
use prefixd_storage::{PeerDisks, peer_disks_path};
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which the disk history is stored, unless a member has restarted.
const DISK_HISTORY_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a lasting finding is logged.
const FINDING_LOG_INTERVAL: Duration = Duration::from_secs(300);

/// Starts all background tasks. They run until the node stops.
pub(crate) fn start(inner: &Arc<Inner>) {
    // With boxed futures, the task code of tokio is compiled once instead of once for each task.
    let tasks = [
        leader_tasks::run(inner.clone()).boxed(),
        until_stop(inner, compaction::run(inner.storage.clone())),
        poll_peers(inner.context.clone()).boxed(),
        until_stop(inner, store_disk_history(inner.context.clone())),
        inner.membership.clone().watch_for_removal().boxed(),
        inner.membership.clone().remove_unwanted_members().boxed(),
        space_monitor::run(inner.storage.clone()).boxed(),
        directory_monitor::run(inner.storage.clone()).boxed(),
        leader_handoff::run(inner.membership.clone()).boxed(),
        hold_elections(inner.clone()).boxed(),
        log_recovery::run(inner.storage.clone()).boxed(),
        watch_raft_and_health(inner.clone()).boxed(),
        until_stop(inner, log_finding(inner.context.clone(), index_cap::finding)),
        until_stop(inner, log_finding(inner.context.clone(), audit::finding)),
    ];
    for task in tasks {
        spawn_essential(inner.context.clone(), task);
    }
}

/// Drops `task` when the node begins to stop.
fn until_stop(inner: &Inner, task: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    inner.context.stopping.clone().run_until_cancelled_owned(task).map(drop).boxed()
}

/// Spawns a task without which the node can't work, so that a panic of the task is a fatal error.
pub(super) fn spawn_essential(context: Arc<Context>, task: BoxFuture<'static, ()>) {
    environment::spawn(async move {
        if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
            context.fail(FatalError::TaskPanicked(panic_message(&*panic).to_owned()));
        }
    });
}

/// Runs until Raft has stopped, because the pending writes of a stopping node may need an election.
async fn hold_elections(inner: Arc<Inner>) {
    let context = &inner.context;
    context.stopped.run_until_cancelled(elections::run(inner.clone())).await;
}

async fn poll_peers(context: Arc<Context>) {
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.stopping);
    while ticker.tick().await {
        // In a task of its own, so that an unreachable peer does not delay the next round.
        environment::spawn(poll_peers_once(context.clone()));
    }
}

/// Asks all peers for their status, and processes the answers that arrive within [`POLL_INTERVAL`].
async fn poll_peers_once(context: Arc<Context>) {
    let applied_index = context.state.published.applied_index();
    let polled_at = Instant::now();
    let mut poll = std::pin::pin!(context.peers.poll(context.polled_peers()));
    let is_late = tokio::time::timeout(POLL_INTERVAL, &mut poll).await.is_err();
    merge_and_check_disk_history(&context);
    check_length_of_leader_log(&context, applied_index, polled_at);
    context.record_running_peers();
    if is_late {
        // A later round uses the late answers.
        context.stopping.run_until_cancelled(poll).await;
    }
}

/// Stops using this node's disk if the leader's log, after `applied_at`, ends before `applied_index`. Old copies of
/// disks can elect the same leader in the same term again, whose appends then contradict no entry.
fn check_length_of_leader_log(context: &Context, applied_index: u64, applied_at: Instant) {
    for PeerSample { status, asked_at, .. } in context.cluster_samples().into_values() {
        let is_leader = status.leader == Some(status.node_id) && context.term().is_some_and(|own| status.term >= own);
        // A leader with a full disk may have failed to write entries that its followers have.
        let is_log_current = asked_at >= applied_at && !status.low_disk_space;
        if is_leader && is_log_current && status.last.is_some_and(|last| last.index < applied_index) {
            context.stop_using_disk_ahead_of_leader(applied_index);
        }
    }
}

/// Updates the history of the members' disks from the replication and from the peers' statuses. Stops using this
/// node's disk if a peer rejects it.
fn merge_and_check_disk_history(context: &Context) {
    let Some(me) = context.raft_identity() else { return };
    if let Some(metrics) = context.metrics() {
        context.disk_history.record_replication(&metrics);
    }
    for PeerSample { status, .. } in context.cluster_samples().into_values() {
        context.disk_history.merge(&status.disk_records);
        let is_own_disk_rejected = !status.disk_rejection.is_empty();
        if is_own_disk_rejected {
            context.stop_using_disk(UntrustedDisk::outdated(me.cluster_id, &status.node_name, &status.disk_rejection));
        }
    }
}

/// Stores the history of the members' disks. A restart of a peer is rare, and is stored at once. Other changes are
/// stored every [`DISK_HISTORY_INTERVAL`].
async fn store_disk_history(context: Arc<Context>) {
    let storing = context.failures.operation("store the record of the peers' disks");
    let mut stored_disks = context.disk_history.disks();
    loop {
        _ = tokio::time::timeout(DISK_HISTORY_INTERVAL, context.disk_history.start_recorded.notified()).await;
        let me = context.raft.wait_until_running().await.me;
        let disks = context.disk_history.disks();
        if disks == stored_disks {
            continue;
        }
        let path = peer_disks_path(&context.config.data_dir);
        let history = PeerDisks { cluster_id: me.cluster_id, disks: disks.clone() };
        let written = blocking_write(move || history.write(&path).map_err(io::Error::other)).await;
        storing.record(&written);
        if written.is_ok() {
            stored_disks = disks;
        }
    }
}

async fn stop_raft(context: Arc<Context>) {
    if let Err(error) = context.raft.stop().await {
        tracing::warn!(%error, "Raft did not stop cleanly");
    }
}

/// Logs the finding that `check` returns after a poll of the peers, at most once in [`FINDING_LOG_INTERVAL`].
async fn log_finding(context: Arc<Context>, check: fn(&Context) -> Option<Finding>) {
    loop {
        context.peers.poll_ended.notified().await;
        if let Some(finding) = check(&context) {
            tracing::warn!("{finding}");
            tokio::time::sleep(FINDING_LOG_INTERVAL).await;
        }
    }
}

/// Watches Raft for failures, new addresses, a new leader and a higher feature level, and updates the node's health.
/// Stops Raft once the node has given up its disk.
async fn watch_raft_and_health(inner: Arc<Inner>) {
    let context = &inner.context;
    let mut ticker = Ticker::new(TICK, &context.stopping);
    let mut stalls = StallDetector::new(TICK, context.config.timing.election_min, Instant::now());
    let mut had_ended = false;
    while ticker.tick().await {
        if let Some(RunningRaft { me, raft }) = context.running_raft() {
            let metrics = raft.metrics().borrow_watched().clone();
            // Raft also ends on a full disk, and is then restarted. Its end is fatal only if two ticks in a row see it.
            match &metrics.running_state {
                Ok(()) => had_ended = false,
                Err(_) if context.disk_space.is_reopening() => had_ended = false,
                Err(fatal) if had_ended => context.fail(FatalError::Other(format!("Raft has ended: {fatal}"))),
                Err(_) => had_ended = true,
            }
            if context.dialer.address_book.update(&current_members(&metrics)) {
                tracing::info!("the address of a member has changed");
            }
            if let Some(index) = inner.storage.log.current().first_lost_commit_index() {
                context.stop_using_disk_ahead_of_leader(index);
            }
            update_leadership(&inner, &metrics);
            update_feature_level(context, &me);
            if context.disk_space.has_failed() {
                // In a task of its own, because the stop may wait for the disk.
                spawn_essential(context.clone(), stop_raft(context.clone()).boxed());
            }
        }
        let is_leader = context.is_leader();
        inner.leadership.send_if_modified(|was_leader| std::mem::replace(was_leader, is_leader) != is_leader);
        context.update_progress(inner.disk_latency());
        inner.health.outcomes.lock().observe(context.metrics().as_ref());
        inner.health.update_readiness();
        inner.health.update_stalls_and_refusal(&mut stalls);
    }
    inner.leadership.send_replace(false);
}

/// Counts and logs a new leader. Enables the eviction counters only on the leader, so that they can be summed over
/// all nodes.
fn update_leadership(inner: &Inner, metrics: &RaftMetrics<TypeConfig>) {
    let context = &inner.context;
    let is_leader = metrics.state == ServerState::Leader;
    if let Some(id) = metrics.current_leader
        && context.record_leader(id)
    {
        inner.health.leader_changes.fetch_add(1, Ordering::Relaxed);
        tracing::info!(term = metrics.current_term, leader = format!("{id:016x}"), this_node = is_leader, "new leader");
    }
    context.state.published.set_counts_evictions(is_leader);
}

/// Puts the cluster's feature level into the headers of calls, and fails the node if it doesn't support that level.
fn update_feature_level(context: &Context, me: &PeerIdentity) {
    let level = context.state.published.summary().meta.feature_level;
    me.feature_level.store(level, Ordering::Relaxed);
    let own_max = context.config.feature_max;
    if level > own_max {
        context.fail(FatalError::Other(format!(
            "the cluster is at feature level {level}, this release ({}) reads up to {own_max}; upgrade this node, \
             because the feature level can't be lowered",
            env!("CARGO_PKG_VERSION")
        )));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{PATIENCE, config, ready, started};
    use crate::{Node, NodeConfig};
    use std::net::TcpListener;

    async fn panicking_task() {
        panic!("a bug");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_panic_of_an_essential_task_fails_the_node() {
        let dir = tempfile::tempdir().expect("no temporary directory");
        let node = started(dir.path()).await;
        spawn_essential(node.inner.context.clone(), panicking_task().boxed());
        let error = tokio::time::timeout(PATIENCE, node.failed()).await.expect("the node did not fail");
        assert_eq!(error.to_string(), "a background task panicked: a bug");
        node.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_standalone_node_survives_a_failed_disk_but_not_a_later_panic() {
        let dir = tempfile::tempdir().expect("no temporary directory");
        let config = NodeConfig { standalone: true, ..config(dir.path()) };
        let listener = TcpListener::bind("127.0.0.1:0").expect("no free port");
        let node = Node::start(config, listener).await.expect("the node did not start");
        ready(&node).await;
        let context = &node.inner.context;

        context.fail(FatalError::Other("an I/O error".into()));
        assert!(node.exit_required().now_or_never().is_none());
        assert!(context.disk_space.has_failed());

        spawn_essential(context.clone(), panicking_task().boxed());
        let error = tokio::time::timeout(PATIENCE, node.exit_required()).await.expect("the panic was ignored");
        assert_eq!(error.to_string(), "a background task panicked: a bug");
        node.stop().await;
    }
}
