//! Counts the tokens that only one engine holds. It works on a copy of the reservations, so that requests don't wait.

use crate::pick::Claim;
use std::collections::HashMap;
use std::sync::Arc;

/// For each replica, the tokens of its prompts that no prompt on another replica has.
pub(super) fn exclusive_tokens(mut prompts: Vec<(Arc<str>, Claim)>) -> HashMap<Arc<str>, u64> {
    // In lexicographic order, a prompt shares its longest prefixes with the nearest prompts.
    prompts.sort_unstable_by(|(_, a), (_, b)| hashes(a).cmp(hashes(b)));
    let mut all = HashMap::new();
    let mut previous = None;
    let mut groups = prompts.chunk_by(|(a, _), (b, _)| a == b).peekable();
    while let Some(group) = groups.next() {
        let next_elsewhere = groups.peek().and_then(|next| next.first()).map(|(_, claim)| claim);
        for (replica, claim) in group {
            let shared = shared_tokens(claim, previous).max(shared_tokens(claim, next_elsewhere));
            *all.entry(Arc::clone(replica)).or_default() += u64::from(claim.tokens.saturating_sub(shared));
            previous = Some(claim);
        }
    }
    all
}

fn hashes(claim: &Claim) -> impl Iterator<Item = u64> {
    claim.outline.iter().map(|prefix| prefix.hash)
}

/// Tokens of the common prefix of two prompts.
fn shared_tokens(claim: &Claim, other: Option<&Claim>) -> u32 {
    let Some(other) = other else { return 0 };
    let common = claim.outline.iter().zip(hashes(other)).take_while(|(prefix, hash)| prefix.hash == *hash);
    common.last().map_or(0, |(prefix, _)| prefix.tokens)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pick::HashedPrefix;

    #[test]
    fn a_prefix_counts_once_unless_another_replica_has_it() {
        let mut prompts = Vec::new();
        for (replica, hashes) in [("a", [1, 2, 3]), ("b", [1, 5, 6]), ("a", [1, 2, 4]), ("a", [1, 5, 7])] {
            let outline = hashes.into_iter().zip([100, 200, 300]).map(|(hash, tokens)| HashedPrefix { tokens, hash });
            prompts.push((replica.into(), Claim { outline: outline.collect(), tokens: 301, ..Claim::default() }));
        }
        let exclusive = exclusive_tokens(prompts);
        assert_eq!((exclusive["a"], exclusive["b"]), (403, 101));
    }
}
