//! Hashes the blocks of a prompt as the sidecars do.

use crate::engines::pool::RegisteredModel;
use crate::tokenize::tokens::Tokens;
use prefixd_index::fingerprint;
use prefixd_net::keys;
use sha2::{Digest, Sha256};
use std::sync::Arc;

/// Everything besides its tokens that decides the hashes of a prompt.
#[derive(Clone, Debug)]
pub(crate) struct BlockScheme {
    pub(crate) tenant: Arc<str>,
    /// Block size in tokens; 0 if no engine has reported it, in which case no blocks are computed.
    pub(crate) block_tokens: u32,
    /// Adapter; empty for the base model.
    pub(crate) adapter: Arc<str>,
    /// Digest of the node's tokenizer files; 0 if it has none.
    pub(crate) tokenizer: u64,
    /// Hash of the model and the first three fields, which is the same on all nodes. Tenants can't make theirs collide.
    pub(super) scope: u64,
}

impl BlockScheme {
    pub(crate) fn new(tenant: Arc<str>, model: Option<&RegisteredModel>, adapter: &str) -> Self {
        let block_tokens = model.map_or(0, |model| model.block_tokens);
        let mut hasher = Sha256::new_with_prefix(block_tokens.to_be_bytes());
        for name in [&*tenant, adapter, model.map_or("", |model| &model.name)] {
            hasher.update((name.len() as u64).to_be_bytes());
            hasher.update(name);
        }
        let scope = hasher.finalize().first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
        Self { tenant, block_tokens, adapter: adapter.into(), tokenizer: 0, scope }
    }

    /// The scope of tokenized turns, which are of no use once the tokenizer files have changed.
    pub(super) fn scope_of_turns(&self) -> u64 {
        self.scope ^ self.tokenizer
    }

    /// The scheme for prompts that begin with a text which their digests omit. They only continue each other.
    pub(crate) fn after_omitted_text(&self, text_hash: u64) -> Self {
        let scope = keys::hash(&[&self.scope.to_be_bytes(), &text_hash.to_be_bytes()]) as u64;
        Self { scope, ..self.clone() }
    }

    /// Hashes of the full blocks.
    pub(crate) fn blocks(&self, tokens: &Tokens, salt: &str) -> Arc<[u64]> {
        let root = (!salt.is_empty()).then(|| fingerprint::salt_root(salt));
        fingerprint::prompt_chain(root, &tokens.ids, &tokens.media, self.block_tokens as usize).collect()
    }
}
