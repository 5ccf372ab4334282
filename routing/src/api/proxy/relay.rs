//! Passes the body of a response to the client, and observes it on the way.

use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::headers;
use crate::api::proxy::response_start::ResponseStart;
use crate::api::proxy::step::HEALTH_INTERVAL;
use crate::engines::health::Silence;
use crate::response::Signal;
use crate::router::route::Route;
use crate::router::ticket::{NO_RESPONSE, Ticket};
use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::Version;
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::time::{Instant, Sleep};

/// The body of a response on its way to the client. It owns the exchange, which therefore ends with it.
struct Relay {
    /// Pieces that the ticket has already read.
    first: VecDeque<Bytes>,
    rest: BodyDataStream,
    /// The error that ends the body at the next poll.
    error: Option<axum::Error>,
    /// The next check of a silent engine; created when the body first has to wait.
    check: Option<Pin<Box<Sleep>>>,
    /// Time of the first check since the last piece.
    silent_since: Option<Instant>,
    route: Route,
    exchange: Box<Exchange>,
}

/// The response for the client. If its body fails, so does the client's connection, which can't take it for complete.
pub(super) fn response(
    mut exchange: Box<Exchange>,
    route: Route,
    mut ticket: Ticket,
    start: ResponseStart,
) -> Response {
    let ResponseStart { mut head, first, rest, .. } = start;
    ticket.end_retries();
    headers::remove_hop_by_hop(&mut head.headers);
    head.version = Version::HTTP_11;
    if first.is_empty() && rest.is_end_stream() {
        exchange.recorder.is_complete = true;
        return Response::from_parts(head, rest);
    }
    if exchange.call.version == Version::HTTP_10 {
        headers::disable_buffering(&mut head.headers);
    }
    exchange.recorder.ticket = Some(ticket);
    let rest = rest.into_data_stream();
    let relay = Relay { first, rest, error: None, check: None, silent_since: None, route, exchange };
    Response::from_parts(head, Body::from_stream(relay))
}

impl Stream for Relay {
    type Item = Result<Bytes, axum::Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(piece) = self.first.pop_front() {
            return Poll::Ready(Some(Ok(piece)));
        }
        if let Some(error) = self.error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        let error = match self.rest.poll_next_unpin(context) {
            Poll::Ready(None) => {
                let ticket = self.exchange.recorder.ticket.as_ref();
                if ticket.is_some_and(|ticket| ticket.is_waiting() && ticket.is_inference()) {
                    self.record_incomplete();
                }
                self.exchange.recorder.is_complete = true;
                return Poll::Ready(None);
            }
            Poll::Ready(Some(Ok(piece))) => {
                self.silent_since = None;
                if self.exchange.recorder.read(&piece) == Signal::FirstToken {
                    self.exchange.unanswered = None;
                }
                return Poll::Ready(Some(Ok(piece)));
            }
            Poll::Ready(Some(Err(error))) => {
                self.exchange.record_failed_delivery(&self.route);
                error
            }
            Poll::Pending => ready!(self.poll_silence(context)),
        };
        self.record_incomplete();
        self.exchange.worker.proxy.router.metrics().proxy_errors("incomplete_response").inc();
        // The server discards unwritten data when a body fails, so yield first to let it flush.
        self.error = Some(error);
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Relay {
    /// Records that the body has ended early.
    fn record_incomplete(&mut self) {
        let recorder = &mut self.exchange.recorder;
        if let Some(ticket) = &mut recorder.ticket {
            ticket.fail(NO_RESPONSE);
        }
        recorder.error("incomplete_response");
        recorder.fail_attempt(None);
    }

    /// Returns an error once the body can't be expected to go on.
    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<axum::Error> {
        loop {
            let check = self.check.get_or_insert_with(|| Box::pin(tokio::time::sleep(HEALTH_INTERVAL)));
            ready!(check.as_mut().poll(context));
            let now = Instant::now();
            check.as_mut().reset(now + HEALTH_INTERVAL);
            let Some(since) = self.silent_since else {
                self.silent_since = Some(now);
                continue;
            };
            if self.route.replica.engine.health().silence(now) >= Silence::Long {
                self.exchange.record_failed_delivery(&self.route);
                return Poll::Ready(axum::Error::new("the engine is making no progress"));
            }
            if now >= since + self.exchange.worker.proxy.config.response_timeout {
                return Poll::Ready(axum::Error::new("the engine sent no data within --proxy-timeout"));
            }
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if self.exchange.recorder.finish().is_some_and(|status| status >= 500 && status != 503) {
            self.exchange.record_failed_delivery(&self.route);
        }
        // The server doesn't ask for the end of a body whose length it knows.
        self.exchange.recorder.is_complete |= self.first.is_empty() && self.rest.is_end_stream();
    }
}
