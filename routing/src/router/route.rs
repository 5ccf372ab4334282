//! Result of a choice, for all fronts.

use crate::Reason;
use crate::engines::pool::Replica;
use crate::live::Booked;
use std::sync::Arc;

/// Header with the address of the chosen engine.
pub(crate) const DESTINATION: &str = "x-gateway-destination-endpoint";
const RANK: &str = "x-data-parallel-rank";
const PREFILL: &str = "x-prefiller-host-port";
/// Headers that only the picker may set. Engines and gateways act on them.
pub(crate) const PICKER_HEADERS: [&str; 3] = [DESTINATION, RANK, PREFILL];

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
    pub(super) booked: Booked,
}

/// Reason of an answer, with or without an engine.
pub(crate) fn reason_of(route: &Result<Route, Reason>) -> Reason {
    route.as_ref().map_or_else(|reason| *reason, |route| route.reason)
}

impl Route {
    /// The replica that computes the prompt.
    pub(super) fn computing(&self) -> &Replica {
        self.prefill.as_ref().unwrap_or(&self.replica)
    }

    /// Headers that tell gateways and engines about the choice.
    pub fn headers(&self) -> Vec<(&'static str, String)> {
        let mut headers = vec![(DESTINATION, self.replica.engine.address.to_string())];
        headers.extend(self.replica.rank.map(|rank| (RANK, rank.to_string())));
        headers.extend(self.prefill.as_ref().map(|replica| (PREFILL, replica.engine.address.to_string())));
        headers
    }
}
