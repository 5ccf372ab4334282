//! The task that runs the steps of the scheduler, and stalls or crashes as a test asks.

use super::Engine;
use prefixd_simulator::engine::events::{CacheEvent, EventPublisher};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The destination of an engine's events.
pub(super) enum EventSink {
    Sockets(EventPublisher),
    /// For a simulation.
    Channel(mpsc::UnboundedSender<CacheEvent>),
}

/// Runs steps until a request crashes the engine.
pub(super) async fn run(engine: &Engine, mut sink: Option<EventSink>) {
    // Each step is timed from the end of the previous step, so that late timers don't add up.
    let mut step_end = Instant::now();
    let mut page_lock = None;
    loop {
        if let Some(fault) = engine.control.fault().filter(|fault| fault.stops_work()) {
            engine.control.wait_for_end_of(fault).await;
            step_end = Instant::now();
        }
        let duration = engine.base.batch.lock().begin_step();
        if !engine.behavior.has_blocking_prefill || !has_prefill(engine) {
            page_lock = None;
        } else if page_lock.is_none() {
            page_lock = Some(engine.page_lock.lock().await);
        }
        let Some(duration) = duration else {
            engine.base.has_work.notified().await;
            step_end = Instant::now();
            continue;
        };
        engine.control.add_busy_time(duration.mul_f64(utilization(engine, duration)));
        step_end += duration;
        tokio::time::sleep_until(step_end).await;

        let result = engine.base.batch.lock().scheduler.end_step();
        if result.admitted.iter().any(|(request, _)| engine.fatal_requests.lock().contains(request)) {
            engine.control.count().crashes += 1;
            return engine.crash.cancel();
        }
        if !result.answered.is_empty() {
            page_lock = None;
        }
        if let Some(sink) = &mut sink {
            let events = engine.base.batch.lock().events(&result);
            for event in events {
                sink.publish(event, engine.block_tokens()).await;
            }
        }
        engine.base.batch.lock().deliver(&result, engine.behavior.stream_interval);
    }
}

/// The used share of the scarcest resource in the current step: the slots, the memory, or the time beyond that of an
/// empty step. An engine with a queue is fully used.
fn utilization(engine: &Engine, step: Duration) -> f64 {
    let profile = &engine.base.config.profile;
    let scheduler = &engine.base.batch.lock().scheduler;
    if scheduler.waiting().next().is_some() {
        return 1.0;
    }
    let slots = scheduler.running().count() as f64 / profile.slots as f64;
    let memory = scheduler.running_tokens() as f64 / profile.cache_tokens as f64;
    let time = 1.0 - (profile.overhead + profile.weights) / step.as_micros() as f64;
    slots.max(memory).max(time).min(1.0)
}

fn has_prefill(engine: &Engine) -> bool {
    engine.base.batch.lock().scheduler.running().any(|(_, generated)| generated == 0)
}

impl EventSink {
    async fn publish(&mut self, event: CacheEvent, block_tokens: usize) {
        match self {
            Self::Sockets(publisher) => publisher.publish(event, block_tokens).await,
            Self::Channel(sender) => _ = sender.send(event),
        }
    }
}
