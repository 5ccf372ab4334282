//! Result of a choice, for all fronts.

use crate::Reason;
use crate::engines::registry::Replica;
use std::sync::Arc;

/// Choice for a request.
#[derive(Clone, Debug)]
pub struct Route {
    /// Engine that gets the request.
    pub replica: Replica,
    /// Engine that computes the prompt for it, if prefill and decode are separate and it is worth it.
    pub prefill: Option<Replica>,
    /// Model in the index; empty if it is unknown.
    pub model: Arc<str>,
    /// Reason for the choice.
    pub reason: Reason,
    /// Tokens of the prompt, estimated if they aren't all known.
    pub prompt_tokens: u32,
    /// Tokens of the prompt that the engine has, according to the index.
    pub cached_tokens: u32,
    /// The most tokens of the prompt that any engine has.
    pub best_cached_tokens: u32,
    /// Token ids of the whole prompt, if they are known.
    pub token_ids: Option<Arc<[u32]>>,
    /// Id of the request at the pool's picker.
    pub(crate) request_id: u64,
}

impl Route {
    /// Headers that tell gateways and engines about the choice.
    pub fn headers(&self) -> Vec<(&'static str, String)> {
        let mut headers = vec![("x-gateway-destination-endpoint", self.replica.address.to_string())];
        headers.extend(self.replica.rank.map(|rank| ("x-data-parallel-rank", rank.to_string())));
        headers.extend(self.prefill.as_ref().map(|engine| ("x-prefiller-host-port", engine.address.to_string())));
        headers
    }
}
