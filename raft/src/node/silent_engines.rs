//! Finds registered engines that have been silent for too long. Only the leader decides this, and it counts only time in which
//! engines could report: an outage of the cluster makes no engine silent.

use crate::context::Context;
use crate::membership::raft_metrics::is_newly_elected;
use openraft::Instant as _;
use prefixd_index::View;
use prefixd_index::engine::{EngineStatus, SilentEngine};
use std::time::Duration;
use tokio::time::Instant;

/// Checks during --replica-timeout. An engine that would exceed it before the next but one counts as silent, so that it is hidden in time.
const CHECKS_PER_TIMEOUT: u32 = 20;

/// Remembers since when engines could report to this leader.
pub(crate) struct SilenceDetector {
    writable_since: Instant,
    next_check: Instant,
}

impl SilenceDetector {
    pub(crate) fn new() -> Self {
        Self { writable_since: Instant::now(), next_check: Instant::now() }
    }

    /// Engines that are silent now. Call it regularly, whether this node leads or not.
    pub(crate) fn check(&mut self, context: &Context) -> Vec<SilentEngine> {
        let (now, timing) = (Instant::now(), &context.config.timing);
        let can_write = context.is_leader()
            && !context.disk_space.is_low()
            && context.metrics().is_some_and(|metrics| {
                let has_quorum = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() <= timing.election_max);
                let is_alone = metrics.membership_config.membership().voter_ids().count() == 1;
                !is_newly_elected(&metrics) && (has_quorum || is_alone)
            });
        if !can_write {
            self.writable_since = now;
        }
        // Entries of active engines don't expire, so even without a timeout an engine isn't active for ever.
        let ttl = || Duration::from_micros(context.state.published.summary().meta.default_ttl_us);
        let timeout = Some(timing.replica_timeout).filter(|timeout| !timeout.is_zero()).unwrap_or_else(ttl);
        if now < self.next_check || now - self.writable_since < timeout {
            return Vec::new();
        }
        let interval = timeout / CHECKS_PER_TIMEOUT;
        self.next_check = now + interval;
        let published = &context.state.published;
        find_silent(&published.view.load(), published.now_us(), timeout - interval * 2)
    }
}

fn find_silent(view: &View, now_us: u64, timeout: Duration) -> Vec<SilentEngine> {
    let since_us = now_us.saturating_sub(u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX));
    let engines = view
        .engines()
        .into_iter()
        .filter(|engine| engine.state.status == EngineStatus::Active && engine.state.last_report_us <= since_us);
    let silent = engines.map(|engine| SilentEngine {
        id: engine.engine.registration.id,
        epoch: engine.engine.epoch,
        sequence: engine.state.sequence,
        since_us,
    });
    silent.collect()
}
