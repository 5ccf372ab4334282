//! Compact lists of hashes and token counts, for [deltas](crate::delta).
//!
//! The derived encodings are part of the log's format, which fixes the order of the fields. A damaged log may contain
//! any value, so no method assumes that the lengths of the fields agree.

use serde::{Deserialize, Serialize};

/// Value of `PackedHashes::width` if the hashes have no common, positive length, or if there are none.
const MIXED_WIDTHS: u8 = 0;
/// Replaces a token count that overflows in a damaged log. Like any negative count, it makes its entry invalid.
const INVALID_TOKENS: i32 = -1;

/// Hashes of whole prefixes, packed, each with the number of tokens that it covers.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct SingleHashes {
    hashes: PackedHashes,
    tokens: Vec<PrefixLengthRun>,
}

/// Run of single hashes whose token counts differ by a constant step, as those of neighbouring blocks do.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PrefixLengthRun {
    first: i32,
    step: i32,
    len: u32,
}

/// Hashes and token counts of consecutive blocks, packed. Applying the log entry makes one index entry of each block.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Chain {
    hashes: PackedHashes,
    counts: Vec<BlockSizeRun>,
}

/// Hashes in one byte string.
#[derive(Clone, Debug, PartialEq, Default, Serialize, Deserialize)]
pub struct PackedHashes {
    /// Length of every hash in bytes. If it is [`MIXED_WIDTHS`], `widths` has the length of each hash.
    width: u8,
    #[serde(with = "serde_bytes")]
    widths: Vec<u8>,
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
}

/// Run of consecutive blocks with equal token counts.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockSizeRun {
    /// Tokens of each block.
    pub tokens: i32,
    /// Number of blocks.
    pub repeat: u32,
}

impl PackedHashes {
    /// Packs hashes. Returns `None` if one is longer than 255 bytes.
    pub fn pack<B: AsRef<[u8]>>(hashes: &[B]) -> Option<Self> {
        let first_width = hashes.first().map_or(0, |hash| hash.as_ref().len());
        let is_uniform = first_width != 0 && hashes.iter().all(|hash| hash.as_ref().len() == first_width);
        let mut bytes = Vec::with_capacity(hashes.iter().map(|hash| hash.as_ref().len()).sum());
        for hash in hashes {
            bytes.extend_from_slice(hash.as_ref());
        }
        if is_uniform {
            return Some(Self { width: u8::try_from(first_width).ok()?, widths: Vec::new(), bytes });
        }
        let widths = hashes.iter().map(|hash| u8::try_from(hash.as_ref().len()).ok()).collect::<Option<Vec<u8>>>()?;
        Some(Self { width: MIXED_WIDTHS, widths, bytes })
    }

    /// Adds a hash. A hash of more than 255 bytes is stored as an empty hash, which is equally invalid.
    fn push(&mut self, hash: &[u8]) {
        let hash = if hash.len() <= usize::from(u8::MAX) { hash } else { &[] };
        let width = hash.len() as u8;
        let is_first = self.width == MIXED_WIDTHS && self.widths.is_empty();
        if is_first && width > 0 {
            self.width = width;
        } else if self.width == MIXED_WIDTHS {
            self.widths.push(width);
        } else if self.width != width {
            // The hashes no longer have a common length.
            self.widths = vec![self.width; self.len()];
            self.widths.push(width);
            self.width = MIXED_WIDTHS;
        }
        self.bytes.extend_from_slice(hash);
    }

    /// Number of hashes.
    pub fn len(&self) -> usize {
        match self.width {
            MIXED_WIDTHS => self.widths.len(),
            width => self.bytes.len() / usize::from(width),
        }
    }

    /// True if there are no hashes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn packed_bytes(&self) -> usize {
        self.bytes.len() + self.widths.len()
    }

    /// Iterates over the hashes in order. Ends early if the packed data is damaged.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> + '_ {
        let mut rest: &[u8] = &self.bytes;
        (0..self.len()).map_while(move |i| {
            let width = match self.width {
                MIXED_WIDTHS => usize::from(*self.widths.get(i)?),
                width => usize::from(width),
            };
            let (hash, tail) = rest.split_at_checked(width)?;
            rest = tail;
            Some(hash)
        })
    }
}

impl SingleHashes {
    /// Adds a hash and the number of tokens that it covers.
    pub fn push(&mut self, hash: &[u8], tokens: i32) {
        self.hashes.push(hash);
        if !self.tokens.last_mut().is_some_and(|run| run.try_extend(tokens)) {
            self.tokens.push(PrefixLengthRun { first: tokens, step: 0, len: 1 });
        }
    }

    /// Number of hashes.
    pub fn len(&self) -> usize {
        self.hashes.len()
    }

    /// True if there are no hashes.
    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    pub(crate) fn packed_bytes(&self) -> usize {
        self.hashes.packed_bytes() + self.tokens.len() * size_of::<PrefixLengthRun>()
    }

    /// Iterates over the hashes and their token counts. A count that overflows is returned as negative.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], i32)> + '_ {
        let tokens = self.tokens.iter().flat_map(|run| (0..run.len).map(|i| run.get(i).unwrap_or(INVALID_TOKENS)));
        self.hashes.iter().zip(tokens)
    }
}

/// Collects hashes with their token counts.
impl<'h> FromIterator<(&'h [u8], i32)> for SingleHashes {
    fn from_iter<I: IntoIterator<Item = (&'h [u8], i32)>>(hashes: I) -> Self {
        let mut singles = Self::default();
        for (hash, tokens) in hashes {
            singles.push(hash, tokens);
        }
        singles
    }
}

impl PrefixLengthRun {
    /// Appends a token count. Returns false if it doesn't continue the run.
    fn try_extend(&mut self, tokens: i32) -> bool {
        if self.len == 1 {
            // The second count defines the step.
            let Some(step) = tokens.checked_sub(self.first) else { return false };
            self.step = step;
        }
        let continues = self.len < u32::MAX && self.get(self.len) == Some(tokens);
        if continues {
            self.len += 1;
        }
        continues
    }

    /// Token count at a position; `None` if it exceeds 32 bits.
    fn get(&self, position: u32) -> Option<i32> {
        i32::try_from(i64::from(self.first) + i64::from(self.step) * i64::from(position)).ok()
    }
}

impl Chain {
    /// Packs hashes and token counts. Returns `None` if their numbers differ, if there are none, or if a hash is longer
    /// than 255 bytes.
    pub fn pack<B: AsRef<[u8]>>(hashes: &[B], counts: &[i32]) -> Option<Self> {
        if hashes.len() != counts.len() || hashes.is_empty() {
            return None;
        }
        let mut runs: Vec<BlockSizeRun> = Vec::new();
        for &tokens in counts {
            match runs.last_mut() {
                Some(run) if run.tokens == tokens && run.repeat < u32::MAX => run.repeat += 1,
                _ => runs.push(BlockSizeRun { tokens, repeat: 1 }),
            }
        }
        Some(Self { hashes: PackedHashes::pack(hashes)?, counts: runs })
    }

    /// Number of blocks.
    pub fn len(&self) -> usize {
        self.hashes.len()
    }

    /// True if there are no blocks.
    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Packed size in bytes, for queue limits.
    pub fn packed_bytes(&self) -> usize {
        self.hashes.packed_bytes() + self.counts.len() * size_of::<BlockSizeRun>()
    }

    /// Checks a chain from any source: 1 to `max_blocks` blocks, hashes of 1 to `max_hash_bytes` bytes, and a token
    /// count that isn't negative for each.
    pub fn is_valid(&self, max_hash_bytes: usize, max_blocks: usize) -> bool {
        let blocks = self.len();
        let sized_blocks: u64 = self.counts.iter().map(|run| u64::from(run.repeat)).sum();
        let valid_hashes = self.hashes.iter().filter(|hash| (1..=max_hash_bytes).contains(&hash.len())).count();
        (1..=max_blocks).contains(&blocks)
            && valid_hashes == blocks
            && sized_blocks == blocks as u64
            && self.counts.iter().all(|run| run.tokens >= 0)
    }

    /// Iterates over the hash of each block and the token count of the chain up to its end. Sums saturate.
    pub fn blocks(&self) -> impl Iterator<Item = (&[u8], i32)> + '_ {
        let counts = self.counts.iter().flat_map(|run| std::iter::repeat_n(run.tokens, run.repeat as usize));
        let cumulative = counts.scan(0i32, |sum, tokens| {
            *sum = sum.saturating_add(tokens);
            Some(*sum)
        });
        self.hashes.iter().zip(cumulative)
    }
}
