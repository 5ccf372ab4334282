//! The condition of an engine, and the observations that change it.

use crate::engines::engine::{Engine, Serves, State};
use crate::engines::failures::Failures;
use crate::engines::health::{Caller, Condition, Health, Silence};
use crate::engines::service::Service;
use crate::pick::LoadReport;
use parking_lot::{MappedMutexGuard, MutexGuard};
use prefixd_net::http_client::HttpClient;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// The summary of an engine's health and load that the filters and the proxy's watchdog read.
#[derive(Copy, Clone, Debug)]
pub(crate) struct EngineView {
    pub(crate) condition: Condition,
    /// The failures that the proxy has seen, and those that gateways have reported.
    pub(in crate::engines) failures: Failures,
    pub(in crate::engines) reported_failures: Failures,
    pub(crate) silence: Silence,
    /// See [`Health::is_overdue`].
    is_overdue: bool,
    /// True if it [keeps failing](Health::keeps_failing) requests without a response of its own.
    pub(in crate::engines) may_have_gone: bool,
    /// True if only unanswered requests show that it makes no progress.
    pub(in crate::engines) is_stall_unconfirmed: bool,
    pub(crate) service: Service,
    /// When the process was last found dead or stuck.
    pub(in crate::engines) down_at: Option<Instant>,
    /// The load according to the metrics, however old.
    pub(in crate::engines) load: Option<LoadReport>,
}

impl EngineView {
    /// True if the engine misses its probes, but a long prefill explains that.
    pub(crate) fn may_be_busy(self) -> bool {
        self.condition == Condition::Hanging && !self.is_overdue
    }
}

impl Engine {
    /// The condition of the engine or of one of its ranks, and the engine's recent failures.
    pub(crate) fn view(&self, rank: Option<u32>, now: Instant) -> EngineView {
        let state = self.state.lock();
        let condition = match state.health.condition() {
            Condition::Healthy if rank.is_some_and(|rank| state.load.is_stalled(rank)) => Condition::NoProgress,
            condition => condition,
        };
        EngineView {
            condition,
            silence: state.health.silence(now),
            may_have_gone: state.health.keeps_failing() && !state.health.has_answered_with_error,
            is_stall_unconfirmed: state.health.stall.is_unconfirmed(),
            is_overdue: state.health.is_overdue(now),
            failures: state.outcomes.failures(self.age_us(now)),
            reported_failures: state.reported_outcomes.failures(self.age_us(now)),
            service: state.service,
            down_at: state.health.down_at,
            load: state.load.report(rank),
        }
    }

    /// The engine's health, as seen by this node.
    pub fn condition(&self) -> Condition {
        self.state.lock().health.condition()
    }

    /// True if the node's last attempt to connect has failed.
    pub(in crate::engines) fn is_unreachable(&self) -> bool {
        matches!(self.condition(), Condition::NeverReached | Condition::Unreachable)
    }

    /// True if the engine has had its first health check, or gets none.
    pub(in crate::engines) fn is_probed(&self) -> bool {
        let state = self.state.lock();
        state.probed_at.is_some() || state.service == Service::Removed || !self.may_be_contacted()
    }

    /// Evidence about the engine's health.
    pub(crate) fn health(&self) -> MappedMutexGuard<'_, Health> {
        MutexGuard::map(self.state.lock(), |state| &mut state.health)
    }

    /// When a rank last computed something. If it has no counters of its own, or without a rank, when the engine did.
    pub(crate) fn progress_at(&self, rank: Option<u32>) -> Option<Instant> {
        let state = self.state.lock();
        rank.and_then(|rank| state.load.progress_at(rank)).or(state.health.progress_at())
    }

    /// Records a token of a stream.
    pub(crate) fn record_token(&self) {
        if !self.has_streamed.load(Ordering::Relaxed) {
            self.has_streamed.store(true, Ordering::Relaxed);
        }
    }

    /// Judges the engine's progress. `prefill_tokens` gives the uncached tokens of the longest prompt that it may be
    /// computing, and `has_working_peer` whether another engine of its model works.
    pub(in crate::engines) fn review(
        &self,
        now: Instant,
        prefill_tokens: impl FnOnce() -> u32,
        has_working_peer: impl FnOnce() -> bool,
    ) {
        if self.has_streamed.swap(false, Ordering::Relaxed) {
            self.update(|state| state.health.record_progress(now));
        }
        if !self.may_be_contacted() {
            return self.review_without_canaries(now, has_working_peer);
        }
        let needs_review = self.health().needs_review(now);
        if needs_review {
            let tokens = prefill_tokens();
            let may_run_on_cpus = self.kind().profile().often_runs_on_cpus;
            self.update(|state| state.health.review(tokens, may_run_on_cpus, now));
        }
    }

    /// Reads the health page now, to find out whether the engine has survived a request.
    pub(crate) async fn check_survival(&self, client: &HttpClient) {
        let key = self.key();
        let Some(probe) = self.probe_with(client, key.as_deref()) else { return };
        if !probe.is_alive(self.kind()).await {
            self.update(|state| state.health.record_down(Instant::now()));
        }
    }

    /// Records that a connection for another purpose failed.
    pub(crate) fn record_unreachable(&self) {
        self.update(|state| state.health.record_probe(Condition::Unreachable, Instant::now()));
    }

    /// Sends the canary of [`Health::start_canary`], with the operator's key or else that of the caller.
    pub(in crate::engines) async fn send_canary(&self, client: &HttpClient, caller: &Caller) {
        let key = self.key();
        // An adapter or a wrong name would let a client make the canary fail.
        let requested = caller.model.as_deref().filter(|name| self.serves(name).is_none_or(|how| how == Serves::Model));
        let model = requested.map(str::to_owned).or_else(|| self.base_model());
        let Some(probe) = self.probe_with(client, key.as_deref().or(caller.authorization.as_deref())) else { return };
        let result = probe.canary(model.as_deref(), None).await;
        self.update(|state| state.health.record_canary(result, Instant::now()));
    }

    pub(super) fn age_us(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.created_at).as_micros()).unwrap_or(u64::MAX)
    }

    /// Changes the state, and logs a change of the condition.
    pub(super) fn update(&self, change: impl FnOnce(&mut State)) {
        let (before, after) = {
            let mut state = self.state.lock();
            let before = state.health.condition();
            change(&mut state);
            (before, state.health.condition())
        };
        match after.problem() {
            _ if before == after => {}
            Some(problem) => tracing::warn!(engine = %self.id, condition = after.as_str(), "an engine {problem}"),
            None if before == Condition::Unknown => {}
            None => tracing::info!(engine = %self.id, "an engine gets requests again"),
        }
    }
}
