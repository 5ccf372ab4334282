//! Tracks one delivery of a request, from the routing decision to the end of the response. A ticket updates the queued
//! work in the ledger, the engine's health, and session affinity.

use crate::engines::engine::{Engine, Serves};
use crate::engines::failures::{Blame, Observer};
use crate::engines::health::{Caller, TimedPrefill};
use crate::engines::silent_requests::Receiver;
use crate::identify::accuracy::ExpectedUsage;
use crate::identify::{Identifier, Outcome, Placed};
use crate::live::Assigned;
use crate::metrics::RouterMetrics;
use crate::pick::Progress;
use crate::request::prompt::Api;
use crate::response::{Ending, Form, Reader, Signal, Usage};
use crate::router::Router;
use crate::router::route::Route;
use prefixd_net::keys::ClientId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// A ticket that ends sooner without a response says nothing about the engine: its gateway doesn't show responses.
const MIN_WAIT: Duration = Duration::from_millis(500);
/// Time within which an abort without output is a refusal. A later abort was probably requested.
const MAX_REFUSAL_DELAY: Duration = Duration::from_secs(2);
/// Status of a delivery that got no response.
pub(crate) const NO_RESPONSE: u16 = 502;
const GATEWAY_TIMEOUT: u16 = 504;

/// A request in flight. Dropping it ends the request. Events may be missing or repeated.
pub(crate) struct Ticket {
    assigned: Assigned,
    engine: Arc<Engine>,
    caller: Caller,
    /// The client to which a stored response will belong.
    pub(crate) author: Option<ClientId>,
    observer: Observer,
    /// True if a gateway reports on an engine that other tenants may use at the proxy.
    is_unverified: bool,
    /// True once the proxy has begun to pass the response on.
    is_relayed: bool,
    api: Api,
    /// False for requests such as `/tokenize`, which an engine answers although it computes nothing.
    is_inference: bool,
    is_stream: bool,
    fingerprint: u64,
    /// The data-parallel rank that computes the prompt, if the engine has several.
    rank: Option<u32>,
    /// The most tokens of the prompt that the engine has to compute.
    most_tokens: u32,
    /// True while the engine's health counts the request as open.
    is_open: bool,
    /// Its number from [`Engine::await_request`], while it is open.
    awaited: Option<u64>,
    /// Its number in the engine's slot queue, while it is open on an engine with slots.
    pub(crate) queue_number: Option<u64>,
    /// Set if the engine had no other request of this node, so that the prefill can be timed.
    timed_prefill: Option<TimedPrefill>,
    /// Where the prompt was recorded to be. That is tentative until the first token.
    placements: Option<Placed>,
    decoder_placements: Option<Placed>,
    expected_usage: Option<ExpectedUsage>,
    /// True if the proxy runs a separate prefill, so that the decode engine lacks the prompt if the client leaves
    /// early.
    has_separate_prefill: bool,
    identifier: Arc<Identifier>,
    metrics: Arc<RouterMetrics>,
    /// Set from a successful status until the end of the body.
    reader: Option<Reader>,
    state: State,
    sent_at: Instant,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum State {
    Sent,
    /// The response has a successful status. A stream reaches this state before its prefill.
    Accepted,
    Answered,
    Complete,
    /// The engine doesn't work on the request.
    Failed,
}

impl Router {
    /// Starts to observe the delivery of a request. `authorization` is the client's header.
    pub(crate) fn ticket(&self, route: &mut Route, authorization: Option<Arc<str>>, observer: Observer) -> Ticket {
        let summary = &route.summary;
        let first = if observer == Observer::Proxy { route.computing() } else { &route.replica };
        let engine = Arc::clone(&first.engine);
        let model = Some(Arc::clone(&summary.model)).filter(|model| !model.is_empty());
        let caller = Caller { authorization, model };
        let sent_at = Instant::now();
        let is_alone = summary.is_inference && engine.health().open_request(&caller, sent_at);
        let is_timed = is_alone && route.pull().is_none();
        let uncached_tokens = route.prompt_tokens.saturating_sub(route.cached_tokens);
        let tokens_ahead = || route.assigned.tokens_ahead(first);
        let timed_prefill = is_timed.then(|| TimedPrefill { tokens: uncached_tokens, tokens_ahead: tokens_ahead() });
        let most_tokens = if route.is_estimate { route.prompt_tokens } else { uncached_tokens };
        let is_stream = summary.is_stream && route.tenant().has_first_tokens.load(Ordering::Relaxed);
        let awaited =
            summary.is_inference.then(|| engine.await_request(most_tokens, tokens_ahead, is_stream)).flatten();
        if let Some(rank) = first.rank.filter(|_| summary.is_inference) {
            engine.await_rank(rank, most_tokens);
        }
        let is_unverified =
            observer == Observer::Gateway && self.pools.config().separates_tenants && engine.is_listed();
        let needs_slot = summary.is_inference && route.replica.slots > 0;
        let queue_number = needs_slot.then(|| engine.slot_queue.lock().push());
        route.assigned.update(if route.assigned.is_leased { &Progress::Leased } else { &Progress::Tracked });
        Ticket {
            assigned: route.assigned.clone(),
            engine,
            caller,
            author: None,
            observer,
            is_unverified,
            is_relayed: false,
            api: summary.api,
            is_inference: summary.is_inference,
            is_stream: summary.is_stream,
            fingerprint: summary.fingerprint,
            rank: first.rank,
            most_tokens,
            is_open: summary.is_inference,
            awaited,
            queue_number,
            timed_prefill,
            placements: route.placements.take(),
            decoder_placements: route.decoder_placements.take(),
            expected_usage: route.expected_usage.take(),
            has_separate_prefill: observer == Observer::Proxy && route.prefill().is_some(),
            identifier: Arc::clone(&self.identifier),
            metrics: Arc::clone(&self.metrics),
            reader: None,
            state: State::Sent,
            sent_at,
        }
    }
}

impl Ticket {
    /// Records the end of a separate prefill.
    pub(crate) fn end_prefill(&mut self) {
        let now = Instant::now();
        self.assigned.update(&Progress::FirstToken);
        if let Some(prefill) = self.timed_prefill.take() {
            self.engine.health().record_prefill(prefill, now - self.sent_at);
        }
        self.engine.record_success(self.observer, now);
        self.set_outcome(Outcome::Computed(Instant::now()));
    }

    /// Observes the decode engine instead of the prefill engine.
    pub(crate) fn begin_decode(&mut self, decoder: &Arc<Engine>) {
        let now = Instant::now();
        self.close(false);
        self.engine = Arc::clone(decoder);
        self.engine.health().open_request(&self.caller, now);
        self.is_open = true;
        self.sent_at = now;
    }

    /// Records the head of the response, and prepares to [`Ticket::read`] its body.
    pub(crate) fn head(&mut self, status: u16, form: Form) {
        self.begin_body(status, form);
        if self.state == State::Accepted && form == Form::Whole {
            self.complete();
        }
    }

    /// Like [`Ticket::head`], but the caller completes a [`Form::Whole`], whose body may still show a refusal.
    pub(crate) fn begin_body(&mut self, status: u16, form: Form) {
        self.status(status);
        if self.state == State::Accepted {
            self.reader = Some(Reader::new(self.api, form));
        }
    }

    /// Records the status of the response. A gateway that couldn't connect, or had to try another engine, gives
    /// [`NO_RESPONSE`].
    pub(crate) fn status(&mut self, status: u16) {
        if self.state != State::Sent {
            return;
        }
        // Clients of inference APIs follow no redirect.
        if status < 300 || status < 400 && !self.is_inference {
            self.state = State::Accepted;
        } else {
            self.fail(status);
        }
    }

    /// Reads a piece of the body.
    pub(crate) fn read(&mut self, piece: &[u8]) -> Signal {
        let Some(reader) = &mut self.reader else { return Signal::None };
        let mut signal = reader.read(piece);
        if reader.take_empty_abort() && self.is_inference {
            self.engine.health().record_abort(&self.caller);
            if self.sent_at.elapsed() < MAX_REFUSAL_DELAY {
                signal = Signal::Error(503);
            }
        }
        if let Some(id) = reader.take_id() {
            self.stored_response(&id);
        }
        match signal {
            Signal::None => {}
            Signal::FirstToken => self.first_token(),
            Signal::Progress if self.state == State::Answered => self.engine.record_token(),
            Signal::Progress => {}
            Signal::Error(status) => self.fail(status),
        }
        signal
    }

    /// Examines the end of the body, once.
    pub(crate) fn finish(&mut self) -> Ending {
        let Some(reader) = self.reader.take() else { return Ending::default() };
        let mut ending = reader.finish();
        ending.usage = self.engine.kind().usage(reader.tail(), ending.usage);
        if let Some(counted) = self.engine.record_usage(ending.usage) {
            self.metrics.add(counted);
        }
        self.check_usage(ending.usage);
        let Usage { prompt_tokens, cached_tokens, output_tokens } = ending.usage;
        for (kind, tokens) in [("prompt", prompt_tokens), ("cached", cached_tokens), ("output", output_tokens)] {
            if let Some(tokens) = tokens {
                self.metrics.usage_tokens(kind).inc_by(tokens.into());
            }
        }
        if let Some(status) = ending.error {
            self.fail(status);
        }
        ending
    }

    /// Compares the first usage that has the prompt's tokens with the prediction.
    pub(crate) fn check_usage(&mut self, usage: Usage) {
        if let Some(expected) = self.expected_usage.take_if(|_| usage.prompt_tokens.is_some()) {
            self.identifier.accuracy.record_usage(&expected, usage);
        }
    }

    /// Records that the gateway still waits for the end of the response.
    pub(crate) fn renew(&self) {
        if let Some(number) = self.awaited {
            self.engine.health().stall.renew(number);
        }
        let prefill = self.engine.health().longest_prefill(self.most_tokens, false);
        self.record_wait(if self.is_waiting() { prefill } else { Duration::ZERO });
    }

    /// Records the first token of a stream.
    pub(crate) fn first_token(&mut self) {
        if !self.is_waiting() {
            return;
        }
        self.state = State::Answered;
        self.assigned.tenant.has_first_tokens.store(true, Ordering::Relaxed);
        self.assigned.update(&Progress::FirstToken);
        if let Some(prefill) = self.timed_prefill {
            self.engine.health().record_prefill(prefill, self.sent_at.elapsed());
        }
        self.record_success();
    }

    /// Records that the engine has generated the whole response.
    pub(crate) fn complete(&mut self) {
        if matches!(self.state, State::Complete | State::Failed) {
            return;
        }
        if self.is_waiting() {
            if self.is_stream {
                self.assigned.tenant.has_first_tokens.store(false, Ordering::Relaxed);
            }
            self.record_success();
        } else if self.is_inference {
            self.engine.record_token();
        }
        if self.is_inference {
            self.engine.health().stall.record_whole_response();
        }
        self.state = State::Complete;
        self.assigned.update(&Progress::Ended);
        self.close(false);
    }

    /// Records an error, as a status or within the body. One after the first token leaves the prompt in the cache.
    pub(crate) fn fail(&mut self, status: u16) {
        if self.state == State::Complete && self.is_relayed && self.is_inference {
            // The body has broken off after a successful head.
            self.engine.blame(self.observer, Blame::Likely);
        }
        if matches!(self.state, State::Complete | State::Failed) {
            return;
        }
        let is_late = self.state == State::Answered;
        self.state = State::Failed;
        if is_late {
            self.assigned.update(&Progress::Ended);
        } else {
            self.metrics.responses(if status < 500 { "rejected" } else { "failed" }).inc();
            // A failed prompt goes on counting as load.
            self.assigned.update(if self.is_unverified { &Progress::Rejected } else { &Progress::Failed });
            self.withdraw_placements();
        }
        self.stop_awaiting(matches!(status, NO_RESPONSE | GATEWAY_TIMEOUT));
        if self.is_inference && status < 500 {
            self.engine.record_rejection(self.observer);
        }
        if status == 400 {
            self.engine.doubt_rank_numbers();
        }
        if status >= 500 {
            // A proxy in front of the engine gives the other statuses.
            self.engine.health().has_answered_with_error = !(NO_RESPONSE..=GATEWAY_TIMEOUT).contains(&status);
            self.engine.record_error(&self.caller);
        }
        if self.is_inference && (is_late || self.is_relayed) {
            self.engine.blame(self.observer, if status == 400 { Blame::Unlikely } else { Blame::Likely });
        } else if self.is_inference && self.observer == Observer::Gateway {
            self.engine.blame(self.observer, Blame::of_status(status));
        }
        self.close(false);
    }

    /// Records that the proxy has taken the request back before the engine could begin it. The engine isn't at fault.
    pub(crate) fn withdraw(&mut self) {
        if !self.is_waiting() {
            return;
        }
        self.state = State::Failed;
        self.assigned.update(&Progress::Rejected);
        self.withdraw_placements();
        self.close(false);
    }

    /// Ends a request that its gateway no longer waits for. After a long silence, the engine may be at fault.
    pub(crate) fn abandon(&mut self) {
        self.record_wait(Duration::ZERO);
        self.stop_awaiting(true);
        self.set_outcome(Outcome::Dropped);
        self.cancel();
    }

    /// Ends a request that its gateway no longer reports, or has replaced. The engine isn't at fault.
    pub(crate) fn cancel(&mut self) {
        if !matches!(self.state, State::Complete | State::Failed) {
            self.assigned.update(&Progress::Ended);
            self.leave();
        }
    }

    /// Stops observing the request without ending it, because another ticket observes it.
    pub(crate) fn leave(&mut self) {
        self.state = State::Complete;
        self.close(false);
    }

    pub(crate) fn assigned(&self) -> &Assigned {
        &self.assigned
    }

    /// Records the id under which the engine has stored the response.
    pub(crate) fn stored_response(&self, id: &str) {
        if self.state == State::Failed {
            return;
        }
        self.assigned.record_response_owner(id, &self.engine);
        if let Some(client) = self.author.filter(|_| self.is_inference) {
            self.assigned.assign_response(id, client);
        }
    }

    /// The engine that received the request.
    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Records that the proxy passes this response on, so that no retry can judge a later failure.
    pub(crate) fn end_retries(&mut self) {
        self.is_relayed = true;
    }

    /// True if the engine has to compute something for the request.
    pub(crate) fn is_inference(&self) -> bool {
        self.is_inference
    }

    /// True until the first token or a failure.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.state, State::Sent | State::Accepted)
    }

    fn record_success(&mut self) {
        self.metrics.responses("ok").inc();
        self.set_outcome(Outcome::Computed(Instant::now()));
        self.decoder_placements = None;
        if self.is_inference {
            self.engine.record_success(self.observer, Instant::now());
            if let Some(name) = &self.caller.model
                && self.engine.serves(name) == Some(Serves::No)
            {
                self.assigned.tenant.models.record_accepted(name);
            }
        }
    }

    /// Records what has become of the prompt. Its placements are no longer withdrawn.
    fn set_outcome(&mut self, outcome: Outcome) {
        if let Some(placed) = self.placements.take() {
            _ = placed.outcome.set(outcome);
        }
    }

    fn withdraw_placements(&mut self) {
        for placed in [self.placements.take(), self.decoder_placements.take()].iter().flatten() {
            self.identifier.withdraw(placed);
        }
    }

    /// Records that the gateway has waited until now. `prefill` is the part of that time in which no progress is due.
    fn record_wait(&self, prefill: Duration) {
        if self.is_open {
            let receiver = Receiver { engine: Arc::clone(&self.engine), rank: self.rank };
            self.assigned.tenant.silent_requests.record(self.fingerprint, &receiver, self.sent_at + prefill);
        }
    }

    fn stop_awaiting(&mut self, is_abandoned: bool) {
        if let Some(number) = self.awaited.take() {
            self.engine.end_awaited_request(number, is_abandoned);
        }
    }

    fn close(&mut self, was_unanswered: bool) {
        self.stop_awaiting(false);
        if let Some(number) = self.queue_number.take() {
            self.engine.slot_queue.lock().remove(number);
        }
        if std::mem::take(&mut self.is_open) {
            self.engine.health().close_request(was_unanswered);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.finish();
        if matches!(self.state, State::Complete | State::Failed) {
            return;
        }
        // No more information is available from a gateway that forwards only the headers of a stream.
        if self.state == State::Accepted {
            self.metrics.responses("ok").inc();
        }
        if self.has_separate_prefill {
            self.withdraw_placements();
        }
        if self.observer == Observer::Proxy {
            self.set_outcome(Outcome::Dropped);
        }
        let has_waited = self.sent_at.elapsed() >= MIN_WAIT;
        let progress = match self.observer {
            _ if !self.is_waiting() => Progress::Ended,
            Observer::Proxy if has_waited => Progress::Failed,
            Observer::Proxy => Progress::Rejected,
            Observer::Gateway if has_waited => Progress::Ended,
            Observer::Gateway => Progress::Untracked,
        };
        self.assigned.update(&progress);
        self.close(self.is_waiting() && has_waited);
    }
}
