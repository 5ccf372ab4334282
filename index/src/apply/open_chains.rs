//! The ends of the chains that an engine may extend. It decodes many answers at once, and reports each block alone. A
//! block is stored behind the one with the preceding token count, which is nearly always its parent. A wrong guess
//! changes only the layout in memory.

use crate::store::ChainTail;
use std::collections::VecDeque;

/// Most chains that are remembered: the default number of requests that vLLM runs at once.
const MAX_CHAINS: usize = 256;
/// Largest difference between the token counts of neighbouring blocks, if the chain has only one block so far.
pub(super) const MAX_BLOCK_TOKENS: i32 = 256;

/// Ends of chains, the latest last.
#[derive(Default)]
pub(crate) struct OpenChains {
    /// Each end with the low bits of the number or the time of its report.
    ends: VecDeque<(ChainTail, u32)>,
    /// Their token counts alone, which are much faster to search.
    tokens: VecDeque<i32>,
}

impl OpenChains {
    /// Adds the end of a chain.
    pub(super) fn push(&mut self, tail: ChainTail, report: u32) {
        if self.ends.len() == MAX_CHAINS {
            self.ends.pop_front();
            self.tokens.pop_front();
        }
        self.ends.push_back((tail, report));
        self.tokens.push_back(tail.tokens);
    }

    /// Forgets the oldest ends if there are more than the replica has entries, so that they don't outlive their chains.
    pub(super) fn limit_to(&mut self, entries: u64) {
        let excess = self.ends.len().saturating_sub(usize::try_from(entries).unwrap_or(usize::MAX));
        if excess > 0 {
            self.ends = self.ends.split_off(excess);
            self.tokens = self.tokens.split_off(excess);
        }
    }

    /// Removes and returns the end that a block with this token count probably follows, if the block size is unknown.
    /// That is the nearest end, unless its distance exceeds the size of its own last block.
    pub(super) fn take_nearest(&mut self, partition_number: u32, tokens: i32) -> Option<ChainTail> {
        let mut nearest = None;
        for (tail, _) in &self.ends {
            let max_distance = if tail.step > 0 { tail.step } else { MAX_BLOCK_TOKENS };
            if (1..=max_distance).contains(&(tokens - tail.tokens)) && tail.partition_number == partition_number {
                nearest = nearest.max(Some(tail.tokens));
            }
        }
        self.take(partition_number, nearest?)
    }

    /// Removes and returns an end with this token count. Of several it is the first one of the latest report, because
    /// an engine reports its requests in the same order each time.
    pub(super) fn take(&mut self, partition_number: u32, tokens: i32) -> Option<ChainTail> {
        self.tokens.contains(&tokens).then_some(())?;
        let is_match =
            |(tail, _): &(ChainTail, u32)| (tail.tokens, tail.partition_number) == (tokens, partition_number);
        let last = self.ends.iter().rposition(is_match)?;
        let report = self.ends.get(last)?.1;
        let of_report = self.ends.iter().enumerate().take(last + 1).rev().take_while(|(_, end)| end.1 == report);
        let (first, _) = of_report.filter(|(_, end)| is_match(end)).last()?;
        self.tokens.remove(first);
        self.ends.remove(first).map(|(tail, _)| tail)
    }
}
