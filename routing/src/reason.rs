//! Reasons for routing decisions, including the reasons why no engine was chosen.

use std::time::Duration;
use strum::{IntoStaticStr, VariantArray};
use tokio::time::Instant;

/// Length of one period of [`RecentReasons`].
const PERIOD: Duration = Duration::from_secs(60);

/// Reason for the answer to a request. docs/route-requests.md explains each one to operators.
#[derive(Copy, Clone, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// The engine has a prefix of the prompt.
    CachedPrefix,
    /// Session affinity: the engine received the same prefix before, but exact tokens or cache reports are lacking to
    /// confirm the hit.
    Conversation,
    /// No engine has cached the prompt, so the engine was chosen by load.
    Load,
    /// Only this engine has the stored response that the request refers to.
    StoredResponse,
    /// The request has no body, or asks for embeddings, scores or the like.
    NoPrompt,
    /// The prompt's tokens aren't known, so the load decided.
    UnknownTokens,
    /// The body is no request of a known API, or is too large.
    UnknownBody,
    /// The node lacked the memory to read or parse the body, so the load decided.
    LowMemory,
    /// No candidate reports its cache, so the load decided.
    NoCacheReports,
    /// The node knows no engine of the tenant.
    NoEngine,
    /// No engine of the pool is known to serve the model.
    UnknownModel,
    /// The gateway names a pool that doesn't exist.
    UnknownPool,
    /// The gateway allows no member of the pool, or excludes all.
    NoneAllowed,
    /// No engine of the model passes its health check.
    NoHealthyEngine,
    /// The node has no contact with a leader, and so doesn't know the caches. The load decided.
    StaleIndex,
    /// The node has just started, and may not know the registered engines yet.
    Starting,
    /// All engines have as many waiting requests as the operator allows.
    Busy,
    /// The gateway says that the pool has no endpoint.
    EmptyPool,
    /// The request has waited for room too long.
    Overloaded,
    /// The request must wait, and the node has no memory to hold it.
    OutOfMemory,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().expect("the lengths are equal");

    /// Name in answers and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// HTTP status with which the request is refused. With `None`, a request without an engine is left to the gateway.
    pub fn refusal_status(self) -> Option<u16> {
        match self {
            Self::Busy | Self::Overloaded | Self::OutOfMemory => Some(429),
            Self::EmptyPool => Some(503),
            _ => None,
        }
    }

    /// Value of the header `Retry-After` of a refusal, in seconds.
    pub(crate) fn retry_after(self) -> &'static str {
        if matches!(self, Self::Overloaded | Self::OutOfMemory) { "10" } else { "1" }
    }

    /// The problem that degraded routing, and the suggested fix; `None` if there was no problem.
    pub fn problem(self) -> Option<(&'static str, &'static str)> {
        Some(match self {
            Self::CachedPrefix | Self::Conversation | Self::Load | Self::StoredResponse | Self::NoPrompt => {
                return None;
            }
            Self::UnknownTokens => (
                "The prompt was not tokenized, or not in time",
                "enable tokenization by the engines, with --engine-key-file if they require a key, or set \
                 --tokenizer-models-dir",
            ),
            Self::UnknownBody => (
                "The request body could not be parsed",
                "configure the gateway to send the whole JSON body, of at most 10 MiB, in the chat, completions, \
                 Responses or Messages API",
            ),
            Self::LowMemory => ("The node lacked the memory to read the request", "give the nodes more memory"),
            Self::OutOfMemory => ("The node lacked the memory to queue the request", "add memory, nodes or engines"),
            Self::NoCacheReports => (
                "No engine of the model reports its cache",
                "enable the engines' KV cache events (see docs/connect-engines.md), and list them in --engines or run their \
                 sidecars",
            ),
            Self::NoEngine => {
                ("No engine is known", "start sidecars for the gateway's tenant, or list the engines in --engines")
            }
            Self::UnknownModel => (
                "No engine is known to serve the model",
                "compare the model in the requests with the engines' /v1/models",
            ),
            Self::UnknownPool => ("The gateway names an unknown pool", "add it to --engines"),
            Self::NoneAllowed => (
                "The gateway allows no member of the pool",
                "compare the gateway's endpoints with --engines and the sidecars' --address",
            ),
            Self::NoHealthyEngine => {
                ("No engine of the model is healthy", "check the engines, and that the nodes can reach them")
            }
            Self::StaleIndex => {
                ("The node had no contact with a leader", "restore the quorum, or this node's connection to it")
            }
            Self::Starting => ("The node was starting", "configure the gateway to run health checks on the nodes"),
            Self::Busy => {
                ("All engines have too many waiting requests", "add engines, or raise --max-waiting-requests")
            }
            Self::Overloaded => ("The request timed out in the queue", "add engines, or raise --admission-timeout"),
            Self::EmptyPool => ("The gateway has no ready engine", "check the engines"),
        })
    }
}

/// Requests by reason in the last one to two minutes.
#[derive(Debug)]
pub(crate) struct RecentReasons {
    current: [u64; Reason::ALL.len()],
    previous: [u64; Reason::ALL.len()],
    since: Instant,
}

impl Default for RecentReasons {
    fn default() -> Self {
        Self { current: Default::default(), previous: Default::default(), since: Instant::now() }
    }
}

impl RecentReasons {
    pub(crate) fn add(&mut self, reason: Reason) {
        self.advance();
        self.current[reason as usize] += 1;
    }

    /// Counts in the order of [`Reason::ALL`].
    pub(crate) fn counts(&mut self) -> [u64; Reason::ALL.len()] {
        self.advance();
        std::array::from_fn(|at| self.current[at] + self.previous[at])
    }

    fn advance(&mut self) {
        let elapsed = self.since.elapsed();
        if elapsed >= PERIOD {
            let previous = if elapsed < 2 * PERIOD { self.current } else { Default::default() };
            *self = Self { previous, ..Self::default() };
        }
    }
}
