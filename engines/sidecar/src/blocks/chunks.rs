//! Storage that keeps chunks of several blocks, under the name of the last one.

use super::BlockMap;
use super::block::{Block, NO_SLOT, Slot};
use super::store::Dropped;
use crate::decode::{Medium, Stored};
use crate::drops::DropReason;

/// Maximum number of chunks that wait for their tokens.
const MAX_EARLY_CHUNKS: usize = 50_000;

impl BlockMap {
    /// Adds a storage to blocks whose tokens came with an earlier event.
    pub(super) fn store_by_name(&mut self, event: &Stored) -> Result<(), Dropped> {
        let mut unknown = 0;
        for name in &event.hashes {
            match self.find(*name) {
                Some(slot) if event.medium == Medium::Gpu => self.store_in_gpu(slot),
                Some(slot) => {
                    let blocks = self.infer_chunk_blocks(slot, event.block_size);
                    self.store_chunk(slot, blocks, event.medium);
                }
                None if event.medium == Medium::Host && event.block_size == 0 => {
                    if self.early_chunks.len() >= MAX_EARLY_CHUNKS {
                        unknown += self.early_chunks.drain().count();
                    }
                    self.early_chunks.insert(*name);
                }
                None => unknown += 1,
            }
        }
        if unknown == 0 { Ok(()) } else { Err((DropReason::UnknownBlock, unknown)) }
    }

    /// Adds the copy in host memory that was announced before the tokens of a block, if there is one.
    pub(super) fn adopt_early_chunk(&mut self, name: u64, slot: Slot) {
        if !self.early_chunks.is_empty() && self.early_chunks.remove(&name) {
            let blocks = self.infer_chunk_blocks(slot, 0);
            self.store_chunk(slot, blocks, Medium::Host);
        }
    }

    /// Number of blocks of the chunk that ends with a block. vLLM doesn't tell, but all its chunks are equally long.
    fn infer_chunk_blocks(&mut self, last: Slot, chunk_tokens: u32) -> u8 {
        let size = self.block_size.max(1);
        if chunk_tokens == 0 {
            self.chunk_blocks = gcd(self.chunk_blocks, self.blocks[last as usize].end_tokens / size);
        }
        let blocks = if chunk_tokens == 0 { self.chunk_blocks } else { chunk_tokens / size };
        u8::try_from(blocks).unwrap_or(1).max(1)
    }

    /// Adds the chunk that ends with a block to a storage, unless it is there.
    pub(super) fn store_chunk(&mut self, last: Slot, blocks: u8, medium: Medium) {
        let block = &mut self.blocks[last as usize];
        if !block.is_in(medium) || block.chunk_blocks == 0 {
            block.chunk_blocks = blocks;
            self.change_chunk(last, |block| block.add_copy(medium));
        }
    }

    /// Changes the storage of the blocks of the chunk that ends with a block, from the first one on.
    pub(super) fn change_chunk(&mut self, last: Slot, change: impl Fn(&mut Block)) {
        let parent = |slot: &Slot| Some(self.blocks[*slot as usize].parent).filter(|parent| *parent != NO_SLOT);
        let count = usize::from(self.blocks[last as usize].chunk_blocks.max(1));
        let slots: Vec<Slot> = std::iter::successors(Some(last), parent).take(count).collect();
        slots.into_iter().rev().for_each(|slot| self.change(slot, &change));
    }
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}
