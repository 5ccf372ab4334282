//! Status of this node, for operators and metrics and for its peers.

use crate::context::staleness::UNKNOWN_STALE_MS;
use crate::health::audit;
use crate::health::capacity::capacity;
use crate::health::quorum_margin::quorum_margin;
use crate::health::state::Health;
use crate::member::MISSING_NODE_ID;
use crate::membership::member_list::list_members;
use crate::membership::peer_calls::promise_to_wire;
use crate::membership::promise::Promise;
use crate::membership::raft_metrics::{announced_members, reachable_ids};
use crate::node_status::{NodeStatus, Role};
use crate::runtime::{micros, resident_bytes, wall_us};
use crate::transport::disk_history::DiskState;
use crate::types::{TypeConfig, member_to_wire, pos_to_wire};
use openraft::{RaftMetrics, ServerState};
use prefixd_proto::node as wire;
use prefixd_storage::Vote;
use std::num::NonZeroU64;
use std::sync::atomic::Ordering;

impl Health {
    /// Answers the status request of a peer, and checks that the peer's disk isn't an outdated copy.
    pub(crate) fn peer_status(&self, request: &wire::PeerStatusRequest) -> wire::PeerStatusResponse {
        let context = &self.context;
        let own_disk = self.membership.bootstrap_state.state();
        // The caller's disk is checked even before Raft runs here, because all nodes may start at the same time.
        let is_same_cluster = own_disk.cluster_id.is_some_and(|id| request.cluster_id.as_ref() == id.to_be_bytes());
        let caller_disk = request.disk.as_ref().filter(|_| is_same_cluster).map(DiskState::from_wire);
        let disk_rejection = caller_disk.and_then(|state| context.disk_history.check(&state).err());
        let metrics = context.metrics();
        let summary = context.state.published.summary();
        let mut peer_names: Vec<String> = context.config.peers.iter().map(|peer| peer.name.clone()).collect();
        peer_names.sort();
        let members = known_members(metrics.as_ref(), own_disk.promise.as_ref());
        let log = self.storage.log.store().state();
        let Leadership { term, leader } =
            metrics.as_ref().map(|metrics| saved_leadership(metrics, log.vote)).unwrap_or_default();
        let outcomes = self.outcomes.lock().clone();
        let uncommitted_for = outcomes.uncommitted_for().unwrap_or_default();
        let mut status = wire::PeerStatusResponse {
            has_untrusted_disk: context.untrusted_disk.initialized(),
            node_name: context.config.node_name.clone(),
            node_id: own_disk.node_id,
            cluster_id: own_disk.cluster_id.map(|id| id.to_be_bytes().to_vec()).unwrap_or_default().into(),
            promise: own_disk.promise.as_ref().map(promise_to_wire),
            peer_names,
            wall_us: wall_us(),
            members,
            leader,
            term,
            last_log_index: log.last.map(|pos| pos.index),
            committed_index: log.committed.map(|pos| pos.index),
            applied_index: summary.applied.map(|pos| pos.index),
            feature_level: summary.meta.feature_level,
            feature_max: context.config.feature_max,
            release: env!("CARGO_PKG_VERSION").into(),
            incarnation: self.storage.incarnation.load(Ordering::Relaxed),
            cluster_time_us: context.state.published.now_us(),
            ready: context.is_ready(),
            // A full or failed disk counts as low, because it accepts no entries either.
            low_disk_space: context.disk_space.problem().is_some(),
            start_id: context.start_id,
            has_leader: context.reachable_leader().is_some(),
            disk_rejection: disk_rejection.map(|error| error.to_string()).unwrap_or_default(),
            disk_records: context.disk_history.to_wire(),
            resident_bytes: resident_bytes().unwrap_or(0),
            max_index_bytes: context.config.meta.max_bytes,
            progress: Some(context.progress()),
            cannot_call: context.uncallable_members(),
            answering_peers: context.answering_peers(),
            uncommitted_ms: u64::try_from(uncommitted_for.as_millis()).unwrap_or(u64::MAX),
            calls: outcomes.calls,
            audits: context.state.published.audits.lock().clone(),
            // Unlike `last_log_index`, this includes entries that are only in a snapshot.
            last: pos_to_wire(log.last.max(summary.applied)),
        };
        if status.has_untrusted_disk {
            // The peers must count this disk as lost.
            status.node_id = MISSING_NODE_ID;
            status.cluster_id.clear();
        }
        status
    }

    /// Describes why the disk takes no writes now: it is low on space, has failed, or is stalled.
    pub(crate) fn disk_problem(&self) -> Option<String> {
        if let Some(problem) = self.context.disk_space.problem() {
            return Some(problem);
        }
        let writing_for = self.storage.log.store().stats().writing_for?;
        let is_stalled = writing_for > self.context.config.timing.election_min;
        let seconds = writing_for.as_secs_f64();
        is_stalled.then(|| format!("the disk is stalled: a write of the log has taken {seconds:.1} s so far"))
    }

    /// Status for operators and metrics.
    pub(crate) fn status(&self) -> NodeStatus {
        let Self { context, storage, .. } = self;
        let published = &context.state.published;
        let own_disk = self.membership.bootstrap_state.state();
        // Read in this order, so that purged <= snapshot <= applied <= committed.
        let purged_index = storage.purged_index();
        let snapshot_index = storage.snapshot_index();
        let summary = published.summary();
        let load = *published.load.lock();
        let metrics = context.metrics();
        let log = storage.log.store().state();
        let unready_reason = context.unready_reason();
        let wall_us = wall_us();
        let stale_ms = context.stale_ms();
        // Until the node has caught up, its clock continues from the last entry of its log, or from 0.
        let knows_cluster_time = stale_ms < UNKNOWN_STALE_MS && summary.meta_was_set;
        let cluster_time_us = knows_cluster_time.then(|| published.now_us());
        let now_us = cluster_time_us.unwrap_or(wall_us);
        // This node's flags apply until a leader has logged the settings of the cluster.
        let configured_meta = &context.config.meta;
        let meta = if summary.meta_was_set { &summary.meta } else { configured_meta };
        let snapshot = storage.snapshots.latest();
        let snapshot_taken_at_us = snapshot.as_ref().map(|generation| generation.manifest().time_us);
        let max_entries = capacity(meta, NonZeroU64::new(configured_meta.max_entries), &published.view.load().status());
        let mut status = NodeStatus {
            node_name: context.config.node_name.clone(),
            node_id: own_disk.node_id,
            incarnation: storage.incarnation.load(Ordering::Relaxed),
            start_id: context.start_id,
            cluster_id: own_disk.cluster_id,
            leader_changes: self.leader_changes.load(Ordering::Relaxed),
            last_log_index: log.last.map_or(0, |pos| pos.index),
            committed_index: log.committed.map_or(0, |pos| pos.index),
            applied_index: summary.applied.map_or(0, |pos| pos.index),
            snapshot_index,
            purged_index,
            snapshot_bytes: snapshot.as_ref().map_or(0, |generation| generation.disk_bytes()),
            max_entries: max_entries.map(NonZeroU64::get),
            snapshot_age_seconds: snapshot_taken_at_us.map(|at_us| now_us.saturating_sub(at_us) / 1_000_000),
            digest: summary.digest,
            cluster_time_us,
            wall_us,
            stale_ms,
            ready: unready_reason.is_none(),
            problem: unready_reason.or_else(|| self.disk_problem()).or_else(|| self.context.disk_space.fullness()),
            feature_level: summary.meta.feature_level,
            queue_bytes: self.write.pending_bytes() as u64,
            sweeps: summary.sweeps,
            has_diverged: audit::has_diverged(context),
            duplicate_batches: summary.duplicate_batches,
            refused_updates: summary.refused_updates,
            stale_reports: summary.stale_reports,
            apply_entries_us: load.entries_us,
            apply_other_us: load.other_us,
            ..self.disk_status()
        };
        if let Some(metrics) = metrics {
            self.add_raft_status(&mut status, &metrics, log.vote);
        }
        // A reopened log may have lost its commit index, but the reported index must not decrease.
        let highest = storage.highest_committed.fetch_max(status.committed_index, Ordering::Relaxed);
        status.committed_index = status.committed_index.max(highest).max(status.applied_index);
        status
    }

    /// Returns a status that has only the condition and the counters of the disk.
    fn disk_status(&self) -> NodeStatus {
        let Self { context, storage, .. } = self;
        let log_stats = storage.log.store().stats();
        NodeStatus {
            log_bytes: log_stats.disk_bytes,
            log_write_pending_us: log_stats.writing_for.map(micros),
            process_stalls: self.process_stalls.load(Ordering::Relaxed),
            log_growth: storage.log_growth.get(),
            disk_free_bytes: context.disk_space.free_bytes().unwrap_or(0),
            disk_reserve_bytes: context.disk_space.reserve_bytes(),
            disk_condition: context.disk_space.condition(),
            log_reopenings: context.disk_space.recovered_failures(),
            snapshots_set_aside: storage.snapshots_set_aside,
            ..NodeStatus::default()
        }
    }

    /// Adds what only a running Raft instance knows.
    fn add_raft_status(&self, status: &mut NodeStatus, metrics: &RaftMetrics<TypeConfig>, saved_vote: Option<Vote>) {
        let Leadership { term, leader } = saved_leadership(metrics, saved_vote);
        status.term = term;
        status.role = role(metrics.state);
        status.leader = leader.filter(|id| Some(*id) == self.context.reachable_leader());
        status.members = list_members(metrics, &self.context.dialer);
        status.quorum_margin = self.quorum_margin(metrics);
        if let Some(committed) = &metrics.local_committed {
            status.committed_index = status.committed_index.max(committed.index());
        }
    }

    /// Number of voters that can be lost before writes stop, if this node leads. A voter whose disk is low on space
    /// counts as lost.
    fn quorum_margin(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<i64> {
        if metrics.state != ServerState::Leader {
            return None;
        }
        let reachable = reachable_ids(metrics, self.context.config.timing.election_max);
        let without_space = self.context.ids_without_space();
        let accepts_entries = |id| reachable.contains(&id) && !without_space.contains(&id);
        quorum_margin(metrics.membership_config.membership().get_joint_config(), accepts_entries)
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Leadership {
    term: u64,
    leader: Option<u64>,
}

/// Latest term that is on the disk, and its leader if it is known. openraft also reports a term whose vote it failed
/// to save. That term is lost when the log is opened again, so the node's term would seem to decrease.
fn saved_leadership(metrics: &RaftMetrics<TypeConfig>, saved: Option<Vote>) -> Leadership {
    let saved_term = saved.map_or(0, |vote| vote.term);
    if metrics.current_term > saved_term {
        return Leadership { term: saved_term, leader: None };
    }
    Leadership { term: metrics.current_term, leader: metrics.current_leader }
}

/// The members to list for peers. Until the log has a membership, these are the founders in this node's promise.
fn known_members(metrics: Option<&RaftMetrics<TypeConfig>>, promise: Option<&Promise>) -> Vec<wire::Member> {
    match (metrics, promise) {
        (Some(metrics), _) if has_members(metrics) => announced_members(metrics),
        (_, Some(promise)) => promise.as_members().iter().map(member_to_wire).collect(),
        (_, None) => Vec::new(),
    }
}

fn has_members(metrics: &RaftMetrics<TypeConfig>) -> bool {
    metrics.membership_config.membership().nodes().next().is_some()
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Unassigned,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_and_its_leader_are_shown_once_the_vote_is_saved() {
        let mut metrics = RaftMetrics::new_initial(1);
        metrics.current_term = 3;
        metrics.current_leader = Some(7);
        let current = Leadership { term: 3, leader: Some(7) };
        let vote = |term| Some(Vote { term, voted_for: Some(7), committed: true });
        assert_eq!(saved_leadership(&metrics, None), Leadership { term: 0, leader: None });
        assert_eq!(saved_leadership(&metrics, vote(2)), Leadership { term: 2, leader: None });
        assert_eq!(saved_leadership(&metrics, vote(3)), current);
        assert_eq!(saved_leadership(&metrics, vote(4)), current, "the leader is not that of term 4");
    }
}
