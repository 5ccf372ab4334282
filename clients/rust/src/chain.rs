//! Chains of block hashes for lookups and reports.

use prefixd_api::inferencecache as pb;
use prefixd_fingerprint as fingerprint;
use std::num::NonZeroUsize;

/// Hashes of a prompt's blocks. Each hash covers its block and all blocks before it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct HashChain {
    hashes: Vec<Vec<u8>>,
    token_counts: Vec<i32>,
}

impl HashChain {
    /// Computes the content fingerprint of each full block of `tokens`. A last block that isn't full is left out.
    pub fn from_tokens(tokens: &[u32], block_tokens: NonZeroUsize) -> Self {
        let hashes: Vec<Vec<u8>> =
            fingerprint::chain(tokens, block_tokens.get()).map(|hash| fingerprint::to_bytes(hash).to_vec()).collect();
        Self::from_hashes(hashes, i32::try_from(block_tokens.get()).unwrap_or(i32::MAX))
    }

    /// Creates a chain from hashes in order, with the same number of tokens in each block.
    pub fn from_hashes(hashes: Vec<Vec<u8>>, block_tokens: i32) -> Self {
        let token_counts = vec![block_tokens; hashes.len()];
        Self { hashes, token_counts }
    }

    /// Returns the number of blocks.
    pub fn len(&self) -> usize {
        self.hashes.len()
    }

    /// Returns true if there is no block, so that nothing can be looked up.
    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Returns the number of tokens in all blocks.
    pub fn token_count(&self) -> i32 {
        self.token_counts.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Sets the blocks of a lookup request.
    pub fn set_input(self, request: &mut pb::LookupRouteRequest) {
        request.block_hashes = self.hashes.into_iter().map(Into::into).collect();
        request.block_token_counts = self.token_counts;
    }

    /// Converts the chain to an entry of a report.
    pub fn into_entry(self) -> pb::PrefixEntry {
        pb::PrefixEntry {
            block_hashes: self.hashes.into_iter().map(Into::into).collect(),
            block_token_counts: self.token_counts,
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::HashChain;
    use prefixd_api::inferencecache as pb;
    use std::num::NonZeroUsize;

    const FOUR: NonZeroUsize = NonZeroUsize::MIN.saturating_add(3);

    #[test]
    fn leaves_out_a_partial_block() {
        assert!(HashChain::from_tokens(&[1, 2, 3], FOUR).is_empty());
        let chain = HashChain::from_tokens(&[1, 2, 3, 4, 5, 6, 7, 8, 9], FOUR);
        assert_eq!((chain.len(), chain.token_count()), (2, 8));
    }

    #[test]
    fn a_hash_covers_all_earlier_blocks() {
        let request = |tokens: &[u32]| {
            let mut request = pb::LookupRouteRequest::default();
            HashChain::from_tokens(tokens, FOUR).set_input(&mut request);
            request
        };
        let (a, b) = (request(&[1, 2, 3, 4, 5, 6, 7, 8]), request(&[9, 9, 9, 9, 5, 6, 7, 8]));
        assert!(a.block_hashes.iter().all(|hash| hash.len() == 8));
        assert_eq!(a.block_token_counts, [4, 4]);
        assert_ne!(a.block_hashes[1], b.block_hashes[1]);
        assert_eq!(a.block_hashes[0], request(&[1, 2, 3, 4]).block_hashes[0]);
    }

    #[test]
    fn lookups_and_reports_have_the_same_blocks() {
        let chain = HashChain::from_hashes(vec![vec![1], vec![2, 3]], 512);
        let mut request = pb::LookupRouteRequest::default();
        chain.clone().set_input(&mut request);
        let entry = chain.into_entry();
        assert_eq!(entry.block_hashes, request.block_hashes);
        assert_eq!(entry.block_token_counts, [512, 512]);
    }
}
