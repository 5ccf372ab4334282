//! The loop of a node whose disk belongs to no cluster yet. Each *round* asks all peers, calls [`decide`], and carries
//! out the action. Throughout, `seen` is the state of the disk at the start of the round. A [`Promise`] binds a disk to
//! one proposed cluster.
//!
//! Disk writes block the thread for an fsync each, but there are only a few in the life of a disk. The reason for
//! waiting is logged when it changes, and is shown in the node's readiness.

use crate::config::Peer;
use crate::member::MISSING_NODE_ID;
use crate::membership::bootstrap_decision::{Action, Answers, DiskState, NodeIdentity, decide};
use crate::membership::bootstrap_state::{BootstrapState, ChangeOutcome, Disk, DiskFailure};
use crate::membership::peers::{AskError, JoinAnswer, PeerAnswer, PeerState, Peers, PromiseAnswer};
use crate::membership::promise::Promise;
use crate::retry::Backoff;
use futures::future::join_all;
use prefixd_net::environment::{random, with_rng};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Pauses between rounds without progress.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Maximum number of consecutive rounds without a pause, while each round makes progress.
const MAX_IMMEDIATE_ROUNDS: u32 = 8;

/// A disk that belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrapped {
    pub cluster_id: u128,
    pub node_id: u64,
    /// If set, the caller must initialize Raft with these voters, and then call [`BootstrapState::finish_bootstrap`].
    /// Several nodes do so with the same list.
    pub initial_members: Option<Promise>,
    /// True if the node has just joined as a learner, and must call [`Bootstrapper::become_voter`] while Raft runs.
    /// After a restart, [`must_become_voter`](crate::membership::join_member::must_become_voter) decides this.
    pub is_learner: bool,
}

/// The node can't create or join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// [`decide`] has found a problem that an operator must solve.
    #[error("{0}")]
    Stop(String),
    /// The leader refuses this node, and has sent this reason.
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
    #[error(transparent)]
    Disk(#[from] DiskFailure),
}

/// Creates or joins a cluster.
pub struct Bootstrapper<P, D> {
    pub identity: NodeIdentity,
    /// The nodes of `--peers`. May include this node.
    pub peers: Vec<Peer>,
    /// Advertised host:port of this node.
    pub addr: String,
    pub state: Arc<BootstrapState<D>>,
    pub net: P,
    /// Time limit of a call to a peer.
    pub call_timeout: Duration,
    /// What the node is waiting for, if anything.
    pub waiting: watch::Sender<Option<String>>,
}

/// Result of an action.
enum Step {
    Done(Bootstrapped),
    /// A disk has changed, by this action or by a concurrent write: decide again at once.
    Changed,
    /// Nothing has changed: decide again after a pause.
    Idle,
}

impl<P: Peers, D: Disk> Bootstrapper<P, D> {
    /// Waits until the disk belongs to a cluster. Returns at once if it already does. This method is cancel safe.
    pub async fn bootstrap(&self) -> Result<Bootstrapped, BootstrapError> {
        let mut backoff = BACKOFF;
        let mut disk_watch = self.state.watch();
        let mut immediate_rounds = 0;
        loop {
            // The proof in `bootstrap_decision` requires that the disk is read before the peers are asked.
            let seen = disk_watch.borrow_and_update().clone();
            if let Some(failure) = self.state.failure() {
                return Err(failure.into());
            }
            let answers =
                if seen.cluster_id.is_some() { Answers::new() } else { self.ask_all(&self.other_nodes()).await };
            let fresh_cluster_id = with_rng(crate::cluster_id::generate);
            let action = decide(&self.identity, &seen, &answers, fresh_cluster_id);
            match self.act(&seen, action).await? {
                Step::Done(bootstrapped) => {
                    self.waiting.send_replace(None);
                    return Ok(bootstrapped);
                }
                Step::Changed if immediate_rounds < MAX_IMMEDIATE_ROUNDS => {
                    immediate_rounds += 1;
                    backoff.reset();
                }
                Step::Changed | Step::Idle => {
                    immediate_rounds = 0;
                    let pause = backoff.pause(random());
                    let has_disk_changed = tokio::time::timeout(pause, disk_watch.changed()).await.is_ok();
                    if has_disk_changed {
                        backoff.reset();
                    }
                }
            }
        }
    }

    async fn act(&self, seen: &DiskState, action: Action) -> Result<Step, BootstrapError> {
        let node_id = seen.node_id;
        match action {
            Action::Start { cluster_id, initial_members } => {
                Ok(Step::Done(Bootstrapped { cluster_id, node_id, initial_members, is_learner: false }))
            }
            Action::CreateSingle(promise) => {
                if seen.promise.is_none() {
                    tracing::warn!("creating a new cluster with this node as its only founding member: {promise}");
                    // The write is skipped only if the disk has already changed, so it has changed either way.
                    self.state.make_promise(seen, &promise)?;
                    return Ok(Step::Changed);
                }
                let cluster_id = promise.cluster_id();
                let created = Bootstrapped { cluster_id, node_id, initial_members: Some(promise), is_learner: false };
                self.adopt(seen, created)
            }
            Action::Propose { promise, to } => self.propose(seen, &promise, &to).await,
            Action::Adopt { cluster_id, initial_members, voter } => {
                self.adopt(seen, Bootstrapped { cluster_id, node_id, initial_members, is_learner: !voter })
            }
            Action::DropPromise { reason } => {
                tracing::warn!("this node withdraws its promise: {reason}");
                self.state.drop_promise(seen)?;
                Ok(Step::Changed)
            }
            Action::AskJoin { cluster_id, via } => self.ask_to_join(seen, cluster_id, &via).await,
            Action::Wait { reason } => {
                self.set_waiting(&reason);
                Ok(Step::Idle)
            }
            Action::Stop { reason } => {
                self.set_waiting(&reason);
                Err(BootstrapError::Stop(reason))
            }
        }
    }

    /// Stores `promise` on this disk, and then asks the peers named in `to` to store it.
    async fn propose(&self, seen: &DiskState, promise: &Promise, to: &[String]) -> Result<Step, BootstrapError> {
        if seen.promise.is_none() {
            tracing::warn!("all peers are empty: creating a new cluster with them as founding members: {promise}");
            if self.state.make_promise(seen, promise)? == ChangeOutcome::Outdated {
                return Ok(Step::Changed);
            }
        }
        let recipients = self.peers.iter().filter(|peer| to.contains(&peer.name));
        let requests = recipients.map(async |peer| {
            let answer = self.with_timeout(self.net.promise(peer, promise)).await;
            (peer.name.clone(), answer)
        });
        let mut failures = Vec::new();
        for (name, answer) in join_all(requests).await {
            match answer {
                Ok(PromiseAnswer::Promised) => {}
                Ok(PromiseAnswer::Refused { reason, .. }) => failures.push(format!("{name} refuses: {reason}")),
                Err(error) => failures.push(format!("{name}: {error}")),
            }
        }
        if failures.is_empty() {
            return Ok(Step::Changed);
        }
        self.set_waiting(&format!("creating {promise}; not all peers have agreed: {}", failures.join("; ")));
        Ok(Step::Idle)
    }

    /// Sends a join request through the nodes named in `via`, and adopts the cluster if its leader accepts.
    async fn ask_to_join(&self, seen: &DiskState, cluster_id: u128, via: &[String]) -> Result<Step, BootstrapError> {
        let others = self.other_nodes();
        let via = via.iter().filter_map(|name| others.iter().find(|peer| peer.name == *name)).cloned().collect();
        let answer = self.ask_leader(&self.join_request(cluster_id), via).await;
        let reason = match answer {
            Ok(answer @ (JoinAnswer::Learner | JoinAnswer::Voter)) => {
                let is_learner = answer == JoinAnswer::Learner;
                let joined = Bootstrapped { cluster_id, node_id: seen.node_id, initial_members: None, is_learner };
                return self.adopt(seen, joined);
            }
            Ok(JoinAnswer::Refused { reason }) => return Err(self.publish_refusal(reason)),
            Ok(JoinAnswer::NotLeader { .. }) => {
                "its leader is unknown; if its quorum is permanently lost, run `prefixd ctl recover --yes` on a \
                 surviving node"
                    .to_owned()
            }
            Ok(JoinAnswer::Busy { reason }) => reason,
            Err(error) => error.to_string(),
        };
        self.set_waiting(&format!("asking to join cluster {cluster_id:032x}: {reason}"));
        Ok(Step::Idle)
    }

    /// Writes the cluster id to the disk, unless the disk has changed since `seen`.
    fn adopt(&self, seen: &DiskState, bootstrapped: Bootstrapped) -> Result<Step, BootstrapError> {
        let Bootstrapped { cluster_id, node_id, .. } = bootstrapped;
        if self.state.adopt(seen, cluster_id)? == ChangeOutcome::Outdated {
            return Ok(Step::Changed);
        }
        tracing::info!(node_id = %format_args!("{node_id:016x}"), "this node belongs to cluster {cluster_id:032x}");
        Ok(Step::Done(bootstrapped))
    }

    /// Returns the nodes of `--peers`, followed by the other nodes of `--members`, without this node.
    pub(super) fn other_nodes(&self) -> Vec<Peer> {
        let mut nodes = self.peers.clone();
        let is_unlisted = |member: &Peer| self.peers.iter().all(|peer| peer.name != member.name);
        nodes.extend(self.net.wanted_members().into_iter().filter(is_unlisted));
        nodes.retain(|node| node.name != self.identity.name);
        nodes
    }

    /// Asks `nodes` for their state.
    pub(super) async fn ask_all(&self, nodes: &[Peer]) -> Answers {
        let requests = nodes.iter().map(async |peer| {
            let answer = self.with_timeout(self.net.status(peer)).await;
            (peer.name.clone(), answer.and_then(check_ids))
        });
        join_all(requests).await.into_iter().collect()
    }

    /// Limits the time of a call.
    pub(super) async fn with_timeout<T>(&self, call: impl Future<Output = Result<T, AskError>>) -> Result<T, AskError> {
        tokio::time::timeout(self.call_timeout, call).await.unwrap_or(Err(AskError::TimedOut))
    }

    /// Shows the leader's refusal in the node's readiness, and returns it as an error.
    pub(super) fn publish_refusal(&self, reason: String) -> BootstrapError {
        self.set_waiting(&reason);
        BootstrapError::Refused(reason)
    }

    /// Publishes the reason for waiting, and logs it if it is new.
    pub(crate) fn set_waiting(&self, reason: &str) {
        let previous = self.waiting.send_replace(Some(reason.to_owned()));
        if previous.as_deref() != Some(reason) {
            tracing::info!("{reason}");
        }
    }
}

/// Rejects an answer without the id of its disk or of its cluster.
fn check_ids(answer: PeerAnswer) -> Result<PeerAnswer, AskError> {
    // No cluster has the id 0.
    if answer.node_id == MISSING_NODE_ID || matches!(answer.state, PeerState::Member { cluster_id: 0, .. }) {
        return Err(AskError::MissingId);
    }
    Ok(answer)
}

#[cfg(test)]
mod tests;
