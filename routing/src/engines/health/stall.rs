//! Recognizes a stalled engine that gets no canaries. Real requests take their place.
//!
//! A request is evidence if the engine has made no progress since it was sent, although its prefill must have ended.
//! An open request counts only if its progress would be visible: it is a stream, or the engine's counters show work
//! that doesn't advance. Other requests count once their gateway has given up, since a long answer is silent too.
//!
//! A stalled engine is avoided while a peer works. After a pause it gets one request as a trial.

use crate::engines::backoff::Backoff;
use crate::engines::health::MAX_SILENCE;
use std::time::Duration;
use tokio::time::Instant;

/// Requests that show a stall. A stream on which a gateway has waited in vain and then given up counts twice.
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
    /// The longest time until the engine has computed this prompt or an earlier one.
    prefill: Duration,
    /// True if its gateway will report its first token.
    is_stream: bool,
    abandoned_at: Option<Instant>,
}

/// The evidence of a stall, and the verdict.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    /// The oldest first.
    requests: Vec<Unanswered>,
    next_number: u64,
    /// True if the engine's latest counters show work and no progress.
    pub(super) are_counters_stuck: bool,
    /// Set from a verdict until the engine's next progress.
    backoff: Option<TrialBackoff>,
    has_working_peer: bool,
    /// Whether the engine has stalled, if that has changed and the other nodes don't know it yet.
    pub(crate) unshared: Option<bool>,
}

impl Stall {
    /// True if the engine should get no requests.
    pub(super) fn is_avoided(&self) -> bool {
        let is_waiting = |backoff: &TrialBackoff| backoff.is_active() || self.are_counters_stuck;
        self.has_working_peer && self.backoff.as_ref().is_some_and(is_waiting)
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
        let prefill = self.requests.last().map_or(prefill, |earlier| earlier.prefill.max(prefill));
        self.requests.push(Unanswered {
            number: self.next_number,
            sent_at: now,
            prefill,
            is_stream,
            abandoned_at: None,
        });
        Some(self.next_number)
    }

    /// Records the end of a request. `is_abandoned` is true if its gateway has stopped waiting for the engine.
    pub(crate) fn end(&mut self, number: u64, is_abandoned: bool, now: Instant) {
        let Some(position) = self.requests.iter().position(|one| one.number == number) else { return };
        let request = &mut self.requests[position];
        if is_abandoned && now >= request.sent_at + request.prefill + MIN_WAIT {
            request.abandoned_at = Some(now);
        } else {
            self.requests.remove(position);
        }
    }

    /// Records that the engine has computed something. The counters outrank a gateway's report, because the Responses
    /// API begins a stream before the engine has computed anything.
    pub(super) fn record_progress(&mut self) {
        if self.are_counters_stuck {
            return;
        }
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
        let is_overdue = |first: &Unanswered| now >= first.sent_at + first.prefill + MAX_SILENCE;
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
        for request in &self.requests {
            let is_overdue = request.abandoned_at.unwrap_or(now) >= request.sent_at + request.prefill + MAX_SILENCE;
            evidence += u32::from(is_overdue && (request.is_stream || self.are_counters_stuck));
            evidence += u32::from(request.abandoned_at.is_some());
        }
        evidence
    }
}
