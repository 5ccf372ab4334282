//! Tracks a response that the gateway forwards to the endpoint picker.

use crate::Reason;
use crate::api::ext_proc::messages;
use crate::api::recorder::{self, Phase, Recorder};
use crate::journal::Journal;
use crate::response::{Form, Signal};
use crate::router::route::Route;
use crate::router::ticket::{NO_RESPONSE, Ticket};
use crate::router::waiting::Notes;
use axum::http::StatusCode;
use prefixd_proto::ext_proc::{HttpHeaders, Metadata};
use std::sync::Arc;

/// Reads a response for the router and the journal. Dropping it ends the request.
#[derive(Default)]
pub(super) struct Observation {
    /// Set if the picker has named an engine, and may see the response.
    pub(super) ticket: Option<Ticket>,
    /// Set if the gateway shows the whole response.
    recorder: Option<Box<Recorder>>,
}

impl Observation {
    /// Starts a journal record for the request with these headers.
    pub(super) fn record(&mut self, headers: &HttpHeaders, tenant: &Arc<str>, journal: &Arc<Journal>) {
        let mut head = messages::request_head(headers);
        let id = recorder::request_id(&mut head.headers);
        let mut recorder = Box::new(Recorder::new(&head, &id, Arc::clone(journal)));
        recorder.record.tenant = Some(Arc::clone(tenant));
        self.recorder = Some(recorder);
    }

    pub(super) fn notes(&self) -> Option<&Notes> {
        self.recorder.as_ref().map(|recorder| &recorder.notes)
    }

    pub(super) fn begin_choice(&mut self) {
        if let Some(recorder) = &mut self.recorder {
            recorder.enter(Phase::Route);
        }
    }

    pub(super) fn end_choice(&mut self, route: &mut Result<Route, Reason>) {
        let Some(recorder) = &mut self.recorder else { return };
        match route {
            Ok(route) => recorder.attempt(route),
            Err(reason) => {
                recorder.enter(Phase::Engine);
                recorder.record.reason = Some(reason.as_str().into());
            }
        }
    }

    /// Records that the picker has answered the request itself.
    pub(super) fn refuse(&mut self, status: u16, code: &str) {
        let Some(recorder) = &mut self.recorder else { return };
        recorder.record.status = Some(status);
        recorder.error(code);
        recorder.is_complete = true;
    }

    pub(super) fn head(&mut self, headers: &HttpHeaders, metadata: Option<&Metadata>) {
        let header = |name| messages::header(headers, name);
        let status: StatusCode = header(":status").and_then(|status| status.parse().ok()).unwrap_or_default();
        let form = Form::of(header("content-type"), header("content-encoding"));
        let chosen = self.ticket.as_ref().map(|ticket| ticket.engine().address);
        let other_engine = metadata.and_then(messages::served_by).filter(|address| Some(*address) != chosen);
        let was_retried = other_engine.is_some() || header("x-envoy-attempt-count").is_some_and(|count| count != "1");
        if let Some(ticket) = &mut self.ticket {
            ticket.head(if was_retried { NO_RESPONSE } else { status.as_u16() }, form);
        }
        let Some(recorder) = &mut self.recorder else { return };
        recorder.status(status);
        if was_retried {
            recorder.fail_attempt(None);
            recorder.record.engine = other_engine.map(|address| address.to_string().into());
            recorder.record.predicted_tokens = None;
        } else if status.is_server_error() {
            recorder.fail_attempt(Some(status.as_u16()));
        } else if form == Form::Whole {
            recorder.enter(Phase::Output);
        }
    }

    pub(super) fn read(&mut self, piece: &[u8]) {
        let Some(ticket) = &mut self.ticket else { return };
        let signal = ticket.read(piece);
        let Some(recorder) = &mut self.recorder else { return };
        if signal == Signal::FirstToken {
            recorder.first_token();
        }
    }

    /// Records that the response has ended.
    pub(super) fn complete(&mut self) {
        if let Some(recorder) = &mut self.recorder {
            recorder.is_complete = true;
        }
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        let Some(ticket) = &mut self.ticket else { return };
        let ending = ticket.finish();
        let Some(recorder) = &mut self.recorder else { return };
        if let Some(status) = ending.error {
            recorder.error(&status.to_string());
            recorder.fail_attempt(Some(status));
        }
        // Clients close the connection after the last event.
        recorder.is_complete |= ending.is_complete;
        recorder.usage(ending);
    }
}
