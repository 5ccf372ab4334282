//! Runs the [rules](super::rules) of elections on a node, in production and in the simulation.

use crate::config::Timing;
use crate::election::probe::{DiskLatency, ProbeAnswer, ProbeResult};
use crate::election::rules::{Action, Observation, Rules, Standing};
use crate::runtime::Runtime;
use crate::types::{RaftTypes, RaftVote, log_pos, stored_vote};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftStateMachine;
use openraft::{Instant as _, Raft, ServerState};
use parking_lot::Mutex;
use prefixd_storage::Vote;
use std::future::Future;
use std::sync::Arc;
use tokio::sync::Notify;

/// The parts of a node that elections need.
pub(crate) trait Voter: Runtime {
    type Types: RaftTypes<Vote = RaftVote>;
    type Machine: RaftStateMachine<Self::Types>;

    /// The running Raft instance, if there is one.
    fn running_raft(&self) -> Option<Raft<Self::Types, Self::Machine>>;
    fn election(&self) -> &ElectionState;
    fn disk_latency(&self) -> DiskLatency;
    fn has_disk_space(&self) -> bool;
    /// Probes another member. A late answer is still useful.
    fn probe(&self, id: u64) -> impl Future<Output = ProbeResult> + Send;
}

/// The state that the task shares with the node port.
#[derive(Default)]
pub(crate) struct ElectionState {
    standing: Mutex<Standing>,
    connection_broken: Notify,
}

impl ElectionState {
    /// True if this node has lost its leader. It then votes although the leader's lease hasn't expired.
    pub(crate) fn is_leaderless(&self) -> bool {
        matches!(*self.standing.lock(), Standing::Leaderless { .. })
    }

    /// Makes the task probe the leader at once.
    pub(crate) fn report_broken_connection(&self) {
        self.connection_broken.notify_one();
    }

    fn set_standing(&self, standing: Standing, has_had_leader: bool) {
        let before = std::mem::replace(&mut *self.standing.lock(), standing);
        match (before, standing) {
            (Standing::Settled, Standing::Leaderless { reason, .. }) if has_had_leader => {
                tracing::warn!(reason, "lost the leader; an election starts if a quorum has lost it too");
            }
            (Standing::Settled, Standing::Isolated) => {
                tracing::warn!("lost contact with the quorum; the other nodes may elect another leader");
            }
            _ => {}
        }
    }
}

/// Answers the probe of another node. Doesn't wait for Raft, which may be waiting for the disk.
pub(crate) fn answer_probe<V: Voter>(node: &V, raft: &Raft<V::Types, V::Machine>) -> ProbeAnswer {
    let own = observe(node, raft);
    let standing = *node.election().standing.lock();
    let successor = match standing {
        Standing::Leaderless { successor, .. } => successor,
        Standing::Settled | Standing::Isolated => None,
    };
    ProbeAnswer {
        is_leader: own.leader == Some(own.id) && standing != Standing::Isolated,
        is_candidate: own.may_lead && successor.is_some(),
        successor,
        last: own.last,
        write_time: own.disk.worst(),
    }
}

/// Watches the leader and starts elections, until the future is dropped.
pub(crate) async fn run<V: Voter>(node: Arc<V>, timing: Timing) {
    let mut rules = Rules::new(timing.clone(), node.now());
    let mut probes = FuturesUnordered::new();
    let mut is_urgent = false;
    let mut has_had_leader = false;
    loop {
        let Some(raft) = node.running_raft() else {
            node.election().set_standing(Standing::Settled, has_had_leader);
            node.sleep(timing.heartbeat).await;
            continue;
        };
        let own = observe(&*node, &raft);
        has_had_leader |= own.contact_age.is_some();
        set_openraft_timer(&raft, &own);
        let plan = rules.step(&own, node.now(), is_urgent, node.random_fraction());
        node.election().set_standing(plan.standing, has_had_leader);
        for id in plan.probes {
            let node = node.clone();
            probes.push(async move { (id, node.probe(id).await) }.boxed());
        }
        if let Some(action) = plan.action {
            tokio::select! {
                biased;
                // Another task reports that Raft has ended.
                _result = act(&raft, &own, action) => {}
                // Raft is waiting for the disk, and the other voters must learn that this node can't lead.
                () = node.sleep(timing.heartbeat) => {}
            }
        }
        drop(raft);
        is_urgent = false;
        tokio::select! {
            biased;
            Some((id, result)) = probes.next() => rules.record_probe(id, result, node.now()),
            () = node.election().connection_broken.notified() => is_urgent = true,
            () = node.sleep(plan.pause) => {}
        }
    }
}

fn observe<V: Voter>(node: &V, raft: &Raft<V::Types, V::Machine>) -> Observation {
    let last = raft.data_metrics().borrow_watched().last_log.as_ref().map(log_pos);
    let disk = node.disk_latency();
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let is_leader = metrics.state == ServerState::Leader;
    let contact = if is_leader { &metrics.last_quorum_acked } else { &metrics.last_leader_contact };
    Observation {
        id: metrics.id,
        vote: stored_vote(&metrics.vote),
        leader: metrics.current_leader.filter(|id| is_leader || *id != metrics.id),
        voters: metrics.membership_config.membership().get_joint_config().clone(),
        last,
        contact_age: contact.as_ref().map(|at| at.elapsed()),
        disk,
        may_lead: node.has_disk_space(),
    }
}

/// Leaves two cases to openraft's timer: the only voter elects itself, and a leader's transfer times out.
fn set_openraft_timer<C: RaftTypes, M: RaftStateMachine<C>>(raft: &Raft<C, M>, own: &Observation) {
    let is_only_voter = own.voters.iter().flatten().all(|id| *id == own.id) && !own.voters.is_empty();
    let is_enabled = own.may_lead && (is_only_voter || own.leader == Some(own.id));
    if raft.runtime_config().is_elect_enabled() != is_enabled {
        raft.runtime_config().elect(is_enabled);
    }
}

async fn act<C, M>(raft: &Raft<C, M>, own: &Observation, action: Action) -> Result<(), openraft::error::Fatal<C>>
where
    C: RaftTypes<Vote = RaftVote>,
    M: RaftStateMachine<C>,
{
    if let Action::TransferTo(successor) = action {
        tracing::warn!(
            successor = format!("{successor:016x}"),
            "the leader's disk is stalled: transferring leadership"
        );
        return raft.trigger().transfer_leader(successor).await;
    }
    // The metrics don't show a vote that Raft is still writing. An election now would disrupt the one of that vote.
    let vote = raft.with_raft_state(|state| stored_vote(state.vote_ref())).await?;
    // After a restart, a former leader's vote is committed only in the metrics.
    let is_same_vote = vote == own.vote || vote == Vote { committed: false, ..own.vote };
    if !is_same_vote {
        return Ok(());
    }
    raft.trigger().elect(action == Action::PreVote).await
}
