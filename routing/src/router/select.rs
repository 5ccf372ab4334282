//! Matches a prompt in the index, and picks among the candidates.

use crate::engines::filter::Replicas;
use crate::engines::matches::{Scope, for_each_match};
use crate::engines::pool::{RegisteredModel, Replica, Reports, Role};
use crate::engines::tenant::Tenant;
use crate::pick::{Candidate, PromptBlocks};
use crate::router::route::{Bookings, Route};
use crate::tokenize::PromptTokens;
use crate::{IndexView, Reason};
use prefixd_index::{fingerprint, sgl_router};
use std::sync::Arc;

/// Uncached tokens above which a separate prefill engine is worth the transfer of its result.
const PREFILL_MIN_TOKENS: u32 = 512;

/// The replicas that may get a request, and where their caches are in the index.
pub(super) struct Candidates {
    pub(super) tenant: Arc<Tenant>,
    pub(super) model: Option<Arc<RegisteredModel>>,
    /// Adapter; empty for the base model.
    pub(super) adapter: String,
    /// Those that generate the answer; never empty.
    pub(super) decode: Replicas,
    /// Those that can compute the prompt for a replica that only decodes.
    pub(super) prefill: Replicas,
}

impl Candidates {
    /// Hashes the blocks of a prompt as the sidecars do.
    pub(super) fn blocks(&self, tokens: &PromptTokens, salt: &str) -> PromptBlocks {
        let block_tokens = self.model.as_ref().map_or(0, |model| model.block_tokens);
        let (ids, size) = (&tokens.ids, block_tokens as usize);
        let blocks = match &self.model {
            _ if size == 0 => Arc::default(),
            Some(model) if model.has_router_keys() => sgl_router::keys(ids, size, salt, &self.adapter).collect(),
            _ => fingerprint::chain_from((!salt.is_empty()).then(|| fingerprint::salt_root(salt)), ids, size).collect(),
        };
        PromptBlocks {
            tokens: u32::try_from(tokens.length).unwrap_or(u32::MAX).max(1),
            block_tokens,
            blocks,
            is_complete: tokens.is_complete,
        }
    }

    /// Chooses a replica, and one for the prefill if that is separate. `authorization` is the client's header.
    pub(super) fn pick(
        &self,
        index: &IndexView,
        prompt: &PromptBlocks,
        authorization: Option<&Arc<str>>,
    ) -> Result<Route, Reason> {
        let hashes: Vec<[u8; 8]> = prompt.blocks.iter().map(|block| fingerprint::to_bytes(*block)).collect();
        let mut matches = vec![0; self.model.as_ref().map_or(0, |model| model.positions.len())];
        self.for_each_match(index, &hashes, |position, blocks| {
            matches.get_mut(position).into_iter().for_each(|at| *at = blocks)
        });
        let cached_blocks =
            |replica: &Replica| self.position(replica).and_then(|at| matches.get(at).copied()).unwrap_or(0);
        let mut bookings = Bookings { tenant: Arc::clone(&self.tenant), replicas: Vec::new() };
        let mut choose = |replicas: &'_ [Arc<Replica>]| {
            let candidates = replicas.iter().map(|replica| Candidate {
                engine: &replica.key,
                reports_cache: replica.reports == Reports::Current,
                cached_blocks: cached_blocks(replica),
            });
            let is_cached = |at: usize, block: u64| {
                let (own, mut is_found) = (replicas.get(at).and_then(|replica| self.position(replica)), false);
                self.for_each_match(index, &[fingerprint::to_bytes(block)], |found, _| is_found |= Some(found) == own);
                is_found
            };
            let mut picker = self.tenant.picker.lock();
            let choice = picker.pick(index.now_us, prompt, &candidates.collect::<Vec<_>>(), is_cached)?;
            let lost = picker.take_lost();
            drop(picker);
            for replica in replicas.iter().filter(|replica| lost.contains(&replica.key)) {
                replica.engine.health().record_lost_request(authorization);
            }
            let replica = Arc::clone(replicas.get(choice.engine)?);
            bookings.replicas.push((Arc::clone(&replica.key), choice.booking));
            Some((replica, choice.cached_tokens))
        };
        let (replica, expected_tokens) = choose(&self.decode).ok_or(Reason::NoEngine)?;
        let is_worth_it = replica.role == Role::Decode && prompt.tokens - expected_tokens >= PREFILL_MIN_TOKENS;
        let prefill = is_worth_it.then(|| choose(&self.prefill)).flatten().map(|(replica, _)| replica);
        let tokens = |blocks: u32| blocks.saturating_mul(prompt.block_tokens).min(prompt.tokens);
        let cached_tokens = tokens(cached_blocks(prefill.as_ref().unwrap_or(&replica)));
        Ok(Route {
            replica,
            prefill,
            reason: if cached_tokens > 0 { Reason::CachedPrefix } else { Reason::Load },
            prompt_tokens: prompt.tokens,
            cached_tokens,
            best_cached_tokens: tokens(matches.iter().copied().max().unwrap_or(0)),
            token_ids: None,
            bookings,
        })
    }

    /// Position of a replica in the model, if it is registered for it.
    fn position(&self, replica: &Replica) -> Option<usize> {
        let (own, position) = replica.model.as_ref()?;
        Arc::ptr_eq(own, self.model.as_ref()?).then_some(*position)
    }

    fn for_each_match(&self, index: &IndexView, hashes: &[[u8; 8]], each: impl FnMut(usize, u32)) {
        if let Some(model) = &self.model {
            let adapter = if model.has_router_keys() { "" } else { &self.adapter };
            for_each_match(index, &Scope { model, scheme: &model.scheme, adapter }, hashes, each);
        }
    }
}
