//! Result of a choice, for all fronts.

use crate::Reason;
use crate::engines::pool::Replica;
use crate::engines::probe::RANK_HEADER;
use crate::engines::tenant::Tenant;
use crate::identify::Placed;
use crate::journal::Evidence;
use crate::live::Booked;
use crate::pick::Estimate;
use crate::request::prompt::Api;
use std::sync::Arc;

/// Header with the address of the chosen engine.
pub(crate) const DESTINATION: &str = "x-gateway-destination-endpoint";
const PREFILL: &str = "x-prefiller-host-port";
/// Headers with which a router instructs an engine, or the proxy for prefill and decode beside it.
const INSTRUCTIONS: [&str; 12] = [
    RANK_HEADER,
    PREFILL,
    "x-vllm-priority",
    "x-encoder-hosts-ports",
    "x-data-parallel-host-port",
    "x-kv-cache-source-host-port",
    "x-override-routed-dp-rank",
    "x-override-disagg-prefill-dp-rank",
    "x-override-priority",
    "x-override-bootstrap-host",
    "x-override-bootstrap-port",
    "x-override-bootstrap-room",
];

/// The headers that a client may not send, besides those that begin with `x-prefixd-`.
pub(crate) fn reserved_headers(trusts_clients: bool) -> impl Iterator<Item = &'static str> {
    let instructions = if trusts_clients { &[] } else { &INSTRUCTIONS[..] };
    std::iter::once(DESTINATION).chain(instructions.iter().copied())
}

/// Choice for a request.
pub struct Route {
    /// Replica that gets the request.
    pub replica: Arc<Replica>,
    /// Replica that computes the prompt for it, if prefill and decode are separate and it is worth it.
    pub prefill: Option<Arc<Replica>>,
    /// Reason for the choice.
    pub reason: Reason,
    /// Tokens of the prompt, estimated if they aren't all known.
    pub prompt_tokens: u32,
    /// Tokens of the prompt that the engine is expected to have.
    pub cached_tokens: u32,
    /// The most tokens of the prompt that any engine has.
    pub best_cached_tokens: u32,
    /// True if `cached_tokens` doesn't come from exact tokens and the engine's reports.
    pub is_estimate: bool,
    /// True if `prompt_tokens` is the engine's count.
    pub has_exact_length: bool,
    /// The engine's token ids of the whole prompt, if the caller wants them and they are known.
    pub token_ids: Option<Arc<[u32]>>,
    pub(crate) subject: Subject,
    /// False if the engine was known to have a problem before it got the request.
    pub(crate) was_engine_well: bool,
    /// The best candidates with their costs.
    pub(crate) estimates: Vec<Estimate>,
    /// The most tokens of the prompt that any candidate has.
    pub(super) best_candidate_tokens: u32,
    /// For the journal, if the request is recorded and has a prompt.
    pub(crate) evidence: Option<Box<Evidence>>,
    pub(super) booked: Booked,
    /// Where the prompt was recorded to be, until a ticket takes that over.
    pub(super) placements: Option<Placed>,
}

/// What a route is for. It outlasts the parsed prompt, whose memory other requests need.
pub(crate) struct Subject {
    /// `None` for the default pool.
    pub(crate) pool: Option<String>,
    /// Model or adapter; empty if the request is not known to name one.
    pub(crate) model: Arc<str>,
    pub(crate) api: Api,
    /// Salt that the proxy sets in the body, see [`crate::request::prompt::Prompt::has_extra_key`].
    pub(crate) cache_salt: Option<String>,
    pub(crate) has_body: bool,
    /// True if the engine has to compute something for the request.
    pub(crate) is_inference: bool,
    pub(crate) refers_to_stored_response: bool,
    /// A hash that is the same when a client repeats the request.
    pub(crate) fingerprint: u64,
}

impl Default for Subject {
    fn default() -> Self {
        Self {
            pool: None,
            model: Arc::default(),
            api: Api::Unknown,
            cache_salt: None,
            has_body: false,
            is_inference: false,
            refers_to_stored_response: false,
            fingerprint: 0,
        }
    }
}

/// Reason of an answer, with or without an engine.
pub(crate) fn reason_of(route: &Result<Route, Reason>) -> Reason {
    match route {
        Ok(route) => route.reason,
        Err(reason) => *reason,
    }
}

impl Route {
    /// The replica that computes the prompt.
    pub(super) fn computing(&self) -> &Replica {
        self.prefill.as_ref().unwrap_or(&self.replica)
    }

    /// Lowers the predicted cached tokens to at most a share of the prompt.
    pub(super) fn limit_prediction(&mut self, share: f64) {
        self.cached_tokens = self.cached_tokens.min((share * f64::from(self.prompt_tokens)) as u32);
        self.best_cached_tokens = self.cached_tokens;
        self.best_candidate_tokens = self.cached_tokens;
    }

    /// The tenant whose engine was chosen.
    pub(crate) fn tenant(&self) -> &Tenant {
        &self.booked.tenant
    }

    /// Headers that tell gateways and engines about the choice.
    pub fn headers(&self) -> Vec<(&'static str, String)> {
        let mut headers = vec![(DESTINATION, self.replica.engine.address.to_string())];
        headers.extend(self.engine_headers());
        headers
    }

    /// Those of them that the engine reads.
    pub(crate) fn engine_headers(&self) -> Vec<(&'static str, String)> {
        let mut headers = Vec::new();
        if let Some(rank) = self.replica.rank.and_then(|rank| self.replica.engine.rank_in_request(rank)) {
            headers.push((RANK_HEADER, rank.to_string()));
            headers.extend(self.replica.engine.kind().second_rank_header().map(|name| (name, rank.to_string())));
        }
        if let Some(prefill) = &self.prefill {
            headers.push((PREFILL, prefill.engine.address.to_string()));
        }
        headers
    }
}
