//! The prompts in flight, sorted, so that those which share the most with a prompt are its neighbours.

use super::BLOCK_TOKENS;
use std::sync::Arc;

/// The block hashes of some prompts. A hash also covers all blocks before it.
#[derive(Debug, Default)]
pub(super) struct Prompts(pub(super) Vec<Arc<[u64]>>);

impl Prompts {
    pub(super) fn add(&mut self, blocks: &Arc<[u64]>) {
        self.0.insert(self.position(blocks), Arc::clone(blocks));
    }

    /// Removes a prompt that was added.
    pub(super) fn remove(&mut self, blocks: &[u64]) {
        self.0.remove(self.position(blocks));
    }

    /// Returns the number of leading tokens that a prompt shares with at least `N` of these prompts.
    pub(super) fn leading_tokens<const N: usize>(&self, blocks: &[u64]) -> u64 {
        let at = self.position(blocks);
        // In ascending order.
        let mut longest = [0; N];
        for other in self.0.iter().take(at + N).skip(at.saturating_sub(N)) {
            longest[0] = longest[0].max(shared_blocks(other, blocks));
            longest.sort_unstable();
        }
        (longest[0] * BLOCK_TOKENS) as u64
    }

    /// Returns the position of the first prompt that doesn't sort before `blocks`.
    fn position(&self, blocks: &[u64]) -> usize {
        self.0.partition_point(|other| {
            let shared = shared_blocks(other, blocks);
            other.get(shared) < blocks.get(shared)
        })
    }
}

/// Returns the number of leading blocks that two prompts share.
fn shared_blocks(first: &[u64], second: &[u64]) -> usize {
    let length = first.len().min(second.len());
    // The result lies in `low..=high`. Most prompts share little, so the search begins in their first cache lines.
    let mut low = 0;
    let mut high = 0;
    while high < length && first[high] == second[high] {
        low = high + 1;
        high = 2 * high + 1;
    }
    high = high.min(length);
    while low < high {
        let middle = low.midpoint(high);
        if first[middle] == second[middle] {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_neighbours_give_the_same_result_as_all_prompts() {
        // All prompts of up to five blocks with two contents. A block's number holds all contents up to it.
        let prompt = |last: u64| (0..last.ilog2()).rev().map(|shift| last >> shift).collect::<Arc<[u64]>>();
        let mut prompts = Prompts::default();
        let mut all = Vec::new();
        for step in 0..200_u64 {
            let blocks = prompt(1 + step * step * 7 % 63);
            let common = |other: &Arc<[u64]>| other.iter().zip(&*blocks).take_while(|(a, b)| a == b).count() as u64;
            let mut shared: Vec<u64> = all.iter().map(common).collect();
            shared.sort_unstable_by(|a, b| b.cmp(a));
            let expected = [0, 3].map(|rank| shared.get(rank).map_or(0, |blocks| blocks * BLOCK_TOKENS as u64));
            assert_eq!([prompts.leading_tokens::<1>(&blocks), prompts.leading_tokens::<4>(&blocks)], expected);
            prompts.add(&blocks);
            all.push(blocks);
            if step % 4 == 3 {
                prompts.remove(&all.swap_remove(step as usize % all.len()));
            }
        }
    }
}
