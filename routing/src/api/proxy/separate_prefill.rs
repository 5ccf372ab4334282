//! Runs a request in two steps on separate engines. See docs/contributing/proxy-design.md.
//!
//! vLLM's prefill engine receives the request with a limit of one token, and returns the location of the computed
//! blocks. The decode engine receives the request with that location, and reads the blocks. The prefill engine frees
//! the blocks after the read, or when their lease expires. [`concurrent`] implements SGLang's protocol.

mod concurrent;

use crate::api::proxy::Worker;
use crate::api::proxy::exchange::{Delivery, Exchange};
use crate::api::proxy::prepare::{prepare, release_step};
use crate::api::proxy::response_start::{Preamble, ResponseStart};
use crate::api::proxy::step::{HEALTH_INTERVAL, Step, StepError};
use crate::api::proxy::upload::{Repeatable, Upload};
use crate::engines::engine::EngineView;
use crate::engines::failures::Blame;
use crate::engines::health::Condition;
use crate::journal::FailedAttempt;
use crate::response::correction::use_prefill_usage;
use crate::router::plan::Plan;
use crate::router::route::Route;
use crate::router::ticket::{NO_RESPONSE, Ticket};
use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use futures::future::BoxFuture;
use memchr::memmem;
use prefixd_kinds::transfer::{PrefillResponse, REMOTE_PREFIX, RemoteBlocks, Transfer};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of prefill engines that receive one request.
const MAX_PREFILL_ATTEMPTS: usize = 2;
/// Limit of the prefill engine's response, which may repeat the prompt.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Health checks in a row for which a decode engine may wait for a prefill engine that is down, or without other work.
const MAX_CHECKS_WITHOUT_SOURCE: u32 = 2;
const MAX_IDLE_CHECKS: u32 = 20;
/// Health checks for which a busy decode engine may report a blocked request without interruption.
const MAX_BLOCKED_CHECKS: u32 = 45;
/// Time after which the metrics of a decode engine include a request.
const VISIBLE_US: u64 = 3_000_000;
/// Time within which a decode engine gets a request, or notices its cancellation.
const DELIVERY_TIME: Duration = Duration::from_secs(1);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ERROR_BYTES: usize = 64 << 10;
const WITHHELD_ERROR: &str = r#"{"type":"error","error":{"type":"engine_error","message":"the engine's error is withheld because it may quote internal addresses"}}"#;

/// The result of the first step.
pub(super) enum Prefilled {
    /// The request has not been sent to the decode engine yet.
    Blocks { body: Repeatable, blocks: RemoteBlocks, usage: Value },
    /// The request was sent to the decode engine concurrently with the prefill.
    Sent(BoxFuture<'static, Result<Response, StepError>>),
    /// The request has ended before its prefill.
    Ended(Result<Response, StepError>),
}

impl Exchange {
    /// Runs the first step. After an error, the request must be routed again.
    pub(super) async fn prefill(
        &mut self,
        route: &Route,
        ticket: &mut Ticket,
        upload: &Upload,
    ) -> Result<Prefilled, StepError> {
        let engine = &route.computing().engine;
        let started = Instant::now();
        self.unanswered = Delivery::of_prefill(route);
        let result = tokio::select! {
            biased;
            result = self.send_prefill(route, upload) => result,
            error = self.worker.watch(engine, HEALTH_INTERVAL, prefill_rule) => Err(error),
        };
        self.unanswered = None;
        let prefilled = result.inspect_err(|error| self.record_failed_prefill(route, ticket, error))?;
        self.recorder.record.prefill_engine = Some(Arc::clone(&engine.id));
        self.recorder.record.prefill_us = started.elapsed().as_micros() as u64;
        if !matches!(prefilled, Prefilled::Ended(_)) {
            ticket.end_prefill();
        } else if let Some(delivery) = Delivery::of_prefill(route) {
            // The decode engine may be the first to notice that the prefill engine has crashed.
            self.publish_failure(&delivery);
        }
        ticket.begin_decode(&route.replica.engine);
        self.recorder.begin_last_step(route);
        Ok(prefilled)
    }

    async fn send_prefill(&self, route: &Route, upload: &Upload) -> Result<Prefilled, StepError> {
        let body = upload.repeatable().ok_or(StepError::BodyNotKept)?;
        if matches!(route.plan, Plan::PrefillWithDecode(_)) {
            return self.send_to_both(route, &body).await;
        }
        let step = prepare(&self.call, route, body.body(), Transfer::Prefill);
        let json = self.worker.fetch(step, MAX_RESPONSE_BYTES).await?;
        let response: PrefillResponse<'_> =
            serde_json::from_slice(&json).map_err(|error| StepError::invalid(&error))?;
        let blocks = response.blocks().ok_or(StepError::NoBlocks)?;
        Ok(Prefilled::Blocks { body, blocks, usage: response.usage() })
    }

    fn record_failed_prefill(&mut self, route: &Route, ticket: &mut Ticket, error: &StepError) {
        let engine = &route.computing().engine;
        let status = match error {
            StepError::BodyNotKept => {
                ticket.withdraw();
                self.is_single_step = true;
                return self.count_separate_prefill("body_not_kept");
            }
            StepError::Status(status) => Some(*status),
            _ => None,
        };
        ticket.fail(status.unwrap_or(NO_RESPONSE));
        // The client gets the decode engine's opinion of its unchanged request.
        if status.map(Blame::of_status) == Some(Blame::Unlikely) && matches!(route.plan, Plan::PrefillThenDecode(_)) {
            self.is_single_step = true;
            return self.count_separate_prefill("refused");
        }
        let has_stopped = matches!(error, StepError::Broken(_) | StepError::Silent | StepError::TimedOut);
        let may_have_crashed = has_stopped || matches!(status, Some(500 | 502));
        if may_have_crashed && let Some(delivery) = Delivery::of_prefill(route) {
            self.publish_failure(&delivery);
        }
        if matches!(error, StepError::NoBlocks) {
            engine.features().transfers.record_missing_blocks();
        }
        self.suspect_engine(engine);
        self.excluded.insert(Arc::clone(&engine.id));
        // Prefill engines often stop together, and a request that has seen two crashes is refused.
        self.is_single_step = has_stopped || self.attempts >= MAX_PREFILL_ATTEMPTS;
        self.recorder.record.failures.push(FailedAttempt { engine: Arc::clone(&engine.id), status });
        self.count_separate_prefill("prefill_failed");
    }

    /// Runs the second step up to its first token. An internal error counts as a failed transfer.
    pub(super) async fn decode(
        &self,
        route: &Route,
        ticket: &mut Ticket,
        prefilled: Prefilled,
    ) -> Result<ResponseStart, StepError> {
        let (body, blocks, usage) = match prefilled {
            Prefilled::Blocks { body, blocks, usage } => (body, blocks, usage),
            Prefilled::Sent(response) => return self.read_concurrent(response.await?, ticket).await,
            Prefilled::Ended(response) => return self.read_concurrent(response?, ticket).await,
        };
        let step = prepare(&self.call, route, body.body(), Transfer::Decode(&blocks));
        let mut lease = Lease {
            worker: Arc::clone(&self.worker),
            release: Some(release_step(&self.call, route, &blocks)),
            sent_at: Instant::now(),
            was_refused: false,
        };
        let decoding = async {
            let response = self.worker.send(step).await?;
            if !response.status().is_success() {
                lease.was_refused = true;
                let status = response.status().as_u16();
                if status >= 500 && status != 503 {
                    ticket.fail(status);
                    return Err(StepError::TransferFailed);
                }
                self.count_separate_prefill("refused");
                let response = withhold_if_quoting(response, REMOTE_PREFIX).await;
                return ResponseStart::read(response, ticket, Preamble::Passed).await;
            }
            let reading = ResponseStart::read(use_prefill_usage(response, usage), ticket, Preamble::Buffered);
            // vLLM breaks some streams off when their transfer fails.
            let Ok(start) = reading.await else { return Err(StepError::TransferFailed) };
            if start.status() >= 300 {
                return Err(StepError::TransferFailed);
            }
            lease.release = None;
            route.computing().engine.record_transfer_to(&route.replica.engine);
            self.count_separate_prefill("ok");
            Ok(start)
        };
        let rule = self.decode_rule(route);
        tokio::select! {
            biased;
            result = decoding => result,
            error = self.worker.watch(&route.computing().engine, HEALTH_INTERVAL, rule) => Err(error),
        }
    }

    /// Records that the decode engine didn't get the blocks.
    pub(super) fn record_failed_decode(&mut self, route: &Route) {
        self.failed_transfer = Some([&route.computing().engine, &route.replica.engine].map(Arc::clone));
        // SGLang's decode engine refuses canaries, so only real requests show that it fails.
        if matches!(route.plan, Plan::PrefillWithDecode(_)) {
            self.suspect_engine(&route.replica.engine);
        }
        self.recorder.record.has_failed_transfer = true;
        self.count_separate_prefill("decode_failed");
    }

    /// The watchdog's rule for a decode, given a view of the prefill engine: returns an error if the decode engine
    /// seems to wait for blocks that won't come. For a non-streaming response, only the metrics reveal this: the engine
    /// reports a request as waiting until its blocks have arrived.
    fn decode_rule(&self, route: &Route) -> impl FnMut(EngineView) -> Option<StepError> {
        let mut has_started = false;
        let mut checks_without_source = 0;
        let mut idle_checks = 0;
        let mut blocked_checks = 0;
        let visible_us = self.worker.proxy.router.index().now_us + VISIBLE_US;
        move |source| {
            if has_started {
                return None;
            }
            let load = route.replica.current_load(self.worker.proxy.router.index().now_us);
            let may_wait = load.is_none_or(|load| load.waiting_requests > 0);
            let is_idle = load.is_some_and(|load| load.running_requests == 0);
            let is_source_down = is_stuck(source) || source.condition == Condition::Unreachable;
            let has_no_source = is_source_down || route.computing().engine.features().transfer_problem().is_some();
            // A queue for slots is no reason to cancel an answer that may be running.
            let reading = route.replica.engine.puller(route.replica.rank).map(|puller| puller.reading);
            let may_be_blocked = load.is_none() || reading.map_or(may_wait, |reading| reading.has_blocked);
            checks_without_source = if may_be_blocked && has_no_source { checks_without_source + 1 } else { 0 };
            idle_checks = if may_wait && is_idle { idle_checks + 1 } else { 0 };
            let is_blocked = reading.is_some_and(|reading| reading.has_blocked);
            blocked_checks = if is_blocked { blocked_checks + 1 } else { 0 };
            has_started = reading.is_some_and(|reading| reading.at_us >= visible_us && !reading.has_waiting);
            let hangs = checks_without_source >= MAX_CHECKS_WITHOUT_SOURCE
                || idle_checks >= MAX_IDLE_CHECKS
                || blocked_checks >= MAX_BLOCKED_CHECKS;
            (hangs && !has_started).then_some(StepError::TransferTimedOut)
        }
    }

    fn count_separate_prefill(&self, outcome: &'static str) {
        self.worker.proxy.router.metrics().separate_prefills(outcome).inc();
    }
}

/// Frees the blocks on the prefill engine if the decode engine's scheduler may never have got the request.
struct Lease {
    worker: Arc<Worker>,
    /// `None` once the blocks have been read.
    release: Option<Step>,
    sent_at: Instant,
    was_refused: bool,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let may_be_unknown = self.was_refused || self.sent_at.elapsed() < DELIVERY_TIME;
        let Some(step) = self.release.take().filter(|_| may_be_unknown) else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let worker = Arc::clone(&self.worker);
        runtime.spawn(async move {
            // A request that is still running must not read freed blocks.
            tokio::time::sleep(DELIVERY_TIME).await;
            _ = tokio::time::timeout(RELEASE_TIMEOUT, worker.send(step)).await;
        });
    }
}

/// Replaces an error that quotes the fields which the proxy has added.
async fn withhold_if_quoting(response: Response, field_prefix: &str) -> Response {
    let (mut head, body) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    let body = match axum::body::to_bytes(body, MAX_ERROR_BYTES).await {
        Ok(text) if memmem::find(&text, field_prefix.as_bytes()).is_none() => Body::from(text),
        _ => Body::from(WITHHELD_ERROR),
    };
    Response::from_parts(head, body)
}

fn is_stuck(engine: EngineView) -> bool {
    matches!(
        engine.condition,
        Condition::Hanging | Condition::Unhealthy | Condition::Asleep | Condition::Paused | Condition::NoProgress
    )
}

/// The watchdog's rule for a prefill: returns an error if the engine has stopped computing.
fn prefill_rule(engine: EngineView) -> Option<StepError> {
    (is_stuck(engine) && !engine.may_be_busy()).then_some(StepError::Silent)
}
