//! Brings a node into its cluster and starts Raft: creates the cluster, joins it, or continues as a member.

use crate::consensus::instance::{Raft, StartRaftError};
use crate::context::fatal_error::FatalError;
use crate::environment;
use crate::membership::bootstrap_loop::{BootstrapError, Bootstrapped, Bootstrapper};
use crate::membership::files::IdentityFiles;
use crate::membership::initial_members::{InitialMembersError, initialize_raft};
use crate::membership::join_member::must_become_voter;
use crate::membership::peer_calls::PeerCalls;
use crate::node::Inner;
use crate::node::start_check::{self, StartCheckError};
use crate::transport::peer_identity::PeerIdentity;
use crate::types::current_members;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

/// A fatal error on the way into the cluster.
#[derive(Debug, thiserror::Error)]
enum JoinClusterError {
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    StartCheck(#[from] StartCheckError),
    #[error("Raft did not start: {0}")]
    StartRaft(#[from] StartRaftError),
    #[error(transparent)]
    InitialMembers(#[from] InitialMembersError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Runs until the node stops, fails, or finds that its disk is damaged or outdated.
pub(crate) async fn run(inner: Arc<Inner>) {
    let context = &inner.context;
    let bootstrapper = inner.membership.bootstrapper();
    // After a start on a full disk, the log opens later.
    if context.stopping.run_until_cancelled(inner.storage.log_opened.wait()).await.is_none() {
        return;
    }
    tokio::select! {
        biased;
        () = context.stopping.cancelled() => {}
        _ = context.untrusted_disk.wait() => {}
        Err(error) = run_as_member(&inner, &bootstrapper) => match error {
            JoinClusterError::StartCheck(StartCheckError::Untrusted(disk)) => context.stop_using_disk(disk),
            error => context.fail(FatalError::Other(error.to_string())),
        },
    }
}

async fn run_as_member(
    inner: &Inner,
    bootstrapper: &Bootstrapper<PeerCalls, IdentityFiles>,
) -> Result<(), JoinClusterError> {
    let bootstrapped = bootstrapper.bootstrap().await?;
    start_check::check_data_directory(inner, bootstrapped.cluster_id, bootstrapped.node_id).await?;
    let mut raft = start_raft(inner, &bootstrapped).await?;
    if let Some(initial_members) = &bootstrapped.initial_members {
        let disk_space = &inner.context.disk_space;
        let mut recovered_failures = disk_space.recovered_failures();
        while let Err(error) = initialize_raft(&raft, initial_members).await {
            if disk_space.log_failures().count == recovered_failures {
                return Err(error.into());
            }
            // The disk was full. Another instance of Raft starts once there is space.
            tokio::time::sleep(inner.context.config.timing.election_max).await;
            recovered_failures = disk_space.recovered_failures();
            raft = inner.context.raft.wait_until_running().await.raft.clone();
        }
        let state = inner.membership.bootstrap_state.clone();
        let finished = environment::spawn_blocking(move || state.finish_bootstrap()).await;
        finished?.map_err(BootstrapError::Disk)?;
    }
    // Wait until Raft runs. Before that, its metrics have no members, and a voter would seem to have to join.
    // A background task reports it if Raft has failed.
    _ = raft.with_raft_state(|_| ()).await;
    Ok(stay_voter(inner, bootstrapper, &bootstrapped).await?)
}

/// Asks for a promotion whenever this node is a learner. A voter becomes a learner again if the log entry that promoted
/// it is truncated. Returns only after an error.
async fn stay_voter(
    inner: &Inner,
    bootstrapper: &Bootstrapper<PeerCalls, IdentityFiles>,
    bootstrapped: &Bootstrapped,
) -> Result<(), BootstrapError> {
    let is_initial_member = bootstrapped.initial_members.is_some();
    // The local membership may be outdated, so the role that the cluster has reported is considered too.
    let mut needs_promotion = bootstrapped.is_learner;
    loop {
        if inner.membership.removal_reason().is_some() {
            needs_promotion = inner.membership.is_wanted() && bootstrapper.ask_to_return(bootstrapped.cluster_id).await;
        } else if let Some(metrics) = inner.context.metrics() {
            needs_promotion |= must_become_voter(&current_members(&metrics), bootstrapped.node_id, is_initial_member);
        }
        if needs_promotion {
            match bootstrapper.become_voter(bootstrapped.cluster_id).await {
                Ok(()) => needs_promotion = false,
                // A refused node isn't ready, but keeps answering lookups.
                Err(BootstrapError::Refused(why)) => inner.membership.mark_removed(why),
                Err(error) => return Err(error),
            }
        }
        if !needs_promotion {
            tokio::select! {
                biased;
                () = inner.membership.wait_until_removed() => {}
                () = wait_while_voter(inner, bootstrapped.node_id) => {}
            }
        }
        // The pause between two requests to the leader.
        tokio::time::sleep(inner.context.config.timing.election_max).await;
    }
}

/// Waits until Raft doesn't list this node as a voter, or has ended.
async fn wait_while_voter(inner: &Inner, node_id: u64) {
    let mut metrics = inner.context.raft.wait_until_running().await.raft.server_metrics();
    _ = metrics.wait_until(|metrics| metrics.membership_config.voter_ids().all(|id| id != node_id)).await;
}

async fn start_raft(inner: &Inner, bootstrapped: &Bootstrapped) -> Result<Raft, JoinClusterError> {
    let Inner { context, storage, .. } = inner;
    let me = context.identity.get_or_init(|| {
        Arc::new(PeerIdentity {
            cluster_id: bootstrapped.cluster_id,
            node_id: bootstrapped.node_id,
            feature_level: AtomicU32::new(context.state.published.summary().meta.feature_level),
            feature_max: context.config.feature_max,
        })
    });
    let committed = storage.log.store().state().committed.map_or(0, |pos| pos.index);
    let raft = storage.start_raft(me.clone()).await?;
    inner.health.raft_started(committed);
    Ok(raft)
}
