//! One request of the Responses API on a WebSocket. It is admitted, counted as load and recorded like a POST.

use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::upload::Received;
use crate::engines::filter::Subset;
use crate::request::prompt::Api;
use crate::response::{Ending, Form, usage};
use crate::router::recorder::{Phase, Recorder};
use crate::router::request::{EngineIds, RouteRequest};
use crate::router::route::Route;
use axum::http::StatusCode;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::sync::Arc;

/// Types of the events that end a response, and have its usage.
pub(super) const LAST_EVENTS: [&str; 4] =
    ["response.completed", "response.incomplete", "response.cancelled", "response.done"];

/// The fields that determine the type of a message.
#[derive(Default, Deserialize)]
struct Envelope {
    #[serde(rename = "type")]
    kind: String,
    response: Option<IgnoredAny>,
}

/// True if a client's message asks for a response. Fails for a message in which the sanitizer could miss a field.
pub(super) fn is_request(message: &[u8]) -> Result<bool, ProxyError> {
    let envelope: Envelope = serde_json::from_slice(message).map_err(|_| ProxyError::InvalidMessage)?;
    if !message.trim_ascii_start().starts_with(b"{") || envelope.response.is_some() {
        return Err(ProxyError::InvalidMessage);
    }
    Ok(envelope.kind == "response.create")
}

/// The type of an engine's message; empty if it has none.
pub(super) fn kind_of(message: &str) -> String {
    serde_json::from_str::<Envelope>(message).unwrap_or_default().kind
}

/// Records the usage in the last event of a response whose turn was taken for failed.
pub(super) fn record_without_turn(mut recorder: Recorder, last_event: &str) {
    recorder.is_inference = true;
    recorder.is_complete = true;
    recorder.status(StatusCode::OK);
    recorder.usage(Ending { usage: usage::last_in(last_event.as_bytes(), Api::Responses), ..Ending::default() });
}

/// A response in progress. Its drop reports it.
pub(super) struct Turn {
    pub(super) recorder: Recorder,
    /// The client's other messages during this turn, each of which the engine may still answer with an error.
    pub(super) other_messages: usize,
    /// True if the latest message was an error that may have answered another message of the client.
    pub(super) may_have_failed: bool,
}

impl Turn {
    /// Assigns a request on the engine of `socket`, the route of the handshake. Waits for admission.
    pub(super) async fn begin(
        exchange: &Exchange,
        socket: &Route,
        mut recorder: Recorder,
        message: Bytes,
    ) -> Result<Self, ProxyError> {
        let call = &exchange.call;
        let mut body = exchange.worker.proxy.router.new_body(call.account());
        body.push(message);
        let received = Received { head: body, rest: None };
        let engine = &socket.replica.engine;
        let subset = Subset::new(socket.replica.endpoint().as_deref(), false);
        let mut excluded = EngineIds::new();
        for other in call.tenant.inventory.engines().iter() {
            if other.address == engine.address && other.id != engine.id {
                excluded.insert(Arc::clone(&other.id));
            }
        }
        recorder.enter(Phase::Route);
        let pools = call.tenant.pools();
        let request = RouteRequest {
            pool: Some(pools.configured.name(socket.summary.pool.as_deref())),
            subset: Some(&subset),
            is_single_step: true,
            ..call.route_request(&received, &excluded, &recorder.notes)
        };
        let (mut route, mut ticket) = match exchange.route(request).await {
            Ok(routed) => routed,
            Err(error) => {
                error.record(&mut recorder);
                recorder.status(error.status());
                return Err(error);
            }
        };
        recorder.attempt(&mut route);
        recorder.status(StatusCode::OK);
        ticket.head(StatusCode::OK.as_u16(), Form::Events);
        recorder.ticket = Some(ticket);
        Ok(Self { recorder, other_messages: 0, may_have_failed: false })
    }

    /// Reads a message of the engine, whose type is `kind`. Returns true if the message ends the response.
    pub(super) fn observe(&mut self, kind: &str, message: &str) -> bool {
        self.may_have_failed = false;
        match kind {
            // An error doesn't name the message that it answers.
            "error" if self.other_messages > 0 => {
                self.other_messages -= 1;
                self.may_have_failed = true;
                return false;
            }
            // The error doesn't affect the engine's health: a client can provoke errors, and no retry shows whether the
            // engine is at fault.
            "error" | "response.failed" => self.recorder.error("error_event"),
            _ if LAST_EVENTS.contains(&kind) => {
                if let Some(ticket) = &mut self.recorder.ticket {
                    ticket.complete();
                }
                self.read(message);
            }
            _ => {
                self.read(message);
                return false;
            }
        }
        self.recorder.is_complete = true;
        true
    }

    /// Shows a message to the ticket, as the server-sent event that a POST would get.
    fn read(&mut self, message: &str) {
        self.recorder.read(format!("data:{message}\n").as_bytes());
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if self.may_have_failed {
            self.recorder.error("error_event");
        }
    }
}
