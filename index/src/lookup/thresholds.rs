//! The conditions for a PREFIX_MATCH and for an AFFINITY_HINT.
//!
//! A [`Gate`] names the condition that a lookup didn't meet.

use crate::catalog::directory::ReplicaSlots;
use crate::lookup::config::LookupRules;
use crate::lookup::reason::Gate;
use crate::lookup::request::LookupRequest;
use crate::lookup::resolve::LookupKeys;
use crate::store::chain_lookup::Match;

/// True if enough tokens matched to recommend the replica.
pub(crate) fn meets_matched_minimum(rules: &LookupRules, matched_tokens: i32) -> bool {
    let has_minimum = rules.minimum_matched_tokens > 0;
    !has_minimum || matched_tokens >= rules.minimum_matched_tokens
}

/// True if the best score is high enough to recommend anything.
pub(crate) fn meets_routing_floor(rules: &LookupRules, best_score: f32) -> bool {
    best_score >= rules.routing_floor_score
}

/// Gate that refuses a request without a tenant, a model or a hash scheme.
pub(crate) fn missing_name_gate<B>(request: &LookupRequest<'_, B>) -> Option<Gate> {
    if request.tenant.is_empty() {
        Some(Gate::EmptyTenant)
    } else if request.model.is_empty() {
        Some(Gate::EmptyModel)
    } else if request.scheme.is_empty() {
        Some(Gate::EmptyHashScheme)
    } else {
        None
    }
}

/// Returns the reason why no replica can be ranked, although the request's partition has entries. `matches` are the
/// matches that were found but left out.
pub(crate) fn no_match_gate<B>(keys: &LookupKeys<'_, B>, matches: &[Match], slots: &ReplicaSlots) -> Gate {
    if let LookupKeys::Exact([]) = keys {
        return Gate::NoInput;
    }
    if matches.iter().any(|found| slots.is_hidden(found.slot)) {
        return Gate::InactiveReplica;
    }
    // All matches were left out, so the first serves as a sample.
    if let LookupKeys::Chain { counts, .. } = keys
        && let Some(first) = matches.first()
        && counts.iter().take(first.depth as usize).all(|&count| count <= 0)
    {
        return Gate::ZeroTokenCounts;
    }
    Gate::NoMatch
}

/// True if the request may be answered with an AFFINITY_HINT.
pub(crate) fn allows_affinity<B>(rules: &LookupRules, request: &LookupRequest<'_, B>) -> bool {
    let is_chain_malformed = request.block_hashes.len() != request.block_token_counts.len();
    rules.affinity_routing && missing_name_gate(request).is_none() && !is_chain_malformed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lookup::config::RankConfig;
    use crate::policy::TenantPolicy;

    fn rules(minimum_matched_tokens: Option<i32>, routing_floor_score: Option<f32>) -> LookupRules {
        let policy = TenantPolicy { minimum_matched_tokens, routing_floor_score, ..TenantPolicy::default() };
        LookupRules::of(Some(&policy), &RankConfig::default())
    }

    #[test]
    fn applies_the_minimum_of_matched_tokens() {
        // (policy, matched tokens, passes)
        let rows = [
            (None, 64, true),
            (None, 63, false),
            (Some(0), 0, true),
            (Some(-1), 0, true),
            (Some(1), 0, false),
            (Some(1), 1, true),
            (Some(i32::MAX), i32::MAX, true),
        ];
        for (policy, matched, passes) in rows {
            assert_eq!(meets_matched_minimum(&rules(policy, None), matched), passes, "{policy:?} {matched}");
        }
    }

    #[test]
    fn applies_the_routing_floor() {
        // (policy, top score, passes)
        let rows = [
            (None, 0.1, true),
            (None, 0.099, false),
            (Some(0.0), 0.0, true),
            (Some(-3.0), 0.0, true),
            (Some(5.0), 5.0, true),
            (Some(5.0), 4.99, false),
            (Some(f32::NAN), 0.0, true),
            (Some(f32::INFINITY), f32::MAX, false),
        ];
        for (policy, top, passes) in rows {
            assert_eq!(meets_routing_floor(&rules(None, policy), top), passes, "{policy:?} {top}");
        }
    }
}
