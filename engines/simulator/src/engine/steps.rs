//! The task that runs the steps of the scheduler, and passes their results to the requests and to the events.

use super::Engine;
use super::events::{CacheEvent, EventPublisher};
use crate::model::{Scheduler, StepResult, StoredBlocks, Transfer};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The requests of an engine.
pub struct Batch {
    /// Their progress, and the caches.
    pub scheduler: Scheduler,
    pub(super) members: BTreeMap<usize, Member>,
    /// Requests that were dropped. They stay members until the events of the current step are published.
    pub(super) dropped: Vec<usize>,
}

/// What the engine knows of a request, besides its progress.
pub(super) struct Member {
    /// The prompt and the answer.
    pub(super) tokens: Arc<[u32]>,
    pub(super) adapter: Option<Arc<str>>,
    pub(super) updates: mpsc::UnboundedSender<Update>,
}

/// The progress of a request.
pub(super) enum Update {
    /// The request must get blocks from its source.
    Fetch(Transfer),
    /// The request runs, and needn't compute this many tokens.
    Admitted(u64),
    /// The answer has this many tokens.
    Generated(u64),
    Finished,
}

/// Runs steps forever.
pub(super) async fn run(engine: &Engine, mut publisher: EventPublisher) {
    // Each step is timed from the end of the previous step, so that late timers don't add up.
    let mut step_end = Instant::now();
    loop {
        let duration = engine.batch.lock().begin_step();
        let Some(duration) = duration else {
            engine.has_work.notified().await;
            step_end = Instant::now();
            continue;
        };
        step_end += duration;
        tokio::time::sleep_until(step_end).await;

        let result = engine.batch.lock().scheduler.end_step();
        let events = engine.batch.lock().events(&result);
        for event in events {
            publisher.publish(event, engine.block_tokens()).await;
        }
        engine.batch.lock().deliver(&result, 1);
    }
}

impl Batch {
    pub(super) fn new(scheduler: Scheduler) -> Self {
        Self { scheduler, members: BTreeMap::new(), dropped: Vec::new() }
    }

    /// Begins a step, and returns its duration. `None` if there is nothing to do.
    pub fn begin_step(&mut self) -> Option<Duration> {
        for request in self.dropped.drain(..) {
            self.members.remove(&request);
        }
        let duration_us = self.scheduler.begin_step();
        for transfer in self.scheduler.take_transfers() {
            self.send(transfer.request, Update::Fetch(transfer));
        }
        duration_us.map(Duration::from_micros)
    }

    /// Returns the changes of the caches by a step.
    pub fn events(&self, result: &StepResult) -> Vec<CacheEvent> {
        let mut events = Vec::new();
        if !result.cache.evicted.is_empty() {
            events.push(CacheEvent::Evicted(result.cache.evicted.clone()));
        }
        for StoredBlocks { request, prompt, new } in &result.cache.stored {
            let Some(Member { tokens, adapter, .. }) = self.members.get(request) else { continue };
            let names = Arc::clone(prompt);
            events.push(CacheEvent::Stored {
                names,
                new: new.clone(),
                tokens: Arc::clone(tokens),
                adapter: adapter.clone(),
            });
        }
        for change in &result.host {
            if !change.evicted.is_empty() {
                events.push(CacheEvent::EvictedFromHost(change.evicted.clone()));
            }
            for StoredBlocks { prompt, new, .. } in &change.stored {
                events.push(CacheEvent::StoredOnHost(prompt[new.clone()].to_vec()));
            }
        }
        events
    }

    /// Passes the result of a step to the requests. Each gets its first token, and then `stream_interval` at a time.
    pub fn deliver(&self, result: &StepResult, stream_interval: u64) {
        for (request, cached_tokens) in &result.admitted {
            self.send(*request, Update::Admitted(*cached_tokens));
        }
        for (sequence, generated) in self.scheduler.running() {
            if generated > 0 && (generated - 1).is_multiple_of(stream_interval) {
                self.send(sequence.request, Update::Generated(generated));
            }
        }
        for request in &result.finished {
            self.send(*request, Update::Finished);
        }
    }

    fn send(&self, request: usize, update: Update) {
        if let Some(member) = self.members.get(&request) {
            _ = member.updates.send(update);
        }
    }
}
