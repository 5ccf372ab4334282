//! Sends a request whose engine should pull blocks from a peer. See docs/offload-caches.md.
//!
//! A response doesn't show whether its request waits in a queue, waits for blocks, or is being answered without a
//! stream. The deadline of a pull therefore runs only while the engine's metrics show a blocked request.

use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::prepare::prepare;
use crate::api::proxy::response_start::{Preamble, ResponseStart};
use crate::api::proxy::step::StepError;
use crate::api::proxy::upload::{Repeatable, Upload};
use crate::engines::engine::Engine;
use crate::engines::pool::Replica;
use crate::engines::pulls::Puller;
use crate::router::Router;
use crate::router::plan::{Plan, PlannedPull};
use crate::router::route::Route;
use crate::router::ticket::Ticket;
use prefixd_kinds::transfer::Transfer;
use prefixd_net::environment;
use std::sync::Arc;
use std::time::Duration;

/// A pull may be seen blocked for this time, plus a multiple of its estimated time.
const MIN_DEADLINE_US: u64 = 1_800_000;
const DEADLINE_FACTOR: u64 = 3;
/// Factor by which the deadline runs more slowly while the engine is saturated and the source is healthy.
const SATURATED_SLOWDOWN: u64 = 10;
/// Time within which a request reaches the engine's scheduler.
const DELIVERY_US: u64 = 3_000_000;
/// Interval at which the latest metrics are looked at. The health checks read them.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for the metrics that show the outcome of a pull.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(30);

/// How a pull has ended.
#[derive(Copy, Clone, PartialEq, Eq)]
enum PullOutcome {
    Ok,
    /// The engine got no blocks, and computed the prompt.
    Missed,
    TimedOut,
    /// The engine had an internal error, which the client may have caused.
    Failed,
}

impl PullOutcome {
    /// Records the outcome in the metrics and in the health of the source.
    fn record(self, router: &Router, source: &Engine) {
        let mut features = source.features();
        let health = &mut features.pull_source;
        let (outcome, backoff) = match self {
            Self::Ok => {
                health.record_success();
                ("ok", None)
            }
            Self::Missed => ("missed", health.record_miss()),
            Self::TimedOut => ("timed_out", health.record_failure()),
            Self::Failed => ("failed", health.record_miss()),
        };
        drop(features);
        router.metrics().pulls(outcome).inc();
        if let Some(backoff) = backoff {
            tracing::warn!(engine = %source.id, outcome, ?backoff, "pausing pulls from an engine after failures");
        }
    }
}

impl Exchange {
    /// The body for the pull of a route. Removes the pull if the request couldn't be repeated.
    pub(super) fn keep_body_for_pull(&self, route: &mut Route, upload: &Upload) -> Option<Repeatable> {
        let tokens = route.pull()?.tokens;
        let body = upload.repeatable();
        if body.is_none() {
            route.plan = Plan::Direct;
            route.cached_tokens = route.cached_tokens.saturating_sub(tokens);
            self.worker.proxy.router.metrics().pulls("body_not_kept").inc();
        }
        body
    }

    /// Runs the request up to its first token.
    pub(super) async fn pull(
        &self,
        route: &Route,
        pull: &PlannedPull,
        ticket: &mut Ticket,
        body: Repeatable,
    ) -> Result<ResponseStart, StepError> {
        let transfer = Transfer::Pull { id: environment::random(), host: &pull.source.host, port: pull.source.port };
        let step = prepare(&self.call, route, body.body(), transfer);
        let mut watch = Watch::new(&route.replica, pull, self.worker.proxy.router.index().now_us);
        let response = tokio::select! {
            biased;
            response = self.worker.send(step) => response?,
            error = self.worker.watch(&route.replica.engine, CHECK_INTERVAL, |_| watch.check()) => return Err(error),
        };
        watch.has_head = true;
        let start = tokio::select! {
            biased;
            start = ResponseStart::read(response, ticket, Preamble::Buffered) => start,
            error = self.worker.watch(&route.replica.engine, CHECK_INTERVAL, |_| watch.check()) => return Err(error),
        };
        let start = start.ok().filter(|start| start.status() != 500).ok_or(StepError::TransferFailed)?;
        if start.status() < 300 {
            self.judge_in_background(route, pull, watch.start.reading.pulled_tokens);
        }
        Ok(start)
    }

    /// Records a pull that has failed or timed out.
    pub(super) fn record_failed_pull(&mut self, route: &Route, pull: &PlannedPull, error: &StepError) {
        let source = &pull.source.replica.engine;
        let has_timed_out = matches!(error, StepError::TransferTimedOut);
        // The source has the prompt, and would attract the retry before its health check fails.
        if has_timed_out && source.id != route.replica.engine.id {
            self.excluded.insert(Arc::clone(&source.id));
        }
        self.failed_puller = Some(Arc::clone(&route.replica.key));
        self.recorder.record.failed_pull_source = Some(Arc::clone(&source.id));
        if has_timed_out {
            PullOutcome::TimedOut.record(&self.worker.proxy.router, source);
        } else {
            self.suspected_source = Some(Arc::clone(source));
        }
    }

    /// Attributes an internal error to the pull, after the request has succeeded without the pull.
    pub(super) fn blame_pull_source(&self) {
        if let Some(source) = &self.suspected_source {
            PullOutcome::Failed.record(&self.worker.proxy.router, source);
        }
    }

    /// True if a pull of this request has failed on the replica of a route.
    pub(super) fn follows_failed_pull(&self, route: &Route) -> bool {
        self.failed_puller.as_ref() == Some(&route.replica.key) && route.summary.has_prompt
    }

    /// Records the outcome of an answered request after the next metrics, since few responses have the cached tokens.
    fn judge_in_background(&self, route: &Route, pull: &PlannedPull, pulled_before: f64) {
        let worker = Arc::clone(&self.worker);
        let replica = Arc::clone(&route.replica);
        let source = Arc::clone(&pull.source.replica.engine);
        let tokens = pull.tokens;
        tokio::spawn(tokio::time::timeout(OUTCOME_TIMEOUT, async move {
            let router = &worker.proxy.router;
            let answered_us = router.index().now_us;
            let puller = loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if let Some(puller) = reading_after(&replica, answered_us) {
                    break puller;
                }
            };
            let pulled = puller.reading.pulled_tokens - pulled_before;
            router.metrics().pulled_tokens.inc_by((pulled as u64).min(tokens.into()));
            let outcome = if pulled > 0.0 { PullOutcome::Ok } else { PullOutcome::Missed };
            outcome.record(router, &source);
        }));
    }
}

/// Compares the metrics of an engine with one of its pulls.
struct Watch<'a> {
    replica: &'a Replica,
    pull: &'a PlannedPull,
    /// The state before the request.
    start: Puller,
    sent_us: u64,
    /// Time of the latest reading that was looked at.
    read_us: u64,
    /// Time that counts towards the deadline; `None` if that reading had no blocked request.
    blocked_us: Option<u64>,
    /// True once the metrics suggest that the request has left the queue.
    seems_started: bool,
    /// True once the response has a head. The request then hasn't started an answer, or the watch would have ended.
    has_head: bool,
}

impl<'a> Watch<'a> {
    fn new(replica: &'a Replica, pull: &'a PlannedPull, sent_us: u64) -> Self {
        let mut start = Puller::default();
        if let Some(mut puller) = replica.engine.puller(replica.rank) {
            start = *puller;
            puller.begun_tokens += u64::from(pull.tokens);
        }
        Self {
            replica,
            pull,
            start,
            sent_us,
            read_us: sent_us,
            blocked_us: None,
            seems_started: false,
            has_head: false,
        }
    }

    /// The watchdog's rule: returns an error once the pull has been blocked for too long.
    fn check(&mut self) -> Option<StepError> {
        self.observe(&reading_after(self.replica, self.read_us)?);
        let deadline_us = MIN_DEADLINE_US + DEADLINE_FACTOR * u64::from(self.pull.time_us);
        (self.blocked_us? >= deadline_us).then_some(StepError::TransferTimedOut)
    }

    fn observe(&mut self, puller: &Puller) {
        let reading = puller.reading;
        let mut elapsed_us = reading.at_us - self.read_us;
        self.read_us = reading.at_us;
        let expected = puller.begun_tokens.saturating_sub(self.start.ended_tokens) as f64;
        let pulled = reading.pulled_tokens - self.start.reading.pulled_tokens;
        let have_blocks_arrived = expected - pulled < f64::from(self.pull.tokens) / 2.0;
        let has_left_queue = !reading.has_waiting && reading.at_us >= self.sent_us + DELIVERY_US;
        if !self.seems_started && (have_blocks_arrived || has_left_queue) {
            self.seems_started = true;
            if let Some(mut puller) = self.replica.engine.puller(self.replica.rank) {
                puller.ended_tokens += u64::from(self.pull.tokens);
            }
        }
        if reading.is_saturated && self.pull.source.replica.engine.serves_pulls() {
            elapsed_us /= SATURATED_SLOWDOWN;
        }
        // The blocks may belong to another node's pull, so the engine must also report running work.
        let may_be_served = if self.has_head { reading.is_saturated } else { reading.has_running };
        let is_blocked = reading.has_blocked && !(self.seems_started && may_be_served);
        self.blocked_us = is_blocked.then(|| self.blocked_us.map_or(0, |blocked_us| blocked_us + elapsed_us));
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        if !self.seems_started
            && let Some(mut puller) = self.replica.engine.puller(self.replica.rank)
        {
            puller.just_ended_tokens += u64::from(self.pull.tokens);
        }
    }
}

/// The latest metrics, if they were requested after a cluster time.
fn reading_after(replica: &Replica, after_us: u64) -> Option<Puller> {
    let puller = *replica.engine.puller(replica.rank)?;
    (puller.reading.at_us > after_us).then_some(puller)
}
