//! State that the components of a node share: its configuration, the running Raft instance, the connections to peers,
//! the applied state, and the signals with which a node stops.

pub(crate) mod fatal_error;
mod progress;
pub(crate) mod staleness;
pub(crate) mod untrusted_disk;

use crate::config::{NodeConfig, Peer};
use crate::consensus::instance::{Raft, RaftInstance, RunningRaft};
use crate::context::fatal_error::FatalError;
use crate::context::staleness::Staleness;
use crate::context::untrusted_disk::UntrustedDisk;
use crate::disk_space::DiskSpace;
use crate::election::ElectionState;
use crate::election::probe::DiskLatency;
use crate::member::Member;
use crate::state::apply_thread::ApplyHandle;
use crate::transport::channels::Dialer;
use crate::transport::disk_history::DiskHistory;
use crate::transport::peer_identity::PeerIdentity;
use crate::transport::peer_table::PeerTable;
use crate::types::{TypeConfig, current_members};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};
use parking_lot::Mutex;
use prefixd_net::environment::random;
use prefixd_net::failures::Failures;
use prefixd_proto::node::PeerStatusResponse;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{SetOnce, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Number of election timeouts without contact after which the leader is considered unreachable.
const MAX_SILENT_ELECTION_TIMEOUTS: u32 = 2;

/// State that the components of a node share.
pub(crate) struct Context {
    pub(crate) config: NodeConfig,
    /// host:port that this node announces to its peers.
    pub(crate) advertise_addr: String,
    pub(crate) dialer: Arc<Dialer>,
    pub(crate) peers: PeerTable,
    pub(crate) disk_history: Arc<DiskHistory>,
    /// Random id that distinguishes this run of the node from all others, even those on a copy of its disk.
    pub(crate) start_id: u64,
    /// Handle to the thread that applies the log to the index.
    pub(crate) state: ApplyHandle,
    pub(crate) raft: RaftInstance,
    pub(crate) election: ElectionState,
    /// Identity of this node in its cluster, once it belongs to one.
    pub(crate) identity: OnceLock<Arc<PeerIdentity>>,
    pub(crate) disk_space: Arc<DiskSpace>,
    /// The results of the background work of the whole process.
    pub(crate) failures: Failures,
    /// Set by [`Context::stop_using_disk`].
    pub(crate) untrusted_disk: SetOnce<UntrustedDisk>,
    /// Current value of [`NodeConfig::members`].
    pub(crate) wanted_members: Mutex<Vec<Peer>>,
    /// What the node is waiting for before it can start Raft, if anything.
    pub(crate) waiting: watch::Sender<Option<String>>,
    /// Why the node isn't ready, or `None` if it is. Kept up to date by [`crate::health::readiness`].
    pub(crate) unready_reason: watch::Sender<Option<String>>,
    leader_contact: Mutex<LeaderContact>,
    staleness: Staleness,
    /// Latency of the log at the last [`Context::update_progress`].
    disk_latency: Mutex<DiskLatency>,
    /// Cancelled when the node begins to stop.
    pub(crate) stopping: CancellationToken,
    /// Cancelled when Raft has stopped; the node port then closes.
    pub(crate) stopped: CancellationToken,
    /// The first fatal error. See [`crate::Node::failed`].
    pub(crate) fatal_error: Arc<SetOnce<FatalError>>,
    /// The first [`FatalError::TaskPanicked`], even if it follows another fatal error.
    pub(crate) task_panic: SetOnce<FatalError>,
}

/// Last contact with a leader.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct LeaderContact {
    /// Id of the last known leader, which may be this node.
    pub(crate) id: Option<u64>,
    pub(crate) at: Option<Instant>,
    /// Highest commit index that a leader has sent.
    pub(crate) commit: Option<u64>,
}

/// The arguments of [`Context::new`].
pub(crate) struct ContextParts {
    pub(crate) config: NodeConfig,
    pub(crate) advertise_addr: String,
    pub(crate) state: ApplyHandle,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) fatal_error: Arc<SetOnce<FatalError>>,
}

impl Context {
    pub(crate) fn new(parts: ContextParts) -> Self {
        let ContextParts { config, advertise_addr, state, disk_space, fatal_error } = parts;
        let dialer = Arc::new(Dialer::new(&config.peers, config.tls.as_ref().map(|tls| tls.client.clone())));
        Self {
            advertise_addr,
            peers: PeerTable::new(dialer.clone(), config.node_name.clone(), config.timing.clone()),
            dialer,
            disk_history: Arc::default(),
            // In messages, 0 can't be told from an unset field.
            start_id: random::<u64>().max(1),
            state,
            raft: RaftInstance::default(),
            election: ElectionState::default(),
            identity: OnceLock::new(),
            disk_space,
            failures: Failures::default(),
            untrusted_disk: SetOnce::new(),
            wanted_members: Mutex::new(config.members.clone()),
            waiting: watch::Sender::new(Some("starting".into())),
            unready_reason: watch::Sender::new(Some("starting".into())),
            leader_contact: Mutex::default(),
            staleness: Staleness::new(Instant::now()),
            disk_latency: Mutex::default(),
            stopping: CancellationToken::new(),
            stopped: CancellationToken::new(),
            fatal_error,
            task_panic: SetOnce::new(),
            config,
        }
    }

    /// The running Raft instance and this node's identity in it.
    pub(crate) fn running_raft(&self) -> Option<RunningRaft> {
        self.raft.current()
    }

    /// openraft's handle; `None` while Raft is not running.
    pub(crate) fn raft(&self) -> Option<Raft> {
        self.running_raft().map(|running| running.raft)
    }

    /// This node's identity; `None` while Raft is not running, even if the node belongs to a cluster.
    pub(crate) fn raft_identity(&self) -> Option<Arc<PeerIdentity>> {
        self.running_raft().map(|running| running.me)
    }

    /// Why there is no Raft instance.
    pub(crate) fn no_raft_reason(&self) -> String {
        // Raft starts only once the node has joined a cluster. Until then, blame the disk only if it failed for good.
        let has_joined = self.identity.get().is_some();
        let may_be_due_to_disk = has_joined || self.disk_space.has_failed();
        if may_be_due_to_disk && let Some(problem) = self.disk_space.problem() {
            return problem;
        }
        let reason = self.disk_space.fullness().or_else(|| self.unready_reason()).unwrap_or_default();
        format!("this node belongs to no cluster yet: {reason}")
    }

    /// A copy of openraft's metrics, while Raft is running.
    pub(crate) fn metrics(&self) -> Option<RaftMetrics<TypeConfig>> {
        self.raft().map(|raft| raft.metrics().borrow_watched().clone())
    }

    /// True if the node is configured as standalone, and no other node has joined it.
    pub(crate) fn is_standalone(&self) -> bool {
        self.config.standalone && self.state.published.summary().membership.nodes().count() <= 1
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft().is_some_and(|raft| raft.metrics().borrow_watched().state == ServerState::Leader)
    }

    /// The current term; `None` while Raft is not running.
    pub(crate) fn term(&self) -> Option<u64> {
        self.raft().map(|raft| raft.metrics().borrow_watched().current_term)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.unready_reason.borrow().is_none()
    }

    /// Why the node isn't ready; `None` if it is ready.
    pub(crate) fn unready_reason(&self) -> Option<String> {
        self.unready_reason.borrow().clone()
    }

    /// Reports a fatal error to the owner of the node, who waits on [`crate::Node::failed`]. Only the first
    /// error and the first panic are kept. Does nothing if the node is stopping.
    pub(crate) fn fail(&self, why: FatalError) {
        if self.stopping.is_cancelled() {
            return;
        }
        if matches!(why, FatalError::TaskPanicked(_)) {
            _ = self.task_panic.set(why.clone());
        }
        if self.fatal_error.initialized() {
            return;
        }
        tracing::error!(why = why.to_string(), "fatal error, this node can't continue to replicate");
        _ = self.fatal_error.set(why);
    }

    /// Records a message from a leader, and the commit index in it.
    pub(crate) fn record_leader_contact(&self, commit: Option<u64>) {
        let mut contact = self.leader_contact.lock();
        contact.at = Some(Instant::now());
        contact.commit = contact.commit.max(commit);
    }

    pub(crate) fn leader_contact(&self) -> LeaderContact {
        *self.leader_contact.lock()
    }

    /// Time since the last message from a leader. On the leader itself, it is the time since a quorum last answered.
    /// Before any such contact, it is the node's uptime.
    pub(crate) fn leader_silence(&self) -> Duration {
        let since_start = Duration::from_micros(self.state.published.mono_us());
        let Some(raft) = self.raft() else { return since_start };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state == ServerState::Leader {
            let is_only_voter = metrics.membership_config.membership().voter_ids().count() == 1;
            if is_only_voter {
                return Duration::ZERO;
            }
            return metrics.last_quorum_acked.map_or(since_start, |at| at.elapsed());
        }
        self.leader_contact().at.map_or(since_start, |at| at.elapsed())
    }

    /// The leader, if this node had contact with it recently. On the leader itself: if a quorum answered recently.
    pub(crate) fn reachable_leader(&self) -> Option<u64> {
        let raft = self.raft()?;
        let leader = raft.metrics().borrow_watched().current_leader;
        // openraft goes on naming a leader that is gone, and a leader without a quorum names itself.
        let max_silence = self.config.timing.election_max * MAX_SILENT_ELECTION_TIMEOUTS;
        leader.filter(|_| self.leader_silence() <= max_silence)
    }

    /// Records the id of the leader. Returns true if it differs from the last known one.
    pub(crate) fn record_leader(&self, id: u64) -> bool {
        self.leader_contact.lock().id.replace(id) != Some(id)
    }

    /// Name and address of a member.
    pub(crate) fn peer_of(&self, metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<Peer> {
        let node = metrics.membership_config.membership().get_node(&id)?;
        Some(self.dialer.peer(&node.name, &node.addr))
    }

    /// Address of a member's node port.
    pub(crate) fn addr_of(&self, metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<String> {
        Some(self.peer_of(metrics, id)?.addr)
    }

    /// Ids of the nodes whose disks are known to accept no writes, including this node.
    pub(crate) fn ids_without_space(&self) -> Vec<u64> {
        let mut ids = self.peers.ids_without_space();
        if self.disk_space.problem().is_some() {
            ids.extend(self.identity.get().map(|me| me.node_id));
        }
        ids
    }

    /// All voters except this node, by id; `None` while Raft is not running.
    pub(crate) fn other_voters(&self) -> Option<BTreeMap<u64, Peer>> {
        let metrics = self.metrics()?;
        let others = metrics.membership_config.membership().voter_ids().filter(|id| *id != metrics.id);
        // openraft keeps a node for each voter, so none is left out.
        Some(others.filter_map(|id| Some((id, self.peer_of(&metrics, id)?))).collect())
    }

    /// The recent status of each other member, by name. It is `None` if the member doesn't answer, or if another disk
    /// answers at its address.
    pub(crate) fn member_statuses(&self) -> BTreeMap<String, Option<Arc<PeerStatusResponse>>> {
        let mut statuses = BTreeMap::new();
        let (Some(me), Some(metrics)) = (self.identity.get(), self.metrics()) else { return statuses };
        for member in current_members(&metrics).into_iter().filter(|member| member.name != self.config.node_name) {
            let peer = self.dialer.peer(&member.name, &member.addr);
            let status = self.peers.recent(&peer).map(|sample| sample.status);
            let status =
                status.filter(|status| status.node_id == member.node_id && me.is_in_cluster(&status.cluster_id));
            // While a new disk replaces a lost one, two members have the same name.
            if status.is_some() || !statuses.contains_key(&member.name) {
                statuses.insert(member.name, status);
            }
        }
        statuses
    }

    /// Like [`Context::known_nodes`], for the current members and without this node. The settings may name nodes that
    /// aren't members, so use [`Context::member_statuses`] to count or compare nodes.
    pub(crate) fn polled_peers(&self) -> Vec<Peer> {
        let mut peers = self.known_nodes(&self.members());
        peers.retain(|peer| peer.name != self.config.node_name);
        peers
    }

    /// The nodes in `--members`, `members` and `--peers`, sorted by name. The addresses of later lists take precedence.
    pub(crate) fn known_nodes(&self, members: &[Member]) -> Vec<Peer> {
        let entry = |peer: &Peer| (peer.name.clone(), peer.addr.clone());
        let mut addrs: BTreeMap<String, String> = self.wanted_members.lock().iter().map(entry).collect();
        for member in members {
            addrs.insert(member.name.clone(), self.dialer.addr(&member.name, &member.addr));
        }
        addrs.extend(self.config.peers.iter().map(entry));
        addrs.retain(|_, addr| !addr.is_empty());
        addrs.into_iter().map(|(name, addr)| Peer { name, addr }).collect()
    }

    /// The members of the cluster; empty while Raft is not running.
    pub(crate) fn members(&self) -> Vec<Member> {
        self.metrics().map(|metrics| current_members(&metrics)).unwrap_or_default()
    }
}
