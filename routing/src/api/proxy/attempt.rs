//! Sends a request to one engine, and tells the router what becomes of it.

use crate::api::proxy::call::Call;
use crate::api::proxy::error::ProxyError;
use crate::api::proxy::upload::Upload;
use crate::api::proxy::{Worker, headers};
use crate::api::response_id::response_id;
use crate::engines::health::Condition;
use crate::metrics::RouterMetrics;
use crate::router::destination::Destination;
use crate::router::ticket::Ticket;
use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Version};
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt, stream};
use prefixd_net::http_client::HttpError;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Longest time for which the headers of a response wait for its first bytes. Engines send them before they compute the
/// prompt, and until they are passed on, the request can still go to another engine.
const HEADERS_DELAY: Duration = Duration::from_secs(2);
/// How often a request without a response checks the health of its engine.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

/// Why another engine may succeed.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// This one didn't get the request.
    NotConnected,
    /// It closed the connection, hangs, or answered 5xx.
    Failed,
    /// It answered 404 to a request whose model is unknown.
    WrongModel,
}

/// A response whose body has begun, or is late.
type Begun = (Response, Option<Bytes>);

impl Worker {
    /// Returns what the client gets unless the request is retried, and the failure if it may be.
    pub(super) async fn attempt(
        &self,
        call: &Call,
        destination: &Destination,
        (upload, body): (&Upload, Body),
        excluded: &[SocketAddr],
    ) -> (Result<Response, ProxyError>, Option<Failure>) {
        let (router, timeout, engine) =
            (&self.proxy.router, self.proxy.config.response_timeout, &destination.replica.engine);
        let mut ticket =
            destination.route.as_ref().map(|route| router.follow(route, call.authorization.clone()).cancelling());
        let hangs = async {
            while !(engine.condition() == Condition::Hanging
                && upload.has_copy()
                && destination.has_alternative(excluded))
            {
                tokio::time::sleep(HEALTH_INTERVAL).await;
            }
        };
        let begun = tokio::select! {
            biased;
            begun = self.begin(call, destination, body) => begun,
            () = hangs => Err(HttpError::Invalid("it doesn't answer /health".into())),
            () = tokio::time::sleep(timeout) => return (Err(ProxyError::EngineTimeout), None),
        };
        if let Some(error) = upload.error() {
            return (Err(error), None);
        }
        let status = begun.as_ref().map_or(StatusCode::BAD_GATEWAY, |(response, _)| response.status());
        ticket.iter_mut().for_each(|ticket| ticket.status(status.as_u16()));
        let failure = match &begun {
            Err(HttpError::Refused | HttpError::Connect(_)) => Some(Failure::NotConnected),
            _ if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED => Some(Failure::Failed),
            _ if status == StatusCode::NOT_FOUND && destination.same_guess().is_some() => Some(Failure::WrongModel),
            _ => None,
        };
        let outcome = begun.map(|begun| relay(begun, ticket, timeout, Arc::clone(router.metrics()))).map_err(|error| {
            tracing::debug!(engine = %engine.address, %error, "an engine failed a request of the proxy");
            if matches!(error, HttpError::Refused) {
                engine.record_unreachable();
            }
            ProxyError::Engine(error.to_string())
        });
        (outcome, failure)
    }

    async fn begin(&self, call: &Call, destination: &Destination, body: Body) -> Result<Begun, HttpError> {
        let request = call.engine_request(destination, body);
        let mut response = self.client.send(&destination.replica.engine.url, request).await?;
        let first = tokio::time::timeout(HEADERS_DELAY, http_body_util::BodyExt::frame(response.body_mut())).await;
        let first = first.ok().flatten().transpose().map_err(|error| HttpError::Invalid(error.to_string()))?;
        Ok((response, first.and_then(|frame| frame.into_data().ok())))
    }
}

/// The body of a response on its way to the client.
struct Relay {
    first: Option<Bytes>,
    rest: BodyDataStream,
    ticket: Option<Ticket>,
    has_begun: bool,
    timeout: Duration,
    metrics: Arc<RouterMetrics>,
}

/// The response for the client. If its body fails, so does the client's connection, which can't take it for complete.
fn relay(
    (response, first): Begun,
    mut ticket: Option<Ticket>,
    timeout: Duration,
    metrics: Arc<RouterMetrics>,
) -> Response {
    let (mut head, body) = response.into_parts();
    headers::remove_hop_by_hop(&mut head.headers);
    head.version = Version::HTTP_11;
    if !head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream")) {
        ticket.iter_mut().for_each(Ticket::complete);
    }
    if first.is_none() && body.is_end_stream() {
        return Response::from_parts(head, body);
    }
    let relay = Relay { first, rest: body.into_data_stream(), ticket, has_begun: false, timeout, metrics };
    Response::from_parts(head, Body::from_stream(stream::unfold(relay, Relay::next)))
}

impl Relay {
    async fn next(mut self) -> Option<(Result<Bytes, axum::Error>, Self)> {
        let piece = match self.first.take() {
            Some(first) => Ok(first),
            None => tokio::time::timeout(self.timeout, self.rest.next())
                .await
                .unwrap_or_else(|late| Some(Err(axum::Error::new(late))))?,
        };
        match (&piece, &mut self.ticket) {
            (Ok(piece), Some(ticket)) if !std::mem::replace(&mut self.has_begun, true) => {
                ticket.first_token();
                response_id(piece).into_iter().for_each(|id| ticket.stored_response(id));
            }
            (Ok(_), _) => {}
            (Err(_), _) => {
                self.metrics.proxy_errors("incomplete_response").inc();
                // The server drops what it hasn't written when a body fails.
                tokio::task::yield_now().await;
            }
        }
        Some((piece, self))
    }
}
