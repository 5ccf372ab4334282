//! Sends a request to one engine, and observes the response until it is known to succeed or fail.

use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::{Delivery, Exchange};
use crate::api::proxy::prepare::prepare;
use crate::api::proxy::response_start::{Preamble, ResponseStart, head_delay};
use crate::api::proxy::step::{HEALTH_INTERVAL, StepError};
use crate::api::proxy::upload::Upload;
use crate::engines::engine::EngineView;
use crate::engines::health::{Condition, Silence};
use crate::response::Signal;
use crate::router::resolve::has_several_models;
use crate::router::route::Route;
use crate::router::ticket::{NO_RESPONSE, Ticket};
use axum::body::Body;
use prefixd_kinds::transfer::Transfer;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a request without a response stays on a paused engine while another engine works.
const MAX_PAUSE_WAIT: Duration = Duration::from_secs(45);
/// Time that an engine may take to parse a request and show it in its metrics.
const START_DELAY: Duration = Duration::from_secs(3);
/// Time before an attempt from which prefixd is responsible for a part of the silence that a load balancer sees.
const NOTICEABLE_WAIT: Duration = Duration::from_secs(5);

/// Why another engine may succeed.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The request did not reach the engine.
    NotConnected,
    /// The engine closed the connection, or had an internal error.
    Broken,
    /// The engine made no progress for too long, and the attempt was cancelled.
    Silent,
    /// See [`StepError::Withdrawn`].
    Withdrawn,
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

impl Attempt {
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
        self.is_delayed.store(self.has_delayed(&route), Ordering::Relaxed);
        self.running_at = expected_running_at(&route);
        let mut prefilled = None;
        if route.prefill().is_some() {
            let Ok(first_step) = Box::pin(self.prefill(&route, &mut ticket, upload)).await else {
                let outcome = Err(ProxyError::Engine(StepError::TransferFailed.to_string()));
                return Box::new(Attempt { route, ticket, outcome, failure: Some(Failure::Transfer) });
            };
            prefilled = Some(first_step);
        }
        self.deliveries += 1;
        self.unanswered = Delivery::of(&route);
        let queue_number = ticket.queue_number;
        let last_step = async {
            if let Some(prefilled) = prefilled {
                return Box::pin(self.decode(&route, &mut ticket, prefilled)).await;
            }
            if let Some((pull, body)) = route.pull().zip(pull_body) {
                return Box::pin(self.pull(&route, pull, &mut ticket, body)).await;
            }
            let transfer = if self.follows_failed_pull(&route) { Transfer::AfterFailedPull } else { Transfer::None };
            let step = prepare(&self.call, &route, body, transfer);
            let response = self.worker.send(step).await?;
            let age = Duration::from_micros(self.recorder.record.duration_us);
            let max_delay = head_delay(self.call.client.timeout, age);
            ResponseStart::read_within(response, &mut ticket, Preamble::Passed, max_delay).await
        };
        let result = tokio::select! {
            biased;
            result = last_step => result,
            error = self.watch_last_step(&route, upload, queue_number) => Err(error),
        };
        let is_in_prefill = result.is_ok() && ticket.is_waiting();
        if !is_in_prefill {
            self.unanswered = None;
        }
        if let Some(error) = upload.error() {
            return Box::new(Attempt { route, ticket, outcome: Err(error), failure: None });
        }
        let failure = match &result {
            Ok(start) => self.record_response(&route, start),
            Err(error) => self.record_error(&route, &mut ticket, error),
        };
        let outcome = result.map_err(|error| match error {
            StepError::Silent | StepError::TimedOut | StepError::Withdrawn => ProxyError::EngineTimeout,
            error => ProxyError::Engine(error.to_string()),
        });
        Box::new(Attempt { route, ticket, outcome, failure })
    }

    /// True if the request has waited in prefixd, or if this attempt or an earlier one involves a transfer.
    fn has_delayed(&self, route: &Route) -> bool {
        let record = &self.recorder.record;
        let has_waited = Duration::from_micros(record.queue_us + record.choice_us) >= NOTICEABLE_WAIT;
        let has_transfer = route.prefill().is_some() || route.pull().is_some();
        let follows_failed_transfer = self.is_single_step;
        has_waited || has_transfer || follows_failed_transfer
    }

    /// Waits until the step that answers the client is to be cancelled.
    async fn watch_last_step(&self, route: &Route, upload: &Upload, queue_number: Option<u64>) -> StepError {
        let sent_at = Instant::now();
        let mut movable_since = None;
        let rule = |view: EngineView| {
            upload.drop_copy_if_scarce();
            if view.condition != Condition::Paused || !self.can_withdraw(route, upload) {
                movable_since = None;
            } else if movable_since.get_or_insert_with(Instant::now).elapsed() >= MAX_PAUSE_WAIT {
                return Some(StepError::Withdrawn);
            }
            if view.silence >= Silence::Long && self.reserve_retry_of_silent(route, upload) {
                return Some(StepError::Silent);
            }
            let has_no_slot = queue_number.is_some_and(|number| route.replica.is_waiting_for_slot(number));
            if has_no_slot && self.should_move_to_free_slot(route, upload, sent_at.elapsed()) {
                return Some(StepError::Withdrawn);
            }
            (view.silence == Silence::Final).then_some(StepError::TimedOut)
        };
        self.worker.watch(&route.replica.engine, HEALTH_INTERVAL, rule).await
    }

    /// Records the response to the last step. Returns a failure if a retry may help.
    fn record_response(&mut self, route: &Route, start: &ResponseStart) -> Option<Failure> {
        if start.signal == Signal::FirstToken {
            self.unanswered = None;
            self.recorder.first_token();
        }
        let failure = failure_of_status(start.status(), route, self.deliveries == 1)?;
        self.recorder.fail_attempt(Some(start.status()));
        Some(failure)
    }

    /// Records the error of the last step. Returns a failure if a retry may help.
    fn record_error(&mut self, route: &Route, ticket: &mut Ticket, error: &StepError) -> Option<Failure> {
        tracing::debug!(engine = %route.replica.engine.id, %error, "an attempt has no response");
        let failure = match error {
            StepError::Withdrawn => {
                ticket.withdraw();
                return Some(Failure::Withdrawn);
            }
            StepError::TransferFailed | StepError::TransferTimedOut => {
                self.record_failed_transfer(route, ticket, error);
                return Some(Failure::Transfer);
            }
            StepError::NotConnected(_) => {
                self.deliveries -= 1;
                Some(Failure::NotConnected)
            }
            StepError::Silent => Some(Failure::Silent),
            StepError::TimedOut => {
                self.record_failed_delivery(route);
                None
            }
            _ => Some(Failure::Broken),
        };
        self.recorder.fail_attempt(None);
        ticket.fail(NO_RESPONSE);
        failure
    }

    fn record_failed_transfer(&mut self, route: &Route, ticket: &mut Ticket, error: &StepError) {
        self.deliveries -= 1;
        self.is_single_step = true;
        self.record_failed_delivery(route);
        ticket.withdraw();
        match route.pull() {
            Some(pull) => self.record_failed_pull(route, pull, error),
            None => self.record_failed_decode(route),
        }
    }
}

/// See [`Exchange::running_at`].
fn expected_running_at(route: &Route) -> Option<Instant> {
    if route.prefill().is_some() || route.pull().is_some() {
        return None;
    }
    let uncached_tokens = route.prompt_tokens.saturating_sub(route.cached_tokens);
    let prefill = route.replica.engine.health().time_to_compute(uncached_tokens);
    (Instant::now() + START_DELAY).checked_add(prefill)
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
        404 if may_model_exist(route) => Some(Failure::ModelGone),
        400 if route.replica.engine.has_unconfirmed_rank_numbers() => Some(Failure::MayHaveWrongRank),
        400 | 413 if has_longer_context_elsewhere(route) => Some(Failure::MayBeTooLong),
        404 => None,
        300.. if is_first_delivery && route.replica.engine.keeps_rejecting() => Some(Failure::Refused),
        _ => None,
    }
}

/// True if the chosen replica may have the request's model, or another replica has it. The node may have learned only
/// after its choice that the replica lacks the model.
fn may_model_exist(route: &Route) -> bool {
    let model = &route.summary.model;
    if route.replica.has_served(model) != Some(false) {
        return true;
    }
    route.tenant().pools().all().any(|replica| replica.has_served(model) == Some(true))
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
