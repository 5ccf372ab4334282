//! Times the phases of a request, and records the request exactly once, regardless of its outcome.
//! The recorder also owns the ticket of the response that the client gets, and reads that response for both.

use crate::engines::pool::Replica;
use crate::journal::{
    self, AtEngine, CLIENT_CLOSED, Destination, Ended, Evidence, FailedAttempt, Journal, RequestRecord, Unanswered,
};
use crate::response::{Ending, Signal};
use crate::router::route::Route;
use crate::router::ticket::Ticket;
use crate::router::waiting::Notes;
use axum::http::StatusCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;
use tracing::Span;

/// The current phase of a request.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(crate) enum Phase {
    Read,
    Route,
    Engine,
    Output,
}

/// The record of a request in flight. Its drop passes the record to the journal and to the span.
pub(crate) struct Recorder {
    pub(crate) record: RequestRecord,
    pub(crate) notes: Notes,
    /// Set once no other attempt can follow.
    pub(crate) ticket: Option<Ticket>,
    /// True once the whole response has been passed on.
    pub(crate) is_complete: bool,
    evidence: Option<Box<Evidence>>,
    pub(crate) is_inference: bool,
    has_usage: bool,
    phase: Phase,
    phase_started: Instant,
    span: Span,
    journal: Option<Arc<Journal>>,
    /// The request's key in the journal's table of unanswered requests, until its response begins.
    unanswered_number: Option<u64>,
    /// See [`Ended::unreported_us`].
    unreported_us: u64,
}

impl Recorder {
    /// Begins the record of a request whose body is still to be read.
    pub(crate) fn new(record: RequestRecord, is_inference: bool, span: Span, journal: Arc<Journal>) -> Self {
        let mut recorder = Self::without_journal();
        recorder.record = record;
        recorder.is_inference = is_inference;
        recorder.span = span;
        recorder.journal = Some(journal);
        recorder
    }

    /// Records that the request has been in the router since an earlier time.
    pub(crate) fn set_routed_since(&mut self, since: Instant) {
        self.phase = Phase::Route;
        self.phase_started = since;
    }

    /// Drops the record, because another one describes the request.
    pub(crate) fn discard(&mut self) {
        self.enter(Phase::Output);
        if self.journal.take().is_some() && !self.span.is_disabled() {
            self.record.model = self.notes.model.take();
            self.describe_in_span();
        }
    }

    /// A recorder that only updates its ticket, for a request whose response may not be visible.
    pub(crate) fn without_journal() -> Self {
        Self {
            record: RequestRecord::default(),
            notes: Notes::default(),
            ticket: None,
            is_complete: false,
            evidence: None,
            is_inference: false,
            has_usage: false,
            phase: Phase::Read,
            phase_started: Instant::now(),
            span: Span::none(),
            journal: None,
            unanswered_number: None,
            unreported_us: 0,
        }
    }

    /// The notes for the router to fill in; `None` without a journal.
    pub(crate) fn wanted_notes(&self) -> Option<&Notes> {
        self.journal.is_some().then_some(&self.notes)
    }

    /// Reads a piece of the response's body.
    pub(crate) fn read(&mut self, piece: &[u8]) -> Signal {
        let signal = self.ticket.as_mut().map_or(Signal::None, |ticket| ticket.read(piece));
        if signal == Signal::FirstToken {
            self.first_token();
        }
        signal
    }

    /// Examines the end of the body, and ends the ticket. Returns the status of an error that ended the stream.
    pub(crate) fn finish(&mut self) -> Option<u16> {
        let ending = self.ticket.take()?.finish();
        if let Some(status) = ending.error {
            self.error(&status.to_string());
            self.fail_attempt(Some(status));
        }
        // Clients close the connection after the last event.
        self.is_complete |= ending.is_complete;
        self.usage(ending);
        ending.error
    }

    /// Ends the current phase.
    pub(crate) fn enter(&mut self, next: Phase) {
        let now = Instant::now();
        let record = &mut self.record;
        let elapsed_us = (now - self.phase_started).as_micros() as u64;
        record.duration_us += elapsed_us;
        match self.phase {
            Phase::Read => record.read_us += elapsed_us,
            Phase::Route => {
                let wait_us = self.notes.queued_at.take().map_or(0, |since| (now - since).as_micros() as u64);
                record.queue_us += wait_us;
                record.choice_us += elapsed_us.saturating_sub(wait_us);
            }
            Phase::Engine => record.engine_us += elapsed_us,
            Phase::Output => record.output_us += elapsed_us,
        }
        self.phase = next;
        self.phase_started = now;
        if next == Phase::Output
            && let Some((journal, number)) = self.journal.as_ref().zip(self.unanswered_number.take())
            && let Some(Unanswered { at_engine, .. }) = journal.unanswered.remove(number)
        {
            self.record.waits.add_all(&at_engine.waits);
            self.unreported_us += at_engine.unreported_us;
        }
    }

    /// Begins an attempt, and moves the journal data out of its route.
    pub(crate) fn attempt(&mut self, route: &mut Route) {
        self.enter(Phase::Engine);
        let record = &mut self.record;
        record.retry_us += std::mem::take(&mut record.engine_us);
        record.attempts += 1;
        record.prefill_engine = None;
        record.prefill_us = 0;
        record.pull_source = route.pull().map(|pull| Arc::clone(&pull.source.replica.engine.id));
        record.pulled_tokens = route.pull().map_or(0, |pull| pull.tokens);
        record.engine = Some(Arc::clone(route.replica.name()));
        record.reason = Some(route.reason.as_str().into());
        record.candidates = std::mem::take(&mut route.estimates);
        let pools = route.tenant().pools();
        for candidate in &mut record.candidates {
            if let Some(replica) = pools.by_key.get(&candidate.replica) {
                candidate.replica = Arc::clone(if replica.rank.is_some() { &replica.id } else { replica.name() });
            }
        }
        self.evidence = route.evidence.take();
        self.is_inference |= route.summary.is_inference;
        if let Some(evidence) = &self.evidence {
            record.prompt_tokens = Some(route.prompt_tokens);
            record.predicted_tokens = Some(route.cached_tokens);
            record.is_prompt_estimated = !route.has_exact_length;
            record.is_prediction_estimated = route.is_estimate || evidence.unhashed_part(route.cached_tokens) > 0;
        }
        if self.is_inference && self.unanswered_number.is_none() {
            self.unanswered_number =
                self.journal.as_ref().map(|journal| journal.unanswered.add(self.as_unanswered(route)));
        }
        match route.prefill() {
            Some(replica) => self.set_destination(route, replica, true),
            None => self.begin_last_step(route),
        }
    }

    /// Records that the request is sent to the replica that generates its answer.
    pub(crate) fn begin_last_step(&self, route: &Route) {
        self.set_destination(route, &route.replica, false);
    }

    fn set_destination(&self, route: &Route, replica: &Arc<Replica>, is_prefill_step: bool) {
        let Some((journal, number)) = self.journal.as_ref().zip(self.unanswered_number) else { return };
        let destination = Destination {
            tenant: Arc::clone(&route.assigned.tenant),
            replica: Arc::clone(replica),
            is_prefill_step,
            queue_us: self.record.queue_us,
        };
        journal.unanswered.set_destination(journal::now_us(), number, destination);
    }

    fn as_unanswered(&self, route: &Route) -> Unanswered {
        let engine = &route.computing().engine;
        let may_run_on_cpus = engine.kind().profile().often_runs_on_cpus;
        let prefill = engine.health().longest_prefill(route.prompt_tokens, may_run_on_cpus);
        let shows_first_token = !self.record.is_reported || route.tenant().has_first_tokens.load(Ordering::Relaxed);
        Unanswered {
            sent_us: journal::now_us(),
            key: self.record.key.clone(),
            tenant: self.record.tenant.clone(),
            pool: self.notes.pool.get().cloned(),
            model: self.notes.model.get().filter(|model| !model.is_empty()).cloned(),
            prefill_us: prefill.as_micros() as u64,
            is_stream: shows_first_token && self.notes.stream.get() == Some(&Some(true)),
            at_engine: AtEngine::default(),
        }
    }

    /// Records that the engine of the latest attempt has failed or refused it, with a status or without a response.
    pub(crate) fn fail_attempt(&mut self, status: Option<u16>) {
        let record = &mut self.record;
        if record.failures.len() < record.attempts as usize {
            record.failures.extend(record.engine.clone().map(|engine| FailedAttempt { engine, status }));
        }
    }

    pub(crate) fn first_token(&mut self) {
        self.enter(Phase::Output);
        self.record.first_token_us = Some(self.record.duration_us);
    }

    /// Records the status of the response.
    pub(crate) fn status(&mut self, status: StatusCode) {
        self.record.status = Some(status.as_u16());
        if status.as_u16() >= 400 {
            self.error(status.as_str());
        }
    }

    /// Records why the request has failed, unless that is known.
    pub(crate) fn error(&mut self, code: &str) {
        self.record.error.get_or_insert_with(|| code.to_owned());
    }

    /// Records an engine's counts, unless one is beyond any context length. It would outweigh all other requests.
    pub(crate) fn usage(&mut self, ending: Ending) {
        const MAX_TOKENS: u32 = 1 << 24;
        let Ending { usage, estimated_output_tokens, .. } = ending;
        if usage.prompt_tokens.max(usage.cached_tokens).max(usage.output_tokens) > Some(MAX_TOKENS) {
            return;
        }
        let record = &mut self.record;
        record.cached_tokens = usage.cached_tokens;
        record.output_tokens = usage.output_tokens;
        // An interrupted stream may have stated only the usage before its first token.
        if usage.output_tokens.unwrap_or(0) == 0 && estimated_output_tokens > 0 {
            record.output_tokens = Some(estimated_output_tokens.min(MAX_TOKENS));
            record.is_output_estimated = true;
        }
        let Some(tokens) = usage.prompt_tokens else { return };
        if let Some(evidence) = &self.evidence {
            evidence.correct_length(record, tokens);
        }
        if let Some(cached) = usage.cached_tokens.filter(|_| record.pull_source.is_some()) {
            let local = record.predicted_tokens.unwrap_or(0).saturating_sub(record.pulled_tokens);
            record.pulled_tokens = cached.saturating_sub(local);
        }
        record.prompt_tokens = Some(tokens);
        self.has_usage = true;
    }

    /// Sets the attributes of OpenTelemetry's conventions for HTTP and for generative AI, which the server has
    /// declared.
    fn describe_in_span(&self) {
        let Self { span, record, .. } = self;
        // An exported span ends when it was last left, not when it is dropped.
        let _entered = span.enter();
        let seconds = |us: u64| us as f64 / 1e6;
        span.record("http.response.status_code", record.status.map(i64::from));
        span.record("error.type", record.error.as_deref());
        span.record("otel.status_code", record.has_failed().then_some("error"));
        span.record("prefixd.request_id", record.id.as_str());
        span.record("prefixd.key", record.key.as_deref());
        span.record("prefixd.engine", record.engine.as_deref());
        span.record("prefixd.reason", record.reason.as_deref());
        if !self.is_inference {
            return;
        }
        span.record("gen_ai.operation.name", record.operation());
        span.record("gen_ai.request.model", record.model.as_deref());
        span.record("gen_ai.conversation.id", record.session.as_deref());
        span.record("gen_ai.response.time_to_first_chunk", record.first_token_us.map(seconds));
        span.record("gen_ai.usage.input_tokens", record.prompt_tokens.filter(|_| self.has_usage).map(i64::from));
        span.record("gen_ai.usage.cache_read.input_tokens", record.cached_tokens.map(i64::from));
        span.record(
            "gen_ai.usage.output_tokens",
            record.output_tokens.filter(|_| !record.is_output_estimated).map(i64::from),
        );
        span.record("prefixd.attempts", i64::from(record.attempts));
        span.record("prefixd.queue_seconds", seconds(record.queue_us));
        span.record("prefixd.choice_seconds", seconds(record.choice_us));
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.finish();
        let was_computed = self.phase == Phase::Output && self.record.is_answered();
        self.enter(Phase::Output);
        let Some(journal) = self.journal.take() else { return };
        if !self.is_complete {
            self.error(CLIENT_CLOSED);
        }
        self.record.model = self.notes.model.take().filter(|model| !model.is_empty());
        self.record.pool = self.notes.pool.take();
        self.record.routing = self.notes.policy.take();
        self.record.waits.add_all(self.notes.waits.get_mut());
        if !self.span.is_disabled() {
            self.describe_in_span();
        }
        journal.add(Ended {
            record: std::mem::take(&mut self.record),
            evidence: self.evidence.take().filter(|_| was_computed),
            is_inference: self.is_inference,
            has_usage: self.has_usage,
            unreported_us: self.unreported_us,
        });
    }
}
