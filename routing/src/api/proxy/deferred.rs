//! Sends a long prompt when the schedule allows: first any slices, and then the request itself.

use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::prepare::set_priority;
use crate::api::proxy::slices::Slicer;
use crate::api::proxy::step::{Step, StepError};
use crate::pick::order::{MAX_PARTS_IN_FLIGHT, SharedPrefix};
use crate::pick::{Deferral, Progress};
use crate::response::correction::Precomputed;
use crate::router::route::{Route, Schedule};
use crate::router::waiter::{WaitReason, Waiter, Wakeup};
use axum::http::header::ACCEPT_ENCODING;
use axum::response::Response;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::pin::pin;

/// The work that the proxy has sent ahead of a request.
#[derive(Default)]
pub(super) struct SentAhead {
    pub(super) slices: u32,
    /// True if a slice may have crashed the engine.
    pub(super) has_broken_slice: bool,
}

/// A prompt on its way to the engine. Positions are counted in tokens from its beginning.
pub(super) struct DeferredPrompt<'a> {
    exchange: &'a Exchange,
    route: &'a Route,
    schedule: &'a Schedule,
    waiter: Waiter<'a>,
    /// `None` if no further slice is to be sent.
    slicer: Option<Slicer<'a>>,
    in_flight: FuturesUnordered<BoxFuture<'a, Slice>>,
    prompt_tokens: u32,
    /// Positions up to which the prompt was expected to be cached, is computed, and is sent.
    start: u32,
    computed: u32,
    sent: u32,
    /// Priorities of the slices in flight, by their ends.
    priorities: Vec<(u32, u64)>,
    repeated_tokens: u64,
    precomputed: Precomputed,
    sent_ahead: &'a mut SentAhead,
}

/// A slice that has ended.
struct Slice {
    start: u32,
    end: u32,
    /// Position up to which the prompt was computed when the slice was sent.
    computed_before: u32,
    cached_tokens: Result<Option<u32>, StepError>,
}

impl<'a> DeferredPrompt<'a> {
    pub(super) async fn new(
        exchange: &'a Exchange,
        route: &'a Route,
        schedule: &'a Schedule,
        sent_ahead: &'a mut SentAhead,
    ) -> Self {
        let slicer = Slicer::new(exchange, route).await;
        let prompt_tokens = slicer.map_or(route.prompt_tokens, Slicer::prompt_tokens);
        let mut start = route.prompt_tokens.saturating_sub(schedule.uncached_tokens);
        // Without events, the choice knew only the cached share of an estimated length.
        if route.is_estimate {
            start = (f64::from(start) / f64::from(route.prompt_tokens) * f64::from(prompt_tokens)) as u32;
        }
        let start = start.min(prompt_tokens);
        Self {
            exchange,
            route,
            schedule,
            waiter: Waiter::start(exchange.worker.proxy.router.metrics(), Some(&exchange.recorder.notes.wait)),
            slicer,
            in_flight: FuturesUnordered::new(),
            prompt_tokens,
            start,
            computed: start,
            sent: start,
            priorities: Vec::new(),
            repeated_tokens: 0,
            precomputed: Precomputed::default(),
            sent_ahead,
        }
    }

    /// Sends all parts, and returns the response with the usage that it would have without slices.
    pub(super) async fn send(mut self, mut step: Step) -> Result<Response, StepError> {
        if let Some(prefix) = self.schedule.shared_prefix {
            self.publish_without_deadline();
            self.wait_while(|prompt| prompt.pending_prefix(prefix)).await?;
        }
        self.publish();
        loop {
            self.wait_while(Self::pending_turn).await?;
            self.waiter.record_delivery();
            let Some(slicer) = self.slicer else { break };
            let Some(end) = slicer.next_end(self.sent) else { break };
            self.start_slice(slicer, end);
        }
        if self.sent_ahead.slices > 0 {
            set_priority(&mut step.request, &self.exchange.call, self.route, self.priority());
            step.request.headers_mut().remove(ACCEPT_ENCODING);
        }
        self.sent = self.prompt_tokens;
        self.publish();
        let mut sending = pin!(self.exchange.worker.send(step));
        let response = tokio::select! {
            biased;
            () = self.finish_slices() => sending.await?,
            response = &mut sending => {
                let response = response?;
                if !response.status().is_success() {
                    return Ok(response);
                }
                self.finish_slices().await;
                response
            }
        };
        Ok(self.precomputed.correct(response))
    }

    /// Waits until the next part may be sent. Before the first part, the prompt can still move to another engine.
    async fn wait_while(&mut self, pending: impl Fn(&Self) -> Option<WaitReason>) -> Result<(), StepError> {
        loop {
            if self.sent_ahead.slices == 0 && self.exchange.should_move_held_prompt(self.route) {
                return Err(StepError::Withdrawn);
            }
            let Some(reason) = pending(self) else { return Ok(()) };
            if let Wakeup::Event(slice) = self.waiter.wait(reason, self.in_flight.next()).await {
                self.record(&slice);
            }
        }
    }

    /// `None` once no earlier prompt is computing the prefix.
    fn pending_prefix(&self, prefix: SharedPrefix) -> Option<WaitReason> {
        let now_us = self.exchange.worker.proxy.router.index().now_us;
        let is_pending = self.route.tenant().ledger.lock().is_prefix_pending(now_us, &self.route.replica.key, prefix);
        is_pending.then_some(WaitReason::SharedPrefix)
    }

    /// `None` once the next part is due.
    fn pending_turn(&self) -> Option<WaitReason> {
        if self.in_flight.len() >= MAX_PARTS_IN_FLIGHT {
            return Some(WaitReason::Slice);
        }
        let hold_time = self.slicer.map(|_| self.route.assigned.hold_time())?;
        (!hold_time.is_zero()).then_some(WaitReason::Turn(hold_time))
    }

    fn start_slice(&mut self, slicer: Slicer<'a>, end: u32) {
        let priority = self.priority();
        let start = self.sent;
        let computed_before = self.computed;
        let slice =
            slicer.send(end, priority).map(move |cached_tokens| Slice { start, end, computed_before, cached_tokens });
        self.in_flight.push(slice.boxed());
        self.priorities.push((end, priority));
        self.sent = end;
        self.repeated_tokens += u64::from(end);
        self.sent_ahead.slices += 1;
        self.publish();
    }

    async fn finish_slices(&mut self) {
        while let Some(slice) = self.in_flight.next().await {
            self.record(&slice);
        }
        self.route.assigned.update(&Progress::Released);
    }

    fn record(&mut self, slice: &Slice) {
        self.priorities.retain(|(end, _)| *end != slice.end);
        let cached_tokens = match &slice.cached_tokens {
            Ok(cached_tokens) => *cached_tokens,
            // A client can cause a refusal, so the engine still gets the slices of others.
            Err(StepError::NotConnected(_) | StepError::Status(400..500 | 503)) => return self.stop_slicing("refused"),
            Err(error) => {
                self.precomputed.add(slice.start, slice.end);
                self.route.replica.engine.features().slice_backoff.start();
                self.sent_ahead.has_broken_slice |= error.may_be_crash();
                return self.stop_slicing("failed");
            }
        };
        self.computed = self.computed.max(slice.end);
        self.publish();
        if let Some(cached_tokens) = cached_tokens {
            self.precomputed.add(cached_tokens, slice.end);
            let has_lost_earlier_slice = slice.computed_before > self.start && cached_tokens <= self.start;
            if has_lost_earlier_slice {
                self.route.replica.engine.features().slice_backoff.start();
                return self.stop_slicing("not_reused");
            }
        }
        self.exchange.worker.proxy.router.metrics().slices("ok").inc();
    }

    fn stop_slicing(&mut self, outcome: &'static str) {
        self.slicer = None;
        self.exchange.worker.proxy.router.metrics().slices(outcome).inc();
    }

    /// Priority of the next part. If it overtook a slice in flight, it would compute both in one piece.
    fn priority(&self) -> u64 {
        let now_us = self.exchange.worker.proxy.router.index().now_us;
        let own = self.schedule.slice_priority(now_us, self.prompt_tokens - self.computed);
        self.priorities.iter().map(|(_, priority)| priority + 1).fold(own, u64::max)
    }

    /// Without a deadline, the prompt delays no other, and isn't taken for lost.
    fn publish_without_deadline(&self) {
        let tokens = self.prompt_tokens - self.start;
        let waiting =
            Deferral { deadline_us: u64::MAX, remaining_tokens: tokens, unsent_tokens: tokens, repeated_tokens: 0 };
        self.route.assigned.update(&Progress::Deferred(waiting));
    }

    fn publish(&self) {
        let remaining_tokens = self.prompt_tokens - self.computed;
        self.route.assigned.update(&Progress::Deferred(Deferral {
            deadline_us: self.schedule.deadline_us(remaining_tokens),
            remaining_tokens,
            unsent_tokens: self.prompt_tokens - self.sent,
            repeated_tokens: self.repeated_tokens,
        }));
    }
}
