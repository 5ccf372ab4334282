//! Membership changes: the leader's answers to joining nodes and operators, decided and carried out by the product's code, and an
//! operator that adds and removes nodes and replaces lost disks.

use crate::entry_codec::FEATURE_MAX;
use crate::membership::admin_changes;
use crate::membership::change_refusal::Refusal;
use crate::membership::change_rules::{Decision, FoundNode, LeaderView, ResolvedChange, decide_change};
use crate::membership::commit::CommitError;
use crate::membership::join_leader;
use crate::membership::join_rules::{JoinChange, JoinStep, JoinView, next_join_step};
use crate::membership::peers::{AskError, JoinAnswer, JoinRequest};
use crate::membership::raft_metrics::{is_changing, is_newly_elected, matched, reachable_ids};
use crate::simulation::executor;
use crate::simulation::hosts;
use crate::simulation::network::call;
use crate::simulation::node::{Node, timing};
use crate::simulation::process;
use crate::simulation::world::World;
use crate::types::current_members;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Pause before a request is repeated.
const PAUSE: Duration = Duration::from_millis(150);
/// Time limit of a membership change.
const CHANGE_LIMIT: Duration = Duration::from_secs(3);
/// Longest wait for all members' answers before one of them is removed.
const ANSWER_WAIT: Duration = Duration::from_millis(300);
/// A member that lacks more entries than this is neither promoted nor made the leader.
const MAX_LAG: u64 = 20;

/// Outcome of an operator's request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Outcome {
    Done,
    UnknownMember,
    Failed,
}

impl Node {
    /// Tries an operator's request once, if this node leads.
    async fn try_change(&self, order: ResolvedChange) -> Outcome {
        let raft = self.raft();
        let answering = self.answering(&order).await;
        let Ok(_one_at_a_time) = self.changing.clone().try_lock_owned() else { return Outcome::Failed };
        let metrics = raft.metrics().borrow_watched().clone();
        if metrics.state != ServerState::Leader {
            return Outcome::Failed;
        }
        let members = current_members(&metrics);
        let mut reachable = reachable_ids(&metrics, timing().election_max);
        reachable.retain(|id| answering.as_ref().is_none_or(|answering| answering.contains(id)));
        let replication = metrics.replication.iter().flatten();
        let matched: BTreeMap<u64, u64> =
            replication.filter_map(|(id, pos)| Some((*id, pos.as_ref()?.index()))).collect();
        let view = LeaderView {
            cluster_id: self.cluster_id,
            leader: self.id,
            members: &members,
            is_changing: is_changing(&metrics),
            reachable: &reachable,
            low_on_space: &[],
            matched: &matched,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            max_lag: MAX_LAG,
            feature_level: FEATURE_MAX,
        };
        let decision = match decide_change(&view, &order) {
            Ok(decision) => decision,
            Err(Refusal::UnknownMember { .. }) => return Outcome::UnknownMember,
            Err(_) => return Outcome::Failed,
        };
        match decision {
            Decision::Unchanged { .. } => Outcome::Done,
            Decision::Busy => Outcome::Failed,
            Decision::TransferLeader(to) => {
                self.world.count("leader transfer before removal", self.id, (to, 0));
                // Another task reports a Raft that has ended.
                let _asked = raft.trigger().transfer_leader(to).await;
                Outcome::Failed
            }
            Decision::Commit(_) if is_newly_elected(&metrics) => Outcome::Failed,
            Decision::Commit(change) => {
                match executor::timeout(CHANGE_LIMIT, admin_changes::execute_change(&raft, &members, &change)).await {
                    Some(Ok(_)) => Outcome::Done,
                    _ => Outcome::Failed,
                }
            }
        }
    }

    /// The nodes that answer now, if the request is to remove one.
    async fn answering(&self, order: &ResolvedChange) -> Option<BTreeSet<u64>> {
        if !matches!(order, ResolvedChange::Remove(_)) {
            return None;
        }
        let ids = self.world.hosts.disks().into_iter().filter(|id| *id != self.id);
        let asked = ids.map(|id| call(&self.world, (self.id, id), ANSWER_WAIT, |target| async move { target.id }));
        let answers = futures::future::join_all(asked).await;
        Some(answers.into_iter().flatten().chain([self.id]).collect())
    }

    /// Answers a node that asks to join or to become a voter.
    pub(super) async fn answer_join(&self, ask: JoinRequest) -> JoinAnswer {
        let busy = |reason: &str| JoinAnswer::Busy { reason: reason.into() };
        let raft = self.raft();
        let metrics = raft.metrics().borrow_watched().clone();
        let members = current_members(&metrics);
        if metrics.state != ServerState::Leader {
            let leader = members.into_iter().find(|member| Some(member.node_id) == metrics.current_leader);
            return JoinAnswer::NotLeader { leader };
        }
        if is_newly_elected(&metrics) {
            return busy("the leader was only just elected");
        }
        let step = next_join_step(
            &JoinView {
                cluster_id: self.cluster_id,
                leader: self.id,
                peer_names: &self.world.hosts.peer_names(self.disk.host),
                members: &members,
                is_changing: is_changing(&metrics),
                reachable: &reachable_ids(&metrics, timing().election_max),
                matched: matched(&metrics, ask.node_id),
                last_log_index: metrics.last_log_index.unwrap_or(0),
                max_lag: MAX_LAG,
            },
            &ask,
        );
        let change = match step {
            JoinStep::OtherCluster => return JoinAnswer::NotLeader { leader: None },
            JoinStep::AlreadyVoter => return JoinAnswer::Voter,
            JoinStep::WaitCatchUp => return JoinAnswer::Learner,
            JoinStep::Refuse(reason) => return JoinAnswer::Refused { reason: reason.to_string() },
            JoinStep::Busy(reason) => return busy(&reason.to_string()),
            JoinStep::Commit(change) => change,
        };
        let event = match change {
            JoinChange::AddLearner { .. } => "learner added",
            JoinChange::Promote { .. } => "learner becomes a voter",
        };
        let Ok(one_at_a_time) = self.changing.clone().try_lock_owned() else {
            return busy("another change is in progress");
        };
        self.world.count(event, self.id, (ask.node_id, 0));
        // Goes on when the asking node stops waiting.
        let (send, receive) = oneshot::channel();
        executor::spawn_in(self.group, async move {
            let changed =
                executor::timeout(CHANGE_LIMIT, join_leader::execute_join_change(raft, change, ask, one_at_a_time))
                    .await;
            let _late = send.send(changed.unwrap_or(Err(CommitError::TimedOut)));
        });
        receive.await.unwrap_or_else(|_| Ok(busy("the node crashed"))).unwrap_or_else(|error| busy(&error.to_string()))
    }
}

/// Finishes membership changes that an earlier leader left halfway, and removes learners whose name belongs to a newer disk.
/// Called on the leader at an interval.
pub(super) async fn clean_up(node: &Node) {
    let Ok(_one_at_a_time) = node.changing.try_lock() else { return };
    let raft = node.raft();
    // What fails now is tried again at the next call.
    let _finished = executor::timeout(CHANGE_LIMIT, join_leader::finish_joint_change(&raft)).await;
    let _removed =
        executor::timeout(CHANGE_LIMIT, join_leader::remove_stale_learners(&raft, timing().election_max)).await;
}

/// Sends an operator's request to the leader until it is done or concerns no member.
async fn change(world: &Arc<World>, order: impl Fn() -> ResolvedChange + Send + Sync) {
    loop {
        if let Some(leader) = world.leader() {
            let (send, receive) = oneshot::channel();
            let order = order();
            executor::spawn_in(leader.group, async move {
                // The operator may have stopped waiting.
                let _late = send.send(leader.try_change(order).await);
            });
            let outcome = executor::timeout(CHANGE_LIMIT * 2, receive).await;
            if let Some(Ok(Outcome::Done | Outcome::UnknownMember)) = outcome {
                return;
            }
        }
        executor::sleep(PAUSE).await;
    }
}

/// True when the members, by the committed log, are exactly the disks of the hosts, and all are voters. A leader's own view would
/// not do: it may have been deposed without knowing it.
fn is_complete(world: &World) -> bool {
    world.checker.lock().unwrap().are_all_voters(&world.hosts.disks())
}

/// Waits until the nodes of all hosts are voters, and no other disk is a member.
pub(super) async fn wait_until_complete(world: &World) {
    while !is_complete(world) {
        executor::sleep(PAUSE).await;
    }
}

fn is_voter(world: &World, id: u64) -> Option<bool> {
    Some(world.checker.lock().unwrap().voters()?.contains(&id))
}

/// Adds a host, and its node either by the peer lists or by the operator's commands.
async fn add_host(world: &Arc<World>, host: u64) {
    let is_listed = executor::random_bool(0.5);
    let id = world.new_disk(host);
    world.hosts.add(host, id, is_listed);
    world.count("a node is added", id, (host, u64::from(is_listed)));
    process::start(world, id);
    if !is_listed {
        add_by_command(world, host, id).await;
    }
    wait_until_complete(world).await;
}

/// Adds and promotes a node whose name the members' peer lists lack.
async fn add_by_command(world: &Arc<World>, host: u64, id: u64) {
    let name = hosts::name(host);
    let add = || {
        let answer = world.process(id).map(|process| process.status()).ok_or(AskError::TimedOut);
        let found = answer.map(|answer| FoundNode { answer, feature_max: FEATURE_MAX });
        ResolvedChange::Add { name: name.clone(), addr: "host:1".into(), found }
    };
    // A deposed leader may take both for done, or know of no such member.
    while is_voter(world, id) != Some(true) {
        change(world, add).await;
        change(world, || ResolvedChange::Promote(name.clone())).await;
        executor::sleep(PAUSE).await;
    }
    world.count("a node is promoted by command", id, (host, 0));
}

async fn remove_host(world: &Arc<World>, id: u64) {
    let host = world.host_of(id);
    // A deposed leader may not know that there ever was such a member.
    while is_voter(world, id) != Some(false) {
        change(world, || ResolvedChange::Remove(hosts::name(host))).await;
        executor::sleep(PAUSE).await;
    }
    world.count("a node is removed", id, (host, 0));
    // The removed node runs on for a while, and must not disturb the others.
    executor::sleep(executor::random_duration(Duration::ZERO, Duration::from_secs(2))).await;
    world.hosts.remove(id);
    process::crash(world, id);
}

/// Stops a node for good before its removal, as a StatefulSet does.
async fn scale_down(world: &Arc<World>, id: u64) {
    world.hosts.remove(id);
    process::crash(world, id);
    while is_voter(world, id) != Some(false) {
        change(world, || ResolvedChange::Remove(format!("{id:016x}"))).await;
        executor::sleep(PAUSE).await;
    }
    world.count("a stopped node is removed", id, (0, 0));
}

/// Replaces the disk of a node by an empty one.
async fn replace_disk(world: &Arc<World>, id: u64) {
    let new = process::lose_disk(world, id);
    executor::sleep(executor::random_duration(Duration::ZERO, Duration::from_secs(1))).await;
    process::start(world, new);
    wait_until_complete(world).await;
    world.count("a lost disk is replaced", new, (id, 0));
}

/// Changes the membership at random until `stopping` is cancelled, and finishes the last change.
pub(super) async fn run(world: Arc<World>, stopping: CancellationToken) {
    wait_until_complete(&world).await;
    loop {
        executor::sleep(executor::random_duration(Duration::from_millis(200), Duration::from_millis(1_500))).await;
        if stopping.is_cancelled() {
            return;
        }
        let ids = world.hosts.disks();
        let chosen = ids[executor::random(|rng| rng.random_range(0..ids.len()))];
        // One disk at a time: a cluster that has lost two of three is for `prefixd recover`.
        let is_complete = is_complete(&world);
        match (executor::random(|rng| rng.random_range(0..3)), world.hosts.unused()) {
            (0, Some(host)) => add_host(&world, host).await,
            (1, _) if ids.len() > 3 && is_complete && chosen.is_multiple_of(2) => scale_down(&world, chosen).await,
            (1, _) if ids.len() > 2 => remove_host(&world, chosen).await,
            (2, _) if ids.len() > 2 && is_complete => replace_disk(&world, chosen).await,
            _ => {}
        }
    }
}
