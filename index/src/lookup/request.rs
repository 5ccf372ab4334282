//! Lookup requests and answers as plain values. The gRPC and HTTP services convert them from and to the wire format.

use crate::command::EntryAccesses;
use crate::fingerprint::{self, Media};
use crate::lookup::reason::{Gate, Reason};
use std::sync::Arc;

/// Lookup request. It borrows all strings, hashes and tokens. `B` is the type of a block hash.
///
/// The fields mirror the protobuf request, in which an absent field is empty or 0. The first input that is present is
/// looked up: `block_hashes` (if the policy enables chain matching), `prefix_hash`, `token_ids` or `prompt`.
#[derive(Copy, Clone, Debug)]
pub struct LookupRequest<'a, B> {
    /// Tenant.
    pub tenant: &'a str,
    /// Model.
    pub model: &'a str,
    /// Hash scheme: only hashes of the same scheme can be compared.
    pub scheme: &'a str,
    /// Adapter partition; empty for the default partition.
    pub adapter: &'a str,
    /// Hash of a whole prefix, or empty.
    pub prefix_hash: &'a [u8],
    /// Number of tokens that `prefix_hash` covers.
    pub prefix_token_count: i32,
    /// Chain of block hashes, or empty.
    pub block_hashes: &'a [B],
    /// Number of tokens of each block, parallel to `block_hashes`.
    pub block_token_counts: &'a [i32],
    /// Token ids, or empty. The lookup computes their block hashes.
    pub token_ids: &'a [u32],
    /// Cache salt of the prompt that `token_ids` belong to; empty if it has none.
    pub cache_salt: &'a str,
    /// Media among the tokens, sorted by offset.
    pub media: &'a [Media],
    /// True if the scores of a PREFIX_MATCH are to have `gpu_tokens`.
    pub count_gpu_tokens: bool,
    /// Tokens of the prompt text.
    pub prompt: Prompt<'a>,
    /// Time-to-first-token objective in milliseconds; 0 if there is none.
    pub ttft_ms: i32,
}

impl<B> LookupRequest<'_, B> {
    /// Start of the hash chain of the tokens, if they have a cache salt.
    pub fn salt_root(&self) -> Option<u64> {
        (!self.cache_salt.is_empty()).then(|| fingerprint::salt_root(self.cache_salt))
    }

    /// True if the media can be hashed, and each item covers some of `tokens`.
    pub fn has_valid_media(&self, tokens: &[u32]) -> bool {
        fingerprint::can_hash(self.media) && self.media.iter().all(|item| item.length > 0 && item.end() <= tokens.len())
    }
}

impl<B> Default for LookupRequest<'_, B> {
    fn default() -> Self {
        Self {
            tenant: "",
            model: "",
            scheme: "",
            adapter: "",
            prefix_hash: &[],
            prefix_token_count: 0,
            block_hashes: &[],
            block_token_counts: &[],
            token_ids: &[],
            cache_salt: "",
            media: &[],
            count_gpu_tokens: false,
            prompt: Prompt::Absent,
            ttft_ms: 0,
        }
    }
}

/// Prompt text of a request, after tokenization.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Default)]
pub enum Prompt<'a> {
    /// The request has no prompt text.
    #[default]
    Absent,
    /// The prompt text couldn't be tokenized: there is no tokenizer, the text is too long, or the node is busy.
    Untokenized,
    /// Token ids of the prompt text.
    Tokens(&'a [u32]),
}

/// Recommended replica with its score.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaScore {
    /// Replica id.
    pub replica: Arc<str>,
    /// Score; higher is better.
    pub score: f32,
    /// Number of leading tokens of the prompt that the replica holds; 0 unless the reason is PREFIX_MATCH.
    pub matched_tokens: i32,
    /// Estimated probability that the replica still holds them; for TENANT_HOT, its hit rate.
    pub hit_prob: f32,
    /// Coldest cache tier among the matched blocks: 1 to 3, or 0 if unspecified.
    pub tier: i32,
}

impl ReplicaScore {
    /// Recommends a replica that has no matched blocks.
    pub(crate) fn unmatched(replica: Arc<str>) -> Self {
        Self { replica, score: 0.0, matched_tokens: 0, hit_prob: 0.0, tier: 0 }
    }
}

/// Answer to a lookup.
#[derive(Clone, Debug, PartialEq)]
pub struct LookupAnswer {
    /// Reason code.
    pub reason: Reason,
    /// Gate that refused a PREFIX_MATCH; `None` if the reason is PREFIX_MATCH.
    pub gate: Option<Gate>,
    /// Recommended replicas, best first.
    pub scores: Vec<ReplicaScore>,
    /// True if the response must repeat the request's adapter_id.
    pub adapter_echo: bool,
    /// Accesses to record for an LFU tenant after a PREFIX_MATCH. The caller drops them if the answer came too late.
    pub accesses: Vec<EntryAccesses>,
}
