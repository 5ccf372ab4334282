//! Checks that the index shows the blocks of a prompt on the replica that received it.
//!
//! Blocks that appear and then leave were evicted, so the index overrules the prompt's placements. Blocks that never
//! appear mean that the engine has other tokens than the node, as with another chat template. The placements are then
//! *unseen*, and the conversation's next turn is routed as without a tokenizer. Both results also count
//! towards the [accuracy](crate::identify::accuracy) of the model's tokens.

use crate::ReadIndex;
use crate::engines::matches::Scope;
use crate::engines::pool::{Replica, incomplete_since_us};
use crate::identify::accuracy::Subject;
use crate::identify::blocks::BlockScheme;
use crate::identify::{Identifier, Outcome, Placed, PromptBlocks};
use prefixd_index::engine::ReplicaId;
use prefixd_index::fingerprint;
use prefixd_routing_protocols::live::Sighting;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The interval between two lookups doubles from the first to the second value.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which missing blocks are unseen: from the first token, and from the choice. Until then, the ledger
/// remembers the prompt.
const PATIENCE_AFTER_PREFILL: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(20);
/// Time after which the blocks are no longer looked for.
const MAX_WAIT: Duration = Duration::from_secs(120);
/// Maximum number of prompts that are looked for. Further prompts are unseen. Prompts that are already unseen
/// get at most half.
pub(super) const MAX_SIGHTINGS: usize = 8_192;

/// A prompt whose blocks a replica should report.
pub(super) struct AwaitedPrompt {
    pub(super) identifier: Arc<Identifier>,
    pub(super) index: ReadIndex,
    pub(super) permits: Arc<Semaphore>,
    pub(super) replica: Arc<Replica>,
    pub(super) scheme: BlockScheme,
    pub(super) subject: Option<Subject>,
    /// True if the last block is beyond the system prompt, and so shows how the engine renders the messages.
    pub(super) has_own_blocks: bool,
    /// See [`crate::request::prompt::Prompt::max_cached_tokens`].
    pub(super) max_cached_tokens: Option<u32>,
    /// The placements on that replica, and on the decode replica after a separate prefill.
    pub(super) placed: Placed,
    pub(super) on_decoder: Option<Placed>,
}

impl AwaitedPrompt {
    /// Looks for the last block of a prompt that an engine could reuse, in the background.
    pub(super) fn start(mut self, known: &PromptBlocks) {
        self.subject.take_if(|_| !known.is_exact || !known.is_complete);
        let usable_tokens = known.tokens.saturating_sub(1).min(self.max_cached_tokens.unwrap_or(u32::MAX));
        let usable = usable_tokens.checked_div(self.scheme.block_tokens).unwrap_or(0);
        let Some(&block) = known.blocks.iter().take(usable as usize).next_back() else { return };
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { return self.record(Sighting::Unseen) };
        tokio::spawn(async move {
            self.wait_for(block).await;
            drop(permit);
        });
    }

    async fn wait_for(mut self, block: u64) {
        let started = Instant::now();
        let first_report = self.latest_report();
        let mut interval = FIRST_INTERVAL;
        while started.elapsed() < MAX_WAIT {
            let computed_at = match self.placed.outcome.get() {
                Some(Outcome::Dropped) => return,
                Some(Outcome::Computed(at)) => Some(*at),
                None => None,
            };
            if self.is_in_index(block) {
                self.record_accuracy(true);
                return self.record(Sighting::Seen);
            }
            let is_overdue = computed_at.is_some_and(|at| at.elapsed() >= PATIENCE_AFTER_PREFILL);
            if is_overdue {
                self.record_difference(first_report);
            }
            if is_overdue || started.elapsed() >= PATIENCE {
                self.record(Sighting::Unseen);
                if self.permits.available_permits() < MAX_SIGHTINGS / 2 {
                    return;
                }
            }
            tokio::time::sleep(interval).await;
            interval = MAX_INTERVAL.min(2 * interval);
        }
        // The gateway may report no progress.
        self.record_difference(first_report);
    }

    /// Records that the engine has other tokens, if it has reported other blocks since `first_report`.
    fn record_difference(&mut self, first_report: Option<(u64, u64)>) {
        let (Some((epoch, number)), Some(latest)) = (first_report, self.latest_report()) else { return };
        if latest.0 == epoch && latest.1 > number {
            self.record_accuracy(false);
        }
    }

    fn record_accuracy(&mut self, is_seen: bool) {
        if let Some(subject) = self.subject.take().filter(|_| self.has_own_blocks || !is_seen) {
            self.identifier.accuracy.record_sighting(&subject, is_seen);
        }
    }

    /// The epoch and the number of the replica's latest report; `None` if the index may lack some of its blocks.
    fn latest_report(&self) -> Option<(u64, u64)> {
        let Subject { tenant, model, .. } = self.subject.as_ref()?;
        let id =
            ReplicaId { tenant: tenant.to_string(), model: model.to_string(), replica: self.replica.id.to_string() };
        let index = (self.index)();
        let summary = index.view.engine(&id)?;
        let heartbeat = index.view.heartbeat(&id).unwrap_or_default();
        let is_complete = incomplete_since_us(&heartbeat, summary.state, index.now_us).is_none();
        is_complete.then_some((summary.engine.epoch, summary.state.sequence))
    }

    fn is_in_index(&self, block: u64) -> bool {
        let scope = self.replica.model.as_deref().map(|model| Scope::new(model, &self.scheme.adapter));
        scope.and_then(|scope| scope.tier(&(self.index)(), &self.replica.id, fingerprint::to_bytes(block))).is_some()
    }

    fn record(&self, sighting: Sighting) {
        let now_us = (self.index)().now_us;
        for placed in std::iter::once(&self.placed).chain(&self.on_decoder) {
            self.identifier.record_sighting(placed, sighting, now_us);
        }
    }
}
