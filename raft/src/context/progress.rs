//! Tracks which peers answer, and exchanges *progress* with them in the answers to probes and status polls.
//!
//! Progress consists of a node's latest [`CommitPoint`], its [staleness](super::staleness), and its disk latency. A
//! node is *current* at a moment if it has applied everything that was committed by then.

use crate::context::Context;
use crate::context::staleness::{CommitPoint, UNKNOWN_STALE_MS};
use crate::election::probe::DiskLatency;
use crate::runtime::micros;
use crate::transport::peer_identity::PeerIdentity;
use crate::transport::peer_statuses::POLL_INTERVAL;
use crate::types::log_pos;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use prefixd_proto::node as wire;
use std::time::Duration;
use tokio::time::Instant;

/// The peer that was current most recently.
#[derive(Copy, Clone, Debug)]
pub(crate) struct FreshestPeer {
    current_at: Instant,
    /// Duration of its recent log writes.
    write_time: Duration,
}

impl Context {
    /// Staleness of this node in milliseconds; [`UNKNOWN_STALE_MS`] if it has never been current.
    pub(crate) fn stale_ms(&self) -> u64 {
        self.staleness.millis(Instant::now())
    }

    /// Staleness of the [`FreshestPeer`]; `None` if no peer is known to have been current.
    pub(crate) fn peer_staleness(&self) -> Option<Duration> {
        self.freshest_peer.lock().map(|peer| peer.current_at.elapsed())
    }

    /// Duration of the recent log writes of the [`FreshestPeer`]; `None` if there is none.
    pub(crate) fn peer_write_time(&self) -> Option<Duration> {
        self.freshest_peer.lock().map(|peer| peer.write_time)
    }

    /// Longest expected time between two answers of a reachable member. A leader doesn't probe its followers, so it
    /// receives answers only at the interval of the status polls.
    pub(crate) fn longest_answer_gap(&self) -> Duration {
        self.config.timing.election_max.max(POLL_INTERVAL * 2)
    }

    /// Records that a member has answered a probe or a status poll, and forgets answers that are too old to matter.
    pub(crate) fn record_answer(&self, id: u64, at: Instant) {
        let mut answers = self.answered_at.lock();
        answers.retain(|_, latest| latest.elapsed() <= self.longest_answer_gap());
        let latest = answers.entry(id).or_insert(at);
        *latest = at.max(*latest);
    }

    /// True if a member has answered within `limit`, which is at most [`Context::longest_answer_gap`].
    pub(crate) fn has_answered(&self, id: u64, limit: Duration) -> bool {
        self.answered_at.lock().get(&id).is_some_and(|at| at.elapsed() <= limit)
    }

    /// Names of the peers that answer this node's polls.
    pub(crate) fn answering_peers(&self) -> Vec<String> {
        let mut addrs = self.peer_addrs();
        addrs.retain(|_, addr| self.peer_statuses.recent(addr).is_some());
        addrs.into_keys().collect()
    }

    /// Names of the members that are running, but don't answer this node.
    pub(crate) fn uncallable_members(&self) -> Vec<String> {
        let members = self.member_statuses();
        let mut names = self.running_peers.not_answering(Instant::now());
        names.retain(|name| members.contains_key(name));
        names
    }

    /// Records which peers have recently answered another peer. They are running even if they don't answer this node.
    pub(crate) fn record_running_peers(&self) {
        let addrs = self.peer_addrs();
        let samples: Vec<_> = addrs.values().filter_map(|addr| self.peer_statuses.recent(addr)).collect();
        for (name, addr) in &addrs {
            if samples.iter().any(|sample| sample.status.answering_peers.contains(name)) {
                let contact = self.peer_statuses.contact(addr);
                self.running_peers.record(name, contact, Instant::now());
            }
        }
    }

    /// This node's progress, for its answers to peers.
    pub(crate) fn progress(&self) -> wire::Progress {
        let point = self.commit_point_as_leader().or_else(|| self.staleness.latest());
        let disk = *self.disk_latency.lock();
        wire::Progress {
            commit_index: point.map(|point| point.index),
            commit_age_us: point.map_or(0, |point| micros(point.at.elapsed())),
            stale_ms: self.stale_ms(),
            write_time_us: micros(disk.usual),
            write_pending_us: micros(disk.pending),
        }
    }

    /// Records the progress with which a member answered a call that began at `asked_at`.
    pub(crate) fn record_progress(&self, progress: &wire::Progress, asked_at: Instant) {
        if let Some(index) = progress.commit_index
            && let Some(at) = asked_at.checked_sub(Duration::from_micros(progress.commit_age_us))
        {
            self.staleness.record(CommitPoint { at, index });
            self.staleness.advance(self.state.published.applied_index());
        }
        if progress.stale_ms < UNKNOWN_STALE_MS
            && let Some(current_at) = asked_at.checked_sub(Duration::from_millis(progress.stale_ms))
        {
            let mut freshest = self.freshest_peer.lock();
            if freshest.is_none_or(|peer| peer.current_at < current_at) {
                *freshest =
                    Some(FreshestPeer { current_at, write_time: Duration::from_micros(progress.write_time_us) });
            }
        }
    }

    /// Refreshes what [`Context::progress`] reports: the disk latency, the commit point and the staleness. Must be
    /// called periodically.
    pub(crate) fn update_progress(&self, disk: DiskLatency) {
        *self.disk_latency.lock() = disk;
        let Some(me) = self.identity.get() else { return };
        self.record_status_polls(me);
        self.update_staleness();
    }

    fn record_status_polls(&self, me: &PeerIdentity) {
        for addr in self.peer_addrs().values() {
            let Some(sample) = self.peer_statuses.recent(addr) else { continue };
            if !me.is_in_cluster(&sample.status.cluster_id) {
                continue;
            }
            self.record_answer(sample.status.node_id, sample.received_at);
            if let Some(progress) = sample.status.progress {
                self.record_progress(&progress, sample.asked_at);
            }
        }
    }

    fn update_staleness(&self) {
        let own_point = self.commit_point_as_leader();
        let applied = self.state.published.applied_index();
        if let Some(point) = own_point {
            self.staleness.record(point);
        }
        self.staleness.advance(applied);
        // The only voter of a cluster applies each write before it acknowledges it, so no client can see it stale.
        // If applying falls far behind, however, the measured staleness is reported.
        let keeps_up = Duration::from_millis(self.stale_ms()) < self.config.timing.election_min;
        let leads_alone = own_point.is_some() && self.other_voters().is_some_and(|others| others.is_empty());
        if leads_alone && keeps_up {
            self.staleness.hold_at_zero();
        }
    }

    /// The commit index of this node, with the latest moment at which a quorum confirmed that it leads.
    fn commit_point_as_leader(&self) -> Option<CommitPoint> {
        let raft = self.raft()?;
        let now = Instant::now();
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = log_pos(metrics.cluster_committed.as_ref()?);
        // Until it has committed an entry of its own term, a leader may not know all that is committed.
        if metrics.state != ServerState::Leader || committed.term != metrics.current_term {
            return None;
        }
        let is_only_voter = metrics.membership_config.membership().voter_ids().all(|id| id == metrics.id);
        let age = if is_only_voter { Duration::ZERO } else { metrics.last_quorum_acked.as_ref()?.elapsed() };
        Some(CommitPoint { at: now.checked_sub(age)?, index: committed.index })
    }
}
