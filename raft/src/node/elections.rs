//! Runs the [rules](crate::election::rules) of elections on a node, and answers probes and requests for votes.
//! [`crate::election`] defines *probe*, *leaderless*, *candidate* and *nominee*.

use crate::config::Peer;
use crate::consensus::instance::{Raft, RunningRaft};
use crate::election::probe::{DiskLatency, ProbeAnswer, ProbeResult};
use crate::election::rules::{Action, Leaderless, Observation, Rules, Wakeup};
use crate::environment::Channel;
use crate::node::Inner;
use crate::transport::channels::Purpose;
use crate::transport::limits::call_timeout;
use crate::types::{TypeConfig, log_pos, stored_vote};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{Instant as _, ServerState};
use prefixd_net::environment::random;
use prefixd_proto::node as wire;
use prefixd_proto::node::node_client::NodeClient;
use prefixd_storage::Vote;
use std::sync::Arc;
use tokio::time::Instant;

/// The kind of a request for a vote.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum VoteKind {
    PreVote,
    Vote,
    /// The leader has asked the candidate to stand, so its lease doesn't count.
    Transfer,
}

/// Answers the probe of another node. Doesn't wait for Raft, which may be waiting for the disk.
pub(super) fn answer_probe(node: &Inner, raft: &Raft) -> ProbeAnswer {
    let own = observe(node, raft);
    let leaderless = *node.context.election.leaderless.lock();
    ProbeAnswer {
        is_leader: own.is_leader(),
        is_leaderless: leaderless.is_some(),
        is_candidate: leaderless.is_some_and(|leaderless| leaderless.is_candidate),
        nominee: leaderless.and_then(|leaderless| leaderless.nominee),
        last_log_pos: own.last_log_pos,
        write_time: own.disk.worst(),
    }
}

/// Answers a request for a vote or a pre-vote.
///
/// # Errors
/// Raft has ended.
pub(super) async fn answer_vote(
    node: &Inner,
    raft: &Raft,
    mut request: VoteRequest<TypeConfig>,
    kind: VoteKind,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    if kind == VoteKind::PreVote {
        // This node may still be writing its vote for the same candidate. Granting the pre-vote would make that
        // candidate abandon the election in progress.
        if node.disk_latency().pending > node.context.config.timing.heartbeat {
            let granted = false;
            return Ok(VoteResponse::new(raft.metrics().borrow_watched().vote, None, granted));
        }
        return raft.pre_vote(request).await;
    }
    if kind == VoteKind::Transfer || node.context.election.is_leaderless() {
        // openraft ignores the lease of the leader that this field names. The request names none, so a late transfer
        // can end the lease of a newer leader. That is harmless, because no read relies on the lease.
        request.leadership_transfer_from = Some(raft.metrics().borrow_watched().vote);
    }
    raft.vote(request).await
}

/// Watches the leader and starts early elections, until the future is dropped.
pub(super) async fn run(node: Arc<Inner>) {
    let context = &node.context;
    let mut rules = Rules::new(context.config.timing.clone(), Instant::now());
    let mut probes = FuturesUnordered::new();
    let mut wakeup = Wakeup::Routine;
    // Having no leader yet is normal at the start, and deserves no warning.
    let mut has_had_leader = false;
    loop {
        let Some(raft) = context.raft() else {
            *context.election.leaderless.lock() = None;
            context.raft.wait_until_running().await;
            continue;
        };
        let own = observe(&node, &raft);
        has_had_leader |= own.contact_age.is_some();
        let plan = rules.step(&own, Instant::now(), wakeup, random());
        let was_leaderless = std::mem::replace(&mut *context.election.leaderless.lock(), plan.leaderless).is_some();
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
            act_with_timeout(&node, &raft, &own, action).await;
        }
        // Don't keep a stopped instance alive during the pause.
        drop(raft);
        wakeup = tokio::select! {
            biased;
            Some((id, result)) = probes.next() => {
                rules.record_probe(id, result, Instant::now());
                Wakeup::Routine
            }
            () = context.election.connection_broken.notified() => Wakeup::BrokenConnection,
            () = tokio::time::sleep(plan.pause) => Wakeup::Routine,
        };
    }
}

/// Returns what the rules need to know about this node.
pub(crate) fn observe(node: &Inner, raft: &Raft) -> Observation {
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
        may_lead: !node.context.disk_space.is_low(),
    }
}

/// Passes `action` to Raft, and waits for at most a heartbeat interval. Raft may be blocked on the disk, and the rules
/// must keep running so that they can withdraw this node as a candidate.
async fn act_with_timeout(node: &Inner, raft: &Raft, own: &Observation, action: Action) {
    // An error means that Raft has ended, which another task reports.
    _ = tokio::time::timeout(node.context.config.timing.heartbeat, act(raft, own, action)).await;
}

async fn act(raft: &Raft, own: &Observation, action: Action) -> Result<(), Fatal<TypeConfig>> {
    match action {
        Action::Elect => elect(raft, own).await,
        Action::TransferTo(id) => {
            tracing::warn!(transferee = format!("{id:016x}"), "the leader's disk is stalled: transferring leadership");
            raft.trigger().transfer_leader(id).await
        }
    }
}

/// Starts an election, unless this node's vote has changed since the observation.
async fn elect(raft: &Raft, own: &Observation) -> Result<(), Fatal<TypeConfig>> {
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

/// A probe that is ready to be sent.
struct Probe {
    peer: Peer,
    client: NodeClient<Channel>,
    request: wire::ProbeRequest,
}

impl Inner {
    pub(super) fn disk_latency(&self) -> DiskLatency {
        let stats = self.storage.log.store().stats();
        DiskLatency { pending: stats.writing_for.unwrap_or_default(), usual: stats.write_time.unwrap_or_default() }
    }

    /// Probes another member. The rules have their own time limits, so the call needs no short timeout.
    async fn probe(&self, id: u64) -> ProbeResult {
        let Some(Probe { peer, mut client, request }) = self.prepare_probe(id) else { return ProbeResult::Failed };
        let timeout = call_timeout(&self.context.config.timing);
        let asked_at = Instant::now();
        match tokio::time::timeout(timeout, client.probe(request)).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                if let Some(progress) = response.progress {
                    self.context.record_answer(&peer, id, progress, asked_at..Instant::now());
                }
                ProbeResult::Answered(ProbeAnswer::from_wire(response))
            }
            Ok(Err(status)) => {
                self.context.dialer.forget_if_refused(&peer.addr, &status);
                ProbeResult::Failed
            }
            Err(_elapsed) => ProbeResult::Failed,
        }
    }

    /// Returns `None` if Raft isn't running, or the member has no valid address. Probes share the connection of
    /// forwarded writes, so they detect the failures that would affect writes.
    fn prepare_probe(&self, id: u64) -> Option<Probe> {
        let RunningRaft { me, raft } = self.context.running_raft()?;
        let peer = self.context.peer_of(&raft.metrics().borrow_watched(), id)?;
        let client = self.context.dialer.node_client(&peer.addr, Purpose::Requests).ok()?;
        let request = wire::ProbeRequest { header: Some(me.header(id)) };
        Some(Probe { peer, client, request })
    }
}
