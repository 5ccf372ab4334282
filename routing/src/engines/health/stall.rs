//! Recognizes a stalled engine that gets no canaries. Real requests take their place.
//!
//! A request is evidence if the engine has made no progress since it was sent, although its prefill must have ended.
//! An open request counts only if its progress would be visible: it is a stream, or the engine counts its tokens. Other
//! requests count once their gateway has given up, since a long answer is silent too.
//!
//! A stalled engine is avoided while a peer works. After a pause it gets one request as a trial, even if its counters
//! still stand still: an idle engine can have a gauge that shows work.

use crate::engines::backoff::Backoff;
use crate::engines::health::{Activity, MAX_SILENCE};
use std::time::Duration;
use tokio::time::Instant;

/// Requests that show a stall. One that is overdue and that its gateway then gives up counts twice.
const NEEDED_EVIDENCE: u32 = 2;
/// A gateway that gives up sooner after the prefill says nothing about the engine.
const MIN_WAIT: Duration = Duration::from_millis(500);
/// Maximum number of requests that are remembered.
const MAX_REQUESTS: usize = 32;
/// Time until the next trial.
type TrialBackoff = Backoff<10, 30>;

/// A request that was sent since the engine's last progress.
#[derive(Debug)]
struct Unanswered {
    number: u64,
    sent_at: Instant,
    /// The latest time at which the engine has computed or dropped this prompt, unless earlier ones delay it.
    computed_at: Instant,
    /// True if its gateway will report its first token.
    is_stream: bool,
    /// True if its gateway has reported that it still waits. A caller of `Choose` may send no request at all.
    is_awaited: bool,
    abandoned_at: Option<Instant>,
}

/// The evidence of a stall, and the verdict.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    /// The oldest first.
    requests: Vec<Unanswered>,
    next_number: u64,
    /// True if the engine's latest counters show work and no progress.
    are_counters_stuck: bool,
    /// When the engine's count of generated tokens was last read.
    counted_at: Option<Instant>,
    /// Set from a verdict until the engine's next progress.
    backoff: Option<TrialBackoff>,
    has_working_peer: bool,
    /// Whether the engine has stalled, if that has changed and the other nodes don't know it yet.
    pub(crate) unshared: Option<bool>,
}

impl Stall {
    /// True if the engine should get no requests.
    pub(super) fn is_avoided(&self) -> bool {
        self.has_working_peer && self.backoff.as_ref().is_some_and(TrialBackoff::is_active)
    }

    /// True if the engine is avoided only because of requests, which may have been silent on any engine.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.is_avoided() && !self.are_counters_stuck
    }

    /// True if no request was sent since the engine's last progress.
    pub(crate) fn awaits_nothing(&self) -> bool {
        self.requests.is_empty()
    }

    /// Records a request, and returns its number unless it can't become evidence.
    pub(crate) fn begin(&mut self, prefill: Duration, is_stream: bool, now: Instant) -> Option<u64> {
        if let Some(backoff) = &mut self.backoff {
            if !backoff.is_active() {
                backoff.start();
            }
            return None;
        }
        if self.requests.len() >= MAX_REQUESTS {
            let silent = self.requests.iter().rposition(|one| !one.is_stream && one.abandoned_at.is_none())?;
            self.requests.remove(silent);
        }
        self.next_number += 1;
        self.requests.push(Unanswered {
            number: self.next_number,
            sent_at: now,
            computed_at: now + prefill,
            is_stream,
            is_awaited: false,
            abandoned_at: None,
        });
        Some(self.next_number)
    }

    /// Records that the gateway of a request still waits for it.
    pub(crate) fn renew(&mut self, number: u64) {
        if let Some(request) = self.requests.iter_mut().find(|one| one.number == number) {
            request.is_awaited = true;
        }
    }

    /// Records the engine's metrics.
    pub(super) fn record_activity(&mut self, activity: Activity, now: Instant) {
        self.are_counters_stuck = activity.is_stuck;
        self.counted_at = activity.counts_tokens.then_some(now);
    }

    /// Records that the engine's latest counters no longer apply.
    pub(crate) fn forget_counters(&mut self) {
        self.are_counters_stuck = false;
    }

    /// Records the end of a request. `is_abandoned` is true if its gateway has stopped waiting for the engine.
    pub(crate) fn end(&mut self, number: u64, is_abandoned: bool, now: Instant) {
        let Some(position) = self.requests.iter().position(|one| one.number == number) else { return };
        let request = &mut self.requests[position];
        // Gateways that keep giving up during the prefill get no answers either, however slow the engine has been.
        if is_abandoned && now >= (request.computed_at + MIN_WAIT).min(request.sent_at + MAX_SILENCE) {
            request.abandoned_at = Some(now);
            request.computed_at = request.computed_at.min(now);
        } else {
            self.requests.remove(position);
        }
    }

    /// Records that the engine has computed something. The counters outrank a gateway's first token, because the
    /// Responses API begins a stream before the engine has computed anything.
    pub(super) fn record_progress(&mut self) {
        if !self.are_counters_stuck {
            self.record_whole_response();
        }
    }

    /// Records a whole response, which outranks the counters.
    pub(crate) fn record_whole_response(&mut self) {
        self.requests.clear();
        if self.backoff.take().is_some() {
            self.unshared = Some(false);
        }
    }

    /// Adopts another node's verdict, or its news that the engine works again.
    pub(crate) fn record_peer_verdict(&mut self, has_stalled: bool) {
        if !has_stalled {
            self.backoff = None;
        } else if self.backoff.is_none() {
            self.avoid();
        }
    }

    /// True if the engine has stalled, or any request suggests that.
    pub(crate) fn is_suspected(&self, now: Instant) -> bool {
        self.backoff.is_some() || self.evidence(now) > 0
    }

    /// Judges an engine that is suspected. If none of its peers works either, the cause is probably elsewhere.
    pub(crate) fn review(&mut self, has_working_peer: bool, now: Instant) {
        self.has_working_peer = has_working_peer;
        let is_overdue = |first: &Unanswered| now >= first.computed_at + MAX_SILENCE;
        if has_working_peer && self.requests.first().is_some_and(is_overdue) && self.evidence(now) >= NEEDED_EVIDENCE {
            self.avoid();
            self.unshared = Some(true);
        }
    }

    fn avoid(&mut self) {
        self.requests.clear();
        self.has_working_peer = true;
        self.backoff.get_or_insert_default().start();
    }

    fn evidence(&self, now: Instant) -> u32 {
        let mut evidence = 0;
        let mut busy_until = None;
        for request in &self.requests {
            let computed_at = request.computed_at.max(busy_until.unwrap_or(request.sent_at));
            busy_until = Some(computed_at);
            let waited_until = Some(request.abandoned_at.unwrap_or(now));
            let counted_at = self.counted_at.filter(|_| request.is_awaited || self.are_counters_stuck);
            let observed_until = if request.is_stream { waited_until } else { waited_until.min(counted_at) };
            evidence += u32::from(observed_until >= Some(computed_at + MAX_SILENCE));
            evidence += u32::from(request.abandoned_at.is_some());
        }
        evidence
    }
}
