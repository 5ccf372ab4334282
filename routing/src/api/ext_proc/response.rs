//! Tracks a response that the gateway forwards to the endpoint picker.

use crate::Reason;
use crate::api::ext_proc::messages;
use crate::api::request_record;
use crate::journal::Journal;
use crate::response::Form;
use crate::router::recorder::{Phase, Recorder};
use crate::router::route::Route;
use crate::router::ticket::NO_RESPONSE;
use axum::http::StatusCode;
use prefixd_routing_protocols::ext_proc::{HttpHeaders, Metadata};
use std::sync::Arc;

impl Recorder {
    /// Starts a journal record for the request with these headers.
    pub(super) fn for_gateway(headers: &HttpHeaders, tenant: &Arc<str>, journal: &Arc<Journal>) -> Self {
        let mut head = messages::request_head(headers);
        let id = request_record::request_id(&mut head.headers);
        let mut recorder = Self::of_head(&head, &id, Arc::clone(journal));
        recorder.record.tenant = Some(Arc::clone(tenant));
        recorder
    }

    pub(super) fn end_choice(&mut self, route: &mut Result<Route, Reason>) {
        match route {
            Ok(route) => self.attempt(route),
            Err(reason) => {
                self.enter(Phase::Engine);
                self.record.reason = Some(reason.as_str().into());
            }
        }
    }

    /// Records that the picker has answered the request itself.
    pub(super) fn refuse(&mut self, status: u16, code: &str) {
        self.record.status = Some(status);
        self.error(code);
        self.is_complete = true;
    }

    pub(super) fn head(&mut self, headers: &HttpHeaders, metadata: Option<&Metadata>) {
        let header = |name| messages::header(headers, name);
        let status: StatusCode = header(":status").and_then(|status| status.parse().ok()).unwrap_or_default();
        let form = Form::of(header("content-type"), header("content-encoding"));
        let chosen = self.ticket.as_ref().and_then(|ticket| ticket.engine().address);
        let other_engine = metadata.and_then(messages::served_by).filter(|address| Some(*address) != chosen);
        let was_retried = other_engine.is_some() || header("x-envoy-attempt-count").is_some_and(|count| count != "1");
        if let Some(ticket) = &mut self.ticket {
            ticket.head(if was_retried { NO_RESPONSE } else { status.as_u16() }, form);
        }
        self.status(status);
        if was_retried {
            self.fail_attempt(None);
            self.record.engine = other_engine.map(|address| address.to_string().into());
            self.record.predicted_tokens = None;
        } else if status.is_server_error() {
            self.fail_attempt(Some(status.as_u16()));
        } else if form == Form::Whole {
            self.enter(Phase::Output);
        }
    }
}
