//! Finds the tokens of a prompt that an engine has cached, by replaying its events. `prefixd doctor` uses the prompt to
//! test a lookup without sending a request to the engine. The events also show if an engine can't be indexed at all.

use crate::decode::{self, Adapter, Attention, Event, Medium, Stored};
use crate::drops::DropReason;
use crate::subscription::replay_all;
use std::collections::HashMap;
use std::io;

/// Maximum number of blocks that are remembered. Further ones are ignored.
const MAX_BLOCKS: usize = 100_000;
/// Maximum number of tokens that are remembered, assuming that all blocks have the same size.
const MAX_TOKENS: usize = 16 << 20;
/// Maximum number of blocks of the returned prompt.
const MAX_PROMPT_BLOCKS: usize = 1_024;

/// Block of the base model without a salt.
#[derive(Debug)]
struct Block {
    parent: Option<u64>,
    tokens: Vec<u32>,
    /// Number of blocks from the start of the prompt to this one.
    depth: usize,
}

/// Blocks that an engine holds, by its own names.
#[derive(Debug, Default)]
struct Blocks(HashMap<u64, Block>);

/// Why none of an engine's events can be indexed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unindexable {
    /// No layer has full attention, and some have a sliding window.
    #[error("the model has only sliding windows")]
    SlidingWindows,
    /// No layer has full attention or a sliding window.
    #[error("the model has no layer with full attention")]
    NoFullAttention,
    /// The events can't be decoded, lack their tokens, or name an unknown storage.
    #[error("the events have an unknown format")]
    UnknownFormat,
}

/// What the messages at an engine's replay socket show.
#[derive(Debug)]
pub struct Replayed {
    /// The longest prompt that the engine holds; empty if there is none.
    pub prompt: Vec<u32>,
    /// Set if the engine has sent events, but no block that the index can use.
    pub unindexable: Option<Unindexable>,
}

/// Reads all messages at an engine's replay socket.
///
/// # Errors
/// The socket can't be reached or doesn't answer.
pub async fn replay(replay_address: &str) -> io::Result<Replayed> {
    let mut blocks = Blocks::default();
    let mut has_gpu_block = false;
    let mut has_offloaded_block = false;
    let mut unindexable = None;
    replay_all(replay_address, |message| {
        let batch = decode::decode(message);
        let is_unreadable = batch.as_ref().map_or(true, |batch| {
            // An event of a new type says nothing about the others.
            batch.drops.iter().any(|(reason, _)| reason != DropReason::UnknownEvent)
        });
        if is_unreadable {
            unindexable.get_or_insert(Unindexable::UnknownFormat);
        }
        for event in &batch.unwrap_or_default().events {
            blocks.apply(event);
            let Event::Stored(stored) = event else { continue };
            match check_indexable(stored) {
                Ok(()) if stored.medium == Medium::Gpu => has_gpu_block = true,
                Ok(()) => has_offloaded_block = true,
                // A copy in another tier has no tokens, so the attention is the better explanation.
                Err(Unindexable::UnknownFormat) if unindexable.is_some() => {}
                Err(reason) => unindexable = Some(reason),
            }
        }
    })
    .await?;
    // The events of LMCache don't name their attention, so they count only if the GPU's events don't contradict them.
    let is_sparse = matches!(unindexable, Some(Unindexable::SlidingWindows | Unindexable::NoFullAttention));
    let has_indexable_block = has_gpu_block || (has_offloaded_block && !is_sparse);
    Ok(Replayed { prompt: blocks.longest_prompt(), unindexable: unindexable.filter(|_| !has_indexable_block) })
}

fn check_indexable(stored: &Stored) -> Result<(), Unindexable> {
    match stored.attention {
        Attention::Window(_) => Err(Unindexable::SlidingWindows),
        Attention::State | Attention::Other => Err(Unindexable::NoFullAttention),
        _ if stored.medium == Medium::Unknown || !stored.has_all_tokens() => Err(Unindexable::UnknownFormat),
        Attention::WholePrefix | Attention::Unspecified => Ok(()),
    }
}

impl Blocks {
    fn apply(&mut self, event: &Event) {
        match event {
            Event::Stored(stored) => self.store(stored),
            Event::Removed(removed) if removed.medium == Medium::Gpu => {
                for name in &removed.hashes {
                    self.0.remove(name);
                }
            }
            Event::Removed(_) => {}
            Event::Cleared => self.0.clear(),
        }
    }

    /// Adds blocks whose names depend on their tokens only.
    fn store(&mut self, stored: &Stored) {
        let Stored { hashes, parent, tokens, block_size, adapter, salt, extra_keys, medium, group, .. } = stored;
        let size = *block_size as usize;
        let is_plain = *adapter == Adapter::Base && salt.is_none() && extra_keys.iter().all(Vec::is_empty);
        if !is_plain || !stored.has_all_tokens() || *medium != Medium::Gpu || *group != 0 {
            return;
        }
        let mut parent = *parent;
        let mut depth = 0;
        if let Some(name) = parent {
            let Some(block) = self.0.get(&name) else { return };
            depth = block.depth;
        }
        for (name, tokens) in hashes.iter().zip(tokens.chunks_exact(size)) {
            depth += 1;
            if self.0.len() >= MAX_BLOCKS.min(MAX_TOKENS / size) {
                return;
            }
            self.0.insert(*name, Block { parent, tokens: tokens.to_vec(), depth });
            parent = Some(*name);
        }
    }

    fn longest_prompt(&self) -> Vec<u32> {
        let ends = self.0.iter().filter(|(_, block)| block.depth <= MAX_PROMPT_BLOCKS);
        let mut ends: Vec<(usize, u64)> = ends.map(|(name, block)| (block.depth, *name)).collect();
        ends.sort_unstable();
        ends.into_iter().rev().find_map(|(_, end)| self.prompt(end)).unwrap_or_default()
    }

    /// Tokens from the start of a prompt to the end of a block. `None` if a block is gone.
    fn prompt(&self, end: u64) -> Option<Vec<u32>> {
        let mut blocks = Vec::new();
        let mut next = Some(end);
        while let Some(name) = next {
            // An engine that reuses names can create a cycle.
            if blocks.len() >= MAX_PROMPT_BLOCKS {
                return None;
            }
            let block = self.0.get(&name)?;
            blocks.push(block.tokens.as_slice());
            next = block.parent;
        }
        blocks.reverse();
        Some(blocks.concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::Removed;

    fn stored(parent: Option<u64>, hashes: &[u64], tokens: &[u32]) -> Event {
        Event::Stored(Stored {
            hashes: hashes.into(),
            parent,
            tokens: tokens.into(),
            block_size: 2,
            ..Stored::default()
        })
    }

    #[test]
    fn finds_the_longest_prompt_without_removed_blocks() {
        let mut blocks = Blocks::default();
        let salted = match stored(None, &[7, 8, 9], &[1, 1, 2, 2, 3, 3]) {
            Event::Stored(stored) => Event::Stored(Stored { salt: Some("s".into()), ..stored }),
            other => other,
        };
        for event in [
            stored(None, &[1, 2], &[10, 11, 12, 13]),
            stored(Some(2), &[3], &[14, 15]),
            stored(Some(1), &[4], &[16, 17]),
            stored(Some(99), &[5], &[18, 19]),
            salted,
        ] {
            blocks.apply(&event);
        }
        assert_eq!(blocks.longest_prompt(), [10, 11, 12, 13, 14, 15]);
        blocks.apply(&Event::Removed(Removed { hashes: vec![2], ..Removed::default() }));
        assert_eq!(blocks.longest_prompt(), [10, 11, 16, 17]);
        blocks.apply(&Event::Cleared);
        assert!(blocks.longest_prompt().is_empty());
    }
}
