//! Decides which input of a request is looked up, and detects requests that can be refused without reading the index.
//! It only depends on the request and the tenant's settings.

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
    Blocks { hashes: &'a [[u8; 8]], block_tokens: i32 },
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
            LookupKeys::Blocks { hashes, .. } => hashes.get(block).map(<[u8; 8]>::as_slice),
            LookupKeys::Exact(hash) => (block == 0).then_some(*hash),
        }
    }
}

/// True if the request has a valid chain: at least one hash, and as many token counts as hashes.
fn has_valid_chain<B>(request: &LookupRequest<'_, B>) -> bool {
    !request.block_hashes.is_empty() && request.block_hashes.len() == request.block_token_counts.len()
}

/// True if the request has any part of a chain, valid or not.
fn has_chain_fields<B>(request: &LookupRequest<'_, B>) -> bool {
    !request.block_hashes.is_empty() || !request.block_token_counts.is_empty()
}

/// Input that the keys are taken from.
enum KeySource<'a> {
    Chain,
    Hash,
    Tokens(&'a [u32]),
    Untokenized,
    Nothing,
}

fn source<'a, B>(request: &LookupRequest<'a, B>, rules: &LookupRules) -> KeySource<'a> {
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
    let is_refused = rules.strategy.require_chain && !has_valid_chain(request);
    !is_refused && matches!(source(request, rules), KeySource::Untokenized)
}

/// True if the keys are hashes of the request's tokens, and so depend on a block size.
#[inline]
pub(crate) fn needs_block_size<B>(request: &LookupRequest<'_, B>, rules: &LookupRules) -> bool {
    matches!(source(request, rules), KeySource::Tokens(_))
}

/// Determines the keys to look up, or the gate that refuses the request before the index is read.
/// `block_size` is the number of tokens of a block, `fingerprints` is a reusable buffer for computed hashes.
#[inline(always)]
pub(crate) fn resolve<'a, B>(
    request: &LookupRequest<'a, B>,
    rules: &LookupRules,
    block_size: u32,
    fingerprints: &'a mut Vec<[u8; 8]>,
) -> Result<ResolvedKeys<'a, B>, Gate> {
    if rules.strategy.require_chain && !has_valid_chain(request) {
        return Err(Gate::ChainRequired);
    }
    let resolved = match source(request, rules) {
        KeySource::Chain if !has_valid_chain(request) => return Err(Gate::ChainLengths),
        KeySource::Chain => {
            let counts = request.block_token_counts;
            let keys = LookupKeys::Chain { hashes: request.block_hashes, counts };
            ResolvedKeys::new(keys, rules, || counts.iter().copied().fold(0, i32::saturating_add))
        }
        KeySource::Tokens(tokens) => from_tokens(tokens, salt_root(request), rules, block_size, fingerprints)?,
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

/// Start of the hash chain of the request's tokens, if they have a cache salt.
pub(crate) fn salt_root<B>(request: &LookupRequest<'_, B>) -> Option<u64> {
    (!request.cache_salt.is_empty()).then(|| fingerprint::salt_root(request.cache_salt))
}

/// Hashes the full blocks of `tokens`. Without chain matching, only the last hash is used.
/// Fails if there is no full block, or more than [`limits::MAX_LOOKUP_TOKENS`].
fn from_tokens<'a, B>(
    tokens: &[u32],
    root: Option<u64>,
    rules: &LookupRules,
    block_size: u32,
    fingerprints: &'a mut Vec<[u8; 8]>,
) -> Result<ResolvedKeys<'a, B>, Gate> {
    if tokens.len() > limits::MAX_LOOKUP_TOKENS {
        return Err(Gate::Untokenized);
    }
    let block_size = block_size.max(1);
    fingerprints.clear();
    let block_len = usize::try_from(block_size).unwrap_or(usize::MAX);
    let hashes = fingerprint::chain_from(root, tokens, block_len).map(fingerprint::to_bytes);
    fingerprints.extend(hashes);
    let last = fingerprints.last().ok_or(Gate::NoFullBlock)?;
    let block_tokens = i32::try_from(block_size).unwrap_or(i32::MAX);
    let covered = i32::try_from(fingerprints.len()).unwrap_or(i32::MAX).saturating_mul(block_tokens);
    let keys = if rules.strategy.enable_chain_matching {
        LookupKeys::Blocks { hashes: fingerprints, block_tokens }
    } else {
        LookupKeys::Exact(last)
    };
    Ok(ResolvedKeys::new(keys, rules, || covered))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lookup::config::RankConfig;
    use crate::policy::Strategy;

    const CHAIN: (&[&[u8]], &[i32]) = (&[b"a", b"b"], &[64, 64]);
    const UNEQUAL: (&[&[u8]], &[i32]) = (&[b"a", b"b"], &[64]);
    const COUNTS: (&[&[u8]], &[i32]) = (&[], &[64]);
    const NONE: (&[&[u8]], &[i32]) = (&[], &[]);
    const TOKENS: [u32; 40] = [7; 40];

    /// Describes in a few words what a request resolves to.
    fn outcome(
        (block_hashes, block_token_counts): (&[&[u8]], &[i32]),
        prefix_hash: &[u8],
        (tokens, prompt): (usize, Prompt<'_>),
        strategy: &str,
    ) -> String {
        let mut rules = LookupRules::of(None, &RankConfig::default());
        rules.strategy = Strategy {
            enable_chain_matching: !strategy.contains("no chains"),
            require_chain: strategy.contains("require"),
            enable_tenant_hot: true,
        };
        let request = LookupRequest {
            tenant: "t",
            model: "m",
            scheme: "s",
            adapter: "",
            prefix_hash,
            prefix_token_count: 0,
            block_hashes,
            block_token_counts,
            token_ids: &TOKENS[..tokens],
            cache_salt: "",
            prompt,
            ttft_ms: 0,
        };
        let mut buffer = Vec::new();
        let is_untokenized = resolve(&request, &rules, 16, &mut buffer) == Err(Gate::Untokenized);
        assert_eq!(needs_prompt_tokens(&request, &rules), is_untokenized);
        match resolve(&request, &rules, 16, &mut buffer).map(|resolved| resolved.keys) {
            Ok(LookupKeys::Chain { hashes, .. }) => format!("chain of {}", hashes.len()),
            Ok(LookupKeys::Blocks { hashes, block_tokens }) => format!("{} blocks of {block_tokens}", hashes.len()),
            Ok(LookupKeys::Exact(hash)) => format!("hash of {}", hash.len()),
            Err(gate) => gate.as_str().to_owned(),
        }
    }

    #[test]
    fn inputs_are_chosen_by_precedence() {
        use Prompt::{Absent, Tokens, Untokenized};
        let some = Tokens(&TOKENS);
        // (chain, prefix_hash, tokens and prompt, strategy, outcome)
        let rows = [
            (CHAIN, "h", (40, some), "", "chain of 2"),
            (CHAIN, "", (0, Absent), "require", "chain of 2"),
            (UNEQUAL, "h", (40, some), "", "chain_lengths"),
            (COUNTS, "h", (0, Absent), "", "chain_lengths"),
            (NONE, "h", (40, some), "", "hash of 1"),
            (NONE, "", (40, Untokenized), "", "2 blocks of 16"),
            (NONE, "", (15, some), "", "no_full_block"),
            (NONE, "", (0, some), "", "2 blocks of 16"),
            (NONE, "", (0, Tokens(&[])), "", "no_full_block"),
            (NONE, "", (0, Untokenized), "", "untokenized"),
            (NONE, "", (0, Absent), "", "hash of 0"),
            (CHAIN, "h", (0, Absent), "no chains", "hash of 1"),
            (UNEQUAL, "h", (0, Absent), "no chains", "hash of 1"),
            (CHAIN, "", (40, Absent), "no chains", "hash of 8"),
            (CHAIN, "", (0, Absent), "no chains", "chain_matching_off"),
            (UNEQUAL, "", (0, Absent), "no chains", "chain_matching_off"),
            (CHAIN, "", (0, Untokenized), "no chains", "untokenized"),
            (NONE, "", (0, Absent), "no chains", "hash of 0"),
            (NONE, "h", (40, some), "require", "chain_required"),
            (UNEQUAL, "", (0, Absent), "require", "chain_required"),
            (NONE, "", (0, Untokenized), "require", "chain_required"),
        ];
        for (chain, hash, tokens, strategy, expected) in rows {
            let found = outcome(chain, hash.as_bytes(), tokens, strategy);
            assert_eq!(found, expected, "{chain:?} {hash:?} {} tokens, {:?}, {strategy:?}", tokens.0, tokens.1);
        }
    }
}
