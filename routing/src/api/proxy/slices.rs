//! Sends a long prompt as growing prefixes, so that the engine can compute other prompts in between.
//!
//! A *slice* is a one-token completion. Each slice reuses the previous slice from the engine's prefix cache, and the
//! client's request reuses the last slice. Dropping a slice closes its connection, which cancels the computation.

use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::prepare::{completion_step, set_priority};
use crate::api::proxy::step::StepError;
use crate::pick::order::SLICE_TOKENS;
use crate::request::prompt::Api;
use crate::response::usage;
use crate::router::route::{Plan, Route};
use serde::Serialize;
use std::time::Duration;

/// A slice adds at least the preceding tokens divided by this value, since the engine parses the whole prefix again.
const MIN_GROWTH_DIVISOR: u32 = 24;
/// Maximum wait for a slice. The rest of the prompt is then sent with the request.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The slices of one prompt.
#[derive(Copy, Clone)]
pub(super) struct Slicer<'a> {
    exchange: &'a Exchange,
    route: &'a Route,
    ids: &'a [u32],
    cache_salt: &'a str,
    block_tokens: u32,
}

#[derive(Serialize)]
struct Completion<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    model: &'a str,
    prompt: &'a [u32],
    max_tokens: u32,
    temperature: u32,
    #[serde(skip_serializing_if = "str::is_empty")]
    cache_salt: &'a str,
}

impl<'a> Slicer<'a> {
    /// `None` if the prompt of the route isn't to be sliced.
    pub(super) async fn new(exchange: &'a Exchange, route: &'a Route) -> Option<Self> {
        let Plan::Sliced(slicing) = &route.plan else { return None };
        let Some(tokens) = &route.summary.slice_tokens else {
            exchange.worker.proxy.router.metrics().unsliced_prompts("unknown_tokens").inc();
            return None;
        };
        let ids = &*tokens.ids;
        if route.replica.engine.context_tokens().is_some_and(|context| ids.len() as u64 >= context) {
            return None;
        }
        let slicer = Self { exchange, route, ids, cache_salt: &slicing.cache_salt, block_tokens: slicing.block_tokens };
        if !slicer.can_correct_usage().await {
            exchange.worker.proxy.router.metrics().unsliced_prompts("no_usage").inc();
            return None;
        }
        Some(slicer)
    }

    /// Tokens of the whole prompt.
    pub(super) fn prompt_tokens(self) -> u32 {
        self.ids.len() as u32
    }

    /// End of the slice that begins at `start`; `None` if the request itself should compute the rest.
    pub(super) fn next_end(self, start: u32) -> Option<u32> {
        let length = SLICE_TOKENS.max(start / MIN_GROWTH_DIVISOR);
        let end = start.checked_add(length)?.checked_next_multiple_of(self.block_tokens)?;
        (end.checked_add(length / 2)? <= self.prompt_tokens()).then_some(end)
    }

    /// Sends a slice that computes the blocks up to `end`. Returns the cached tokens, if the response reports them.
    pub(super) async fn send(self, end: u32, priority: u64) -> Result<Option<u32>, StepError> {
        let Self { exchange, route, cache_salt, .. } = self;
        // A hybrid model keeps its state at the end of a block only if another token follows.
        let prompt = &self.ids[..=end as usize];
        let completion = Completion { model: &route.summary.model, prompt, max_tokens: 1, temperature: 0, cache_salt };
        let body = serde_json::to_vec(&completion).unwrap_or_default();
        let mut step = completion_step(&exchange.call, route, &format!("slice-{end}"), body);
        set_priority(&mut step.request, &exchange.call, route, priority);
        let response = tokio::time::timeout(TIMEOUT, exchange.worker.fetch(step, MAX_RESPONSE_BYTES)).await;
        let response = response.unwrap_or(Err(StepError::TimedOut))?;
        let cached_tokens = usage::last_in(&response, Api::Completions).cached_tokens;
        route.replica.engine.features().slices_have_usage = Some(cached_tokens.is_some());
        Ok(cached_tokens)
    }

    /// False if the client would see cached tokens, and the slices wouldn't. vLLM has them in the Responses API even
    /// without `--enable-prompt-tokens-details`. A slice of one token finds that out.
    async fn can_correct_usage(self) -> bool {
        if self.route.summary.api != Api::Responses {
            return true;
        }
        let known = self.route.replica.engine.features().slices_have_usage;
        match known {
            Some(has_usage) => has_usage,
            None => matches!(self.send(0, 0).await, Ok(Some(_))),
        }
    }
}
