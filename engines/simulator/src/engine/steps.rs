//! The task that runs the steps of the scheduler, and passes their results to the requests and to the events.

use super::Engine;
use super::events::EventPublisher;
use crate::model::{Scheduler, StepResult, StoredBlocks, Transfer};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The requests of an engine.
pub(super) struct Batch {
    pub(super) scheduler: Scheduler,
    pub(super) members: BTreeMap<usize, Member>,
    /// Requests that were dropped. They stay members until the events of the current step are published.
    pub(super) dropped: Vec<usize>,
}

/// What the engine knows of a request, besides its progress.
pub(super) struct Member {
    /// The prompt and the answer.
    pub(super) tokens: Arc<[u32]>,
    pub(super) adapter: Option<Arc<str>>,
    /// True if the prompt crashes the engine.
    pub(super) is_fatal: bool,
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

/// A change of a cache. Blocks are given by their names.
pub(crate) enum CacheEvent {
    Evicted(Vec<u64>),
    /// The blocks `new` of a sequence.
    Stored {
        names: Arc<[u64]>,
        new: Range<usize>,
        tokens: Arc<[u32]>,
        adapter: Option<Arc<str>>,
    },
    EvictedFromHost(Vec<u64>),
    StoredOnHost(Vec<u64>),
}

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
        let duration = engine.batch.lock().begin_step();
        if !engine.behavior.has_blocking_prefill || !engine.batch.lock().has_prefill() {
            page_lock = None;
        } else if page_lock.is_none() {
            page_lock = Some(engine.page_lock.lock().await);
        }
        let Some(duration) = duration else {
            engine.has_work.notified().await;
            step_end = Instant::now();
            continue;
        };
        step_end += duration;
        tokio::time::sleep_until(step_end).await;

        let result = engine.batch.lock().scheduler.end_step();
        if result.admitted.iter().any(|(request, _)| engine.batch.lock().is_fatal(*request)) {
            engine.control.count().crashes += 1;
            return engine.crash.cancel();
        }
        if !result.answered.is_empty() {
            page_lock = None;
        }
        if let Some(sink) = &mut sink {
            let events = engine.batch.lock().events(&result);
            for event in events {
                sink.publish(event, engine.block_tokens()).await;
            }
        }
        engine.batch.lock().deliver(&result, engine.behavior.stream_interval);
    }
}

impl Batch {
    pub(super) fn new(scheduler: Scheduler) -> Self {
        Self { scheduler, members: BTreeMap::new(), dropped: Vec::new() }
    }

    fn begin_step(&mut self) -> Option<Duration> {
        for request in self.dropped.drain(..) {
            self.members.remove(&request);
        }
        let duration_us = self.scheduler.begin_step();
        for transfer in self.scheduler.take_transfers() {
            self.send(transfer.request, Update::Fetch(transfer));
        }
        duration_us.map(Duration::from_micros)
    }

    fn is_fatal(&self, request: usize) -> bool {
        self.members.get(&request).is_some_and(|member| member.is_fatal)
    }

    fn has_prefill(&self) -> bool {
        self.scheduler.running().any(|(_, generated)| generated == 0)
    }

    fn events(&self, result: &StepResult) -> Vec<CacheEvent> {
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

    fn deliver(&self, result: &StepResult, stream_interval: u64) {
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

impl EventSink {
    async fn publish(&mut self, event: CacheEvent, block_tokens: usize) {
        let publisher = match self {
            Self::Sockets(publisher) => publisher,
            Self::Channel(sender) => {
                _ = sender.send(event);
                return;
            }
        };
        match event {
            CacheEvent::Evicted(names) => publisher.remove(&names).await,
            CacheEvent::Stored { names, new, tokens, adapter } => {
                let parent = names[..new.start].last().copied();
                let tokens = &tokens[new.start * block_tokens..new.end * block_tokens];
                publisher.store_for(adapter.as_deref(), parent, &names[new], tokens).await;
            }
            CacheEvent::EvictedFromHost(names) => publisher.remove_from_host(&names).await,
            CacheEvent::StoredOnHost(names) => publisher.store_on_host(&names).await,
        }
    }
}
