//! Remembers the *tail*, or last block, of each chain that an engine may extend. An engine decodes many answers at
//! once, and reports each block without its parent. The index stores the block after the tail with the preceding token
//! count, which is nearly always the parent. A wrong guess affects only the layout in memory.

use crate::store::ChainTail;
use std::collections::VecDeque;

/// Most chains that are remembered: the default number of requests that vLLM runs at once.
const MAX_CHAINS: usize = 256;
/// Largest difference between the token counts of neighbouring blocks, if the chain has only one block so far.
pub(super) const MAX_BLOCK_TOKENS: i32 = 256;

struct OpenChain {
    tail: ChainTail,
    delta_id: u32,
}

/// The open chains of one replica.
#[derive(Default)]
pub(crate) struct OpenChains {
    /// Oldest first.
    chains: VecDeque<OpenChain>,
    /// The token counts of `chains`, stored separately because that is much faster to search.
    tokens: VecDeque<i32>,
}

impl OpenChains {
    /// Adds the tail of a chain, and forgets the oldest chain if there are too many. `delta_id` only has to differ
    /// between consecutive deltas, so the low bits of a sequence number or a time suffice.
    pub(super) fn push(&mut self, tail: ChainTail, delta_id: u32) {
        if self.chains.len() == MAX_CHAINS {
            self.chains.pop_front();
            self.tokens.pop_front();
        }
        self.chains.push_back(OpenChain { tail, delta_id });
        self.tokens.push_back(tail.tokens);
    }

    /// Forgets the oldest chains if there are more than the replica has entries, since some must have been evicted.
    pub(super) fn limit_to(&mut self, entries: u64) {
        let excess = self.chains.len().saturating_sub(usize::try_from(entries).unwrap_or(usize::MAX));
        if excess > 0 {
            // Unlike `drain`, this releases the memory.
            self.chains = self.chains.split_off(excess);
            self.tokens = self.tokens.split_off(excess);
        }
    }

    /// Removes and returns the probable parent of a block, for callers that don't know the engine's block size. That is
    /// the nearest tail that is at most one block before `child_tokens`.
    pub(super) fn take_nearest(&mut self, partition_number: u32, child_tokens: i32) -> Option<ChainTail> {
        let mut nearest = None;
        for OpenChain { tail, .. } in &self.chains {
            let distance = child_tokens - tail.tokens;
            let max_distance = last_block_tokens(tail).unwrap_or(MAX_BLOCK_TOKENS);
            if (1..=max_distance).contains(&distance) && tail.partition_number == partition_number {
                nearest = nearest.max(Some(tail.tokens));
            }
        }
        self.take(partition_number, nearest?)
    }

    /// Removes and returns a tail with this token count. If several match, takes the first match of the latest delta,
    /// because an engine reports its requests in the same order each time.
    pub(super) fn take(&mut self, partition_number: u32, tail_tokens: i32) -> Option<ChainTail> {
        if !self.tokens.contains(&tail_tokens) {
            return None;
        }
        let is_match =
            |chain: &OpenChain| chain.tail.tokens == tail_tokens && chain.tail.partition_number == partition_number;
        let last = self.chains.iter().rposition(is_match)?;
        let delta_id = self.chains[last].delta_id;
        let mut first = last;
        for (index, chain) in self.chains.range(..last).enumerate().rev() {
            if chain.delta_id != delta_id {
                break;
            }
            if is_match(chain) {
                first = index;
            }
        }
        self.tokens.remove(first);
        self.chains.remove(first).map(|chain| chain.tail)
    }
}

/// Returns the size of a chain's last block, if it is known. Falling token counts reveal no size.
fn last_block_tokens(tail: &ChainTail) -> Option<i32> {
    Some(tail.step?.get()).filter(|&tokens| tokens > 0)
}
