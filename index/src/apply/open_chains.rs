//! Remembers the ends of the chains that an engine may extend. An engine decodes many answers at once, and reports each
//! block without its parent. The index stores the block after the chain end with the preceding token count, which is
//! nearly always the parent. A wrong guess affects only the layout in memory.

use crate::store::ChainTail;
use std::collections::VecDeque;

/// Most chains that are remembered: the default number of requests that vLLM runs at once.
const MAX_CHAINS: usize = 256;
/// Largest difference between the token counts of neighbouring blocks, if the chain has only one block so far.
pub(super) const MAX_BLOCK_TOKENS: i32 = 256;

struct ChainEnd {
    tail: ChainTail,
    report_id: u32,
}

/// The open chains of one replica.
#[derive(Default)]
pub(crate) struct OpenChains {
    /// Oldest first.
    ends: VecDeque<ChainEnd>,
    /// The token counts of `ends`, stored separately because that is much faster to search.
    tokens: VecDeque<i32>,
}

impl OpenChains {
    /// Adds the end of a chain, and forgets the oldest end if there are too many. `report_id` only has to differ
    /// between consecutive reports, so the low bits of a sequence number or a time suffice.
    pub(super) fn push(&mut self, tail: ChainTail, report_id: u32) {
        if self.ends.len() == MAX_CHAINS {
            self.ends.pop_front();
            self.tokens.pop_front();
        }
        self.ends.push_back(ChainEnd { tail, report_id });
        self.tokens.push_back(tail.tokens);
    }

    /// Forgets the oldest ends if there are more than the replica has entries, so that they don't outlive their chains.
    pub(super) fn limit_to(&mut self, entries: u64) {
        let excess = self.ends.len().saturating_sub(usize::try_from(entries).unwrap_or(usize::MAX));
        if excess > 0 {
            // Unlike `drain`, this releases the memory.
            self.ends = self.ends.split_off(excess);
            self.tokens = self.tokens.split_off(excess);
        }
    }

    /// Removes and returns the end that a block with this token count probably follows, if the block size is unknown.
    /// That is the nearest end among the ends that are at most one block before it.
    pub(super) fn take_nearest(&mut self, partition_number: u32, tokens: i32) -> Option<ChainTail> {
        let mut nearest = None;
        for ChainEnd { tail, .. } in &self.ends {
            let is_block_size_known = tail.step > 0;
            let max_distance = if is_block_size_known { tail.step } else { MAX_BLOCK_TOKENS };
            if (1..=max_distance).contains(&(tokens - tail.tokens)) && tail.partition_number == partition_number {
                nearest = nearest.max(Some(tail.tokens));
            }
        }
        self.take(partition_number, nearest?)
    }

    /// Removes and returns an end with this token count. If several match, takes the first match of the latest report,
    /// because an engine reports its requests in the same order each time.
    pub(super) fn take(&mut self, partition_number: u32, tokens: i32) -> Option<ChainTail> {
        if !self.tokens.contains(&tokens) {
            return None;
        }
        let is_match = |end: &ChainEnd| end.tail.tokens == tokens && end.tail.partition_number == partition_number;
        let last = self.ends.iter().rposition(is_match)?;
        let report_id = self.ends[last].report_id;
        let mut first = last;
        for (index, end) in self.ends.range(..last).enumerate().rev() {
            if end.report_id != report_id {
                break;
            }
            if is_match(end) {
                first = index;
            }
        }
        self.tokens.remove(first);
        self.ends.remove(first).map(|end| end.tail)
    }
}
