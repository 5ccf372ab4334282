//! Decides which input of a request is looked up, and detects requests that can be refused without reading the index.
//! The hashes to look up are the *keys*. They depend only on the request, the tenant's settings and the block size.

use crate::lookup::config::LookupRules;
use crate::lookup::reason::Gate;
use crate::lookup::request::{LookupRequest, Prompt};
use crate::{fingerprint, limits};

/// Result of [`resolve`].
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) struct ResolvedKeys<'a, B> {
    /// Keys to look up.
    pub(crate) keys: LookupKeys<'a, B>,
    /// True if the request covers fewer tokens than the tenant's minimum: only an AFFINITY_HINT is allowed.
    pub(crate) is_too_short: bool,
}

impl<'a, B> ResolvedKeys<'a, B> {
    /// `covered_tokens` is called only if the tenant has a minimum.
    #[inline(always)]
    fn new(keys: LookupKeys<'a, B>, rules: &LookupRules, covered_tokens: impl FnOnce() -> i32) -> Self {
        Self { keys, is_too_short: rules.minimum_prefix_tokens.is_some_and(|minimum| covered_tokens() < minimum) }
    }
}

/// Keys to look up.
#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) enum LookupKeys<'a, B> {
    /// Chain of block hashes from the request.
    Chain { hashes: &'a [B], counts: &'a [i32] },
    /// Chain of block hashes computed from tokens. All blocks have the same number of tokens.
    ComputedChain { hashes: &'a [[u8; 8]], block_tokens: i32 },
    /// Single hash. It is empty for a request without input, which matches nothing but can still get TENANT_HOT.
    Exact(&'a [u8]),
}

impl<B: AsRef<[u8]>> LookupKeys<'_, B> {
    /// Key that is looked up first.
    pub(crate) fn first(&self) -> Option<&[u8]> {
        self.get(0)
    }

    /// Key of a block.
    #[inline]
    pub(crate) fn get(&self, block: usize) -> Option<&[u8]> {
        match self {
            LookupKeys::Chain { hashes, .. } => hashes.get(block).map(AsRef::as_ref),
            LookupKeys::ComputedChain { hashes, .. } => hashes.get(block).map(<[u8; 8]>::as_slice),
            LookupKeys::Exact(hash) => (block == 0).then_some(*hash),
        }
    }
}

/// True if the request has a valid chain: at least one hash, and as many token counts as hashes.
fn has_valid_chain<B>(request: &LookupRequest<'_, B>) -> bool {
    !request.block_hashes.is_empty() && request.block_hashes.len() == request.block_token_counts.len()
}

#[inline]
fn lacks_required_chain<B>(request: &LookupRequest<'_, B>, rules: &LookupRules) -> bool {
    rules.strategy.require_chain && !has_valid_chain(request)
}

/// True if the request has any part of a chain, valid or not.
fn has_chain_fields<B>(request: &LookupRequest<'_, B>) -> bool {
    !request.block_hashes.is_empty() || !request.block_token_counts.is_empty()
}

/// Input that the keys are taken from.
pub(crate) enum KeySource<'a> {
    /// The request's `block_hashes`.
    Chain,
    /// The request's `prefix_hash`.
    Hash,
    /// The request's `token_ids`, or the tokens of its prompt text.
    Tokens(&'a [u32]),
    /// A prompt text whose tokens are unknown.
    Untokenized,
    Nothing,
}

pub(crate) fn key_source<'a, B>(request: &LookupRequest<'a, B>, rules: &LookupRules) -> KeySource<'a> {
    if rules.strategy.enable_chain_matching && has_chain_fields(request) {
        return KeySource::Chain;
    }
    if !request.prefix_hash.is_empty() {
        return KeySource::Hash;
    }
    match (request.token_ids, request.prompt) {
        ([], Prompt::Absent) => KeySource::Nothing,
        ([], Prompt::Untokenized) => KeySource::Untokenized,
        ([], Prompt::Tokens(tokens)) => KeySource::Tokens(tokens),
        (tokens, _) => KeySource::Tokens(tokens),
    }
}

/// True if the keys are taken from the prompt text, which is not tokenized yet.
pub(crate) fn needs_prompt_tokens<B>(request: &LookupRequest<'_, B>, rules: &LookupRules) -> bool {
    !lacks_required_chain(request, rules) && matches!(key_source(request, rules), KeySource::Untokenized)
}

/// True if the keys are hashes of the request's tokens, and so depend on a block size.
#[inline]
pub(crate) fn needs_block_size<B>(request: &LookupRequest<'_, B>, rules: &LookupRules) -> bool {
    matches!(key_source(request, rules), KeySource::Tokens(_))
}

/// Determines the keys to look up, or the gate that refuses the request before the index is read.
/// `block_size` is the number of tokens of a block, and is used only if the request [`needs_block_size`].
/// `hash_buffer` receives the hashes that are computed from tokens.
#[inline(always)]
pub(crate) fn resolve<'a, B>(
    request: &LookupRequest<'a, B>,
    rules: &LookupRules,
    block_size: Option<u32>,
    hash_buffer: &'a mut Vec<[u8; 8]>,
) -> Result<ResolvedKeys<'a, B>, Gate> {
    if lacks_required_chain(request, rules) {
        return Err(Gate::ChainRequired);
    }
    let resolved = match key_source(request, rules) {
        KeySource::Chain if !has_valid_chain(request) => return Err(Gate::ChainLengths),
        KeySource::Chain => {
            let counts = request.block_token_counts;
            let keys = LookupKeys::Chain { hashes: request.block_hashes, counts };
            ResolvedKeys::new(keys, rules, || chain_tokens(counts))
        }
        KeySource::Tokens(tokens) if !request.has_valid_media(tokens) => return Err(Gate::InvalidMedia),
        KeySource::Tokens(tokens) => resolve_tokens(tokens, request, rules, block_size, hash_buffer)?,
        KeySource::Untokenized => return Err(Gate::Untokenized),
        // Chain matching is disabled, and the request has nothing but a chain.
        KeySource::Nothing if has_chain_fields(request) => return Err(Gate::ChainMatchingOff),
        KeySource::Hash | KeySource::Nothing => {
            ResolvedKeys::new(LookupKeys::Exact(request.prefix_hash), rules, || request.prefix_token_count)
        }
    };
    if resolved.is_too_short && !rules.affinity_routing {
        return Err(Gate::MinimumPrefixTokens);
    }
    Ok(resolved)
}

/// Number of tokens that a [`LookupKeys::Chain`] covers.
#[inline]
pub(crate) fn chain_tokens(counts: &[i32]) -> i32 {
    counts.iter().copied().fold(0, i32::saturating_add)
}

/// Number of tokens that a [`LookupKeys::ComputedChain`] covers.
#[inline]
pub(crate) fn computed_chain_tokens(blocks: usize, block_tokens: i32) -> i32 {
    i32::try_from(blocks).unwrap_or(i32::MAX).saturating_mul(block_tokens)
}

/// Hashes the full blocks of `tokens`, as far as a lookup reads them. Without chain matching, only the last hash is used.
/// Fails if there is no full block. Too many tokens are refused like a text that is too long to tokenize.
fn resolve_tokens<'a, B>(
    tokens: &[u32],
    request: &LookupRequest<'_, B>,
    rules: &LookupRules,
    block_size: Option<u32>,
    hash_buffer: &'a mut Vec<[u8; 8]>,
) -> Result<ResolvedKeys<'a, B>, Gate> {
    if tokens.len() > limits::MAX_LOOKUP_TOKENS {
        return Err(Gate::Untokenized);
    }
    // A missing or zero size must not make a lookup panic.
    let block_size = block_size.unwrap_or(1).max(1);
    let blocks = tokens.len() / block_size as usize;
    if blocks > limits::MAX_CHAIN_BLOCKS && !rules.strategy.enable_chain_matching {
        return Err(Gate::Untokenized);
    }
    hash_buffer.clear();
    let hashes = fingerprint::prompt_chain(request.salt_root(), tokens, request.media, block_size as usize);
    hash_buffer.extend(hashes.take(limits::MAX_CHAIN_BLOCKS).map(fingerprint::to_bytes));
    let last = hash_buffer.last().ok_or(Gate::NoFullBlock)?;
    let block_tokens = i32::try_from(block_size).unwrap_or(i32::MAX);
    let covered_tokens = computed_chain_tokens(blocks, block_tokens);
    let keys = if rules.strategy.enable_chain_matching {
        LookupKeys::ComputedChain { hashes: hash_buffer, block_tokens }
    } else {
        LookupKeys::Exact(last)
    };
    Ok(ResolvedKeys::new(keys, rules, || covered_tokens))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lookup::config::RankConfig;
    use crate::policy::Strategy;

    // (block hashes, their token counts)
    const CHAIN: (&[&[u8]], &[i32]) = (&[b"a", b"b"], &[64, 64]);
    const UNEQUAL: (&[&[u8]], &[i32]) = (&[b"a", b"b"], &[64]);
    const ONLY_COUNTS: (&[&[u8]], &[i32]) = (&[], &[64]);
    const NO_CHAIN: (&[&[u8]], &[i32]) = (&[], &[]);
    const TOKENS: [u32; 40] = [7; 40];

    const CHAINS_ON: Strategy = Strategy { enable_chain_matching: true, require_chain: false, enable_tenant_hot: true };
    const CHAINS_OFF: Strategy = Strategy { enable_chain_matching: false, ..CHAINS_ON };
    const CHAINS_REQUIRED: Strategy = Strategy { require_chain: true, ..CHAINS_ON };

    /// Describes in a few words what a request resolves to.
    fn outcome(request: &LookupRequest<'_, &[u8]>, rules: &LookupRules) -> String {
        let mut buffer = Vec::new();
        match resolve(request, rules, Some(16), &mut buffer).map(|resolved| resolved.keys) {
            Ok(LookupKeys::Chain { hashes, .. }) => format!("chain of {}", hashes.len()),
            Ok(LookupKeys::ComputedChain { hashes, block_tokens }) => {
                format!("{} blocks of {block_tokens}", hashes.len())
            }
            Ok(LookupKeys::Exact(hash)) => format!("{}-byte hash", hash.len()),
            Err(gate) => gate.as_str().to_owned(),
        }
    }

    #[test]
    fn inputs_are_chosen_by_precedence() {
        use Prompt::{Absent, Tokens, Untokenized};
        let tokenized = Tokens(&TOKENS);
        // (chain, prefix_hash, number of token ids, prompt, strategy, outcome)
        let rows = [
            (CHAIN, "h", 40, tokenized, CHAINS_ON, "chain of 2"),
            (CHAIN, "", 0, Absent, CHAINS_REQUIRED, "chain of 2"),
            (UNEQUAL, "h", 40, tokenized, CHAINS_ON, "chain_lengths"),
            (ONLY_COUNTS, "h", 0, Absent, CHAINS_ON, "chain_lengths"),
            (NO_CHAIN, "h", 40, tokenized, CHAINS_ON, "1-byte hash"),
            (NO_CHAIN, "", 40, Untokenized, CHAINS_ON, "2 blocks of 16"),
            (NO_CHAIN, "", 15, tokenized, CHAINS_ON, "no_full_block"),
            (NO_CHAIN, "", 0, tokenized, CHAINS_ON, "2 blocks of 16"),
            (NO_CHAIN, "", 0, Tokens(&[]), CHAINS_ON, "no_full_block"),
            (NO_CHAIN, "", 0, Untokenized, CHAINS_ON, "untokenized"),
            (NO_CHAIN, "", 0, Absent, CHAINS_ON, "0-byte hash"),
            (CHAIN, "h", 0, Absent, CHAINS_OFF, "1-byte hash"),
            (UNEQUAL, "h", 0, Absent, CHAINS_OFF, "1-byte hash"),
            (CHAIN, "", 40, Absent, CHAINS_OFF, "8-byte hash"),
            (CHAIN, "", 0, Absent, CHAINS_OFF, "chain_matching_off"),
            (UNEQUAL, "", 0, Absent, CHAINS_OFF, "chain_matching_off"),
            (CHAIN, "", 0, Untokenized, CHAINS_OFF, "untokenized"),
            (NO_CHAIN, "", 0, Absent, CHAINS_OFF, "0-byte hash"),
            (NO_CHAIN, "h", 40, tokenized, CHAINS_REQUIRED, "chain_required"),
            (UNEQUAL, "", 0, Absent, CHAINS_REQUIRED, "chain_required"),
            (NO_CHAIN, "", 0, Untokenized, CHAINS_REQUIRED, "chain_required"),
        ];
        for ((block_hashes, block_token_counts), prefix_hash, token_count, prompt, strategy, expected) in rows {
            let rules = LookupRules { strategy, ..LookupRules::of(None, &RankConfig::default()) };
            let request = LookupRequest {
                block_hashes,
                block_token_counts,
                prefix_hash: prefix_hash.as_bytes(),
                token_ids: &TOKENS[..token_count],
                prompt,
                ..LookupRequest::default()
            };
            assert_eq!(outcome(&request, &rules), expected, "{request:?} {strategy:?}");
            assert_eq!(needs_prompt_tokens(&request, &rules), expected == "untokenized", "{request:?} {strategy:?}");
        }
    }

    #[test]
    fn hashes_no_more_blocks_than_a_lookup_reads() {
        let token_ids = vec![7; limits::MAX_LOOKUP_TOKENS];
        let request = LookupRequest::<&[u8]> { token_ids: &token_ids, ..LookupRequest::default() };
        for (strategy, block_size, hashed_blocks) in
            [(CHAINS_ON, 1, 65_536), (CHAINS_OFF, 16, 65_536), (CHAINS_OFF, 1, 0)]
        {
            let rules = LookupRules { strategy, ..LookupRules::of(None, &RankConfig::default()) };
            let mut buffer = Vec::new();
            assert_eq!(resolve(&request, &rules, Some(block_size), &mut buffer).is_ok(), hashed_blocks > 0);
            assert_eq!(buffer.len(), hashed_blocks);
        }
    }
}
