//! A snapshot of the router's information about a prompt at routing time. It contains hashes and sizes, but no text.

use crate::identify::Tokenized;
use crate::journal::record::RequestRecord;
use crate::pick::SessionHashes;
use crate::request::prompt::{Digests, Landmark, Section};
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock};

/// Maximum number of prefixes of a prompt that are remembered, besides its end.
const MAX_PREFIXES: usize = 8_192;

/// The facts from which a cache miss is explained.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Evidence {
    pub(crate) outline: Outline,
    /// Hash of the client.
    pub(crate) client: u64,
    /// The request's session, for a trace.
    pub(crate) session: SessionHashes,
    /// Key of the replica that computed the prompt.
    pub(crate) replica: Arc<str>,
    /// Number of the replicas that could have.
    pub(crate) replicas: usize,
    /// Tokens of its cache, and of a block; 0 if unknown.
    pub(crate) capacity_tokens: u32,
    pub(crate) block_tokens: u32,
    /// Number of the replica's slots; 0 if its kind of engine has none.
    pub(crate) slots: u32,
    /// True if the engine doesn't look up exactly the outlined prompt, as for a batch or after a stored response.
    pub(crate) is_irregular: bool,
    /// True if the prediction came from exact tokens and KV events.
    pub(crate) is_exact: bool,
    /// Leading tokens whose blocks were known, unless all were. Later positions are estimated from the size of the text.
    pub(crate) hashed_tokens: Option<u32>,
    /// The match on the chosen replica, the longest on any replica, and the longest on any candidate.
    pub(crate) chosen_tokens: u32,
    pub(crate) best_tokens: u32,
    pub(crate) best_candidate_tokens: u32,
    /// Tokens beyond `chosen_tokens` that the replica has received so recently that the index can't show them yet.
    #[serde(default)]
    pub(crate) unreported_tokens: u32,
    /// Set when the tokens have arrived, which may be after the choice.
    #[serde(skip)]
    pub(crate) tokenized: Arc<OnceLock<Tokenized>>,
}

impl Evidence {
    /// Sets the true length of the prompt in its record. An estimated prediction is a share of the estimated length,
    /// and is scaled with it.
    pub(crate) fn correct_length(&self, record: &mut RequestRecord, tokens: u32) {
        let estimate = record.prompt_tokens.replace(tokens).unwrap_or(0);
        record.is_prompt_estimated = false;
        let certain = if self.is_exact { self.hashed_tokens.unwrap_or(u32::MAX) } else { 0 };
        let factor = f64::from(tokens.saturating_sub(certain)) / f64::from(estimate.saturating_sub(certain).max(1));
        let corrected =
            |position: u32| position.min(certain) + (f64::from(position.saturating_sub(certain)) * factor) as u32;
        let Some(predicted) = record.predicted_tokens.map(|predicted| predicted.min(estimate)) else { return };
        record.predicted_tokens = Some(corrected(predicted));
        record.pulled_tokens = corrected(predicted) - corrected(predicted.saturating_sub(record.pulled_tokens));
    }

    /// The part of a prefix whose length is estimated, although the prediction is otherwise exact.
    pub(crate) fn unhashed_part(&self, tokens: u32) -> u32 {
        match self.hashed_tokens {
            Some(hashed) if self.is_exact => tokens.saturating_sub(hashed),
            _ => 0,
        }
    }
}

/// The structure of a prompt.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Outline {
    /// Hash of the tenant and the pool.
    pub(super) scope: u64,
    /// Hash and size in bytes of its prefixes, the shortest first.
    pub(super) prefixes: Vec<(u64, u32)>,
    pub(super) sections: Arc<[Section]>,
    pub(super) landmark: Option<Landmark>,
}

impl Outline {
    pub(crate) fn new(digests: &Digests, scope: u64) -> Self {
        let end = (digests.chain.len() > MAX_PREFIXES).then_some(&digests.end);
        let checkpoints = digests.chain.iter().take(MAX_PREFIXES).chain(end);
        let prefixes = checkpoints.map(|at| (at.digest as u64 ^ scope, at.bytes as u32)).collect();
        Self { scope, prefixes, sections: Arc::clone(&digests.sections), landmark: digests.landmark }
    }

    /// Size of the prompt's text.
    pub(super) fn text_bytes(&self) -> u32 {
        self.prefixes.last().map_or(0, |(_, bytes)| *bytes)
    }

    /// Memory of the outline.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.prefixes) + size_of_val(&*self.sections)
    }
}
