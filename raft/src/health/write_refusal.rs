//! Applies the [rules](crate::write::refusal) by which this node refuses writes.

use crate::context::staleness::UNKNOWN_STALE_MS;
use crate::health::quorum_margin::quorum_margin;
use crate::health::stall_detector::StallDetector;
use crate::health::state::Health;
use crate::write::refusal::{Observation, Refusal, RefusalRules};
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

impl Health {
    /// Checks for stalls, and updates whether this node refuses writes. Must be called periodically.
    pub(crate) fn update_stalls_and_refusal(&self, stalls: &mut StallDetector) {
        // The clock is read last, so that a pause during the observations is detected.
        let observation = self.observe_write_path();
        let writing_for = self.storage.log.store().stats().writing_for;
        let now = Instant::now();
        let was_interrupted = stalls.has_missed_checks(now) || observation.is_none();
        if stalls.check(now, writing_for) {
            self.process_stalls.fetch_add(1, Ordering::Relaxed);
        }
        if was_interrupted && let Some(rules) = &mut *self.refusal_rules.lock() {
            rules.record_interruption(now);
        }
        self.write.dispatcher.set_refusal(self.determine_refusal(observation, now));
    }

    fn determine_refusal(&self, observation: Option<Observation>, now: Instant) -> Option<Refusal> {
        let Some(observation) = observation else {
            return self.is_overdue_to_join().then_some(Refusal::NoCluster);
        };
        let mut rules = self.refusal_rules.lock();
        let rules = rules.get_or_insert_with(|| RefusalRules::new(self.context.config.timing.clone(), now));
        rules.observe(&observation, now)
    }

    /// True if a node with an empty disk has waited for its cluster for longer than the timeout of a write.
    fn is_overdue_to_join(&self) -> bool {
        let context = &self.context;
        // The monotonic clock starts with the node.
        let since_start = Duration::from_micros(context.state.published.mono_us());
        context.identity.get().is_none() && since_start >= context.config.timing.propose_timeout
    }

    /// Returns `None` while Raft isn't running.
    fn observe_write_path(&self) -> Option<Observation> {
        let context = &self.context;
        let timing = &context.config.timing;
        let raft = context.raft()?;
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let is_reachable = |id| id == metrics.id || context.peers.has_answered(id, context.peers.silence_limit());
        let margin = quorum_margin(metrics.membership_config.membership().get_joint_config(), is_reachable);
        let other_leader = metrics.current_leader.filter(|id| *id != metrics.id);
        let stale_ms = context.stale_ms();
        Some(Observation {
            staleness: (stale_ms < UNKNOWN_STALE_MS).then(|| Duration::from_millis(stale_ms)),
            peer_staleness: context.peer_staleness(),
            peer_write_time: context.peers.freshest().map_or(Duration::ZERO, |peer| peer.write_time),
            reaches_quorum: margin.is_some_and(|margin| margin >= 0),
            is_leader_unreachable: other_leader.is_some_and(|id| !context.peers.has_answered(id, timing.election_min)),
        })
    }
}
