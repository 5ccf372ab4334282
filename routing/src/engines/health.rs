//! The health state machine of an engine. It does no IO and takes the time as an argument.
//!
//! An engine is healthy while it makes *progress*: a token, a finished generation, a stored block, or a rising counter
//! in its metrics. A *probe* reads `/health` and the metrics, and only proves that the process is alive. A *canary* is
//! a request for one token, which the node sends when real requests fail, or when the engine has been silent for longer
//! than its work explains. Real requests never eject an engine themselves, because a client can make them fail.
//!
//! Suspicion stops new requests within seconds, since a mistake costs little. Running requests are given up only after
//! a much longer [`Silence`].
//!
//! The sidecar probes an engine that the node may not contact, and nobody sends it canaries. Several failed requests in
//! a row eject it for a fixed time, after which real requests test it. They also show whether it has stalled (`stall`).

mod stall;
#[cfg(test)]
mod tests;

use prefixd_kinds::reading::EngineHealth;
use stall::Stall;
use std::sync::Arc;
use std::time::Duration;
use strum::IntoStaticStr;
use tokio::time::Instant;

/// Consecutive probe timeouts after which an engine is considered hung.
const MAX_TIMEOUTS: u32 = 2;
/// Time for which progress outweighs slow probes, and for which metrics count.
const RECENT: Duration = Duration::from_secs(5);
/// Time without progress, beyond that for the prefill, after which a canary is sent.
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(3);
/// Time for which that canary may wait before the engine gets no new requests.
const CANARY_PATIENCE: Duration = Duration::from_secs(2);
/// Least time between canaries after failures, and while the engine is ejected.
const CANARY_INTERVAL: Duration = Duration::from_secs(1);
/// Least time between canaries for weaker evidence, which a working engine can give all the time.
const CANARY_BACKOFF: Duration = Duration::from_secs(5);
/// Canaries in a row that an ejected engine must pass.
const PASSES_TO_RETURN: u32 = 3;
/// Time after which failing canaries alone no longer keep an engine ejected, so that real requests test it.
const MAX_EJECTION: Duration = Duration::from_secs(30);
/// Failed requests in a row that eject an engine which gets no canaries, and the duration of that ejection.
const MAX_UNVERIFIED_FAILURES: u32 = 3;
const UNVERIFIED_EJECTION: Duration = Duration::from_secs(10);
/// Time that a prompt token may take before a prefill has been timed, and at least.
const UNKNOWN_TIME_PER_TOKEN: Duration = Duration::from_millis(1);
const MIN_TIME_PER_TOKEN: Duration = Duration::from_micros(200);
/// Replaces [`UNKNOWN_TIME_PER_TOKEN`] for an engine that may run on CPUs, while the engine passes its probes.
const UNKNOWN_TIME_PER_TOKEN_ON_CPUS: Duration = Duration::from_millis(50);
/// Factor by which a prefill may be slower than the measured prefills, and the minimum tokens of a measured prefill.
const TOKEN_TIME_MARGIN: u32 = 4;
const MIN_TIMED_TOKENS: u32 = 256;
/// Time that the network and the engine's scheduler may add to a prefill of any length.
const MAX_JITTER: Duration = Duration::from_millis(250);
/// Longest silence that a prefill explains.
const MAX_PREFILL: Duration = Duration::from_secs(200);
/// Thresholds for a long silence: if the engine answers nothing at all, if its metrics show that it computes nothing,
/// and if it may only be full. [`PREFILL_MARGIN`] times the time for the prefill is added.
const LONG_IF_HANGING: Duration = Duration::from_secs(20);
const LONG_IF_IDLE: Duration = Duration::from_secs(45);
const LONG_IF_UNKNOWN: Duration = Duration::from_secs(240);
const PREFILL_MARGIN: u32 = 3;
/// Further silence after which an engine that computes nothing isn't expected to recover.
const FINAL_WAIT: Duration = Duration::from_secs(180);

/// The health of an engine, as seen by one node.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Condition {
    /// It hasn't been probed yet.
    #[default]
    Unknown,
    /// It works.
    Healthy,
    /// This node has never been able to connect, so the fault may be with the network between them.
    NeverReached,
    /// It accepted connections before, but doesn't now.
    Unreachable,
    /// It doesn't answer probes.
    Hanging,
    /// Its `/health` answers 5xx.
    Unhealthy,
    /// The engine is asleep: it accepts requests, but doesn't process them.
    Asleep,
    /// The engine was paused, usually for new weights. Its requests continue afterwards.
    Paused,
    /// The engine passes probes, but makes no progress on its requests.
    NoProgress,
    /// It passes probes, but failed a canary. If it gets no canaries, it failed several requests.
    Ejected,
    /// It finishes its running requests, but has aborted a new request and then failed a canary.
    Stopping,
}

impl From<EngineHealth> for Condition {
    fn from(health: EngineHealth) -> Self {
        match health {
            EngineHealth::Ready => Self::Healthy,
            EngineHealth::Unreachable => Self::Unreachable,
            EngineHealth::Hanging => Self::Hanging,
            EngineHealth::Unhealthy => Self::Unhealthy,
            EngineHealth::Asleep => Self::Asleep,
            EngineHealth::Paused => Self::Paused,
        }
    }
}

impl Condition {
    /// The faults that nodes share with each other.
    pub(crate) const SHARED: [Self; 7] =
        [Self::Unreachable, Self::Hanging, Self::Unhealthy, Self::Asleep, Self::Paused, Self::Ejected, Self::Stopping];

    /// Name in metrics and logs.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// True if the engine computes nothing until the operator wakes or resumes it.
    pub(crate) fn is_suspended(self) -> bool {
        matches!(self, Self::Asleep | Self::Paused)
    }

    /// Describes the fault as the predicate of a sentence; `None` if no fault is known.
    pub fn problem(self) -> Option<&'static str> {
        match self {
            Self::Unknown | Self::Healthy => None,
            Self::NeverReached | Self::Unreachable => Some("can't be reached"),
            Self::Hanging => Some("doesn't answer health checks"),
            Self::Unhealthy => Some("fails its health check"),
            Self::Asleep => Some("is asleep"),
            Self::Paused => Some("is paused"),
            Self::NoProgress => Some("makes no progress on its requests"),
            Self::Ejected => Some("fails requests"),
            Self::Stopping => Some("aborts new requests"),
        }
    }
}

/// Result of a canary.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Canary {
    /// The engine computed it.
    Passed,
    /// The engine refused it, for instance because its queue is full. That says nothing about its health.
    Refused,
    /// The engine returned an internal error, or aborted it.
    Failed,
    /// The engine did not respond.
    Unanswered,
}

/// The effect of an engine's silence on its running requests.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Silence {
    /// They go on.
    Short,
    /// Requests are moved to another engine where possible, and streams are ended.
    Long,
    /// All end.
    Final,
}

/// The activity that an engine's metrics report.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Activity {
    /// True if the engine has computed something since the last probe.
    pub(crate) has_advanced: bool,
    /// True if the metrics count generated tokens, so that any progress is observable.
    pub(crate) counts_tokens: bool,
    /// True if requests run or wait.
    pub(crate) has_work: bool,
    /// True if every rank has work, and a counter that would show its progress hasn't risen since the last probe.
    pub(crate) is_stuck: bool,
}

/// The values that a canary copies from the request that made an engine suspect. The engine has received both before.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) authorization: Option<Arc<str>>,
    pub(crate) model: Option<Arc<str>>,
}

/// The work that the time until a request's first token includes.
#[derive(Copy, Clone, Debug)]
pub(crate) struct TimedPrefill {
    /// Uncached tokens of the request.
    pub(crate) tokens: u32,
    /// Uncached tokens of other nodes' prompts, of which any part may have been left when the request was sent.
    pub(crate) tokens_ahead: u32,
}

/// Evidence about one engine.
#[derive(Debug, Default)]
pub(crate) struct Health {
    probed: Condition,
    timeouts: u32,
    /// When a probe last found the engine's process dead or stuck.
    pub(super) down_at: Option<Instant>,
    progress_at: Option<Instant>,
    /// When the engine last passed a probe.
    passed_at: Option<Instant>,
    /// When the metrics last showed progress and an empty queue.
    pub(crate) all_running_at: Option<Instant>,
    /// Requests whose responses this node sees.
    pub(crate) open_requests: u32,
    /// Time since which the engine has had work and made no progress.
    silent_since: Option<Instant>,
    /// Part of that time that a prefill may take.
    prefill: Duration,
    /// Time for a prompt token in the recent prefills, biased towards the slowest.
    time_per_token: Option<Duration>,
    /// When the metrics last showed that nothing is computed.
    idle_at: Option<Instant>,
    is_stalled: bool,
    /// Takes the place of `is_stalled` if the engine gets no canaries.
    pub(crate) stall: Stall,
    has_failed_request: bool,
    has_lost_request: bool,
    /// Requests that have failed since the last success, if the engine gets no canaries.
    unverified_failures: u32,
    /// True if the engine itself has answered the latest of them, with an error.
    pub(crate) has_answered_with_error: bool,
    /// True from an abort without output until canaries have cleared the engine.
    has_aborted: bool,
    /// Canaries that the engine must still pass; 0 unless it is ejected.
    missing_passes: u32,
    /// When the last real failure led to an ejection.
    ejected_at: Option<Instant>,
    /// When the canary in flight was sent.
    canary_sent_at: Option<Instant>,
    /// When the last canary ended, and how.
    last_canary: Option<(Instant, Canary)>,
    caller: Caller,
}

impl Health {
    pub(crate) fn condition(&self) -> Condition {
        match self.probed {
            Condition::Healthy if self.is_stalled || self.stall.is_avoided() => Condition::NoProgress,
            Condition::Healthy if self.missing_passes > 0 && self.has_aborted => Condition::Stopping,
            Condition::Healthy if self.missing_passes > 0 => Condition::Ejected,
            probed => probed,
        }
    }

    /// True if the last probe got no answer.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.timeouts > 0
    }

    /// Records what a probe found.
    pub(crate) fn record_probe(&mut self, found: Condition, now: Instant) {
        self.timeouts = if found == Condition::Hanging { self.timeouts.saturating_add(1) } else { 0 };
        self.probed = match (self.probed, found) {
            (Condition::Unknown | Condition::NeverReached, Condition::Unreachable) => Condition::NeverReached,
            (before, Condition::Hanging) if self.timeouts < MAX_TIMEOUTS || is_recent(self.progress_at, now) => before,
            (_, found) => found,
        };
        if matches!(found, Condition::Unreachable | Condition::Unhealthy) || self.probed == Condition::Hanging {
            self.record_down(now);
        }
        if found == Condition::Healthy {
            self.passed_at = Some(now);
        }
        if matches!(found, Condition::Unreachable | Condition::Paused) {
            // The work has ended with the process, or isn't expected to advance.
            self.is_stalled = false;
            self.stall.forget_counters();
            self.stall.record_progress();
            self.silent_since = (self.open_requests > 0).then_some(now);
        }
    }

    /// Assumes that an engine which nobody probes is healthy, until its requests show otherwise.
    pub(super) fn forget_probes(&mut self) {
        self.probed = Condition::Healthy;
        self.timeouts = 0;
        self.stall.forget_counters();
    }

    /// Records that the engine's process is dead or stuck, without a change of its condition.
    pub(crate) fn record_down(&mut self, now: Instant) {
        self.down_at = Some(now);
    }

    /// True if the engine's process has been found dead or stuck since a time.
    pub(crate) fn was_down_since(&self, since: Instant) -> bool {
        self.down_at.is_some_and(|at| at >= since)
    }

    /// Records a fault that a peer has detected. An ejection is adopted, since only the peer may have seen requests
    /// fail. A fault that probes can detect applies only until this node has its own probe result.
    pub(crate) fn record_peer_fault(&mut self, fault: Condition, now: Instant) {
        if matches!(fault, Condition::Ejected | Condition::Stopping) {
            self.has_aborted |= fault == Condition::Stopping;
            self.missing_passes = PASSES_TO_RETURN;
            self.ejected_at = Some(now);
            self.last_canary = Some((now, Canary::Failed));
        } else if self.probed == Condition::Unknown {
            self.probed = fault;
        }
    }

    /// Records the engine's metrics.
    pub(crate) fn record_activity(&mut self, activity: Activity, now: Instant) {
        self.stall.record_activity(activity, now);
        if activity.has_advanced {
            self.record_progress(now);
            return;
        }
        self.idle_at = (activity.counts_tokens || !activity.has_work).then_some(now);
        if activity.counts_tokens && activity.has_work {
            self.silent_since.get_or_insert(now);
        } else if !activity.has_work && !self.is_stalled {
            self.stop_waiting_if_idle();
        }
    }

    /// Records a request whose response this node may see. Returns true if no other request is open.
    pub(crate) fn open_request(&mut self, caller: &Caller, now: Instant) -> bool {
        if !self.is_suspect() && (self.silent_since.is_none() || self.caller == Caller::default()) {
            self.caller.clone_from(caller);
        }
        self.silent_since.get_or_insert(now);
        self.open_requests += 1;
        self.open_requests == 1
    }

    /// Records the end of such a request. `was_unanswered` is true if its client gave up after a notable wait.
    pub(crate) fn close_request(&mut self, was_unanswered: bool) {
        self.open_requests = self.open_requests.saturating_sub(1);
        if !was_unanswered && !self.is_stalled {
            self.stop_waiting_if_idle();
        }
    }

    /// Estimated time for computing this number of prompt tokens.
    pub(crate) fn time_to_compute(&self, tokens: u32) -> Duration {
        self.time_per_token.unwrap_or(UNKNOWN_TIME_PER_TOKEN).saturating_mul(tokens)
    }

    /// The longest time that a working engine may need for this number of prompt tokens.
    pub(crate) fn longest_prefill(&self, tokens: u32, may_run_on_cpus: bool) -> Duration {
        let may_be_slow = may_run_on_cpus && self.probed == Condition::Healthy;
        let assumed = if may_be_slow { UNKNOWN_TIME_PER_TOKEN_ON_CPUS } else { UNKNOWN_TIME_PER_TOKEN };
        let timed = self.time_per_token.map(|time| (time * TOKEN_TIME_MARGIN).max(MIN_TIME_PER_TOKEN));
        timed.unwrap_or(assumed).saturating_mul(tokens)
    }

    /// Records that the engine has computed something.
    pub(crate) fn record_progress(&mut self, now: Instant) {
        self.progress_at = Some(now);
        self.idle_at = None;
        self.is_stalled = false;
        self.stall.record_progress();
        self.has_lost_request = false;
        self.silent_since = Some(now);
        self.prefill = Duration::ZERO;
        self.stop_waiting_if_idle();
    }

    /// Records how long the engine took for a prefill. The estimate rises at once as far as neither jitter nor a wait
    /// for other prompts explains the time. Otherwise it is a moving average.
    pub(crate) fn record_prefill(&mut self, prefill: TimedPrefill, took: Duration) {
        if prefill.tokens < MIN_TIMED_TOKENS {
            return;
        }
        let all_tokens = prefill.tokens.saturating_add(prefill.tokens_ahead);
        let with_full_wait = took / all_tokens;
        let without_wait = took / prefill.tokens;
        let earlier = self.time_per_token.unwrap_or(without_wait);
        // The sample is the possible time that is closest to the estimate.
        let sample = earlier.clamp(with_full_wait, without_wait);
        let average = (earlier * 7 + sample) / 8;
        let least_possible = took.saturating_sub(MAX_JITTER) / all_tokens;
        self.time_per_token = Some(average.max(least_possible));
    }

    /// Records a request that got an internal error, or no response.
    pub(crate) fn record_failure(&mut self, caller: &Caller) {
        self.caller.clone_from(caller);
        self.has_failed_request = true;
    }

    /// Like [`Health::record_failure`], for an engine that gets no canaries.
    pub(super) fn record_unverified_failure(&mut self, now: Instant) {
        self.unverified_failures = self.unverified_failures.saturating_add(1);
        if self.keeps_failing() {
            self.eject_unverified(now);
        }
    }

    /// Ejects an engine that gets no canaries.
    pub(super) fn eject_unverified(&mut self, now: Instant) {
        self.unverified_failures = MAX_UNVERIFIED_FAILURES;
        self.missing_passes = 1;
        self.ejected_at = Some(now);
    }

    /// Ends the ejection of an engine that gets no canaries, if it has lasted long enough. One more failure renews it.
    pub(super) fn expire_ejection(&mut self, now: Instant) {
        if self.ejected_at.is_some_and(|at| now >= at + UNVERIFIED_EJECTION) {
            self.missing_passes = 0;
        }
    }

    /// True if an engine that gets no canaries was ejected, and has answered no request since.
    pub(super) fn keeps_failing(&self) -> bool {
        self.unverified_failures >= MAX_UNVERIFIED_FAILURES
    }

    /// Records that the engine has computed the prompt of a request.
    pub(super) fn record_success(&mut self, now: Instant) {
        if self.keeps_failing() {
            self.missing_passes = 0;
        }
        self.unverified_failures = 0;
        self.has_answered_with_error = false;
        self.record_progress(now);
    }

    /// When the engine last computed something.
    pub(super) fn progress_at(&self) -> Option<Instant> {
        self.progress_at
    }

    /// When the engine last computed something or passed a probe.
    pub(super) fn alive_at(&self) -> Option<Instant> {
        self.progress_at.max(self.passed_at)
    }

    /// Records a request that the engine aborted before its first token.
    pub(crate) fn record_abort(&mut self, caller: &Caller) {
        self.record_failure(caller);
        self.has_aborted = true;
    }

    /// Records a request whose prompt never appeared in the engine's cache.
    pub(crate) fn record_lost_request(&mut self, caller: &Caller) {
        if !self.is_suspect() {
            self.caller.clone_from(caller);
        }
        self.has_lost_request = true;
    }

    /// True if the engine has been silent for so long that [`Health::review`] must judge it.
    pub(crate) fn needs_review(&self, now: Instant) -> bool {
        self.silent_for(now) >= MAX_SILENCE
    }

    /// Decides whether the engine has stalled, given the uncached tokens of the longest prompt that it may be
    /// computing.
    pub(crate) fn review(&mut self, prefill_tokens: u32, may_run_on_cpus: bool, now: Instant) {
        self.prefill = self.longest_prefill(prefill_tokens, may_run_on_cpus).min(MAX_PREFILL);
        let canary_waits = self.canary_sent_at.is_some_and(|at| now >= at + CANARY_PATIENCE);
        let canary_was_refused = self.last_canary.is_some_and(|(at, result)| {
            result == Canary::Refused && self.silent_since.is_some_and(|since| at > since + MAX_SILENCE)
        });
        let is_confirmed = canary_waits || canary_was_refused && is_recent(self.idle_at, now);
        if self.is_silence_unexplained(now) && is_confirmed {
            self.is_stalled = true;
        }
        if self.silence(now) == Silence::Final {
            self.record_down(now);
        }
    }

    /// The effect of the engine's silence on its running requests.
    pub(crate) fn silence(&self, now: Instant) -> Silence {
        let long = match self.condition() {
            Condition::Hanging => LONG_IF_HANGING,
            Condition::Asleep | Condition::Unhealthy => LONG_IF_IDLE,
            Condition::NoProgress if is_recent(self.idle_at, now) => LONG_IF_IDLE,
            Condition::NoProgress => LONG_IF_UNKNOWN,
            _ => return Silence::Short,
        };
        let unexplained = self.silent_for(now).saturating_sub(self.prefill * PREFILL_MARGIN);
        if unexplained < long {
            Silence::Short
        } else if unexplained < long + FINAL_WAIT || long == LONG_IF_UNKNOWN {
            Silence::Long
        } else {
            Silence::Final
        }
    }

    /// True if the engine has been silent for longer than its prefill explains, including the time to confirm a stall.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.silent_for(now) >= MAX_SILENCE + self.prefill + CANARY_PATIENCE
    }

    /// Time for which the engine has had work and made no progress, beyond the time that a prefill may take.
    pub(crate) fn unexplained_silence(&self, now: Instant) -> Duration {
        self.silent_for(now).saturating_sub(self.prefill)
    }

    /// If a canary is due, returns whose request it copies. The caller must then send it, and record its result.
    pub(crate) fn start_canary(&mut self, now: Instant) -> Option<Caller> {
        if self.probed != Condition::Healthy || self.canary_sent_at.is_some() {
            return None;
        }
        let has_waited = |interval| self.last_canary.is_none_or(|(at, _)| now >= at + interval);
        let has_failed = self.has_failed_request || self.missing_passes > 0;
        // Prompts also seem lost while the index is behind for a moment.
        let is_losing = self.has_lost_request && !is_recent(self.progress_at, now);
        let is_doubtful = is_losing || self.is_stalled || self.is_silence_unexplained(now);
        let is_due = has_failed && has_waited(CANARY_INTERVAL) || is_doubtful && has_waited(CANARY_BACKOFF);
        if !is_due {
            return None;
        }
        self.canary_sent_at = Some(now);
        Some(self.caller.clone())
    }

    /// Records the result of the canary.
    pub(crate) fn record_canary(&mut self, result: Canary, now: Instant) {
        let has_real_failure = self.has_failed_request || self.has_lost_request;
        if result == Canary::Failed && has_real_failure {
            self.ejected_at = Some(now);
        }
        let stays_ejected = self.missing_passes > 0 && self.ejected_at.is_some_and(|at| now < at + MAX_EJECTION);
        self.missing_passes = match result {
            Canary::Failed if has_real_failure || stays_ejected => PASSES_TO_RETURN,
            Canary::Unanswered => self.missing_passes,
            // An engine whose real requests don't fail may only dislike the canary.
            Canary::Failed | Canary::Passed | Canary::Refused => self.missing_passes.saturating_sub(1),
        };
        self.has_aborted &= self.missing_passes > 0;
        self.has_failed_request = false;
        self.has_lost_request = false;
        self.canary_sent_at = None;
        self.last_canary = Some((now, result));
        if result == Canary::Passed {
            self.record_progress(now);
        } else if result != Canary::Unanswered && self.open_requests == 0 {
            // Only a real request can show whether this engine works.
            self.is_stalled = false;
            self.stop_waiting_if_idle();
        }
    }

    /// The client whose key the node may use for its own requests to the engine.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    fn silent_for(&self, now: Instant) -> Duration {
        self.silent_since.map(|since| now.saturating_duration_since(since)).unwrap_or_default()
    }

    fn is_silence_unexplained(&self, now: Instant) -> bool {
        self.silent_for(now) >= MAX_SILENCE + self.prefill
    }

    fn is_suspect(&self) -> bool {
        self.has_failed_request || self.has_lost_request || self.missing_passes > 0
    }

    /// Expects no progress if no request is open, and forgets the client's key unless a canary needs it.
    fn stop_waiting_if_idle(&mut self) {
        if self.open_requests > 0 {
            return;
        }
        self.silent_since = None;
        if !self.is_suspect() {
            self.caller = Caller::default();
        }
    }
}

fn is_recent(time: Option<Instant>, now: Instant) -> bool {
    time.is_some_and(|at| now < at + RECENT)
}
