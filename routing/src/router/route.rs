//! Result of a choice, for all frontends.

use crate::Reason;
use crate::engines::pool::Replica;
use crate::engines::tenant::Tenant;
use crate::identify::Placed;
use crate::identify::accuracy::ExpectedUsage;
use crate::journal::Evidence;
use crate::live::Assigned;
use crate::pick::Estimate;
use crate::request::prompt::Api;
use crate::router::plan::{Plan, PlannedPull};
use crate::router::selection::Selection;
use prefixd_kinds::instructions::{INSTRUCTION_HEADERS, PREFILL_HEADER, RANK_HEADER};
use std::sync::Arc;

/// Header with the address of the chosen engine.
pub(crate) const DESTINATION: &str = "x-gateway-destination-endpoint";

/// The headers that a client may not send, besides those that begin with `x-prefixd-`.
pub(crate) fn reserved_headers(trusts_clients: bool) -> impl Iterator<Item = &'static str> {
    let instructions = if trusts_clients { &[] } else { &INSTRUCTION_HEADERS[..] };
    std::iter::once(DESTINATION).chain(instructions.iter().copied())
}

/// Choice for a request.
pub struct Route {
    /// Replica that gets the request.
    pub replica: Arc<Replica>,
    pub(crate) plan: Plan,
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
    /// True if the engine is known to compute the tokens that the node has for the prompt.
    are_tokens_confirmed: bool,
    /// A ticket takes this, and compares it with the response.
    pub(super) expected_usage: Option<ExpectedUsage>,
    /// The engine's token ids of the whole prompt, if the caller wants them and they are known.
    pub token_ids: Option<Arc<[u32]>>,
    pub(crate) summary: RequestSummary,
    /// Priority for the engine's scheduler, unless the request is an ordinary one. The lowest value runs first.
    pub(crate) priority: Option<i32>,
    /// False if the engine was known to have a problem before it received the request.
    pub(crate) was_engine_healthy: bool,
    /// The best candidates with their costs.
    pub(crate) estimates: Vec<Estimate>,
    /// For the journal, if the request is recorded and has a prompt.
    pub(crate) evidence: Option<Box<Evidence>>,
    pub(crate) assigned: Assigned,
    /// The session affinity records for the computing replica. A ticket takes them, and withdraws them on a failure.
    pub(super) placements: Option<Placed>,
    /// The session affinity records for the decode replica, if the prefill is separate.
    pub(super) decoder_placements: Option<Placed>,
}

/// The fields of a [`Route`] that only a request with a parsed prompt has. The default is a request without one.
#[derive(Default)]
pub(super) struct PromptRecords {
    pub(super) token_ids: Option<Arc<[u32]>>,
    pub(super) evidence: Option<Box<Evidence>>,
    pub(super) placements: Option<Placed>,
    pub(super) decoder_placements: Option<Placed>,
    pub(super) expected_usage: Option<ExpectedUsage>,
    pub(super) are_tokens_confirmed: bool,
}

/// The request that a route belongs to. This data outlives the parsed prompt, whose memory other requests need.
#[derive(Default)]
pub(crate) struct RequestSummary {
    /// `None` for the default pool.
    pub(crate) pool: Option<String>,
    /// Model or adapter; empty if the request is not known to name one.
    pub(crate) model: Arc<str>,
    pub(crate) api: Api,
    /// Salt that the proxy sets in the body, see [`crate::request::prompt::Prompt::has_extra_key`].
    pub(crate) cache_salt: Option<String>,
    /// True if the body has the `kv_transfer_params` of a trusted client.
    pub(crate) has_transfer_params: bool,
    /// True if the body has a `request_id`, or wasn't parsed.
    pub(crate) may_have_request_id: bool,
    pub(crate) has_body: bool,
    /// True if the body has a prompt for a generation, whose length is known or estimated.
    pub(crate) has_prompt: bool,
    /// True if the body asks for a stream.
    pub(crate) is_stream: bool,
    /// True if the engine has to compute something for the request.
    pub(crate) is_inference: bool,
    pub(crate) refers_to_stored_response: bool,
    /// A hash that is the same when a client repeats the request.
    pub(crate) fingerprint: u64,
}

/// The headers that select a replica among the data-parallel ranks of its engine.
pub(crate) fn rank_headers(replica: &Replica) -> Vec<(&'static str, String)> {
    let mut headers = Vec::new();
    if let Some(rank) = replica.rank.and_then(|rank| replica.engine.rank_in_request(rank)) {
        headers.push((RANK_HEADER, rank.to_string()));
        headers.extend(replica.engine.kind().profile().second_rank_header.map(|name| (name, rank.to_string())));
    }
    headers
}

/// Reason of an answer, with or without an engine.
pub(crate) fn reason_of(route: &Result<Route, Reason>) -> Reason {
    match route {
        Ok(route) => route.reason,
        Err(reason) => *reason,
    }
}

impl Route {
    pub(super) fn new(
        selection: Selection,
        summary: RequestSummary,
        priority: Option<i32>,
        records: PromptRecords,
    ) -> Self {
        Self {
            was_engine_healthy: selection.replica.engine.condition().problem().is_none(),
            replica: selection.replica,
            plan: selection.plan,
            reason: selection.reason,
            prompt_tokens: selection.prompt_tokens,
            cached_tokens: selection.cached_tokens,
            best_cached_tokens: selection.best_cached_tokens,
            is_estimate: selection.is_estimate,
            has_exact_length: selection.has_exact_length,
            estimates: selection.estimates,
            assigned: selection.assigned,
            summary,
            priority,
            token_ids: records.token_ids,
            evidence: records.evidence,
            placements: records.placements,
            decoder_placements: records.decoder_placements,
            expected_usage: records.expected_usage,
            are_tokens_confirmed: records.are_tokens_confirmed,
        }
    }

    /// The route of a request of which only the replica is known.
    pub(super) fn of_earlier_choice(replica: Arc<Replica>, assigned: Assigned) -> Self {
        let selection = Selection {
            replica,
            plan: Plan::Direct,
            reason: Reason::Load,
            prompt_tokens: 0,
            cached_tokens: 0,
            best_cached_tokens: 0,
            is_estimate: true,
            has_exact_length: false,
            estimates: Vec::new(),
            assigned,
            best_candidate_tokens: 0,
            unreported_tokens: 0,
            claim: Default::default(),
        };
        Self::new(selection, RequestSummary::default(), None, PromptRecords::default())
    }

    /// True if a gateway may take both counts for the engine's.
    pub(crate) fn is_exact(&self) -> bool {
        let is_computed = !self.is_estimate && self.has_exact_length;
        is_computed && self.are_tokens_confirmed && !self.computing().ignores_resume_points
    }

    /// The prefill replica, if the pool has separate roles and a transfer pays off.
    pub fn prefill(&self) -> Option<&Arc<Replica>> {
        self.plan.prefill()
    }

    /// The pull of the plan, if any.
    pub(crate) fn pull(&self) -> Option<&PlannedPull> {
        if let Plan::Pull(pull) = &self.plan { Some(pull) } else { None }
    }

    /// The replica that computes the prompt.
    pub(crate) fn computing(&self) -> &Replica {
        self.prefill().unwrap_or(&self.replica)
    }

    /// The tenant whose engine was chosen.
    pub(crate) fn tenant(&self) -> &Tenant {
        &self.assigned.tenant
    }

    /// Headers that tell gateways and engines about the choice.
    pub fn headers(&self) -> Vec<(&'static str, String)> {
        let mut headers = Vec::from_iter(self.replica.endpoint().map(|endpoint| (DESTINATION, endpoint)));
        headers.extend(self.engine_headers(&self.replica));
        if let Some(endpoint) = self.prefill().and_then(|prefill| prefill.endpoint()) {
            headers.push((PREFILL_HEADER, endpoint));
        }
        headers
    }

    /// The headers that a replica of the route reads.
    pub(crate) fn engine_headers(&self, replica: &Replica) -> Vec<(&'static str, String)> {
        let mut headers = rank_headers(replica);
        if let Some(priority) = self.priority
            && let Some(name) = replica.engine.kind().profile().priority_header
        {
            headers.push((name, priority.to_string()));
        }
        headers
    }
}
