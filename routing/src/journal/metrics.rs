//! Metrics of the requests that this node has recorded. Where OpenTelemetry's semantic conventions for generative AI have a
//! name, it is used in its Prometheus form.

use crate::journal::record::{Cause, RequestRecord};
use crate::journal::summary::Totals;
use crate::metrics::counters;
use crate::{Reason, WaitCause, Waits};
use hashbrown::HashMap;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use strum::VariantArray;

/// Maximum number of label sets of a histogram. Further label sets are aggregated under the label value [`OTHER`].
const MAX_SERIES: usize = 256;
/// The same for the counters of engines and of the token file's keys. Clients can't choose these labels, so the limit is
/// only a safeguard. The clients that gateways name have the lower limit.
const MAX_COUNTERS: usize = 1 << 16;
const OTHER: &str = "other";
/// Seconds without a request after which a label set is dropped.
const IDLE_SECONDS: u64 = 3_600;
/// Buckets in seconds: OpenTelemetry's recommended buckets, extended for long prompts.
const FIRST_TOKEN_BUCKETS: [f64; 20] = [
    0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0, 160.0,
];
const PER_TOKEN_BUCKETS: [f64; 13] = [0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 2.5];

/// Values by their labels, each with the time of its last change.
struct Series<L, V, const LIMIT: usize = MAX_SERIES>(HashMap<L, (V, u64)>);

impl<L, V, const LIMIT: usize> Default for Series<L, V, LIMIT> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<L: Eq + Hash, V: Default, const LIMIT: usize> Series<L, V, LIMIT> {
    fn get(&mut self, now_s: u64, labels: L, overflow: impl FnOnce() -> L) -> &mut V {
        let fits = self.0.len() < LIMIT || self.0.contains_key(&labels);
        let (value, used_s) = self.0.entry(if fits { labels } else { overflow() }).or_default();
        *used_s = now_s;
        value
    }

    fn expire(&mut self, now_s: u64) {
        self.0.retain(|_, (_, used_s)| now_s < *used_s + IDLE_SECONDS);
    }
}

#[derive(PartialEq, Eq, Hash)]
struct Labels {
    operation: &'static str,
    /// Empty unless an engine has accepted the name, since a client can send any.
    model: Arc<str>,
    engine: Arc<str>,
    error: String,
}

struct Times {
    first_token: Histogram,
    per_token: Histogram,
    duration: Histogram,
    queue: Histogram,
    choice: Histogram,
}

impl Default for Times {
    fn default() -> Self {
        Self {
            first_token: Histogram::new(FIRST_TOKEN_BUCKETS),
            per_token: Histogram::new(PER_TOKEN_BUCKETS),
            duration: Histogram::new(exponential_buckets(0.01, 2.0, 17)),
            queue: Histogram::new(exponential_buckets(0.125, 4.0, 7)),
            choice: Histogram::new(exponential_buckets(0.000_25, 4.0, 7)),
        }
    }
}

/// Metrics of the requests for inference.
#[derive(Default)]
pub(super) struct RequestMetrics {
    /// The requests that succeeded or got a first token, without the label `error`.
    answered: Series<Labels, Times>,
    /// The requests with an error, which are kept apart so that they can't take all label sets.
    failed: Series<Labels, Times>,
    engines: Series<Arc<str>, Totals, MAX_COUNTERS>,
    keys: Series<Arc<str>, Totals, MAX_COUNTERS>,
    causes: [u64; Cause::ALL.len()],
    waits: Waits,
    totals: Totals,
}

impl RequestMetrics {
    /// Counts a request.
    pub(super) fn add(&mut self, now_s: u64, record: &RequestRecord, totals: Totals) {
        let seconds = |us: u64| us as f64 / 1e6;
        let is_answered = record.is_answered();
        // Some engines answer for any name.
        let is_model_listed = record.reason.as_deref() != Some(Reason::UnknownModel.as_str());
        let labels = |error: &str| Labels {
            operation: record.operation(),
            model: record.model.clone().filter(|_| is_answered && is_model_listed).unwrap_or_default(),
            engine: record.engine.clone().unwrap_or_default(),
            error: error.to_owned(),
        };
        let overflow = |error: &str| Labels {
            operation: OTHER,
            model: OTHER.into(),
            engine: OTHER.into(),
            error: error.to_owned(),
        };
        let observe_phases = |times: &Times| {
            times.duration.observe(seconds(record.duration_us));
            times.queue.observe(seconds(record.queue_us));
            times.choice.observe(seconds(record.choice_us));
        };
        if let Some(error) = &record.error {
            observe_phases(self.failed.get(now_s, labels(error), || overflow(OTHER)));
        }
        if is_answered || record.error.is_none() {
            let times = self.answered.get(now_s, labels(""), || overflow(""));
            if record.error.is_none() {
                observe_phases(times);
            }
            if let Some(first_token_us) = record.first_token_us {
                times.first_token.observe(seconds(first_token_us));
                let later_tokens = record.output_tokens.unwrap_or(0).saturating_sub(1);
                if later_tokens > 0 && !record.has_failed() {
                    times.per_token.observe(seconds(record.output_us) / f64::from(later_tokens));
                }
            }
        }
        for failure in &record.failures {
            let engine = self.engines.get(now_s, Arc::clone(&failure.engine), || OTHER.into());
            engine.requests += 1;
            engine.errors += 1;
        }
        for engine in record.engine_without_failure().into_iter().chain(&record.prefill_engine) {
            self.engines.get(now_s, Arc::clone(engine), || OTHER.into()).requests += 1;
        }
        let mut key = record.key.clone().unwrap_or_default();
        if record.is_reported && self.keys.0.len() >= MAX_SERIES && !self.keys.0.contains_key(&key) {
            key = OTHER.into();
        }
        *self.keys.get(now_s, key, || OTHER.into()) += totals;
        for computed in &record.computed {
            self.causes[computed.cause as usize] += u64::from(computed.tokens);
        }
        self.waits.add_all(&record.waits);
        self.totals += totals;
    }

    /// Drops the label sets of engines, models and keys that are no longer used.
    pub(super) fn expire(&mut self, now_s: u64) {
        self.answered.expire(now_s);
        self.failed.expire(now_s);
        self.engines.expire(now_s);
        self.keys.expire(now_s);
    }

    fn encode_waits(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Time that requests waited in prefixd or at an engine, by cause";
        let mut family = encoder.encode_descriptor("prefixd_request_wait_seconds", help, None, MetricType::Counter)?;
        for cause in WaitCause::VARIANTS {
            let seconds = self.waits.of(*cause) as f64 / 1e6;
            ConstCounter::new(seconds).encode(family.encode_family(&[("cause", cause.as_str())])?)?;
        }
        Ok(())
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_waits(encoder)?;
        let mut histograms = |name, help, tables: &[&Series<Labels, Times>], histogram: fn(&Times) -> &Histogram| {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
            for (labels, (times, _)) in tables.iter().flat_map(|table| &table.0) {
                let mut pairs = vec![
                    ("gen_ai_operation_name", labels.operation),
                    ("gen_ai_request_model", &labels.model),
                    ("engine", &labels.engine),
                ];
                if !labels.error.is_empty() {
                    pairs.push(("error_type", &labels.error));
                }
                histogram(times).encode(family.encode_family(&pairs)?)?;
            }
            Ok(())
        };
        let answered = [&self.answered];
        let all = [&self.answered, &self.failed];
        histograms(
            "gen_ai_server_time_to_first_token_seconds",
            "Time from the arrival of a request to its first token. Recorded only for streams",
            &answered,
            |times| &times.first_token,
        )?;
        histograms(
            "gen_ai_server_time_per_output_token_seconds",
            "Mean time between the tokens of a stream, or between its chunks if it has no usage",
            &answered,
            |times| &times.per_token,
        )?;
        histograms(
            "gen_ai_server_request_duration_seconds",
            "Time from the arrival of a request to the end of its response",
            &all,
            |times| &times.duration,
        )?;
        histograms("prefixd_request_queue_seconds", "Time that a request waited for admission", &all, |times| {
            &times.queue
        })?;
        histograms(
            "prefixd_request_choice_seconds",
            "Time to parse and tokenize a request, and to choose its engine",
            &all,
            |times| &times.choice,
        )?;

        let engines = |count: fn(&Totals) -> u64| {
            self.engines.0.iter().map(move |(id, (totals, _))| ([("engine", &**id)], count(totals)))
        };
        counters(encoder, "prefixd_engine_requests", "Attempts sent to the engine", engines(|totals| totals.requests))?;
        counters(
            encoder,
            "prefixd_engine_errors",
            "Attempts that the engine failed or rejected, excluding invalid requests",
            engines(|totals| totals.errors),
        )?;
        let by_key = |counts: fn(&Totals) -> [u64; 3]| {
            let mut samples = Vec::new();
            for (key, (totals, _)) in &self.keys.0 {
                for (kind, count) in ["input", "cached", "output"].into_iter().zip(counts(totals)) {
                    samples.push(([("key", &**key), ("gen_ai_token_type", kind)], count));
                }
            }
            samples
        };
        let tokens = by_key(|totals| [totals.prompt_tokens, totals.cached_tokens, totals.output_tokens]);
        let help = "Tokens of answered requests, by key name and type: input, cached (a subset of input) or output";
        counters(encoder, "prefixd_key_tokens", help, tokens)?;
        let estimated = by_key(|totals| {
            [totals.estimated_prompt_tokens, totals.unconfirmed_tokens, totals.estimated_output_tokens]
        });
        let help = "The part of prefixd_key_tokens_total that is estimated";
        counters(encoder, "prefixd_key_estimated_tokens", help, estimated)?;
        let causes = Cause::ALL.map(|cause| ([("cause", cause.as_str())], self.causes[cause as usize]));
        counters(encoder, "prefixd_computed_tokens", "Prompt tokens that the engines computed, by cause", causes)?;
        let Totals { cached_tokens, round_robin_tokens, saved_by_twice_the_cache, .. } = self.totals;
        let setups = [
            ([("setup", "round_robin")], round_robin_tokens),
            ([("setup", "twice_the_cache")], cached_tokens + saved_by_twice_the_cache),
        ];
        counters(
            encoder,
            "prefixd_estimated_cached_tokens",
            "Estimate of the prompt tokens that would have been cached with round_robin or with twice_the_cache",
            setups,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_engine_and_key_of_a_large_fleet_has_its_own_counters() {
        let mut metrics = RequestMetrics::default();
        for number in 0..5_000 {
            let name: Option<Arc<str>> = Some(number.to_string().into());
            let record = RequestRecord { key: name.clone(), engine: name, attempts: 1, ..RequestRecord::default() };
            metrics.add(0, &record, Totals::default());
        }
        assert_eq!(metrics.engines.0.len(), 5_000);
        assert_eq!(metrics.keys.0.len(), 5_000);
        for name in ["alice", "bob"] {
            metrics.add(
                0,
                &RequestRecord { key: Some(name.into()), is_reported: true, ..RequestRecord::default() },
                Totals::default(),
            );
        }
        assert_eq!(metrics.keys.0.len(), 5_001, "gateways can name any number of clients");
    }
}
