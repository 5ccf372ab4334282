//! Applies the reports of a gateway to the ticket and the record of its request.

use crate::journal::NOT_REPORTED;
use crate::live::Assigned;
use crate::response::Ending;
use crate::router::recorder::{Phase, Recorder};
use crate::router::route::Route;
use crate::router::ticket::{NO_RESPONSE, Ticket};
use axum::http::StatusCode;
use prefixd_kinds::Usage;
use prefixd_routing_protocols::live::Report;
use prefixd_routing_protocols::live::report::Event;

/// A request that a gateway has sent to an engine. Dropping it passes the record to the journal.
pub(super) struct Delivery {
    ticket: Ticket,
    recorder: Recorder,
}

impl Delivery {
    pub(super) fn new(ticket: Ticket, mut recorder: Recorder, route: &mut Route) -> Self {
        if recorder.wanted_notes().is_some() {
            recorder.attempt(route);
            recorder.begin_last_step(route);
        }
        Self { ticket, recorder }
    }

    pub(super) fn assigned(&self) -> &Assigned {
        self.ticket.assigned()
    }

    pub(super) fn apply(&mut self, report: &Report) {
        if let Some(status) = report.head_status.and_then(|status| u16::try_from(status).ok()) {
            self.ticket.status(status);
        }
        match report.event() {
            Event::Running => self.ticket.renew(),
            Event::FirstToken => self.first_token(),
            Event::Completed => self.complete(),
            Event::Failed => self.fail(report),
            Event::Cancelled => self.ticket.abandon(),
            Event::Left => {}
        }
        let Report { cached_tokens, output_tokens, .. } = *report;
        let prompt_tokens = Some(report.prompt_tokens).filter(|tokens| *tokens > 0);
        if prompt_tokens.is_some() {
            let usage = Usage { prompt_tokens, cached_tokens, output_tokens };
            self.ticket.check_usage(usage);
            self.recorder.usage(Ending { usage, ..Ending::default() });
        }
        if !report.response_id.is_empty() {
            self.ticket.stored_response(&report.response_id);
        }
    }

    /// Ends a request that its gateway no longer reports.
    pub(super) fn expire(&mut self) {
        self.ticket.cancel();
        self.recorder.error(NOT_REPORTED);
    }

    /// Ends a request for which a later call has got another choice.
    pub(super) fn replace(&mut self) {
        self.ticket.cancel();
        self.recorder.discard();
    }

    /// Stops observing a request that another node holds.
    pub(super) fn leave(&mut self) {
        self.ticket.leave();
        self.recorder.discard();
    }

    fn first_token(&mut self) {
        self.ticket.first_token();
        if self.recorder.record.first_token_us.is_none() {
            self.recorder.first_token();
            self.recorder.status(StatusCode::OK);
        }
    }

    fn complete(&mut self) {
        self.ticket.complete();
        self.recorder.enter(Phase::Output);
        self.recorder.status(StatusCode::OK);
        self.recorder.is_complete = true;
    }

    fn fail(&mut self, report: &Report) {
        let status = u16::try_from(report.status).ok().filter(|status| *status >= 300);
        self.ticket.fail(status.unwrap_or(NO_RESPONSE));
        let recorder = &mut self.recorder;
        let has_begun = recorder.record.status.is_some();
        match status {
            Some(status) => recorder.error(&status.to_string()),
            None => recorder.error(if has_begun { "incomplete_response" } else { "engine_failed" }),
        }
        recorder.record.status = recorder.record.status.or(status);
        // Other statuses blame the request.
        if status.is_none_or(|status| status == 429 || status >= 500) {
            recorder.fail_attempt(status);
        }
        if report.is_retried {
            recorder.discard();
        }
    }
}
