//! The prefixes of the prompts that were recently sent to a replica. They count as cached although the index doesn't
//! show them yet, so that parallel requests with a new prefix go to the same replica.

use crate::pick::input::{Request, RequestId, prefixes_after};
use hashbrown::HashMap;
use std::collections::VecDeque;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// How long the prefixes of a prompt are assumed to be cached, unless the index confirms them earlier.
const REMEMBER_US: u64 = 30_000_000;
/// Maximum number of hashed prefixes that are remembered. The oldest prompts are forgotten first.
const MAX_PREFIXES: usize = 1 << 15;
/// Maximum number of prompts whose last block is looked up in the index. The prefixes of older prompts only expire.
const MAX_AWAITED: usize = 128;

#[derive(Debug)]
struct SentPrompt {
    id: RequestId,
    sent_us: u64,
    /// The hash of each prefix, combined with the hash of the adapter.
    keys: Box<[u64]>,
}

/// The last known block of a prompt that has left the replica's queue.
#[derive(Debug)]
struct AwaitedBlock {
    id: RequestId,
    adapter: Arc<str>,
    hash: u64,
}

/// The hashed prefixes that were recently sent to one replica.
#[derive(Debug, Default)]
pub(in crate::pick) struct SentPrefixes {
    /// The oldest first.
    prompts: VecDeque<SentPrompt>,
    /// For each key, the number of the prompts that have it.
    counts: HashMap<u64, u32>,
    /// Total number of keys in `prompts`.
    total_keys: usize,
    /// The blocks that the index is about to show, the oldest first.
    awaited: VecDeque<AwaitedBlock>,
}

impl SentPrefixes {
    /// Leading tokens of a prompt that the replica will have once it has computed the prompts sent so far.
    /// `cached_tokens` is the match in the index.
    pub(in crate::pick) fn extend_match(&self, request: &Request, cached_tokens: u32) -> u32 {
        if self.counts.is_empty() {
            return cached_tokens;
        }
        let adapter = xxh3_64(request.adapter.as_bytes());
        let mut matched_tokens = cached_tokens;
        for prefix in prefixes_after(&request.prefixes, cached_tokens) {
            if !self.counts.contains_key(&(prefix.hash ^ adapter)) {
                break;
            }
            matched_tokens = prefix.tokens;
        }
        matched_tokens
    }

    /// Adds the prefixes of a request.
    pub(super) fn remember(&mut self, sent_us: u64, request: &Request) {
        if request.prefixes.is_empty() || request.prefixes.len() > MAX_PREFIXES {
            return;
        }
        while self.total_keys + request.prefixes.len() > MAX_PREFIXES
            && let Some(oldest) = self.prompts.front()
        {
            self.forget(oldest.id);
        }
        let adapter = xxh3_64(request.adapter.as_bytes());
        let keys: Box<[u64]> = request.prefixes.iter().map(|prefix| prefix.hash ^ adapter).collect();
        for key in &keys {
            *self.counts.entry(*key).or_default() += 1;
        }
        self.total_keys += keys.len();
        self.prompts.push_back(SentPrompt { id: request.id, sent_us, keys });
    }

    /// Removes the prefixes of a request, if they are remembered.
    pub(super) fn forget(&mut self, id: RequestId) {
        self.awaited.retain(|block| block.id != id);
        let Some(position) = self.prompts.iter().position(|prompt| prompt.id == id) else { return };
        let Some(prompt) = self.prompts.remove(position) else { return };
        self.total_keys -= prompt.keys.len();
        for key in &prompt.keys {
            let Some(count) = self.counts.get_mut(key) else { continue };
            *count -= 1;
            if *count == 0 {
                self.counts.remove(key);
            }
        }
    }

    /// Records that a prompt has left the queue, so that [`SentPrefixes::forget_indexed`] looks for its last block. A
    /// first token usually arrives before the events of its prompt.
    pub(super) fn await_index(&mut self, request: &Request) {
        let Some(last) = request.prefixes.last() else { return };
        if !self.prompts.iter().any(|prompt| prompt.id == request.id) {
            return;
        }
        if self.awaited.len() == MAX_AWAITED {
            self.awaited.pop_front();
        }
        self.awaited.push_back(AwaitedBlock { id: request.id, adapter: Arc::clone(&request.adapter), hash: last.hash });
    }

    /// Removes the prefixes of the awaited prompts that the index shows. From then on, the index also shows their
    /// eviction. `is_cached` returns whether the index shows a block of an adapter on this replica.
    pub(super) fn forget_indexed(&mut self, is_cached: impl Fn(&str, u64) -> bool) {
        let mut indexed = Vec::new();
        for block in &self.awaited {
            if is_cached(&block.adapter, block.hash) {
                indexed.push(block.id);
            }
        }
        for id in indexed {
            self.forget(id);
        }
    }

    /// Removes the prefixes that the index should have confirmed by now.
    pub(super) fn expire(&mut self, now_us: u64) {
        while let Some(oldest) = self.prompts.front()
            && now_us > oldest.sent_us + REMEMBER_US
        {
            self.forget(oldest.id);
        }
    }
}
