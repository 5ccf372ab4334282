//! Explains why a lookup returned no PREFIX_MATCH, and suggests a fix. The cause is a [`Gate`], a condition that the
//! lookup failed, or a [gap](crate::lookup_samples) in the entries of a replica.
//!
//! The input is the protobuf response of ExplainRoute, in which an absent value is 0 or empty.

use crate::time_format::duration;
use prefixd_index::Gate;
use prefixd_proto::admin::ExplainRouteResponse;
use prefixd_proto::explanations;
use prefixd_proto::inferencecache::LookupRouteRequest;
use serde_json::Value;
use std::num::NonZero;

// Values of the response's `input`, which names the field of the request that the lookup has used.
const PREFIX_HASH_INPUT: &str = "prefix_hash";
const BLOCK_HASHES_INPUT: &str = "block_hashes";
// Values of a replica's `end`.
const EXPIRED_END: &str = "expired";
const NO_RESUME_POINT_END: &str = "no_resume_point";

/// The fix for gaps in the entries of an engine that has registered with the index.
pub(crate) const REGISTERED_GAP_FIX: &str = "check that the index and the tenant's quota aren't full, and that the \
    producer reports whole prompts; a sidecar that started beside a warm engine lacks the engine's offloaded blocks, \
    so restart the engine, or reset its cache as docs/connect-engines.md describes";
/// The fix for gaps in the entries of other replicas.
pub(crate) const UNREGISTERED_GAP_FIX: &str =
    "start the nodes with --match-rule deepest-block, or let the producer report its blocks again within the TTL";
/// The fix for a tenant that has reached its quota.
pub(crate) const QUOTA_FIX: &str = "raise the quota with `prefixd ctl tenant set`, or at the source of the policies";
/// The gates that can refuse a lookup because the index has evicted its prompt.
const GATES_AFTER_EVICTION: [Gate; 7] = [
    Gate::EmptyIndex,
    Gate::UnknownTenant,
    Gate::UnknownModel,
    Gate::UnknownHashScheme,
    Gate::UnknownAdapter,
    Gate::NoMatch,
    Gate::MinimumMatchedTokens,
];

/// Explains the answer to a lookup, and the blocks of its prompt that the index lacks.
pub fn advice(request: &LookupRouteRequest, response: &ExplainRouteResponse) -> String {
    let advice = explain_with_gap(request, response);
    let may_be_evicted = !response.gaps.is_empty() || GATES_AFTER_EVICTION.map(Gate::as_str).contains(&&*response.gate);
    match response.full_quota {
        Some(quota) if may_be_evicted => format!(
            "The tenant has reached its quota of {quota} prefixes, so the index may have evicted blocks of this \
             prompt: {QUOTA_FIX}. {advice}"
        ),
        _ => advice,
    }
}

fn explain_with_gap(request: &LookupRouteRequest, response: &ExplainRouteResponse) -> String {
    let Some(gap) = response.gaps.first() else { return explain_outcome(request, response) };
    let gap_advice = format!(
        "The replica {:?} holds block {} of the prompt, but the index lacks its block {}. To match such prompts, {}.",
        gap.replica_id,
        gap.deepest_block,
        gap.matched_blocks + 1,
        if gap.registered { REGISTERED_GAP_FIX } else { UNREGISTERED_GAP_FIX }
    );
    // The gap explains why nothing matched, so the general advice for `NoMatch` is left out.
    if response.gate == Gate::NoMatch.as_str() {
        return gap_advice;
    }
    format!("{} {gap_advice}", explain_outcome(request, response))
}

/// Says that the lookup matched, or which gate it failed.
fn explain_outcome(request: &LookupRouteRequest, response: &ExplainRouteResponse) -> String {
    let is_prefix_match = response.gate.is_empty();
    if is_prefix_match {
        return "The replicas below have cached a prefix of the prompt.".into();
    }
    let Some(gate) = Gate::ALL.into_iter().find(|gate| gate.as_str() == response.gate) else {
        return "This version of prefixd doesn't recognize the gate. Use the same version as the node.".into();
    };
    explain_gate(gate, request, response)
}

fn explain_gate(gate: Gate, request: &LookupRouteRequest, response: &ExplainRouteResponse) -> String {
    let LookupRouteRequest { tenant_id, model_id, hash_scheme, adapter_id, .. } = request;
    let names = if response.known_names.is_empty() { "none".to_owned() } else { response.known_names.join(", ") };
    match gate {
        Gate::Timeout => "The lookup took too long.".into(),
        Gate::ReservedTenant => {
            "This tenant is reserved for the self-test. Use the tenant that the engines report.".into()
        }
        Gate::ChainRequired => {
            "The tenant's policy has require_chain. Send block_hashes and block_token_counts.".into()
        }
        Gate::ChainMatchingOff => "The request has only block_hashes, and chain matching is off. Enable it in the \
            tenant's policy, or send prefix_hash."
            .into(),
        Gate::Untokenized => "The node couldn't tokenize the request's text, or the request exceeds the limit for \
            token ids. See docs/tokenize-prompts.md for how to set up tokenization."
            .into(),
        Gate::NoFullBlock => "The token ids don't fill a block. Prompts shorter than one block get no hint.".into(),
        Gate::NoInput => "The request has no block_hashes, prefix_hash or token_ids. Send one of them.".into(),
        Gate::EmptyIndex => {
            "The index is empty. No engine has reported a block, or all entries have expired or were removed.".into()
        }
        Gate::ZeroTokenCounts => "Replicas hold the first blocks, but their block_token_counts are 0. Send the number \
            of tokens of each block."
            .into(),
        Gate::InactiveReplica => "The replicas that hold the first blocks have stopped or are no longer reporting. \
            `prefixd ctl replicas` shows their state."
            .into(),
        Gate::InvalidMedia => "Send the id, offset and length of each item as the engine reports them.".into(),
        Gate::ChainLengths => format!(
            "The request has {} block_hashes and {} block_token_counts. Send one count for each hash.",
            request.block_hashes.len(),
            request.block_token_counts.len()
        ),
        Gate::EmptyTenant => format!("The request has no tenant_id. Tenants in the index: {names}."),
        Gate::EmptyModel => format!("The request has no model_id. Models of the tenant: {names}."),
        Gate::EmptyHashScheme => format!("The request has no hash_scheme. Schemes of the model: {names}."),
        Gate::UnknownTenant => {
            format!("The index has no entries of the tenant {tenant_id:?}. Tenants in the index: {names}.")
        }
        Gate::UnknownModel => {
            format!("The index has no entries of the model {model_id:?} for this tenant. Its models: {names}.")
        }
        Gate::UnknownHashScheme => {
            format!("The index has no hashes of the scheme {hash_scheme:?}. Schemes of the model: {names}.")
        }
        Gate::UnknownAdapter => {
            format!(
                "The index has no entries of the adapter {adapter_id:?}. Adapters of the model: {}.",
                list_adapters(response)
            )
        }
        Gate::MinimumPrefixTokens => format!(
            "The request covers {} tokens, and minimum_prefix_tokens is {}. Lower the limit in the tenant's policy if \
             shorter prefixes are worth a hint.",
            response.tokens, response.minimum_prefix_tokens
        ),
        Gate::NoMatch => explain_resume_point(response).unwrap_or_else(|| explain_no_match(response)),
        Gate::MinimumMatchedTokens => {
            explain_resume_point(response).unwrap_or_else(|| explain_too_few_tokens(response))
        }
        Gate::RoutingFloor => explain_low_score(response),
    }
}

/// Formats an explanation with its advice as JSON.
pub fn to_json(request: &LookupRouteRequest, response: &ExplainRouteResponse) -> Value {
    let mut explanation = explanations::to_json(response);
    explanation["advice"] = advice(request, response).into();
    explanation
}

/// Says in a few words why lookups get no PREFIX_MATCH because of a gate.
pub fn gate_label(gate: Gate) -> &'static str {
    match gate {
        Gate::ReservedTenant => "The tenant is reserved for the self-test",
        Gate::Timeout => "The deadline had passed",
        Gate::ChainRequired => "The tenant's policy requires block hashes",
        Gate::ChainLengths => "The token counts don't match the block hashes",
        Gate::ChainMatchingOff => "Chain matching is off",
        Gate::Untokenized => "The prompt couldn't be tokenized",
        Gate::InvalidMedia => "The media are invalid",
        Gate::NoFullBlock => "The prompt is shorter than a block",
        Gate::EmptyTenant => "The request has no tenant",
        Gate::EmptyModel => "The request has no model",
        Gate::EmptyHashScheme => "The request has no hash scheme",
        Gate::EmptyIndex => "The index has no entries",
        Gate::UnknownTenant => "No engine reports for the tenant",
        Gate::UnknownModel => "No engine reports the model",
        Gate::UnknownHashScheme => "No engine reports hashes of the scheme",
        Gate::MinimumPrefixTokens => "The prompt is shorter than the tenant's minimum",
        Gate::NoInput => "The request has no prompt",
        Gate::UnknownAdapter => "No engine reports the adapter",
        Gate::NoMatch => "No engine has cached a prefix of the prompt",
        Gate::ZeroTokenCounts => "The token counts are 0",
        Gate::InactiveReplica => "The engines with the prefix are no longer reporting",
        Gate::MinimumMatchedTokens => "The cached prefix is too short",
        Gate::RoutingFloor => "All engines have cached the same prefix",
    }
}

/// Lists the known adapters, of which one may be the base model.
fn list_adapters(response: &ExplainRouteResponse) -> String {
    let names = response.known_names.iter().map(|name| if name.is_empty() { "none (the base model)" } else { name });
    names.collect::<Vec<_>>().join(", ")
}

/// Returns advice if a hybrid model can't use the blocks that its replica holds.
fn explain_resume_point(response: &ExplainRouteResponse) -> Option<String> {
    let replica = response.replicas.iter().find(|replica| replica.end == NO_RESUME_POINT_END)?;
    Some(format!(
        "The replica {:?} holds blocks of the prompt, but has reported no resume point after token {}. Its model has \
         a sliding window or a recurrent state, and can continue a prompt only where that is cached too.",
        replica.replica_id, replica.matched_tokens
    ))
}

/// Says why no replica holds the first block.
fn explain_no_match(response: &ExplainRouteResponse) -> String {
    // The response has no block size, so the advice names the average: 0 if the lookup has no blocks.
    let blocks = i32::try_from(response.blocks).unwrap_or(i32::MAX);
    let block_tokens = response.tokens.checked_div(blocks).unwrap_or(0);
    if let Some(advice) = explain_block_size_mismatch(response, block_tokens) {
        return advice;
    }
    if let Some(place) = response.known_elsewhere.first() {
        return format!(
            "No replica holds the first block with the hash_scheme and adapter_id of the request, but some do with \
             {:?} and {:?}.",
            place.hash_scheme, place.adapter_id
        );
    }
    let expired = response.replicas.iter().filter(|replica| replica.end == EXPIRED_END);
    if let Some(expired_us) = expired.map(|replica| replica.expired_us).min() {
        return format!(
            "The first block expired {} ago, since no engine had reported it for {}. Engines must periodically \
             report their cached blocks, or the tenant needs a longer TTL.",
            duration(expired_us),
            duration(response.ttl_us)
        );
    }
    if response.input == PREFIX_HASH_INPUT {
        return "No replica holds this prefix_hash. The prefix may be new, or may have expired or been evicted. If an \
             engine has it cached, compare the gateway's hash function, the length of the hash and the end of the \
             prefix with those of the producer."
            .into();
    }
    format!(
        "No replica holds the first block. The prompt may be new, or may have expired or been evicted. If an engine \
         has it cached, compare the gateway's token ids, chat template, cache salt and block size (here \
         {block_tokens} tokens) with those of the engine."
    )
}

/// Returns advice if the engines use another block size than the lookup's `block_tokens`.
///
/// The *registered* size is the one that engines declared, the *reported* size is inferred from the entries of the
/// other replicas, and the *matching* size is the one with which the lookup's token ids would have matched.
fn explain_block_size_mismatch(response: &ExplainRouteResponse, block_tokens: i32) -> Option<String> {
    let registered = NonZero::new(response.registered_block_tokens);
    let reported = NonZero::new(response.reported_block_tokens);
    if let Some(matching) = NonZero::new(response.matching_block_tokens) {
        let fix = match (registered, reported) {
            (None, None) => format!("Start the nodes with --engine-block-size={matching}."),
            (None, Some(reported)) if reported == matching => "Start the nodes without --engine-block-size.".into(),
            _ => "Start all engines of the model with the same block size.".into(),
        };
        return Some(format!(
            "The token ids were hashed in blocks of {block_tokens}, but engines have reported them in blocks of \
             {matching}. {fix}"
        ));
    }
    let expected = registered.or(reported)?.get();
    if response.input != BLOCK_HASHES_INPUT || i32::try_from(expected) == Ok(block_tokens) {
        return None;
    }
    Some(format!(
        "The request has blocks of {block_tokens} tokens, but the engines use blocks of {expected}. Hash the prompt \
         in blocks of {expected} tokens, or send token_ids."
    ))
}

/// Says why no match is long enough.
fn explain_too_few_tokens(response: &ExplainRouteResponse) -> String {
    let matched = response.replicas.iter().map(|replica| replica.matched_tokens).max().unwrap_or(0);
    let reported = response.replicas.iter().map(|replica| replica.reported_tokens).max().unwrap_or(0);
    let problem = format!(
        "No replica holds more than {matched} tokens of the prompt, and minimum_matched_tokens is {}.",
        response.minimum_matched_tokens
    );
    if reported > matched {
        return format!(
            "{problem} But the engines reported {reported} tokens for the same blocks: check the block_token_counts \
             of the request."
        );
    }
    format!("{problem} Lower the limit in the tenant's policy if shorter matches are worth a hint.")
}

/// Says why the best score is too low.
fn explain_low_score(response: &ExplainRouteResponse) -> String {
    let Some(best) = response.replicas.first() else { return "The best score is too low.".into() };
    if best.distinguishing_power == 0.0 {
        return format!(
            "All {} replicas have cached the same prefix of the prompt, so none is preferred.",
            response.serving_replicas
        );
    }
    format!(
        "The best score is {:.3}, and routing_floor_score is {}. Lower the limit in the tenant's policy.",
        best.score, response.routing_floor_score
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_proto::admin::{ExplainedReplica, HashPlace};

    /// Returns the advice for `response` with its gate set to `gate`.
    fn advice_for(gate: &str, response: ExplainRouteResponse) -> String {
        advice(&LookupRouteRequest::default(), &ExplainRouteResponse { gate: gate.into(), ..response })
    }

    #[test]
    fn each_gate_has_a_sentence() {
        for gate in Gate::ALL {
            let text = advice_for(gate.as_str(), ExplainRouteResponse::default());
            assert!(text.ends_with('.'), "{gate:?}: {text}");
            assert!(!text.contains("  "), "{gate:?}: {text}");
        }
        assert!(advice_for("new_gate", ExplainRouteResponse::default()).contains("same version as the node"));
    }

    #[test]
    fn names_the_mistake_of_the_request() {
        let replica = ExplainedReplica {
            matched_tokens: 3,
            reported_tokens: 96,
            end: EXPIRED_END.into(),
            expired_us: 5_000_000,
            ..Default::default()
        };
        let changed = |change: fn(&mut ExplainRouteResponse)| {
            let mut response =
                ExplainRouteResponse { input: "block_hashes".into(), blocks: 2, tokens: 32, ..Default::default() };
            response.replicas.push(replica.clone());
            change(&mut response);
            response
        };
        let add_other_place = |response: &mut ExplainRouteResponse| {
            response.known_elsewhere.push(HashPlace { hash_scheme: "vllm".into(), adapter_id: "sql".into() });
        };
        let single_hash = ExplainRouteResponse { input: "prefix_hash".into(), blocks: 1, ..Default::default() };
        for (gate, response, part) in [
            ("no_match", single_hash, "the length of the hash"),
            ("no_match", changed(|response| response.matching_block_tokens = 64), "blocks of 16, but engines"),
            ("no_match", changed(|response| response.registered_block_tokens = 64), "the engines use blocks of 64"),
            ("no_match", changed(|response| response.reported_block_tokens = 64), "the engines use blocks of 64"),
            ("no_match", changed(add_other_place), "\"vllm\" and \"sql\""),
            ("no_match", changed(|_| {}), "expired 5 s ago"),
            ("no_match", changed(|response| response.replicas.clear()), "(here 16 tokens)"),
            ("no_match", changed(|response| response.replicas[0].end = NO_RESUME_POINT_END.into()), "no resume point"),
            ("no_match", changed(|response| response.full_quota = Some(10)), "its quota of 10 prefixes"),
            ("unknown_tenant", changed(|response| response.full_quota = Some(0)), "its quota of 0 prefixes"),
            ("minimum_matched_tokens", changed(|_| {}), "reported 96 tokens"),
            ("routing_floor", changed(|_| {}), "none is preferred"),
            ("unknown_model", changed(|response| response.known_names = vec!["llama".into()]), "Its models: llama."),
        ] {
            let text = advice_for(gate, response);
            assert!(text.contains(part), "{gate}: {text}");
        }
    }
}
