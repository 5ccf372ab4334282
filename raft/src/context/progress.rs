//! Exchanges *progress* with the [peers](crate::transport::peer_table) in the answers to probes and status polls.
//!
//! Progress consists of a node's latest [`CommitPoint`], its [staleness](super::staleness), and its disk latency. A
//! node is *current* at a moment if it has applied everything that was committed by then.

use crate::config::Peer;
use crate::context::Context;
use crate::context::staleness::{CommitPoint, UNKNOWN_STALE_MS};
use crate::election::probe::DiskLatency;
use crate::runtime::micros;
use crate::transport::peer_table::{Contact, PeerSample};
use crate::types::log_pos;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use prefixd_proto::node as wire;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

impl Context {
    /// Staleness of this node in milliseconds; [`UNKNOWN_STALE_MS`] if it has never been current.
    pub(crate) fn stale_ms(&self) -> u64 {
        self.staleness.millis(Instant::now())
    }

    /// Staleness of the least stale peer; `None` if no peer is known to have been current.
    pub(crate) fn peer_staleness(&self) -> Option<Duration> {
        Some(self.peers.freshest()?.current_at?.elapsed())
    }

    /// The recent statuses of the peers.
    fn peer_samples(&self) -> BTreeMap<Peer, PeerSample> {
        let mut samples = BTreeMap::new();
        for peer in self.polled_peers() {
            if let Some(sample) = self.peers.recent(&peer) {
                samples.insert(peer, sample);
            }
        }
        samples
    }

    /// The recent statuses of the peers that belong to this node's cluster.
    pub(crate) fn cluster_samples(&self) -> BTreeMap<Peer, PeerSample> {
        let mut samples = self.peer_samples();
        samples.retain(|_, sample| self.identity.get().is_some_and(|me| me.is_in_cluster(&sample.status.cluster_id)));
        samples
    }

    /// Names of the peers that answer this node's polls.
    pub(crate) fn answering_peers(&self) -> Vec<String> {
        self.peer_samples().into_keys().map(|peer| peer.name).collect()
    }

    /// Names of the members that are running, but don't answer this node.
    pub(crate) fn uncallable_members(&self) -> Vec<String> {
        let members = self.member_statuses();
        let mut peers = self.polled_peers();
        peers.retain(|peer| members.contains_key(&peer.name) && self.peers.is_link_cut(peer));
        peers.into_iter().map(|peer| peer.name).collect()
    }

    /// Records which peers have recently answered another peer. They are running even if they don't answer this node.
    pub(crate) fn record_running_peers(&self) {
        let samples = self.peer_samples();
        for peer in self.polled_peers() {
            if samples.values().any(|sample| sample.status.answering_peers.contains(&peer.name)) {
                self.peers.record_running(&peer);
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

    /// Records the progress with which a node of this cluster answered a poll or a probe that lasted for `call`.
    pub(crate) fn record_answer(&self, peer: &Peer, node_id: u64, progress: wire::Progress, call: Range<Instant>) {
        if let Some(index) = progress.commit_index
            && let Some(at) = call.start.checked_sub(Duration::from_micros(progress.commit_age_us))
        {
            self.staleness.record(CommitPoint { at, index });
            self.staleness.advance(self.state.published.applied_index());
        }
        let was_current = progress.stale_ms < UNKNOWN_STALE_MS;
        let current_at = call.start.checked_sub(Duration::from_millis(progress.stale_ms)).filter(|_| was_current);
        let write_time = Duration::from_micros(progress.write_time_us);
        self.peers.record_answer(peer, Contact { node_id, received_at: call.end, current_at, write_time });
    }

    /// Refreshes what [`Context::progress`] reports: the disk latency, the commit point and the staleness. Must be
    /// called periodically.
    pub(crate) fn update_progress(&self, disk: DiskLatency) {
        *self.disk_latency.lock() = disk;
        for (peer, PeerSample { status, asked_at, received_at }) in self.cluster_samples() {
            if let Some(progress) = status.progress {
                self.record_answer(&peer, status.node_id, progress, asked_at..received_at);
            }
        }
        self.update_staleness();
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::ContextParts;
    use crate::disk_space::DiskSpace;
    use crate::state::apply_thread::{AppliedState, ApplyHandle};
    use std::path::Path;
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn staleness_includes_the_call_the_age_of_its_answer_and_unapplied_entries() {
        let config = crate::test_nodes::config(Path::new("unused"));
        let state = ApplyHandle::start(AppliedState::empty(7), &config.limits, |_| {}).unwrap();
        let (disk_space, fatal_error) = (Arc::new(DiskSpace::new()), Arc::default());
        let context =
            Context::new(ContextParts { config, advertise_addr: "n0:1".into(), state, disk_space, fatal_error });
        let peer = Peer { name: "n1".into(), addr: "n1:1".into() };
        let asked_at = Instant::now();
        tokio::time::advance(Duration::from_secs(3)).await;
        let now = Instant::now();
        let applied = wire::Progress { commit_index: Some(0), commit_age_us: 2_000_000, ..Default::default() };
        context.record_answer(&peer, 1, applied, asked_at..now);
        assert_eq!((context.stale_ms(), context.progress().commit_age_us), (5_000, 5_000_000));

        context.record_answer(&peer, 1, wire::Progress { commit_index: Some(1), ..Default::default() }, now..now);
        assert_eq!(context.stale_ms(), 5_000);
        context.update_staleness();
        assert_eq!(context.progress().stale_ms, 5_000);
    }
}
