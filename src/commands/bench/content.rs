//! Generates the messages of a benchmark. A *chain* is the block hashes of one prompt, and a *family* is a group of
//! chains that share their first half. Each chain is computed from its number, so that none needs to be stored.

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt};
use prefixd_client::Client;
use prefixd_index::fingerprint;
use prefixd_proto::inferencecache as pb;

/// Number of chains that share their first half.
const CHAINS_PER_FAMILY: u64 = 16;
const BLOCK_TOKENS: i32 = 16;
/// Bits of a token id, for a vocabulary of about 130,000 tokens.
const TOKEN_BITS: u32 = 17;
/// Blocks per stream when the index is filled.
pub const FILL_BLOCKS: u64 = 16_384;
/// Replicas that are cleared at the same time.
const CONCURRENT_CLEARS: usize = 16;

/// How a lookup describes its prompt.
#[derive(Copy, Clone)]
pub enum PromptForm {
    /// Block hashes of this many bytes.
    Hashes(usize),
    /// Token ids, which the node hashes.
    TokenIds,
}

/// Chains of one benchmark.
pub struct Content {
    tenant: String,
    blocks: u64,
    form: PromptForm,
    replicas: u64,
    /// Makes the hashes of two benchmarks differ.
    salt: u64,
}

/// The increment of SplitMix64.
pub const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hashes a number (the finalizer of SplitMix64).
pub fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

impl Content {
    /// Creates chains of `blocks` blocks on `replicas` replicas, under a new tenant.
    pub fn new(blocks: u64, form: PromptForm, replicas: u64) -> Self {
        let salt = rand::random();
        Self { tenant: format!("bench-{salt:016x}"), blocks, form, replicas, salt }
    }

    /// Returns the tenant.
    pub fn tenant(&self) -> String {
        self.tenant.clone()
    }

    /// Returns the model.
    pub fn model(&self) -> String {
        "bench".into()
    }

    /// Returns the number of blocks per chain.
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Returns the endless random numbers that make up a block.
    fn words(&self, chain: u64, block: u64) -> impl Iterator<Item = u64> {
        // Even numbers are families, odd ones are chains. The first half of the blocks belongs to the family.
        let owner = if block < self.blocks / 2 { chain / CHAINS_PER_FAMILY * 2 } else { chain * 2 + 1 };
        let first = mix(self.salt ^ mix(owner.wrapping_mul(GOLDEN_GAMMA) ^ block));
        std::iter::successors(Some(first), |word| Some(mix(*word)))
    }

    fn token_ids(&self, chain: u64) -> Vec<u32> {
        let words = (0..self.blocks).flat_map(|block| self.words(chain, block).take(BLOCK_TOKENS as usize));
        words.map(|word| (word >> (u64::BITS - TOKEN_BITS)) as u32).collect()
    }

    fn hashes(&self, chain: u64) -> Vec<bytes::Bytes> {
        let PromptForm::Hashes(hash_bytes) = self.form else {
            let token_ids = self.token_ids(chain);
            let hashes = fingerprint::chain(&token_ids, BLOCK_TOKENS as usize);
            return hashes.map(|hash| fingerprint::to_bytes(hash).to_vec().into()).collect();
        };
        let hash_of = |block| self.words(chain, block).flat_map(u64::to_be_bytes).take(hash_bytes).collect();
        (0..self.blocks).map(hash_of).collect()
    }

    fn token_counts(&self) -> Vec<i32> {
        (0..self.blocks).map(|_| BLOCK_TOKENS).collect()
    }

    fn replica(number: u64) -> String {
        format!("replica-{number}")
    }

    /// Returns the report of a chain by its replica.
    pub fn update(&self, chain: u64) -> pb::CacheStateUpdate {
        pb::CacheStateUpdate {
            replica_id: Self::replica(mix(chain) % self.replicas),
            model_id: self.model(),
            tenant_id: self.tenant(),
            hash_scheme: "bench".into(),
            prefixes: vec![pb::PrefixEntry {
                block_hashes: self.hashes(chain),
                block_token_counts: self.token_counts(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    /// Returns the lookup of a chain.
    pub fn lookup(&self, chain: u64) -> pb::LookupRouteRequest {
        let mut request = pb::LookupRouteRequest {
            model_id: self.model(),
            tenant_id: self.tenant(),
            hash_scheme: "bench".into(),
            ..Default::default()
        };
        if let PromptForm::TokenIds = self.form {
            request.token_ids = self.token_ids(chain);
        } else {
            request.block_hashes = self.hashes(chain);
            request.block_token_counts = self.token_counts();
        }
        request
    }

    /// Event of one evicted block. No replica holds it.
    pub fn eviction(&self, number: u64) -> pb::CacheEvent {
        pb::CacheEvent {
            r#type: pb::cache_event::Type::PrefixEvicted as i32,
            replica_id: Self::replica(number % self.replicas),
            model_id: self.model(),
            tenant_id: self.tenant(),
            prefix_hash: number.to_le_bytes().to_vec().into(),
            ..Default::default()
        }
    }

    /// Removes the data of all replicas. Stops at the first error: the client has already retried on every node.
    ///
    /// # Errors
    /// A cluster that accepts no events.
    pub async fn clear(&self, client: &Client) -> Result<()> {
        let cleared = futures::stream::iter(0..self.replicas)
            .map(|replica| {
                client.publish(pb::CacheEvent {
                    r#type: pb::cache_event::Type::AllCleared as i32,
                    replica_id: Self::replica(replica),
                    model_id: self.model(),
                    tenant_id: self.tenant(),
                    ..Default::default()
                })
            })
            .buffer_unordered(CONCURRENT_CLEARS)
            .try_for_each(|_| std::future::ready(Ok(())))
            .await;
        cleared.with_context(|| format!("could not clear tenant {}", self.tenant))
    }
}
