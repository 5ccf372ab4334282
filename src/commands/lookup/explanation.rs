//! Output of `prefixd lookup --explain` for people.

use crate::table;
use prefixd_proto::admin::{ExplainRouteResponse, ExplainedReplica};
use prefixd_proto::inferencecache::LookupRouteRequest;
use prefixd_server::advice::lookup::advice;
use prefixd_server::time_format::duration;

/// Formats an explanation for people.
pub(super) fn text(request: &LookupRouteRequest, response: &ExplainRouteResponse) -> String {
    let mut text = response.reason_code.clone();
    if !response.gate.is_empty() {
        text += &format!(" (gate: {})", response.gate);
    }
    text += &format!("\n{}\n", table::escape(&advice(request, response)));
    if !response.input.is_empty() {
        let ExplainRouteResponse { input, blocks, tokens, serving_replicas, .. } = response;
        text += &format!("\nlooked up: {input} (blocks: {blocks}, tokens: {tokens})\n");
        text += &format!("replicas of this tenant, model and hash scheme: {serving_replicas}\n");
    }
    if !response.gate.is_empty() && !response.recommended.is_empty() {
        let names: Vec<String> = response.recommended.iter().map(|score| table::escape(&score.replica_id)).collect();
        let why = match response.reason_code.as_str() {
            "AFFINITY_HINT" => "always the same replica for this prompt",
            _ => "replicas with a good hit rate",
        };
        text += &format!("recommended instead: {} ({why})\n", names.join(", "));
    }
    if !response.replicas.is_empty() {
        text += &format!("\n{}", replicas(response));
        text += "\nscore = tokens x freshness x pressure x slo x power; power is 0 if all replicas match equally\n";
    }
    text.truncate(text.trim_end().len());
    text
}

/// Table of the replicas that hold or held the first block.
fn replicas(response: &ExplainRouteResponse) -> String {
    let header = [
        "replica",
        "blocks",
        "tokens",
        "next block",
        "tier",
        "freshness",
        "pressure",
        "slo",
        "power",
        "score",
        "refused by",
    ];
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(response.replicas.iter().map(|replica| {
        let gate = if replica.gate.is_empty() { "-" } else { &replica.gate };
        [
            replica.replica_id.clone(),
            format!("{} of {}", replica.matched_blocks, response.blocks),
            replica.matched_tokens.to_string(),
            next_block(replica),
            if replica.tier == 0 { "-".into() } else { format!("T{}", replica.tier) },
            format!("{:.3}", replica.freshness),
            format!("{:.3}", replica.pressure_factor),
            format!("{:.3}", replica.slo_factor),
            format!("{:.3}", replica.distinguishing_power),
            format!("{:.3}", replica.score),
            gate.to_owned(),
        ]
    }));
    table::render(&rows)
}

/// Says why a replica doesn't hold more blocks.
fn next_block(replica: &ExplainedReplica) -> String {
    let hash: String = replica.next_hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    match replica.end.as_str() {
        "complete" => "-".into(),
        "expired" => format!("{hash} expired {} ago", duration(replica.expired_us)),
        end => format!("{hash} {end}"),
    }
}
