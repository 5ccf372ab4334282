//! Prints the sidecar's time to track and report one block that extends a prompt of 100,000 tokens.

use prefixd_sidecar::blocks::BlockMap;
use prefixd_sidecar::decode::{Attention, Event, Stored};
use std::hint::black_box;
use std::ops::Range;
use std::time::Instant;

const BLOCK_TOKENS: u32 = 16;
const PROMPTS: u32 = 32;
const PROMPT_BLOCKS: u32 = 100_000 / BLOCK_TOKENS;
const ADDED_BLOCKS: u32 = 1_024;
const ROUNDS: usize = 9;

fn stored(prompt: u32, blocks: Range<u32>) -> Event {
    let name = |block: u32| u64::from(prompt) << 32 | u64::from(block);
    Event::Stored(Stored {
        parent: blocks.start.checked_sub(1).map(name),
        tokens: vec![prompt; blocks.len() * BLOCK_TOKENS as usize],
        hashes: blocks.map(name).collect(),
        block_size: BLOCK_TOKENS,
        attention: Attention::WholePrefix,
        ..Stored::default()
    })
}

/// Extends all prompts in turns, and returns the nanoseconds for each block.
fn measure(blocks_per_event: u32) -> u128 {
    let mut map = BlockMap::default();
    // Only after missed events does the map check the ancestors of a block.
    map.lose_track();
    for prompt in 0..PROMPTS {
        map.apply(&stored(prompt, 0..PROMPT_BLOCKS));
    }
    map.take_changes(usize::MAX);

    let started = Instant::now();
    for first in (PROMPT_BLOCKS..PROMPT_BLOCKS + ADDED_BLOCKS).step_by(blocks_per_event as usize) {
        for prompt in 0..PROMPTS {
            map.apply(&stored(prompt, first..first + blocks_per_event));
        }
        black_box(map.take_changes(usize::MAX));
    }
    started.elapsed().as_nanos() / u128::from(PROMPTS * ADDED_BLOCKS)
}

fn main() {
    for (case, blocks_per_event) in [("decoding", 1), ("turns of 512 tokens", 32), ("prefills of 8,192 tokens", 512)] {
        let fastest_ns = (0..ROUNDS).map(|_| measure(blocks_per_event)).min().unwrap_or(0);
        println!("{case}: {fastest_ns} ns");
    }
}
