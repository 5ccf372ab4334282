//! Finds registered engines that haven't reported for `--replica-timeout`. Only the leader decides this. It counts only
//! the time in which engines could report, so an outage of the cluster doesn't make an engine silent.

use crate::context::Context;
use crate::membership::raft_metrics::is_newly_elected;
use crate::runtime::micros;
use openraft::Instant as _;
use prefixd_index::View;
use prefixd_index::engine::{EngineStatus, SilentEngine};
use std::time::Duration;
use tokio::time::Instant;

/// Number of checks within one timeout.
const CHECKS_PER_TIMEOUT: u32 = 20;

/// Remembers since when engines could report to this leader.
pub(crate) struct SilenceDetector {
    accepting_since: Instant,
    next_check: Instant,
}

impl SilenceDetector {
    pub(crate) fn new() -> Self {
        Self { accepting_since: Instant::now(), next_check: Instant::now() }
    }

    /// Returns the silent engines if a check is due, and none otherwise. Call it regularly, also on a follower.
    pub(crate) fn check(&mut self, context: &Context) -> Vec<SilentEngine> {
        let now = Instant::now();
        if !accepts_reports(context) {
            self.accepting_since = now;
        }
        let timeout = silence_timeout(context);
        if now < self.next_check || now - self.accepting_since < timeout {
            return Vec::new();
        }
        let interval = timeout / CHECKS_PER_TIMEOUT;
        self.next_check = now + interval;
        let published = &context.state.published;
        // Report engines two intervals early, so that they are marked as silent by the time the timeout ends.
        find_silent(&published.view.load(), published.now_us(), timeout - interval * 2)
    }
}

/// True if this node leads and can commit reports.
fn accepts_reports(context: &Context) -> bool {
    if !context.is_leader() || context.disk_space.is_low() {
        return false;
    }
    let Some(metrics) = context.metrics() else { return false };
    let has_quorum = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() <= context.config.timing.election_max);
    let is_only_voter = metrics.membership_config.membership().voter_ids().count() == 1;
    !is_newly_elected(&metrics) && (has_quorum || is_only_voter)
}

/// Returns `--replica-timeout`, or the default TTL if the flag is 0. Some timeout is needed, because the entries of an
/// active engine never expire.
fn silence_timeout(context: &Context) -> Duration {
    let timeout = context.config.timing.replica_timeout;
    timeout.unwrap_or_else(|| Duration::from_micros(context.state.published.summary().meta.default_ttl_us))
}

fn find_silent(view: &View, now_us: u64, timeout: Duration) -> Vec<SilentEngine> {
    let since_us = now_us.saturating_sub(micros(timeout));
    let mut silent = Vec::new();
    for listed in view.engines() {
        if listed.state.status == EngineStatus::Active && listed.state.last_report_us <= since_us {
            silent.push(SilentEngine {
                id: listed.engine.registration.id,
                epoch: listed.engine.epoch,
                sequence: listed.state.sequence,
                since_us,
            });
        }
    }
    silent
}
