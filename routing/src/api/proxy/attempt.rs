//! Sends a request to one engine, and observes the response until it is known to succeed or fail.

use crate::api::proxy::deferred::{DeferredPrompt, SentAhead, deferring_schedule};
use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::{Delivery, Exchange};
use crate::api::proxy::prepare::{Transfer, Upstream, prepare};
use crate::api::proxy::pull::PullOutcome;
use crate::api::proxy::relay::HEALTH_INTERVAL;
use crate::api::proxy::response_start::{Preamble, ResponseStart};
use crate::api::proxy::upload::Upload;
use crate::engines::health::Silence;
use crate::response::Signal;
use crate::router::resolve::has_several_models;
use crate::router::route::Route;
use crate::router::ticket::{NO_RESPONSE, Ticket};
use axum::body::Body;
use axum::response::Response;
use prefixd_net::http_client::HttpError;
use tokio::time::Instant;

/// Why another engine may succeed.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The request did not reach the engine.
    NotConnected,
    /// The engine closed the connection, or had an internal error.
    Broken,
    /// The engine made no progress for too long, and the attempt was cancelled.
    Silent,
    /// The engine's slots stayed busy while another engine had a free one, and the attempt was cancelled.
    NoSlot,
    /// The engine is overloaded, rejects the API key, or keeps returning 4xx.
    Refused,
    /// The engine returned 404 for a model or adapter that it was expected to serve.
    ModelGone,
    /// The engine returned 404 to a request whose model is unknown.
    WrongModel,
    /// The engine returned 400, and another engine has a longer context.
    MayBeTooLong,
    /// The engine returned 400, and isn't known yet to accept the number of the rank.
    MayHaveWrongRank,
    /// A separate prefill, the transfer of its blocks, or a pull has failed. The same engine may succeed without them.
    Transfer,
}

/// The result of sending a request to one engine.
pub(super) struct Attempt {
    pub(super) route: Route,
    pub(super) ticket: Ticket,
    /// The result for the client, unless the request is retried.
    pub(super) outcome: Result<ResponseStart, ProxyError>,
    /// Set if a retry may help.
    pub(super) failure: Option<Failure>,
}

/// How the wait for a response has ended.
enum Wait {
    Answered(Result<ResponseStart, HttpError>),
    /// The engine is silent, and a retry is reserved.
    Cancelled,
    /// The request still has no slot, and another engine has a free slot.
    Moved,
    TransferFailed,
    TimedOut,
}

impl Attempt {
    fn without_transfer(route: Route, ticket: Ticket) -> Box<Self> {
        let outcome = Err(ProxyError::Engine("a transfer between engines has failed".into()));
        Box::new(Self { route, ticket, outcome, failure: Some(Failure::Transfer) })
    }

    /// See [`ResponseStart::status`]; `None` without a response.
    pub(super) fn status(&self) -> Option<u16> {
        self.outcome.as_ref().ok().map(ResponseStart::status)
    }
}

impl Exchange {
    /// Prepares and sends the request for a route. `body` is that of `upload`.
    pub(super) async fn attempt(
        &mut self,
        mut route: Route,
        mut ticket: Ticket,
        upload: &Upload,
        body: Body,
    ) -> Box<Attempt> {
        let pull_body = self.keep_body_for_pull(&mut route, upload);
        self.recorder.attempt(&mut route);
        self.attempts += 1;
        let mut prefilled = None;
        if route.prefill().is_some() {
            prefilled = Box::pin(self.prefill(&route, &mut ticket, upload)).await;
            if prefilled.is_none() {
                return Attempt::without_transfer(route, ticket);
            }
        }
        self.deliveries += 1;
        self.unanswered = Delivery::of(&route);
        let queue_number = ticket.queue_number;
        let mut sent_ahead = SentAhead::default();
        let mut failed_pull: Option<PullOutcome> = None;
        let exchange = async {
            if let Some(prefilled) = prefilled {
                return Box::pin(self.decode(&route, &mut ticket, prefilled)).await;
            }
            if let Some((pull, body)) = route.pull().zip(pull_body) {
                let result = Box::pin(self.pull(&route, pull, &mut ticket, body)).await?;
                return Ok(result.map_err(|outcome| failed_pull = Some(outcome)).ok());
            }
            let transfer = if self.follows_failed_pull(&route) { Transfer::AfterFailedPull } else { Transfer::None };
            let upstream = prepare(&self.call, &route, body, transfer);
            let response = self.send(upstream, &route, upload, &mut sent_ahead).await?;
            ResponseStart::read(response, &mut ticket, Preamble::Passed).await.map(Some)
        };
        let wait = tokio::select! {
            biased;
            start = exchange => start.transpose().map_or(Wait::TransferFailed, Wait::Answered),
            wait = self.give_up(&route, upload, queue_number) => wait,
        };
        self.recorder.record.slices += sent_ahead.slices;
        let is_in_prefill = matches!(wait, Wait::Answered(Ok(_))) && ticket.is_waiting();
        if !is_in_prefill {
            self.unanswered = None;
        }
        if let Some(error) = upload.error() {
            return Box::new(Attempt { route, ticket, outcome: Err(error), failure: None });
        }
        let (outcome, failure) = match wait {
            Wait::Answered(Ok(start)) => {
                if start.signal == Signal::FirstToken {
                    self.first_token();
                }
                let failure = failure_of_status(start.status(), &route, self.deliveries == 1);
                (Ok(start), failure)
            }
            Wait::Answered(Err(error)) => {
                let failure = self.failure_of_connection(&error, &route, &sent_ahead);
                (Err(ProxyError::Engine(error.to_string())), Some(failure))
            }
            Wait::Cancelled => (Err(ProxyError::EngineTimeout), Some(Failure::Silent)),
            Wait::Moved => {
                ticket.withdraw();
                let outcome = Err(ProxyError::EngineTimeout);
                return Box::new(Attempt { route, ticket, outcome, failure: Some(Failure::NoSlot) });
            }
            Wait::TransferFailed => {
                self.deliveries -= 1;
                self.record_failed_delivery(&route);
                match failed_pull {
                    Some(outcome) => self.record_failed_pull(&route, &mut ticket, outcome),
                    None => self.record_failed_transfer(&route, &mut ticket),
                }
                return Attempt::without_transfer(route, ticket);
            }
            Wait::TimedOut => {
                self.record_failed_delivery(&route);
                (Err(ProxyError::EngineTimeout), None)
            }
        };
        if failure.is_some() || outcome.is_err() {
            self.recorder.fail_attempt(outcome.as_ref().ok().map(ResponseStart::status));
        }
        if outcome.is_err() {
            ticket.fail(NO_RESPONSE);
        }
        Box::new(Attempt { route, ticket, outcome, failure })
    }

    /// Sends a request, at once or when it is due.
    async fn send(
        &self,
        upstream: Upstream<'_>,
        route: &Route,
        upload: &Upload,
        sent_ahead: &mut SentAhead,
    ) -> Result<Response, HttpError> {
        if let Some(schedule) = deferring_schedule(route)
            && !self.call.client.is_doubtful()
            && !self.follows_failed_pull(route)
            && upload.try_defer()
        {
            let deferred = async { DeferredPrompt::new(self, route, schedule, sent_ahead).await.send(upstream).await };
            return Box::pin(deferred).await;
        }
        self.worker.client.send(upstream.server, upstream.request).await
    }

    /// Waits until an attempt without a response is to be given up.
    async fn give_up(&self, route: &Route, upload: &Upload, queue_number: Option<u64>) -> Wait {
        let sent_at = Instant::now();
        let deadline = sent_at + self.worker.proxy.config.response_timeout;
        loop {
            tokio::time::sleep_until(deadline.min(Instant::now() + HEALTH_INTERVAL)).await;
            let silence = route.replica.engine.health().silence(Instant::now());
            if silence >= Silence::Long && self.reserve_retry_of_silent(route, upload) {
                return Wait::Cancelled;
            }
            let has_no_slot = queue_number.is_some_and(|number| route.replica.is_waiting_for_slot(number));
            if has_no_slot && self.should_move_to_free_slot(route, upload, sent_at.elapsed()) {
                return Wait::Moved;
            }
            if silence == Silence::Final || Instant::now() >= deadline {
                return Wait::TimedOut;
            }
        }
    }

    fn failure_of_connection(&mut self, error: &HttpError, route: &Route, sent_ahead: &SentAhead) -> Failure {
        let engine = &route.replica.engine;
        tracing::debug!(engine = %engine.id, %error, "an engine failed a proxied request");
        if matches!(error, HttpError::Refused) {
            engine.record_unreachable();
        }
        if matches!(error, HttpError::Refused | HttpError::Connect(_)) && !sent_ahead.has_broken_slice {
            self.deliveries -= 1;
            return Failure::NotConnected;
        }
        Failure::Broken
    }
}

/// The failure that a status shows; `None` for a success, and for an error that any engine would give.
fn failure_of_status(status: u16, route: &Route, is_first_delivery: bool) -> Option<Failure> {
    let summary = &route.summary;
    match status {
        501 => None,
        503 => Some(Failure::Refused),
        500.. => Some(Failure::Broken),
        404 if summary.refers_to_stored_response => None,
        404 if summary.model.is_empty() => is_guess(route).then_some(Failure::WrongModel),
        _ if !summary.is_inference => None,
        401 | 403 | 408 | 429 => Some(Failure::Refused),
        404 if route.replica.has_served(&summary.model) != Some(false) => Some(Failure::ModelGone),
        400 if route.replica.engine.has_unconfirmed_rank_numbers() => Some(Failure::MayHaveWrongRank),
        400 | 413 if has_longer_context_elsewhere(route) => Some(Failure::MayBeTooLong),
        404 => None,
        300.. if is_first_delivery && route.replica.engine.keeps_rejecting() => Some(Failure::Refused),
        _ => None,
    }
}

fn has_longer_context_elsewhere(route: &Route) -> bool {
    let Some(own) = route.replica.engine.context_tokens() else { return false };
    let pools = route.tenant().pools();
    let mut serving = pools.all().filter(|replica| replica.has_served(&route.summary.model) == Some(true));
    serving.any(|replica| replica.engine.context_tokens() > Some(own))
}

/// True if a request whose model is unknown has a body, and the engines have several models.
fn is_guess(route: &Route) -> bool {
    route.summary.has_body && has_several_models(route.tenant())
}
