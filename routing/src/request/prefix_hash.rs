//! SHA-256 of many prefixes of one input, without hashing again what an earlier input began with.
//!
//! Each turn of a chat repeats the previous one. The input is therefore cut into segments, and the state after each
//! segment is cached under a much faster hash of the input so far. The results don't depend on the cache.

use crate::recent::Recent;
use polyval::Polyval;
use polyval::universal_hash::UniversalHash;
use prefixd_net::keys::ClientId;
use ring::digest::{Context, SHA256};
use std::fmt;
use std::sync::Arc;

/// Size of a block of SHA-256.
const BLOCK_BYTES: usize = 64;
const SEGMENT_BYTES: usize = 256 * BLOCK_BYTES;
/// Memory of an entry besides its [`Segment`].
const ENTRY_BYTES: usize = 96;

/// The segments of recent inputs. It stores no text. Clones share it.
#[derive(Clone)]
pub(super) struct SegmentCache {
    segments: Arc<Recent<[u8; 16], Arc<Segment>>>,
    /// A universal hash with a random key. Neither the key nor a hash leaves the process, so nobody can construct two
    /// inputs that collide with a probability above 2^-100.
    hasher: Polyval,
}

/// The result of hashing a segment.
struct Segment {
    /// Without SHA instructions, ring is more than twice as fast as sha2.
    state: Context,
    /// One for each of its marks.
    digests: Box<[u128]>,
}

/// The number of a prefix among the digests of [`PrefixHasher::finish`].
pub(super) type Mark = usize;

/// Computes the digests of the marked prefixes of an input. A digest is the first half of the SHA-256.
pub(super) struct PrefixHasher {
    /// The state after the complete segments.
    state: Context,
    digests: Vec<u128>,
    /// The input after the complete segments, and the positions of the marks in it.
    pending: Vec<u8>,
    marks: Vec<u16>,
    /// Its hasher has received the complete segments.
    cache: Option<SegmentCache>,
}

impl fmt::Debug for SegmentCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentCache").finish_non_exhaustive()
    }
}

impl SegmentCache {
    /// Creates a cache that covers about 25 times `max_bytes` of text.
    pub(super) fn new(max_bytes: usize) -> Self {
        let weigh = |segment: &Arc<Segment>| ENTRY_BYTES + size_of::<Segment>() + size_of_val(&*segment.digests);
        #[expect(clippy::disallowed_methods, reason = "no result depends on the key, so a simulation needn't seed it")]
        let hasher = Polyval::new(&rand::random::<[u8; 16]>().into());
        Self { segments: Arc::new(Recent::weighted(max_bytes, weigh)), hasher }
    }

    /// The cache as one account sees it. With shared entries, response times would reveal what others have sent.
    pub(super) fn of_account(&self, account: ClientId) -> Self {
        let mut cache = self.clone();
        // The hash ignores zeros at the beginning.
        cache.hasher.update_padded([account.0, u64::MAX].map(u64::to_le_bytes).as_flattened());
        cache
    }

    /// Returns the next segment of the input, for which it calls `compute` unless it is cached.
    fn next(&mut self, bytes: &[u8], marks: &[u16], compute: impl FnOnce() -> Segment) -> Arc<Segment> {
        self.hasher.update_padded(bytes);
        self.hasher.update_padded(&marks.len().to_le_bytes());
        self.hasher.update_padded(&marks.iter().flat_map(|mark| mark.to_le_bytes()).collect::<Vec<_>>());
        let key = self.hasher.clone().finalize().into();
        self.segments.get(&key).unwrap_or_else(|| {
            let segment = Arc::new(compute());
            self.segments.insert(key, Arc::clone(&segment));
            segment
        })
    }
}

impl PrefixHasher {
    pub(super) fn new(cache: Option<SegmentCache>) -> Self {
        let (digests, pending, marks) = Default::default();
        Self { state: Context::new(&SHA256), digests, pending, marks, cache }
    }

    /// Appends bytes to the input.
    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while let Some((end, rest)) = bytes.split_at_checked(SEGMENT_BYTES - self.pending.len()) {
            self.pending.extend_from_slice(end);
            self.end_segment();
            bytes = rest;
        }
        self.pending.extend_from_slice(bytes);
    }

    /// Asks for the digest of the input so far.
    pub(super) fn mark(&mut self) -> Mark {
        self.marks.push(self.pending.len() as u16);
        self.digests.len() + self.marks.len() - 1
    }

    /// Returns the digest of each mark.
    pub(super) fn finish(mut self) -> Vec<u128> {
        self.digests.extend(hash(&self.state, &self.pending, &self.marks).digests);
        self.digests
    }

    fn end_segment(&mut self) {
        let compute = || hash(&self.state, &self.pending, &self.marks);
        let segment = match &mut self.cache {
            Some(cache) => cache.next(&self.pending, &self.marks, compute),
            None => Arc::new(compute()),
        };
        self.state.clone_from(&segment.state);
        self.digests.extend_from_slice(&segment.digests);
        self.pending.clear();
        self.marks.clear();
    }
}

/// Hashes a segment. Its state only gets whole blocks, because it would keep a copy of any other bytes.
fn hash(state: &Context, bytes: &[u8], marks: &[u16]) -> Segment {
    let mut state = state.clone();
    let mut hashed = 0;
    let mut digest_at = |end: usize| {
        let blocks_end = end / BLOCK_BYTES * BLOCK_BYTES;
        state.update(&bytes[hashed..blocks_end]);
        hashed = blocks_end;
        let mut prefix = state.clone();
        prefix.update(&bytes[blocks_end..end]);
        prefix.finish().as_ref().first_chunk().map_or(0, |half| u128::from_be_bytes(*half))
    };
    let digests = marks.iter().map(|&mark| digest_at(mark.into())).collect();
    state.update(&bytes[hashed..bytes.len() / BLOCK_BYTES * BLOCK_BYTES]);
    Segment { state, digests }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sha2::{Digest as _, Sha256};

    fn digests(cache: Option<SegmentCache>, input: &[u8], ends: &[usize]) -> Vec<u128> {
        let mut hasher = PrefixHasher::new(cache);
        let mut start = 0;
        for (number, &end) in ends.iter().enumerate() {
            hasher.update(&input[start..end]);
            assert_eq!(hasher.mark(), number);
            start = end;
        }
        hasher.finish()
    }

    #[test]
    fn digests_are_those_of_sha_256_whatever_is_cached() {
        const S: usize = SEGMENT_BYTES;
        let cache = SegmentCache::new(1 << 20).of_account(ClientId(0));
        let text: Vec<u8> = (0..4 * S).map(|at| (at % 251) as u8).collect();
        let mut edited = text.clone();
        edited[5] ^= 1;
        let all_ends: [&[usize]; 6] = [
            &[0, 0, 1, 64, S - 1, S, S + 1, 3 * S + 70],
            &[7, 4 * S],
            &[8, 4 * S],
            &[0, 2 * S],
            &[0, 0, 2 * S],
            &[3 * S],
        ];
        for input in [&text, &edited, &vec![0; 4 * S], &text] {
            for ends in all_ends {
                let plain = |&end: &usize| u128::from_be_bytes(*Sha256::digest(&input[..end]).first_chunk().unwrap());
                let expected: Vec<_> = ends.iter().map(plain).collect();
                assert_eq!(digests(Some(cache.clone()), input, ends), expected, "{ends:?}");
                assert_eq!(digests(None, input, ends), expected, "{ends:?}");
            }
        }
    }

    #[test]
    fn a_longer_input_reuses_the_segments_of_its_own_account_only() {
        let cache = SegmentCache::new(1 << 20);
        let input = vec![1; 3 * SEGMENT_BYTES];
        let segments_after = |account, segments: usize| {
            digests(Some(cache.of_account(ClientId(account))), &input, &[9, segments * SEGMENT_BYTES]);
            cache.segments.iter().count()
        };
        assert_eq!([segments_after(1, 2), segments_after(1, 3), segments_after(2, 3)], [2, 3, 6]);
    }
}
