//! Prefix hashes that gateways and producers compute from token ids: an XXH3-64 hash of each full block, chained to the
//! hash of the previous block (section "Content-fingerprint routing key" of the API contract). Must never change, since
//! deployed producers report such hashes.
//!
//! Only release builds inline the hot functions. A debug build optimizes this crate, but few of its callers.

use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Seed of all hashes.
pub const SEED: u64 = 1337;

/// Length of a prefix hash on the wire, in bytes.
pub const HASH_BYTES: usize = 8;

/// Hash of the token ids of one block, as little-endian 32-bit words.
#[cfg_attr(not(debug_assertions), inline(always))]
pub fn content_hash(block: &[u32]) -> u64 {
    const USUAL_TOKENS: usize = 16;
    // With a constant length, the hash needs no copy and no branch.
    match <[u32; USUAL_TOKENS]>::try_from(block) {
        Ok(tokens) => xxh3_64_with_seed(tokens.map(u32::to_le_bytes).as_flattened(), SEED),
        Err(_) => content_hash_of_any_size(block),
    }
}

fn content_hash_of_any_size(block: &[u32]) -> u64 {
    const STACK_TOKENS: usize = 64;
    if block.len() <= STACK_TOKENS {
        let mut bytes = [0u8; STACK_TOKENS * 4];
        for (word, token) in bytes.as_chunks_mut::<4>().0.iter_mut().zip(block) {
            *word = token.to_le_bytes();
        }
        return xxh3_64_with_seed(bytes.get(..block.len() * 4).unwrap_or(&[]), SEED);
    }
    let bytes: Vec<u8> = block.iter().flat_map(|token| token.to_le_bytes()).collect();
    xxh3_64_with_seed(&bytes, SEED)
}

/// Prefix hash of a block, computed from the previous block's prefix hash and its own content hash.
#[cfg_attr(not(debug_assertions), inline)]
pub fn chained(parent: u64, content: u64) -> u64 {
    let mut pair = [0u8; 16];
    let (head, tail) = pair.split_at_mut(8);
    head.copy_from_slice(&parent.to_le_bytes());
    tail.copy_from_slice(&content.to_le_bytes());
    xxh3_64_with_seed(&pair, SEED)
}

/// Prefix hash of each full block. A last block that isn't full is left out. There are no blocks if `block_size` is 0.
pub fn chain(tokens: &[u32], block_size: usize) -> impl Iterator<Item = u64> + '_ {
    chain_from(None, tokens, block_size)
}

/// Same as [`chain`], but continues the chain whose last prefix hash is `parent`, if there is one.
pub fn chain_from(parent: Option<u64>, tokens: &[u32], block_size: usize) -> impl Iterator<Item = u64> + '_ {
    prompt_chain(parent, tokens, &[], block_size)
}

/// Prefix hashes of blocks with these content hashes, after the block whose prefix hash is `parent`.
pub fn chain_of_contents(parent: Option<u64>, contents: impl Iterator<Item = u64>) -> impl Iterator<Item = u64> {
    contents.scan(parent, |last, content| {
        let hash = last.map_or(content, |parent| chained(parent, content));
        *last = Some(hash);
        Some(hash)
    })
}

/// Positions in a chain of prefix hashes of the blocks with this content hash, apart from the first block.
pub fn positions_of(chain: &[u64], content: u64) -> Vec<usize> {
    (1..chain.len()).filter(|&at| chained(chain[at - 1], content) == chain[at]).collect()
}

/// Content hash of a block that overlaps an image or the like, whose placeholder tokens don't tell which one it is. `id`
/// is the engine's identifier of the image, and `offset` the position of its first token relative to the block's. Apply
/// it once for each image, in their order.
pub fn with_media(content: u64, id: &str, offset: i64) -> u64 {
    chained(content, xxh3_64_with_seed(id.as_bytes(), offset.cast_unsigned()))
}

/// Maximum number of media items in a prompt.
pub const MAX_MEDIA: usize = 1_024;
/// Longest identifier of an image. It is hashed for each block that the image overlaps.
const MAX_MEDIA_ID_BYTES: usize = 256;

/// Placeholder tokens of an image or the like.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Media {
    /// The engine's identifier of the image.
    pub id: String,
    /// Position of the first token.
    pub offset: usize,
    /// Number of tokens.
    pub length: usize,
}

impl Media {
    /// Position after the last token.
    pub fn end(&self) -> usize {
        self.offset.saturating_add(self.length)
    }
}

/// True if media, sorted by offset, are within the limits of [`prompt_chain`]. A video may share tokens with its sound.
/// Further overlaps would multiply the cost of hashing each block.
pub fn can_hash(media: &[Media]) -> bool {
    media.len() <= MAX_MEDIA
        && media.iter().all(|item| (1..=MAX_MEDIA_ID_BYTES).contains(&item.id.len()))
        && media.windows(3).all(|three| three[0].end() <= three[2].offset)
}

/// Same as [`chain_from`], for a whole prompt with its media, which are sorted by offset.
pub fn prompt_chain(root: Option<u64>, tokens: &[u32], mut media: &[Media], size: usize) -> impl Iterator<Item = u64> {
    let tokens = if size == 0 { &[] } else { tokens };
    let contents = tokens.chunks_exact(size.max(1)).enumerate().map(move |(number, block)| {
        let content = content_hash(block);
        if media.is_empty() { content } else { with_overlapping_media(content, number * size, size, &mut media) }
    });
    chain_of_contents(root, contents)
}

/// Applies the media that overlap the block at token `start`, and drops the media before it.
#[cold]
fn with_overlapping_media(content: u64, start: usize, size: usize, media: &mut &[Media]) -> u64 {
    *media = &media[media.iter().take_while(|item| item.end() <= start).count()..];
    let overlapping = media.iter().take_while(|item| item.offset < start + size).filter(|item| item.end() > start);
    overlapping.fold(content, |hash, item| with_media(hash, &item.id, item.offset as i64 - start as i64))
}

/// Hash that a replica of a hybrid model holds, for each adapter. Chains then match it only up to a [`resume_point`].
pub const HYBRID_MARKER: u64 = u64::from_be_bytes(*b"\0hybrid\0");

/// Hash that a replica of a hybrid model holds if it can resume a prompt after the block with this prefix hash.
#[cfg_attr(not(debug_assertions), inline)]
pub fn resume_point(prefix_hash: u64) -> u64 {
    chained(prefix_hash, HYBRID_MARKER)
}

/// One in so many blocks of a prompt can have a [`gpu_only_mark`]: those whose number, counted from 1, is a multiple.
pub const GPU_ONLY_STRIDE: u32 = 8;

/// Hash that a replica holds if peers can't pull the block with this prefix hash, because only its GPU has the block.
pub fn gpu_only_mark(prefix_hash: u64) -> u64 {
    chained(prefix_hash, u64::from_be_bytes(*b"gpu only"))
}

/// Start of the chain of a prompt with a cache salt, to pass to [`chain_from`]. Only callers that know the salt can compute its
/// hashes.
pub fn salt_root(salt: &str) -> u64 {
    let digest = Sha256::new_with_prefix(b"prefixd-cache-salt-v1\0").chain_update(salt).finalize();
    digest.first_chunk().map_or(0, |head| u64::from_be_bytes(*head))
}

/// Bytes of a prefix hash on the wire.
#[cfg_attr(not(debug_assertions), inline)]
pub fn to_bytes(hash: u64) -> [u8; 8] {
    hash.to_be_bytes()
}
