//! Network between the hosts, and openraft's calls over it. Messages are lost, delayed, and overtake each other; an answer may be
//! lost although its request arrived. Entries, votes and positions are converted as the node port converts them.

use crate::election::task::{VoteKind, answer_vote};
use crate::entry_codec;
use crate::simulation::SimConfig;
use crate::simulation::disk::StoredSnapshot;
use crate::simulation::executor;
use crate::simulation::node::{Node, timing};
use crate::simulation::process::Process;
use crate::simulation::world::World;
use crate::state::snapshot_codec;
use crate::transport::limits::call_timeout;
use crate::types::{MemberNode, RaftVote, log_id_from_wire, log_id_to_wire, log_pos, vote_from_wire, vote_to_wire};
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{AnyError, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use prefixd_storage::LogPos;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Longest time until the loss of an append with entries is noticed.
const APPEND_LOSS_WAIT: Duration = Duration::from_millis(1_200);
/// Longest time until the loss of a snapshot is noticed.
const SNAPSHOT_LOSS_WAIT: Duration = Duration::from_secs(5);

/// How long a caller waits.
#[derive(Copy, Clone)]
pub(super) struct Limits {
    /// Time limit of a call whose request has arrived.
    pub(super) answer: Duration,
    /// Longest time until the loss of a request is noticed. TCP retransmits it or fails long before a generous limit.
    pub(super) loss: Duration,
}

impl From<Duration> for Limits {
    fn from(limit: Duration) -> Self {
        Self { answer: limit, loss: limit }
    }
}

/// Messages that are held up on their way.
#[derive(Copy, Clone)]
pub(super) struct LateCalls {
    pub(super) probability: f64,
    pub(super) longest: Duration,
}

/// Longest time that a call between members is held up.
const LATEST_RAFT_CALL: Duration = Duration::from_millis(1_500);

/// The delay of one message; `None` if it is lost.
fn delay(world: &World, (from, to): (u64, u64), late: LateCalls) -> Option<Duration> {
    let link = world.link(from, to);
    if link.is_cut || executor::random_bool(world.conditions().loss) {
        world.count("message lost", from, (to, 0));
        return None;
    }
    let delay = executor::random_duration(world.parameters.delay / 4, world.parameters.delay * 2) + link.delay();
    if !executor::random_bool(late.probability) {
        return Some(delay);
    }
    world.count("message held up", from, (to, 0));
    Some(delay + executor::random_duration(Duration::ZERO, late.longest))
}

/// Calls the process that runs on a host when the request arrives. The request may be handled although the caller gets no
/// answer, or has given up. `handle` returns `None` to refuse the connection.
pub(super) async fn call_host<T, F>(
    world: &Arc<World>,
    (from, to): (u64, u64),
    late: LateCalls,
    limits: impl Into<Limits>,
    handle: impl FnOnce(Arc<Process>) -> Option<F> + Send + 'static,
) -> Result<T, String>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let limits: Limits = limits.into();
    let usual = world.parameters.delay * 2 + world.link(from, to).delay();
    if world.link(from, to).drops_calls {
        executor::sleep(limits.loss).await;
        return Err("no answer in time".into());
    }
    let Some(there) = delay(world, (from, to), late) else {
        // The caller notices half of the losses before its time is up.
        executor::sleep(if executor::random_bool(0.5) { usual.min(limits.loss) } else { limits.loss }).await;
        return Err("the message was lost".into());
    };
    let (send, receive) = oneshot::channel();
    let called = world.clone();
    executor::spawn_in(executor::ROOT_GROUP, async move {
        executor::sleep(there).await;
        let Some(process) = called.hosts.disk_of(to).and_then(|id| called.process(id)) else { return };
        let group = process.group;
        let Some(answer) = handle(process) else { return };
        executor::spawn_in(group, async move {
            let answer = answer.await;
            let Some(back) = delay(&called, (to, from), late) else { return };
            // An answer that was sent arrives although its sender crashes.
            executor::spawn_in(executor::ROOT_GROUP, async move {
                executor::sleep(back).await;
                // The caller may have given up.
                let _late = send.send(answer);
            });
        });
    });
    let gives_up_early = there > usual && late.probability < 1.0 && executor::random_bool(0.5);
    match executor::timeout(if gives_up_early { usual.min(limits.answer) } else { limits.answer }, receive).await {
        Some(Ok(answer)) => Ok(answer),
        Some(Err(_)) => Err("the connection was reset".into()),
        None => Err("no answer in time".into()),
    }
}

/// Calls a node that runs as a member. Another disk on the same host, or another cluster, refuses the call.
pub(super) async fn call<T, F>(
    world: &Arc<World>,
    (from, to): (u64, u64),
    limits: impl Into<Limits>,
    handle: impl FnOnce(Arc<Node>) -> F + Send + 'static,
) -> Result<T, String>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let hosts = (world.host_of(from), world.host_of(to));
    let late = LateCalls { probability: world.conditions().late_raft_calls, longest: LATEST_RAFT_CALL };
    let cluster_id = world.disk(from).cluster_id();
    let is_target = move |node: &Arc<Node>| node.id == to && Some(node.cluster_id) == cluster_id;
    call_host(world, hosts, late, limits, move |process| process.node().filter(is_target).map(handle)).await
}

/// Creates openraft's clients.
pub(super) struct SimNetwork {
    pub(super) from: u64,
    pub(super) world: Arc<World>,
}

impl RaftNetworkFactory<SimConfig> for SimNetwork {
    type Network = SimClient;

    async fn new_client(&mut self, target: u64, _node: &MemberNode) -> SimClient {
        SimClient { ends: (self.from, target), world: self.world.clone() }
    }
}

/// openraft's calls from one node to another.
pub(super) struct SimClient {
    ends: (u64, u64),
    world: Arc<World>,
}

fn unreachable(why: impl Into<String>) -> Unreachable<SimConfig> {
    Unreachable::new(&AnyError::error(why.into()))
}

type Answer<T> = Result<T, RPCError<SimConfig>>;

impl SimClient {
    async fn call<T, E, F>(
        &self,
        loss_wait: Duration,
        handle: impl FnOnce(Arc<Node>) -> F + Send + 'static,
    ) -> Result<T, Unreachable<SimConfig>>
    where
        T: Send + 'static,
        E: std::fmt::Display + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let limits = Limits { answer: call_timeout(&timing()), loss: loss_wait };
        let answer = call(&self.world, self.ends, limits, handle).await.map_err(unreachable)?;
        answer.map_err(|error| unreachable(error.to_string()))
    }

    async fn request_vote(
        &self,
        rpc: VoteRequest<SimConfig>,
        loss_wait: Duration,
        kind: VoteKind,
    ) -> Answer<VoteResponse<SimConfig>> {
        let (vote, last) = (vote_to_wire(&rpc.vote), rpc.last_log_id.as_ref().map(log_id_to_wire));
        let term = rpc.vote.leader_id.term;
        let answer = self
            .call(loss_wait, move |target| async move {
                let rpc = VoteRequest::new(vote_from_wire(Some(vote)).unwrap(), log_id_from_wire(last));
                answer_vote(&*target, &target.raft(), rpc, kind).await
            })
            .await?;
        if answer.vote_granted
            && kind != VoteKind::PreVote
            && let Some(process) = self.world.process(self.ends.0)
        {
            process.disk_history.record_vote(self.ends.1, term);
        }
        Ok(answer)
    }
}

impl RaftNetworkV2<SimConfig> for SimClient {
    type SnapshotData = Arc<StoredSnapshot>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<SimConfig>,
        option: RPCOption,
    ) -> Answer<AppendResult<SimConfig>> {
        let loss_wait = if rpc.entries.is_empty() { option.soft_ttl() } else { APPEND_LOSS_WAIT };
        let cluster_id = self.world.disk(self.ends.0).cluster_id().unwrap();
        self.world.checker_of(cluster_id).lock().unwrap().leads(&self.world, rpc.vote.leader_id.term, self.ends.0);
        let vote = vote_to_wire(&rpc.vote);
        let (prev, commit) =
            (rpc.prev_log_id.as_ref().map(log_id_to_wire), rpc.leader_commit.as_ref().map(log_id_to_wire));
        let bodies: Vec<(LogPos, Arc<[u8]>)> = rpc
            .entries
            .iter()
            .map(|entry| Ok((log_pos(&entry.log_id), entry_codec::encode_payload(&entry.payload)?)))
            .collect::<std::io::Result<_>>()
            .map_err(|e| Unreachable::new(&e))?;
        let answer = self
            .call(loss_wait, move |target| async move {
                let entries =
                    bodies.into_iter().map(|(pos, body)| entry_codec::decode_entry(pos, body).unwrap()).collect();
                let rpc = AppendEntriesRequest {
                    vote: vote_from_wire(Some(vote)).unwrap(),
                    prev_log_id: log_id_from_wire(prev),
                    entries,
                    leader_commit: log_id_from_wire(commit),
                };
                target.raft().append_entries(rpc).await
            })
            .await?;
        // The messages between nodes have no hints.
        Ok(answer.map_err(|error| match error {
            AppendError::Conflict { log_id, .. } => AppendError::Conflict { log_id, hint: None },
            higher_vote => higher_vote,
        }))
    }

    async fn vote(&mut self, rpc: VoteRequest<SimConfig>, option: RPCOption) -> Answer<VoteResponse<SimConfig>> {
        let kind = if rpc.leadership_transfer_from.is_some() { VoteKind::Transfer } else { VoteKind::Vote };
        self.request_vote(rpc, option.soft_ttl(), kind).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<SimConfig>, option: RPCOption) -> Answer<VoteResponse<SimConfig>> {
        self.request_vote(rpc, option.soft_ttl(), VoteKind::PreVote).await
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: SnapshotOf<SimConfig, Arc<StoredSnapshot>>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<SimConfig>, StreamingError<SimConfig>> {
        let snapshot = snapshot.snapshot;
        self.world.count("snapshot sent", self.ends.0, (self.ends.1, snapshot.last()));
        let sent = self.call(SNAPSHOT_LOSS_WAIT, move |target| async move {
            let _one_at_a_time = target.receiving.lock().await;
            executor::sleep(executor::random_duration(Duration::ZERO, Duration::from_millis(300))).await;
            receive(&target, &vote, &snapshot).await
        });
        let sent = std::pin::pin!(sent);
        let cancel = std::pin::pin!(cancel);
        match futures::future::select(sent, cancel).await {
            futures::future::Either::Left((answer, _)) => Ok(answer?),
            futures::future::Either::Right((closed, _)) => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<SimConfig>,
        option: RPCOption,
    ) -> Answer<TransferLeaderResponse<SimConfig>> {
        let answer = self
            .call(option.soft_ttl(), move |target| async move { target.raft().handle_transfer_leader(rpc).await })
            .await?;
        Ok(answer)
    }
}

/// Receives a snapshot as the node port does: stores it before Raft decides about it.
async fn receive(
    target: &Node,
    vote: &RaftVote,
    received: &StoredSnapshot,
) -> Result<SnapshotResponse<SimConfig>, String> {
    assert_eq!(received.manifest.cluster_id, target.cluster_id);
    snapshot_codec::verify_digest(received.records(), received.manifest.digest).map_err(|e| e.to_string())?;
    let own = Arc::new(StoredSnapshot { manifest: received.manifest.clone(), records: received.records.clone() });
    target.disk.save_snapshot(&target.world, own.clone()).await.map_err(|e| e.to_string())?;
    let meta = snapshot_codec::meta(&own.manifest).map_err(|e| e.to_string())?;
    let snapshot = openraft::Snapshot { meta, snapshot: own };
    target.raft().install_full_snapshot(*vote, snapshot).await.map_err(|e| e.to_string())
}
