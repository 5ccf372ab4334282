//! The requests of all nodes within a window of time, for the page, `prefixd top` and the doctor.

use crate::WaitCause;
use crate::journal::record::{Cause, Pattern, RequestRecord, format_us};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::Arc;

/// Requests for inference that have ended within a window.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Length of the window in seconds. It is shorter than asked for if the node hasn't run that long.
    pub seconds: u64,
    /// Sums of all requests.
    pub totals: Totals,
    /// Median of [`RequestRecord::wait_us`] over the answered requests.
    pub wait_p50_us: Option<u64>,
    /// Its 95th percentile.
    pub wait_p95_us: Option<u64>,
    /// At most 120 intervals of equal length, the oldest first. The last one isn't over.
    pub points: Vec<Point>,
    /// Prompt tokens that the engines have looked for in their caches according to their metrics.
    pub engines_queried: u64,
    /// Tokens that the engines found in their caches.
    pub engines_found: u64,
    /// Sums by engine id. Each failed attempt counts as a request and an error of its engine.
    pub engines: Vec<Row>,
    /// Sums by the name of the key, most prompt tokens first. The name is empty for requests without a tenant token.
    pub keys: Vec<Row>,
    /// The causes that have computed tokens, the largest first.
    pub causes: Vec<CauseRow>,
    /// The causes for which requests wait or have waited. The causes with the most waiting requests come first.
    pub waits: Vec<WaitRow>,
    /// The largest avoidable cause.
    pub advice: Option<Advice>,
    /// The requests with the longest [`RequestRecord::wait_us`], the slowest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slowest: Vec<Arc<RequestRecord>>,
    /// The latest failed requests, the newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<Arc<RequestRecord>>,
}

/// Sums over requests. Only answered prompts have tokens.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Requests.
    pub requests: u64,
    /// Number of failed requests.
    pub errors: u64,
    /// Tokens of their prompts.
    pub prompt_tokens: u64,
    /// Prompt tokens that were cached according to the response, or else to the prediction.
    pub cached_tokens: u64,
    /// Cached tokens that neither the response nor KV events confirm.
    pub unconfirmed_tokens: u64,
    /// Estimate of the prompt tokens that would have been cached with round-robin.
    pub round_robin_tokens: u64,
    /// Estimate of the further prompt tokens that would have been cached with twice the cache.
    pub saved_by_twice_the_cache: u64,
    /// Generated tokens.
    pub output_tokens: u64,
    /// The part of `prompt_tokens` that is estimated.
    pub estimated_prompt_tokens: u64,
    /// The part of `output_tokens` that is estimated.
    pub estimated_output_tokens: u64,
    /// Number of the requests that waited in prefixd or at an engine.
    pub waited_requests: u64,
}

/// One interval of a chart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Point {
    /// Its start in seconds since the Unix epoch.
    pub time_s: u64,
    /// Sums of its requests.
    pub totals: Totals,
    /// See [`Summary::wait_p50_us`].
    pub wait_p50_us: Option<u64>,
    /// See [`Summary::wait_p95_us`].
    pub wait_p95_us: Option<u64>,
    /// Failed requests by status. A response that broke off has a status below 400.
    pub errors: BTreeMap<u16, u64>,
}

/// The sums of one engine or key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The tenant of an engine.
    #[serde(default)]
    pub tenant: Option<Arc<str>>,
    /// Name of the engine or the key.
    pub name: Arc<str>,
    /// Sums of its requests.
    pub totals: Totals,
}

/// The computed tokens with one cause.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CauseRow {
    /// The cause.
    pub cause: Cause,
    /// Number of the tokens.
    pub tokens: u64,
    /// The clients with most of them, the largest first; none for new tokens.
    pub sources: Vec<Source>,
}

/// The waits with one cause.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WaitRow {
    /// The cause.
    pub cause: WaitCause,
    /// Number of the requests that are waiting.
    pub waiting_requests: u64,
    /// Number of the waiting requests whose wait is already long.
    pub long_waits: u64,
    /// The longest time that a waiting request has waited so far, in microseconds.
    pub longest_us: u64,
    /// Number of the requests that have waited, and have ended within the window.
    pub ended_requests: u64,
    /// The sum of their waits, in microseconds.
    pub ended_us: u64,
}

impl WaitRow {
    /// The cause and the numbers, without a capital letter or a full stop.
    pub fn description(&self) -> String {
        let mut parts = Vec::new();
        if self.waiting_requests > 0 {
            parts.push(format!("{} now, for up to {} in total", self.waiting_requests, format_us(self.longest_us)));
        }
        if let Some(mean_us) = self.ended_us.checked_div(self.ended_requests) {
            parts.push(format!("{} earlier, for {} on average", self.ended_requests, format_us(mean_us)));
        }
        format!("{}: {}", self.cause.description(), parts.join(", and "))
    }
}

/// The tokens of a cause that come from one client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source {
    /// Name of its key.
    pub key: Option<Arc<str>>,
    /// Its user agent.
    pub user_agent: Option<Arc<str>>,
    /// See [`crate::journal::Computed::pattern`].
    pub pattern: Option<Pattern>,
    /// Number of the tokens.
    pub tokens: u64,
    /// The detail of its latest request.
    pub detail: String,
}

/// A cause of computed tokens that an operator or a client can avoid.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Advice {
    /// How many tokens have the cause, and whose they are, without a full stop.
    pub finding: String,
    /// The suggested fix, without a capital letter or a full stop.
    pub remedy: String,
    /// True if it is worth a warning.
    pub is_notable: bool,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, more: Self) {
        self.requests += more.requests;
        self.errors += more.errors;
        self.prompt_tokens += more.prompt_tokens;
        self.cached_tokens += more.cached_tokens;
        self.unconfirmed_tokens += more.unconfirmed_tokens;
        self.round_robin_tokens += more.round_robin_tokens;
        self.saved_by_twice_the_cache += more.saved_by_twice_the_cache;
        self.output_tokens += more.output_tokens;
        self.estimated_prompt_tokens += more.estimated_prompt_tokens;
        self.estimated_output_tokens += more.estimated_output_tokens;
        self.waited_requests += more.waited_requests;
    }
}
