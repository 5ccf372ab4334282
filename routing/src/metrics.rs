//! Metrics of the router. docs/METRICS.md lists them.

use crate::Reason;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use std::fmt;
use std::sync::atomic::AtomicU64;

/// Counters with one label, whose values are known in advance.
type Counters = Family<[(&'static str, &'static str); 1], Counter>;

/// Metrics of a node's router.
#[derive(Debug)]
pub struct RouterMetrics {
    requests: Counters,
    prompt_tokens: Counters,
    pub(crate) tokenizations: Counter,
    pub(crate) failed_tokenizations: Counter,
    pub(crate) tokenization_seconds: Gauge<f64, AtomicU64>,
    responses: Counters,
}

/// Which tokens of a prompt are counted.
#[derive(Copy, Clone, Debug)]
pub enum TokenKind {
    /// All.
    Asked,
    /// Those that the chosen engine had cached.
    Cached,
    /// The most that any engine had cached.
    BestCached,
}

impl Default for RouterMetrics {
    /// Creates all series whose labels are known, so that their first increase shows in a rate.
    fn default() -> Self {
        let metrics = Self {
            requests: Family::default(),
            prompt_tokens: Family::default(),
            tokenizations: Counter::default(),
            failed_tokenizations: Counter::default(),
            tokenization_seconds: Gauge::default(),
            responses: Family::default(),
        };
        _ = Reason::ALL.map(|reason| metrics.requests(reason));
        _ = [TokenKind::Asked, TokenKind::Cached, TokenKind::BestCached].map(|kind| metrics.prompt_tokens(kind));
        metrics
    }
}

impl RouterMetrics {
    /// Counter of the requests with a reason.
    pub fn requests(&self, reason: Reason) -> Counter {
        self.requests.get_or_create_owned(&[("reason", reason.as_str())])
    }

    /// Counter of prompt tokens.
    pub fn prompt_tokens(&self, kind: TokenKind) -> Counter {
        let kind = match kind {
            TokenKind::Asked => "asked",
            TokenKind::Cached => "cached",
            TokenKind::BestCached => "best_cached",
        };
        self.prompt_tokens.get_or_create_owned(&[("kind", kind)])
    }

    /// Counter of the responses with an outcome.
    pub(crate) fn responses(&self, outcome: &'static str) -> Counter {
        self.responses.get_or_create_owned(&[("outcome", outcome)])
    }

    /// Encodes all metrics.
    ///
    /// # Errors
    /// The encoder fails.
    pub fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let families: [(&str, &str, &dyn EncodeMetric); 6] = [
            (
                "prefixd_route_requests",
                "Requests of gateways by the reason for the chosen engine, or for none",
                &self.requests,
            ),
            (
                "prefixd_route_prompt_tokens",
                "Prompt tokens of these requests: all, those that the chosen engine had cached, and the most that any engine had",
                &self.prompt_tokens,
            ),
            ("prefixd_route_tokenizations", "Prompts whose tokens a request waited for", &self.tokenizations),
            (
                "prefixd_route_tokenizations_failed",
                "Those of them that got no tokens in time",
                &self.failed_tokenizations,
            ),
            (
                "prefixd_route_tokenization_seconds_sum",
                "Time that requests waited for tokens since the start",
                &self.tokenization_seconds,
            ),
            ("prefixd_route_responses", "Responses that gateways have shown, by outcome", &self.responses),
        ];
        for (name, help, metric) in families {
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)?;
        }
        Ok(())
    }
}
