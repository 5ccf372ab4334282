//! Runs the [rules](super::rules) of elections on a node, in production and in the simulation.
//! [`crate::election`] defines *probe*, *leaderless*, *candidate* and *successor*.

use crate::config::Timing;
use crate::election::probe::{DiskLatency, ProbeAnswer, ProbeResult};
use crate::election::rules::{Action, Leaderless, Observation, Rules, Wakeup};
use crate::runtime::Runtime;
use crate::types::{RaftTypes, RaftVote, log_pos, stored_vote};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::storage::RaftStateMachine;
use openraft::{Instant as _, Raft, ServerState};
use parking_lot::Mutex;
use prefixd_storage::Vote;
use std::sync::Arc;
use tokio::sync::Notify;

/// The parts of a node that elections need.
pub(crate) trait Voter: Runtime {
    type Types: RaftTypes<Vote = RaftVote>;
    type Machine: RaftStateMachine<Self::Types>;

    /// The running Raft instance, if there is one.
    fn running_raft(&self) -> Option<Raft<Self::Types, Self::Machine>>;
    /// Waits until a Raft instance runs. The simulation may return earlier, so the caller must check again.
    fn wait_for_raft(&self) -> impl Future<Output = ()> + Send;
    fn timing(&self) -> Timing;
    fn election(&self) -> &ElectionState;
    fn disk_latency(&self) -> DiskLatency;
    fn has_disk_space(&self) -> bool;
    /// Probes another member. The rules have their own time limits, so the call needs no short timeout.
    fn probe(&self, id: u64) -> impl Future<Output = ProbeResult> + Send;
}

/// The kind of a request for a vote.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum VoteKind {
    PreVote,
    Vote,
    /// The leader has asked the candidate to stand, so its lease doesn't count.
    Transfer,
}

/// The state that the task shares with the node port.
#[derive(Default)]
pub(crate) struct ElectionState {
    leaderless: Mutex<Option<Leaderless>>,
    connection_broken: Notify,
}

impl ElectionState {
    /// True if this node has lost its leader. It then votes although the leader's lease hasn't expired.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.leaderless.lock().is_some()
    }

    /// Makes the task probe the leader at once.
    pub(crate) fn report_broken_connection(&self) {
        self.connection_broken.notify_one();
    }

    fn replace_leaderless(&self, leaderless: Option<Leaderless>) -> Option<Leaderless> {
        std::mem::replace(&mut *self.leaderless.lock(), leaderless)
    }
}

/// Answers the probe of another node. Doesn't wait for Raft, which may be waiting for the disk.
pub(crate) fn answer_probe<V: Voter>(node: &V, raft: &Raft<V::Types, V::Machine>) -> ProbeAnswer {
    let own = observe(node, raft);
    let leaderless = *node.election().leaderless.lock();
    ProbeAnswer {
        is_leader: own.is_leader(),
        is_leaderless: leaderless.is_some(),
        is_candidate: leaderless.is_some_and(|leaderless| leaderless.is_candidate),
        successor: leaderless.and_then(|leaderless| leaderless.successor),
        last_log_pos: own.last_log_pos,
        write_time: own.disk.worst(),
    }
}

/// Answers a request for a vote or a pre-vote.
///
/// # Errors
/// Raft has ended.
pub(crate) async fn answer_vote<V: Voter>(
    node: &V,
    raft: &Raft<V::Types, V::Machine>,
    mut request: VoteRequest<V::Types>,
    kind: VoteKind,
) -> Result<VoteResponse<V::Types>, RaftError<V::Types>> {
    if kind == VoteKind::PreVote {
        // This node may still be writing its vote for the same candidate. Granting the pre-vote would make that
        // candidate abandon the election in progress.
        if node.disk_latency().pending > node.timing().heartbeat {
            let granted = false;
            return Ok(VoteResponse::new(raft.metrics().borrow_watched().vote, None, granted));
        }
        return raft.pre_vote(request).await;
    }
    if kind == VoteKind::Transfer || node.election().is_leaderless() {
        // openraft ignores the lease of the leader that this field names. The request names none, so a late transfer
        // can end the lease of a newer leader. That is harmless, because no read relies on the lease.
        request.leadership_transfer_from = Some(raft.metrics().borrow_watched().vote);
    }
    raft.vote(request).await
}

/// Watches the leader and starts early elections, until the future is dropped.
pub(crate) async fn run<V: Voter>(node: Arc<V>) {
    let mut rules = Rules::new(node.timing(), node.now());
    let mut probes = FuturesUnordered::new();
    let mut wakeup = Wakeup::Routine;
    // Having no leader yet is normal at the start, and deserves no warning.
    let mut has_had_leader = false;
    loop {
        let Some(raft) = node.running_raft() else {
            node.election().replace_leaderless(None);
            node.wait_for_raft().await;
            continue;
        };
        let own = observe(&*node, &raft);
        has_had_leader |= own.contact_age.is_some();
        let plan = rules.step(&own, node.now(), wakeup, node.random_fraction());
        let was_leaderless = node.election().replace_leaderless(plan.leaderless).is_some();
        if let Some(Leaderless { reason, .. }) = plan.leaderless
            && !was_leaderless
            && has_had_leader
        {
            tracing::warn!(reason, "lost the leader; an election starts if a quorum has lost it too");
        }
        if raft.runtime_config().is_elect_enabled() != plan.is_raft_timer_enabled {
            raft.runtime_config().elect(plan.is_raft_timer_enabled);
        }
        for id in plan.probes {
            let node = node.clone();
            probes.push(async move { (id, node.probe(id).await) }.boxed());
        }
        if let Some(action) = plan.action {
            act_with_timeout(&*node, &raft, &own, action).await;
        }
        // Don't keep a stopped instance alive during the pause.
        drop(raft);
        wakeup = tokio::select! {
            // A fixed order keeps the simulation deterministic.
            biased;
            Some((id, result)) = probes.next() => {
                rules.record_probe(id, result, node.now());
                Wakeup::Routine
            }
            () = node.election().connection_broken.notified() => Wakeup::BrokenConnection,
            () = node.sleep(plan.pause) => Wakeup::Routine,
        };
    }
}

fn observe<V: Voter>(node: &V, raft: &Raft<V::Types, V::Machine>) -> Observation {
    let last_log_pos = raft.data_metrics().borrow_watched().last_log.as_ref().map(log_pos);
    let disk = node.disk_latency();
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let is_leader = metrics.state == ServerState::Leader;
    let contact = if is_leader { &metrics.last_quorum_acked } else { &metrics.last_leader_contact };
    Observation {
        id: metrics.id,
        vote: stored_vote(&metrics.vote),
        // The metrics may still name this node after it has stopped leading.
        leader: metrics.current_leader.filter(|id| is_leader || *id != metrics.id),
        voter_sets: metrics.membership_config.membership().get_joint_config().clone(),
        last_log_pos,
        contact_age: contact.as_ref().map(|at| at.elapsed()),
        disk,
        may_lead: node.has_disk_space(),
    }
}

/// Passes `action` to Raft, and waits for at most a heartbeat interval. Raft may be blocked on the disk, and the rules
/// must keep running so that they can withdraw this node as a candidate.
async fn act_with_timeout<V: Voter>(node: &V, raft: &Raft<V::Types, V::Machine>, own: &Observation, action: Action) {
    tokio::select! {
        biased;
        // An error means that Raft has ended, which another task reports.
        _result = act::<V>(raft, own, action) => {}
        () = node.sleep(node.timing().heartbeat) => {}
    }
}

async fn act<V: Voter>(
    raft: &Raft<V::Types, V::Machine>,
    own: &Observation,
    action: Action,
) -> Result<(), Fatal<V::Types>> {
    match action {
        Action::Elect => elect::<V>(raft, own).await,
        Action::TransferTo(id) => {
            tracing::warn!(successor = format!("{id:016x}"), "the leader's disk is stalled: transferring leadership");
            raft.trigger().transfer_leader(id).await
        }
    }
}

/// Starts an election, unless this node's vote has changed since the observation.
async fn elect<V: Voter>(raft: &Raft<V::Types, V::Machine>, own: &Observation) -> Result<(), Fatal<V::Types>> {
    // The metrics don't show a vote that Raft is still writing. A new election would disrupt that vote's election.
    let vote = raft.with_raft_state(|state| stored_vote(state.vote_ref())).await?;
    // After a restart, a former leader's vote is committed only in the metrics.
    let is_same_vote = vote == own.vote || vote == Vote { committed: false, ..own.vote };
    if !is_same_vote {
        return Ok(());
    }
    let pre_vote = false;
    raft.trigger().elect(pre_vote).await
}
