//! Decides whether an engine works. It does no IO and gets the time as an argument.
//!
//! There are two kinds of evidence. A *probe* reads `/health` and the sleep state, regularly. A *canary* is a request
//! for one token, which the node sends when real requests fail or get no answer. Real requests never eject an engine
//! themselves, because a client can make them fail.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// Probes in a row without an answer after which an engine counts as hanging.
const MAX_TIMEOUTS: u32 = 2;
/// An engine that has answered a real request this recently doesn't hang, however slow its probes are.
const RECENT: Duration = Duration::from_secs(5);
/// Time without any answer to real requests after which a canary is sent.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// Least time between canaries after failures, and while the engine is ejected.
const CANARY_INTERVAL: Duration = Duration::from_secs(1);
/// Least time between canaries for weaker evidence, which a working engine can give all the time.
const CANARY_BACKOFF: Duration = Duration::from_secs(10);
/// Canaries in a row that an ejected engine must pass.
const PASSES_TO_RETURN: u32 = 3;

/// What a node thinks of an engine.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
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
    /// It was put to sleep: it takes requests, but doesn't work on them.
    Asleep,
    /// It passes probes, but failed a canary.
    Ejected,
}

impl Condition {
    /// The faults that nodes tell each other.
    pub(crate) const SHARED: [Self; 5] =
        [Self::Unreachable, Self::Hanging, Self::Unhealthy, Self::Asleep, Self::Ejected];

    /// Name in metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Healthy => "healthy",
            Self::NeverReached => "never_reached",
            Self::Unreachable => "unreachable",
            Self::Hanging => "hanging",
            Self::Unhealthy => "unhealthy",
            Self::Asleep => "asleep",
            Self::Ejected => "ejected",
        }
    }

    /// What is wrong with the engine, as the end of a sentence; `None` if nothing is known to be.
    pub fn problem(self) -> Option<&'static str> {
        match self {
            Self::Unknown | Self::Healthy => None,
            Self::NeverReached | Self::Unreachable => Some("can't be reached"),
            Self::Hanging => Some("doesn't answer /health"),
            Self::Unhealthy => Some("fails /health"),
            Self::Asleep => Some("is asleep"),
            Self::Ejected => Some("fails requests"),
        }
    }
}

/// Result of a canary.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Canary {
    /// It got an answer, or a refusal that says nothing about the engine's health.
    Passed,
    /// It got status 5xx.
    Failed,
    /// It got no answer.
    Unanswered,
}

/// Evidence about one engine.
#[derive(Debug, Default)]
pub(crate) struct Health {
    probed: Condition,
    timeouts: u32,
    answered_at: Option<Instant>,
    /// Start of the oldest request since the last answer, among those whose answers the gateway shows.
    waiting_since: Option<Instant>,
    has_failed_request: bool,
    has_lost_request: bool,
    /// Canaries that the engine must still pass; 0 unless it is ejected.
    missing_passes: u32,
    canary_at: Option<Instant>,
    /// Authorization header of the request that made the engine suspect, for the canary.
    authorization: Option<Arc<str>>,
}

impl Health {
    pub(crate) fn condition(&self) -> Condition {
        match self.probed {
            Condition::Healthy if self.missing_passes > 0 => Condition::Ejected,
            probed => probed,
        }
    }

    /// Records what a probe found.
    pub(crate) fn record_probe(&mut self, found: Condition, now: Instant) {
        self.timeouts = if found == Condition::Hanging { self.timeouts.saturating_add(1) } else { 0 };
        let is_answering = self.is_answering(now);
        self.probed = match (self.probed, found) {
            (Condition::Unknown | Condition::NeverReached, Condition::Unreachable) => Condition::NeverReached,
            (before, Condition::Hanging) if self.timeouts < MAX_TIMEOUTS || is_answering => before,
            (_, found) => found,
        };
    }

    /// Records a fault that another node has found. An ejection is taken over, since only that node may have seen
    /// requests fail. What a probe can find counts only until this node has its own.
    pub(crate) fn record_hearsay(&mut self, fault: Condition, now: Instant) {
        match (fault, self.probed) {
            (Condition::Ejected, _) => (self.missing_passes, self.canary_at) = (PASSES_TO_RETURN, Some(now)),
            (_, Condition::Unknown) => self.probed = fault,
            _ => {}
        }
    }

    /// Records a request whose answer the gateway may show.
    pub(crate) fn record_request(&mut self, authorization: Option<&Arc<str>>, now: Instant) {
        if self.waiting_since.is_none() {
            self.waiting_since = Some(now);
            self.keep(authorization);
        }
    }

    /// Records that the engine has computed something for a request.
    pub(crate) fn record_answer(&mut self, now: Instant) {
        (self.answered_at, self.has_lost_request) = (Some(now), false);
        self.stop_waiting();
    }

    /// Records that no further answer is expected for now.
    pub(crate) fn stop_waiting(&mut self) {
        self.waiting_since = None;
        self.forget_authorization();
    }

    /// Records a request that got status 5xx, or no connection.
    pub(crate) fn record_failure(&mut self, authorization: Option<&Arc<str>>) {
        self.authorization = authorization.cloned();
        self.has_failed_request = true;
    }

    /// Records a request whose prompt never appeared in the engine's cache.
    pub(crate) fn record_lost_request(&mut self, authorization: Option<&Arc<str>>) {
        self.keep(authorization);
        self.has_lost_request = true;
    }

    /// True if the engine should get a canary now.
    pub(crate) fn needs_canary(&self, now: Instant) -> bool {
        let has_waited = |interval| self.canary_at.is_none_or(|at| now >= at + interval);
        let is_silent = self.waiting_since.is_some_and(|since| now >= since + MAX_SILENCE);
        // Prompts also seem lost while the index is behind for a moment.
        let is_losing = self.has_lost_request && !self.is_answering(now);
        self.probed == Condition::Healthy
            && ((self.has_failed_request || self.missing_passes > 0) && has_waited(CANARY_INTERVAL)
                || (is_losing || is_silent) && has_waited(CANARY_BACKOFF))
    }

    /// Authorization header for the canary. The engine has received it before.
    pub(crate) fn authorization(&self) -> Option<Arc<str>> {
        self.authorization.clone()
    }

    /// Records the result of a canary that was sent at `sent`.
    pub(crate) fn record_canary(&mut self, result: Canary, sent: Instant, now: Instant) {
        // A canary also waits in a long queue. That is no fault while other requests get answers, or might.
        let is_silent = self.waiting_since.is_some() || self.has_failed_request || self.missing_passes > 0;
        let is_hanging = is_silent && self.answered_at.is_none_or(|at| at < sent);
        self.missing_passes = match result {
            // Silence alone is no evidence against an engine that answers at once: it may only dislike the canary.
            Canary::Failed if !self.is_suspect() => 0,
            Canary::Failed => PASSES_TO_RETURN,
            Canary::Unanswered if is_hanging => PASSES_TO_RETURN,
            Canary::Unanswered | Canary::Passed => self.missing_passes.saturating_sub(1),
        };
        (self.has_failed_request, self.has_lost_request, self.canary_at) = (false, false, Some(now));
        self.stop_waiting();
    }

    fn is_answering(&self, now: Instant) -> bool {
        self.answered_at.is_some_and(|at| now < at + RECENT)
    }

    fn is_suspect(&self) -> bool {
        self.has_failed_request || self.has_lost_request || self.missing_passes > 0
    }

    fn keep(&mut self, authorization: Option<&Arc<str>>) {
        if !self.is_suspect() {
            self.authorization = authorization.cloned();
        }
    }

    fn forget_authorization(&mut self) {
        self.keep(None);
    }
}

#[cfg(test)]
mod tests {
    use super::Condition::*;
    use super::*;

    fn healthy() -> (Health, impl Fn(u64) -> Instant) {
        let (mut health, start) = (Health::default(), Instant::now());
        health.record_probe(Healthy, start);
        (health, move |seconds| start + Duration::from_secs(seconds))
    }

    #[test]
    fn probes_take_an_engine_out_and_back() {
        let rows: [(&[Condition], Condition); 7] = [
            (&[Unreachable, Unreachable], NeverReached),
            (&[Healthy, Unreachable], Unreachable),
            (&[Healthy, Unhealthy], Unhealthy),
            (&[Healthy, Asleep, Healthy], Healthy),
            (&[Healthy, Hanging], Healthy),
            (&[Healthy, Hanging, Healthy, Hanging], Healthy),
            (&[Healthy, Hanging, Hanging], Hanging),
        ];
        for (probes, expected) in rows {
            let mut health = Health::default();
            probes.iter().for_each(|found| health.record_probe(*found, Instant::now()));
            assert_eq!(health.condition(), expected, "{probes:?}");
        }
    }

    #[test]
    fn takes_over_an_ejection_but_trusts_its_own_probes() {
        let (mut health, at) = healthy();
        health.record_hearsay(Unreachable, at(0));
        assert_eq!(health.condition(), Healthy);
        health.record_hearsay(Ejected, at(0));
        assert_eq!((health.condition(), health.needs_canary(at(1))), (Ejected, true));
        let mut starting = Health::default();
        starting.record_hearsay(Asleep, at(0));
        assert_eq!(starting.condition(), Asleep);
    }

    #[test]
    fn slow_probes_do_not_count_while_requests_are_answered() {
        let (mut health, at) = healthy();
        health.record_answer(at(1));
        [2, 4].map(&at).into_iter().for_each(|now| health.record_probe(Hanging, now));
        assert_eq!(health.condition(), Healthy);
        health.record_probe(Hanging, at(7));
        assert_eq!(health.condition(), Hanging);
    }

    #[test]
    fn only_a_failed_canary_ejects() {
        let (mut health, at) = healthy();
        let key = Some(Arc::from("Bearer k"));
        (0..100).for_each(|_| health.record_failure(key.as_ref()));
        assert_eq!((health.condition(), health.needs_canary(at(0)), health.authorization()), (Healthy, true, key));
        health.record_canary(Canary::Passed, at(0), at(0));
        assert_eq!((health.condition(), health.needs_canary(at(60)), health.authorization()), (Healthy, false, None));

        health.record_failure(None);
        health.record_canary(Canary::Failed, at(1), at(1));
        for second in 2..5 {
            assert_eq!((health.condition(), health.needs_canary(at(second))), (Ejected, true));
            health.record_canary(Canary::Passed, at(second), at(second));
        }
        assert_eq!(health.condition(), Healthy);
    }

    #[test]
    fn a_failed_canary_does_not_eject_if_no_request_has_failed() {
        let (mut health, at) = healthy();
        health.record_request(None, at(0));
        health.record_canary(Canary::Failed, at(3), at(3));
        assert_eq!(health.condition(), Healthy);
    }

    #[test]
    fn a_lost_request_causes_a_canary_only_if_no_other_is_answered() {
        let (mut health, at) = healthy();
        health.record_answer(at(0));
        health.record_lost_request(None);
        assert!(!health.needs_canary(at(4)) && health.needs_canary(at(5)));
        health.record_answer(at(6));
        assert!(!health.needs_canary(at(60)));
    }

    #[test]
    fn an_unanswered_canary_ejects_only_if_requests_get_no_answer_either() {
        for (answers_meanwhile, expected) in [(false, Ejected), (true, Healthy)] {
            let (mut health, at) = healthy();
            health.record_request(None, at(0));
            assert!(!health.needs_canary(at(2)) && health.needs_canary(at(3)));
            if answers_meanwhile {
                health.record_answer(at(4));
                health.record_request(None, at(5));
            }
            health.record_canary(Canary::Unanswered, at(3), at(8));
            assert_eq!(health.condition(), expected);
        }
        let (mut health, at) = healthy();
        health.record_lost_request(None);
        health.record_canary(Canary::Unanswered, at(0), at(5));
        assert_eq!(health.condition(), Healthy, "the gateway shows no answers, so the engine may only be busy");
    }
}
