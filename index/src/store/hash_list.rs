//! Copies of many hashes in one allocation, from reported blocks or from a [slab](crate::store::slab).

use crate::block_hash::Block;
use crate::store::positions::PositionRange;
use crate::store::slab::{self, Slab};
use std::sync::atomic::Ordering;

/// Hashes of the same width. Each is padded to whole words, as in a slab, so that it is copied word by word.
pub(crate) struct HashList {
    /// Length of each hash in bytes. It is 0 only if the list is empty.
    width: u32,
    words: Vec<[u8; 8]>,
}

impl HashList {
    /// Copies the hashes of blocks, which must have the same width.
    pub(crate) fn of_blocks(blocks: &[Block<'_>]) -> Self {
        let width = blocks.first().map_or(0, |block| block.hash.len() as u32);
        let word = |bytes: &[u8]| slab::padded_word(bytes).to_le_bytes();
        let mut words = Vec::with_capacity(blocks.len() * slab::words_per_hash(width));
        if slab::words_per_hash(width) == 1 {
            // Fast path for the usual width.
            words.extend(blocks.iter().map(|block| word(block.hash)));
        } else {
            for block in blocks {
                words.extend(block.hash.chunks(8).map(word));
            }
        }
        Self { width, words }
    }

    /// Copies the hashes in these ranges of a slab's positions.
    pub(super) fn of_slab(slab: &Slab<'_>, ranges: &[PositionRange]) -> Self {
        let width = slab.shape().width;
        let parts = ranges.iter().map(|range| slab.hash_words(range.start, range.len(), width));
        let mut words = Vec::with_capacity(parts.clone().map(<[_]>::len).sum());
        for part in parts {
            words.extend(part.iter().map(|word| word.load(Ordering::Relaxed).to_le_bytes()));
        }
        Self { width, words }
    }

    /// Memory of the hashes in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(self.words.as_slice())
    }

    /// Number of hashes.
    pub(crate) fn len(&self) -> usize {
        self.iter().len()
    }

    /// Iterates over the hashes, without their padding.
    #[inline]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        // `chunks_exact` panics on a size of 0, even for an empty list.
        let hashes = self.words.chunks_exact(slab::words_per_hash(self.width).max(1));
        hashes.map(|words| &words.as_flattened()[..self.width as usize])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::MAX_HASH_BYTES;

    #[test]
    fn keeps_hashes_of_any_width() {
        let bytes: Vec<u8> = (1..=255).collect();
        for width in 1..=MAX_HASH_BYTES {
            let blocks: Vec<Block<'_>> = bytes.windows(width).take(3).map(|hash| Block { hash, tokens: 16 }).collect();
            let list = HashList::of_blocks(&blocks);
            assert_eq!(list.len(), 3);
            assert!(list.iter().eq(blocks.iter().map(|block| block.hash)), "width {width}");
        }
    }
}
