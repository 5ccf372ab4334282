//! Metrics of the router. `just generate-references` copies the help texts into docs/metrics.md.

use crate::Reason;
use crate::hit_counts::HitCounts;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use strum::{IntoStaticStr, VariantArray};
use tokio::sync::Notify;

/// Counters with one label, whose values are known in advance.
type Counters = Family<[(&'static str, &'static str); 1], Counter>;

/// Metrics of a node's router.
#[derive(Debug, Default)]
pub struct RouterMetrics {
    requests: Counters,
    prompt_tokens: Counters,
    engine_tokens: Counters,
    tokenizations: Counter,
    failed_tokenizations: Counter,
    tokenization_seconds: Gauge<f64, AtomicU64>,
    responses: Counters,
    usage_tokens: Counters,
    choices: Counters,
    pub(crate) proxy_in_flight: Gauge,
    pub(crate) waiting: Gauge,
    pub(crate) waits: Counter,
    pub(crate) wait_seconds: Counter<f64, AtomicU64>,
    proxy_errors: Counters,
    proxy_retries: Counters,
    separate_prefills: Counters,
    pulls: Counters,
    pub(crate) pulled_tokens: Counter,
    pub(crate) memory: MemoryMetrics,
    /// Wakes the task of an upgrade or a stop when a probe of an engine or the last request of the proxy has ended.
    pub work_ended: Notify,
}

/// Metrics of the memory budget for requests. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryMetrics {
    pub(crate) used_bytes: Gauge,
    pub(crate) limit_bytes: Gauge,
    pub(crate) waits: Counter,
}

/// A guard that counts one request in a gauge.
pub(crate) struct InFlight(Gauge);

impl InFlight {
    pub(crate) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The node that chose the engine for a request.
#[derive(Copy, Clone, Debug, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Chooser {
    /// This node, as the owner.
    #[strum(serialize = "this_node")]
    Own,
    /// Another one, as the owner.
    Peer,
    /// This node, because the owner didn't answer in time.
    Fallback,
}

/// Which tokens of a prompt are counted.
#[derive(Copy, Clone, Debug, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum TokenKind {
    /// All.
    Asked,
    /// Tokens that the chosen engine was expected to have cached.
    Cached,
    /// Those whose engine was chosen without exact tokens, or without reports of its cache.
    Estimated,
    /// All that the engines have looked for in their caches, also for other nodes.
    Queried,
    /// Tokens that the engines found in their caches.
    Found,
    /// The most that any engine had cached.
    BestCached,
}

impl RouterMetrics {
    /// Creates all series whose labels are known, so that their first increase shows in a rate.
    pub(crate) fn with_known_series() -> Self {
        let metrics = Self::default();
        for reason in Reason::ALL {
            metrics.requests(reason);
        }
        for chooser in Chooser::VARIANTS {
            metrics.choices(*chooser);
        }
        for kind in TokenKind::VARIANTS {
            metrics.prompt_tokens(*kind);
        }
        metrics
    }

    /// True while the proxy serves a request.
    pub fn has_proxy_requests(&self) -> bool {
        self.proxy_in_flight.get() > 0
    }

    /// Counter of the requests with a reason.
    pub fn requests(&self, reason: Reason) -> Counter {
        self.requests.get_or_create_owned(&[("reason", reason.as_str())])
    }

    /// Counter of prompt tokens.
    pub fn prompt_tokens(&self, kind: TokenKind) -> Counter {
        let is_of_engines = matches!(kind, TokenKind::Queried | TokenKind::Found);
        let family = if is_of_engines { &self.engine_tokens } else { &self.prompt_tokens };
        family.get_or_create_owned(&[("kind", kind.into())])
    }

    /// Counts a tokenization that a request has waited for.
    pub(crate) fn add_tokenization(&self, waited: Duration, has_failed: bool) {
        self.tokenizations.inc();
        self.tokenization_seconds.inc_by(waited.as_secs_f64());
        self.failed_tokenizations.inc_by(has_failed.into());
    }

    /// Adds predicted or reported cache hits.
    pub(crate) fn add(&self, tokens: HitCounts) {
        for (kind, count) in [
            (TokenKind::Asked, tokens.asked),
            (TokenKind::Cached, tokens.predicted),
            (TokenKind::Estimated, tokens.estimated),
            (TokenKind::Queried, tokens.queried),
            (TokenKind::Found, tokens.found),
        ] {
            if count > 0.0 {
                self.prompt_tokens(kind).inc_by(count as u64);
            }
        }
    }

    /// Counter of the tokens of a kind that responses state.
    pub(crate) fn usage_tokens(&self, kind: &'static str) -> Counter {
        self.usage_tokens.get_or_create_owned(&[("kind", kind)])
    }

    /// Counter of the responses with an outcome.
    pub(crate) fn responses(&self, outcome: &'static str) -> Counter {
        self.responses.get_or_create_owned(&[("outcome", outcome)])
    }

    /// Counter of the requests that the proxy has failed with an error code.
    pub(crate) fn proxy_errors(&self, code: &'static str) -> Counter {
        self.proxy_errors.get_or_create_owned(&[("code", code)])
    }

    /// Counter of the proxy's failed attempts, by what followed.
    pub(crate) fn proxy_retries(&self, result: &'static str) -> Counter {
        self.proxy_retries.get_or_create_owned(&[("result", result)])
    }

    /// Counter of the separate prefills with an outcome.
    pub(crate) fn separate_prefills(&self, outcome: &'static str) -> Counter {
        self.separate_prefills.get_or_create_owned(&[("outcome", outcome)])
    }

    /// Counter of the pulls with an outcome.
    pub(crate) fn pulls(&self, outcome: &'static str) -> Counter {
        self.pulls.get_or_create_owned(&[("outcome", outcome)])
    }

    /// Counter of the choices of a node.
    pub(crate) fn choices(&self, chooser: Chooser) -> Counter {
        self.choices.get_or_create_owned(&[("by", chooser.into())])
    }

    /// Encodes all metrics.
    ///
    /// # Errors
    /// The encoder fails.
    pub fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let families: [(&str, &str, &dyn EncodeMetric); _] = [
            ("prefixd_route_requests", "Requests by the reason for the routing decision", &self.requests),
            (
                "prefixd_route_prompt_tokens",
                "Prompt tokens of routed requests: asked (all), cached (predicted hits on the chosen engine), \
                 best_cached (on the engine with the longest match) or estimated (routed without exact token ids or \
                 cache reports)",
                &self.prompt_tokens,
            ),
            (
                "prefixd_engine_prompt_tokens",
                "Prompt tokens as counted by the engines, including other nodes' requests: queried (all) or found \
                 (cache hits)",
                &self.engine_tokens,
            ),
            ("prefixd_route_tokenizations", "Requests that waited for tokenization", &self.tokenizations),
            (
                "prefixd_route_tokenizations_failed",
                "Requests whose tokenization failed or timed out",
                &self.failed_tokenizations,
            ),
            (
                "prefixd_route_tokenization_seconds_sum",
                "Total time that requests have waited for tokenization since the node started",
                &self.tokenization_seconds,
            ),
            (
                "prefixd_route_responses",
                "Observed responses: ok, rejected (4xx), or failed (5xx, or another engine had to respond)",
                &self.responses,
            ),
            (
                "prefixd_route_usage_tokens",
                "Tokens in the usage of observed responses: prompt, cached or output",
                &self.usage_tokens,
            ),
            (
                "prefixd_route_choices",
                "Requests of this node by the node that chose the engine: this_node, peer, or fallback (this node, \
                 after the owner timed out)",
                &self.choices,
            ),
            ("prefixd_route_memory_bytes", "Memory that requests have reserved", &self.memory.used_bytes),
            ("prefixd_route_memory_limit_bytes", "Memory budget for requests", &self.memory.limit_bytes),
            ("prefixd_route_memory_waits", "Waits for memory to read or parse a body", &self.memory.waits),
            (
                "prefixd_proxy_requests_in_flight",
                "Requests on the proxy port whose response hasn't ended",
                &self.proxy_in_flight,
            ),
            (
                "prefixd_proxy_errors",
                "Errors generated by the proxy, by error code. Truncated responses have the code incomplete_response",
                &self.proxy_errors,
            ),
            ("prefixd_admission_waiting_requests", "Requests in the admission queue of this node", &self.waiting),
            ("prefixd_admission_waits", "Requests that have entered the admission queue of this node", &self.waits),
            (
                "prefixd_admission_wait_seconds",
                "Total waiting time of the requests that were eventually admitted",
                &self.wait_seconds,
            ),
            (
                "prefixd_proxy_retries",
                "Failed attempts of the proxy, by result: retried, or the reason for not retrying",
                &self.proxy_retries,
            ),
            (
                "prefixd_proxy_separate_prefills",
                "Attempts with a prefill engine: ok, prefill_failed, decode_failed, refused or body_not_kept",
                &self.separate_prefills,
            ),
            (
                "prefixd_proxy_pulls",
                "Attempts with a pull from a peer: ok, missed (nothing was pulled), timed_out, failed or body_not_kept",
                &self.pulls,
            ),
            (
                "prefixd_proxy_pulled_tokens",
                "Prompt tokens pulled from peers, estimated from the engines' metrics",
                &self.pulled_tokens,
            ),
        ];
        for (name, help, metric) in families {
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)?;
        }
        Ok(())
    }
}

/// Encodes a family of counters. The encoder appends `_total` to the name.
pub(crate) fn counters<'a, const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = ([(&'static str, &'a str); N], u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (labels, count) in samples {
        ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}

/// Encodes a family of gauges.
pub(crate) fn gauges<'a, const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = ([(&'static str, &'a str); N], f64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in samples {
        ConstGauge::new(value).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}
