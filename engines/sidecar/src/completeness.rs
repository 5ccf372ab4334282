//! Decides whether an engine may hold blocks that its reports lack. Heartbeats carry the result, so that the router can
//! tell an unknown block from an evicted block. This module does no IO and takes the time as an argument.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Time after which a gap no longer matters, because session affinity has forgotten the prompts from before the gap.
const GAP_LIMIT: Duration = Duration::from_secs(15 * 60);
/// The evictions that end a gap, as a share of the known blocks. Fewer evictions may only be duplicates of old blocks.
const TURNOVER_SHARE: f64 = 0.03;
/// The metrics lag behind the events, so the computed tokens of this many readings are attributed to the last message.
const SETTLING_READINGS: u32 = 2;
/// Fewest computed tokens for which an engine is expected to send a message.
const MIN_UNANNOUNCED_TOKENS: u32 = 256;
/// Time for which stored blocks count as recent.
const PLACEMENT_WINDOW: Duration = Duration::from_secs(60);
/// Time that the search for an orphan's ancestors may take before the orphan counts as unplaced.
const SEARCH_TIME: Duration = Duration::from_secs(2);
/// Time after an orphan for which more orphans are expected.
const ORPHANS_EXPECTED_FOR: Duration = Duration::from_secs(15 * 60);

/// A loss of events, after which the engine may hold unknown blocks.
///
/// Engines evict the least recently used blocks first, and every known block was used after the gap. So the unknown
/// blocks are gone once the engine evicts known blocks.
#[derive(Debug)]
pub(crate) struct Gap {
    at: Instant,
    /// Known blocks that the engine has evicted since.
    evicted_blocks: usize,
    has_turned_over: bool,
}

impl Gap {
    pub(crate) fn new(at: Instant) -> Self {
        Self { at, evicted_blocks: 0, has_turned_over: false }
    }

    /// Records a removal that has changed the number of known blocks from `held_before` to `held`.
    pub(crate) fn record_eviction(&mut self, held_before: usize, held: usize) {
        self.evicted_blocks += held_before.saturating_sub(held);
        self.has_turned_over |= self.evicted_blocks as f64 > TURNOVER_SHARE * held_before as f64;
    }

    /// True if the engine has evicted the blocks from before the gap, except for those in constant use.
    pub(crate) fn has_turned_over(&self) -> bool {
        self.has_turned_over
    }

    /// True if the engine may still hold blocks from before the gap.
    pub(crate) fn is_open(&self, now: Instant) -> bool {
        !self.has_turned_over && now < self.at + GAP_LIMIT
    }
}

/// Blocks that an engine has stored in its GPU since the subscription began.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Placement {
    pub(crate) stored: u64,
    /// Stored blocks whose parent was unknown.
    pub(crate) orphaned: u64,
    /// Orphaned blocks that were placed later.
    pub(crate) recovered: u64,
}

/// The readings of a [`Placement`] in the last minute.
#[derive(Debug, Default)]
pub(crate) struct RecentPlacement {
    /// The oldest first.
    readings: VecDeque<(Instant, Placement)>,
    /// Time of the latest reading with new orphans, which are blocks with an unknown parent.
    orphaned_at: Option<Instant>,
}

/// Blocks that were stored within the [`PLACEMENT_WINDOW`].
pub(crate) struct RecentBlocks {
    pub(crate) stored: u64,
    /// Stored blocks whose parent is still unknown after the [`SEARCH_TIME`].
    pub(crate) unplaced: u64,
}

impl RecentPlacement {
    /// Adds a reading, and returns the counts of the window that ends with it.
    pub(crate) fn update(&mut self, latest: Placement, now: Instant) -> RecentBlocks {
        if latest.orphaned > self.readings.back().map_or(0, |(_, previous)| previous.orphaned) {
            self.orphaned_at = Some(now);
        }
        self.readings.retain(|(at, _)| now < *at + PLACEMENT_WINDOW);
        self.readings.push_back((now, latest));
        let (_, first) = self.readings[0];
        let searched = self.readings.iter().rfind(|(at, _)| *at + SEARCH_TIME <= now);
        let orphaned = searched.map_or(0, |(_, searched)| searched.orphaned - first.orphaned);
        let recovered = latest.recovered - first.recovered;
        RecentBlocks { stored: latest.stored - first.stored, unplaced: orphaned.saturating_sub(recovered) }
    }

    pub(crate) fn expects_orphans(&self, now: Instant) -> bool {
        self.orphaned_at.is_some_and(|at| now < at + ORPHANS_EXPECTED_FOR)
    }
}

/// Detects an engine that computes prompts, but whose events have stopped.
#[derive(Debug, Default)]
pub(crate) struct SilenceDetector {
    messages: u64,
    /// Readings since the number of messages has changed.
    readings: u32,
    /// The engine's counter of computed tokens, as far as the messages explain it.
    announced_tokens: f64,
}

impl SilenceDetector {
    /// Takes a new reading of the engine's computed tokens, its block size, and the number of its messages so far.
    /// Returns true if messages are missing.
    pub(crate) fn update(&mut self, computed_tokens: f64, block_tokens: u32, messages: u64) -> bool {
        if messages != self.messages {
            self.messages = messages;
            self.readings = 0;
        }
        self.readings = self.readings.saturating_add(1);
        let has_restarted = computed_tokens < self.announced_tokens;
        if self.readings <= SETTLING_READINGS || has_restarted {
            self.announced_tokens = computed_tokens;
        }
        let min_tokens = MIN_UNANNOUNCED_TOKENS.max(block_tokens.saturating_mul(2));
        computed_tokens - self.announced_tokens >= f64::from(min_tokens)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphans_are_unplaced_after_their_search_and_until_their_recovery() {
        let mut recent = RecentPlacement::default();
        let start = Instant::now();
        for (second, stored, orphaned, recovered, expected) in [
            (0, 50, 50, 0, (0, 0)),
            (1, 90, 80, 0, (40, 0)),
            (3, 90, 80, 0, (40, 30)),
            (4, 90, 80, 20, (40, 10)),
            (62, 95, 80, 20, (5, 0)),
        ] {
            let now = start + Duration::from_secs(second);
            let blocks = recent.update(Placement { stored, orphaned, recovered }, now);
            assert_eq!((blocks.stored, blocks.unplaced), expected, "at {second} s");
        }
    }

    #[test]
    fn events_are_missing_while_an_engine_computes_without_a_message() {
        let mut detector = SilenceDetector::default();
        for (computed_tokens, messages, is_silent, case) in [
            (9_000.0, 0, false, "prompts from before the subscription"),
            (9_000.0, 1, false, "a message"),
            (10_000.0, 1, false, "the counter follows the message"),
            (10_010.0, 1, false, "less than a block"),
            (11_000.0, 1, true, "a prompt without a message"),
            (11_000.0, 1, true, "still no message"),
            (11_000.0, 2, false, "the events have resumed"),
        ] {
            assert_eq!(detector.update(computed_tokens, 16, messages), is_silent, "{case}");
        }
    }
}
