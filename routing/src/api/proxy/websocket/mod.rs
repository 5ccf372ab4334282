//! Proxies WebSockets to engines. This file implements the opening handshake.
//!
//! The proxy doesn't tunnel bytes, because a message can contain the same fields as a request body. A `session` reads
//! whole messages from each `socket`, and sanitizes the client's messages. Each request of the Responses API is a
//! `turn`.

mod session;
mod socket;
mod turn;

use crate::api::proxy::call::split_tenant;
use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::headers;
use crate::api::proxy::paths::InferencePaths;
use crate::api::proxy::prepare::prepare;
use crate::api::proxy::step::StepError;
use crate::api::proxy::upload::Received;
use crate::request::model_field::model_in_query;
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::router::recorder::Phase;
use crate::router::request::RouteRequest;
use crate::router::resolve::has_several_models;
use crate::router::route::Route;
use crate::router::ticket::Ticket;
use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY, UPGRADE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use prefixd_kinds::transfer::Transfer;
use session::Session;
use std::sync::Arc;
use std::time::Duration;

/// Maximum wait for an engine's answer to a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of engines that are tried if they can't be reached.
const MAX_ATTEMPTS: usize = 3;

/// A client's request for a WebSocket.
pub(super) struct Handshake {
    /// The request as the client has sent it, with its key.
    head: Parts,
    /// `None` if the request is no valid handshake.
    upgrade: Option<OnUpgrade>,
}

/// An engine's acceptance of a WebSocket.
struct Accepted {
    route: Route,
    ticket: Ticket,
    response: Response,
}

impl Handshake {
    /// `None` for an ordinary request.
    pub(super) fn of(head: &mut Parts, paths: &InferencePaths) -> Option<Box<Self>> {
        if head.method != Method::GET {
            return None;
        }
        let asks_for_upgrade = names_websocket(&head.headers);
        let path = split_tenant(&head.uri).1.split('?').next()?;
        if !paths.is_websocket(path, asks_for_upgrade) {
            return None;
        }
        let is_valid = asks_for_upgrade && head.headers.contains_key(SEC_WEBSOCKET_KEY);
        let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| is_valid);
        Some(Box::new(Self { head: head.clone(), upgrade }))
    }

    /// Passes the handshake to an engine, and starts the session if the engine accepts.
    pub(super) async fn answer(self: Box<Self>, mut exchange: Box<Exchange>) -> Response {
        let Some(client) = self.upgrade else {
            return exchange.answer(Err(unavailable("the request is not an HTTP/1.1 WebSocket handshake")));
        };
        let Accepted { route, ticket, mut response } = match connect(&mut exchange).await {
            Ok(accepted) => accepted,
            Err(error) => return exchange.answer(Err(error)),
        };
        let engine = hyper::upgrade::on(&mut response);
        headers::remove_hop_by_hop(response.headers_mut());
        set_upgrade(response.headers_mut());
        if !exchange.call.client.is_doubtful() {
            headers::describe_attempt(response.headers_mut(), &route, exchange.attempts);
        }
        exchange.recorder.status(response.status());
        exchange.recorder.enter(Phase::Output);
        tokio::spawn(Session::new(exchange, self.head, route, ticket).run(client, engine));
        response
    }
}

/// Chooses an engine and opens a WebSocket to it. A refused handshake doesn't affect the engine's health.
async fn connect(exchange: &mut Exchange) -> Result<Accepted, ProxyError> {
    exchange.check_passed_key().await;
    let call = &mut exchange.call;
    if !call.client.is_doubtful() {
        exchange.protection.begin();
    }
    if call.salt.is_some() && api_of_path(call.uri.path()) != Api::Responses {
        return Err(unavailable(ProxyError::SaltUnsupported.to_string()));
    }
    let model = model_in_query(call.uri.query().unwrap_or_default());
    if model.is_empty() && call.pool.is_none() && has_several_models(&call.tenant) {
        return Err(unavailable("the engines have several models, and the URL has no ?model="));
    }
    // A handshake has a model and no prompt, so it is routed like a request for the model's description.
    let path = format!("/v1/models/{model}");
    set_upgrade(&mut call.headers);
    let received = Received { head: exchange.worker.proxy.router.new_body(call.account()), rest: None };
    while exchange.attempts < MAX_ATTEMPTS {
        exchange.recorder.enter(Phase::Route);
        let request = exchange.call.route_request(&received, &exchange.excluded, &exchange.recorder.notes);
        let (mut route, ticket) = exchange.route(RouteRequest { path: &path, ..request }).await?;
        exchange.recorder.attempt(&mut route);
        exchange.attempts += 1;
        let step = prepare(&exchange.call, &route, Body::empty(), Transfer::None);
        let sent = exchange.worker.send(step);
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, sent).await {
            Ok(Ok(response)) if is_acceptance(&response) => return Ok(Accepted { route, ticket, response }),
            Ok(Ok(response)) => return Err(unavailable(format!("the engine answered {}", response.status()))),
            Ok(Err(StepError::NotConnected(_))) => {
                exchange.recorder.fail_attempt(None);
                exchange.excluded.insert(Arc::clone(&route.replica.engine.id));
            }
            Ok(Err(_)) | Err(_) => break,
        }
    }
    Err(unavailable("the engine didn't answer the handshake"))
}

fn unavailable(why: impl Into<String>) -> ProxyError {
    ProxyError::NoWebSocket(why.into())
}

fn names_websocket(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

fn is_acceptance(response: &Response) -> bool {
    response.status() == StatusCode::SWITCHING_PROTOCOLS
        && names_websocket(response.headers())
        && !response.headers().contains_key(SEC_WEBSOCKET_EXTENSIONS)
}

/// Sets the headers of a handshake. It has no extensions, since compressed messages couldn't be read.
fn set_upgrade(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.remove(SEC_WEBSOCKET_EXTENSIONS);
    headers.remove(CONTENT_LENGTH);
}
