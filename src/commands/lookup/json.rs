//! JSON output of a lookup.

use prefixd_proto::inferencecache as pb;
use prefixd_proto::json::tier_name;
use serde::Serialize;

/// JSON output of `prefixd lookup`.
#[derive(Debug, Serialize)]
pub struct LookupOutput {
    reason_code: String,
    replica_scores: Vec<Score>,
    lookup_latency_us: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    token_ids: Vec<u32>,
    adapter_id: String,
    endpoint: String,
    attempts: u32,
    headers: serde_json::Map<String, serde_json::Value>,
}

#[derive(Debug, Serialize)]
struct Score {
    replica_id: String,
    score: f32,
    matched_tokens: i32,
    estimated_cache_hit_prob: f32,
    tier: String,
}

impl LookupOutput {
    /// Creates the output from a response and its metadata.
    pub fn new(answer: &prefixd_client::ClientResponse<pb::LookupRouteResponse>) -> Self {
        let message = &answer.message;
        let scores = message.replica_scores.iter().map(|score| Score {
            replica_id: score.replica_id.clone(),
            score: score.score,
            matched_tokens: score.matched_tokens,
            estimated_cache_hit_prob: score.estimated_cache_hit_prob,
            tier: tier_name(score.tier),
        });
        Self {
            reason_code: message.reason_code.clone(),
            replica_scores: scores.collect(),
            lookup_latency_us: message.lookup_latency_us,
            token_ids: message.token_ids.clone(),
            adapter_id: message.adapter_id.clone(),
            endpoint: answer.endpoint.to_string(),
            attempts: answer.attempts,
            headers: headers(answer).into_iter().map(|(name, value)| (name, value.into())).collect(),
        }
    }
}

/// Returns the response headers that say how stale the node is.
pub fn headers<T>(answer: &prefixd_client::ClientResponse<T>) -> Vec<(String, String)> {
    answer
        .headers
        .iter()
        .filter_map(|header| match header {
            tonic::metadata::KeyAndValueRef::Ascii(name, value) if name.as_str().starts_with("x-prefixd-") => {
                Some((name.to_string(), value.to_str().unwrap_or("?").to_owned()))
            }
            _ => None,
        })
        .collect()
}
