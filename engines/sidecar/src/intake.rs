//! Applies received events, within the engine's budget. Events are decoded one at a time, since they take many times
//! the memory of their message.

use crate::budget::{BlockMemory, Share};
use crate::counters::Counters;
use crate::decode::{Batch, Decoder, Malformed};
use crate::reporter::Reporter;
use crate::subscription::{Position, Received, Update};
use std::sync::Arc;
use std::time::Instant;

/// Passes the messages of one rank to its reporter.
pub(crate) struct Intake {
    share: Arc<Share>,
    memory: BlockMemory,
    counters: Arc<Counters>,
}

impl Intake {
    pub(crate) fn new(share: Arc<Share>, counters: Arc<Counters>) -> Self {
        Self { memory: BlockMemory::new(Arc::clone(&share)), share, counters }
    }

    /// Applies a message or an update. If it is cancelled, the reporter may have only some of the events.
    pub(crate) async fn apply(&mut self, received: Received, reporter: &mut Reporter) {
        match received {
            Received::Update(update) => self.share.throttled(|| reporter.update(&update, Instant::now())).await,
            Received::Message(payload, position) => match self.apply_events(&payload.bytes, position, reporter).await {
                Ok(()) => _ = self.counters.messages.inc(),
                Err(Malformed) => _ = self.counters.malformed.inc(),
            },
        }
    }

    async fn apply_events(
        &mut self,
        message: &[u8],
        position: Position,
        reporter: &mut Reporter,
    ) -> Result<(), Malformed> {
        let share = Arc::clone(&self.share);
        let mut decoder = share.throttled(|| Decoder::new(message)).await?;
        // Runs at least once, so that a message without events also advances the position.
        loop {
            share.throttled(|| self.apply_next(&mut decoder, position, reporter)).await?;
            if decoder.is_finished() {
                return Ok(());
            }
        }
    }

    fn apply_next(
        &mut self,
        decoder: &mut Decoder<'_>,
        position: Position,
        reporter: &mut Reporter,
    ) -> Result<(), Malformed> {
        let mut batch = Batch::default();
        decoder.read_next(&mut batch)?;
        self.counters.events.inc_by(batch.events.len() as u64);
        // The first call gets the current limit, and the second one records the new size.
        self.limit_memory(reporter);
        reporter.update(&Update::Events(batch, position), Instant::now());
        self.limit_memory(reporter);
        Ok(())
    }

    /// Records the memory of the blocks, and limits it to what the other engines leave.
    pub(crate) fn limit_memory(&mut self, reporter: &mut Reporter) {
        let max_bytes = self.memory.resize(reporter.map().bytes());
        reporter.set_max_bytes(max_bytes.unwrap_or(0));
        if max_bytes.is_none() {
            let replica = &reporter.identity().replica.replica_id;
            tracing::warn!(replica, "discarding an engine's blocks, since other engines need the memory: add memory");
            reporter.release_blocks(Instant::now());
            self.memory.resize(reporter.map().bytes());
        }
    }
}
