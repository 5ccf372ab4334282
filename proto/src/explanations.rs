//! Conversion of explained lookups to messages and to JSON.

use crate::admin as wire;
use crate::inferencecache::ReplicaScore;
use crate::json::{hex, shortest_f64};
use crate::lookups::score_to_wire;
use prefixd_index::{Explanation, Gate, InputKind, ReplicaDepth, ReplicaMatch, RunEnd, ScoreRef};
use serde_json::{Value, json};

/// Converts an explanation to its message, in which absent values are 0 or empty.
pub fn response(explanation: Explanation) -> wire::ExplainRouteResponse {
    let input = explanation.input;
    wire::ExplainRouteResponse {
        reason_code: explanation.answer.reason.as_str().to_owned(),
        gate: gate_name(explanation.answer.gate),
        recommended: explanation.answer.scores.iter().map(|score| score_to_wire(ScoreRef::from(score))).collect(),
        input: input.map_or("", |input| input_name(input.kind)).to_owned(),
        blocks: input.map_or(0, |input| u32::try_from(input.blocks).unwrap_or(u32::MAX)),
        tokens: input.map_or(0, |input| input.tokens),
        minimum_prefix_tokens: explanation.minimum_prefix_tokens.unwrap_or_default(),
        minimum_matched_tokens: explanation.minimum_matched_tokens.unwrap_or_default(),
        routing_floor_score: explanation.routing_floor_score,
        ttl_us: explanation.ttl_us,
        serving_replicas: explanation.serving_replicas,
        replicas: explanation.replicas.into_iter().map(replica_to_wire).collect(),
        known_names: explanation.known_names.iter().map(|name| name.as_ref().to_owned()).collect(),
        known_elsewhere: explanation
            .known_elsewhere
            .into_iter()
            .map(|partition| wire::HashPlace { hash_scheme: partition.scheme, adapter_id: partition.adapter })
            .collect(),
        matching_block_tokens: explanation.matching_block_tokens.unwrap_or(0),
        registered_block_tokens: explanation.registered_block_tokens.unwrap_or(0),
        reported_block_tokens: explanation.reported_block_tokens.unwrap_or(0),
        gaps: explanation.gaps.into_iter().map(gap_to_wire).collect(),
        full_quota: explanation.full_quota,
    }
}

fn gap_to_wire(depth: ReplicaDepth) -> wire::Gap {
    wire::Gap {
        replica_id: depth.replica.as_ref().to_owned(),
        registered: depth.is_registered,
        matched_blocks: depth.matched_blocks,
        deepest_block: depth.deepest_block,
    }
}

fn replica_to_wire(matched: ReplicaMatch) -> wire::ExplainedReplica {
    let (end, expired_us) = match matched.end {
        RunEnd::Complete => ("complete", 0),
        RunEnd::Missing => ("missing", 0),
        RunEnd::Expired(us) => ("expired", us),
        RunEnd::NoResumePoint => ("no_resume_point", 0),
        RunEnd::Stopped => ("stopped", 0),
    };
    wire::ExplainedReplica {
        replica_id: matched.replica.as_ref().to_owned(),
        matched_blocks: matched.matched_blocks,
        matched_tokens: matched.matched_tokens,
        reported_tokens: matched.reported_tokens,
        end: end.to_owned(),
        expired_us,
        next_hash: matched.next_hash.unwrap_or_default(),
        tier: matched.tier,
        freshness: matched.freshness,
        pressure_factor: matched.pressure_factor,
        slo_factor: matched.slo_factor,
        distinguishing_power: matched.distinguishing_power,
        score: matched.score,
        gate: gate_name(matched.gate),
    }
}

fn gate_name(gate: Option<Gate>) -> String {
    gate.map_or("", Gate::as_str).to_owned()
}

fn input_name(kind: InputKind) -> &'static str {
    match kind {
        InputKind::BlockHashes => "block_hashes",
        InputKind::PrefixHash => "prefix_hash",
        InputKind::TokenIds => "token_ids",
    }
}

/// Formats an explanation as JSON, with the protobuf field names as keys.
pub fn to_json(response: &wire::ExplainRouteResponse) -> Value {
    json!({
        "reason_code": response.reason_code,
        "gate": response.gate,
        "recommended": response.recommended.iter().map(score_to_json).collect::<Vec<_>>(),
        "input": response.input,
        "blocks": response.blocks,
        "tokens": response.tokens,
        "minimum_prefix_tokens": response.minimum_prefix_tokens,
        "minimum_matched_tokens": response.minimum_matched_tokens,
        "routing_floor_score": shortest_f64(response.routing_floor_score),
        "ttl_us": response.ttl_us,
        "serving_replicas": response.serving_replicas,
        "replicas": response.replicas.iter().map(replica_to_json).collect::<Vec<_>>(),
        "known_names": response.known_names,
        "known_elsewhere": response.known_elsewhere.iter().map(place_to_json).collect::<Vec<_>>(),
        "matching_block_tokens": response.matching_block_tokens,
        "registered_block_tokens": response.registered_block_tokens,
        "reported_block_tokens": response.reported_block_tokens,
        "full_quota": response.full_quota,
        "gaps": response.gaps.iter().map(gap_to_json).collect::<Vec<_>>(),
    })
}

fn replica_to_json(replica: &wire::ExplainedReplica) -> Value {
    json!({
        "replica_id": replica.replica_id,
        "matched_blocks": replica.matched_blocks,
        "matched_tokens": replica.matched_tokens,
        "reported_tokens": replica.reported_tokens,
        "end": replica.end,
        "expired_us": replica.expired_us,
        "next_hash": hex(&replica.next_hash),
        "tier": replica.tier,
        "freshness": shortest_f64(replica.freshness),
        "pressure_factor": shortest_f64(replica.pressure_factor),
        "slo_factor": shortest_f64(replica.slo_factor),
        "distinguishing_power": shortest_f64(replica.distinguishing_power),
        "score": shortest_f64(replica.score),
        "gate": replica.gate,
    })
}

fn score_to_json(score: &ReplicaScore) -> Value {
    json!({
        "replica_id": score.replica_id,
        "score": shortest_f64(score.score),
        "matched_tokens": score.matched_tokens,
    })
}

fn gap_to_json(gap: &wire::Gap) -> Value {
    json!({
        "replica_id": gap.replica_id,
        "registered": gap.registered,
        "matched_blocks": gap.matched_blocks,
        "deepest_block": gap.deepest_block,
    })
}

fn place_to_json(place: &wire::HashPlace) -> Value {
    json!({"hash_scheme": place.hash_scheme, "adapter_id": place.adapter_id})
}
