//! Lookup metrics by model, reason, gate and latency. Recording takes no lock and allocates only for a new model. Models that
//! the index doesn't hold are counted under `other`, so that clients can't create series.

use crate::advice::lookup::gate_label;
use crate::metrics::family::{Buckets, counters, histograms};
use crate::metrics::traffic::{LATENCY_BOUNDS, TrafficTotals};
use crate::metrics::{MAX_LABEL_BYTES, MAX_LABEL_VALUES, OTHER};
use prefixd_index::{Gate, Reason};
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// First bucket of the metric that the API contract defines.
const MIN_CONTRACT_BOUND: f64 = 0.0001;

/// How a lookup was answered.
#[derive(Copy, Clone, Debug)]
pub struct LookupOutcome {
    /// Reason code of the response.
    pub reason: Reason,
    /// The condition that prevented a PREFIX_MATCH.
    pub gate: Option<Gate>,
    /// True if the response has scores.
    pub hint_used: bool,
}

impl LookupOutcome {
    /// The outcome of a lookup that fails a gate, and returns no scores.
    pub fn refused_by(gate: Gate) -> Self {
        Self { reason: gate.reason(), gate: Some(gate), hint_used: false }
    }
}

/// Counters of all models.
#[derive(Debug, Default)]
pub struct LookupCounters {
    /// Sampled lookups of which a replica holds a block.
    complete_samples: AtomicU64,
    samples_with_gap: AtomicU64,
    /// [Recent lookups](crate::recent_lookups) that were forgotten early.
    pub(crate) dropped_recent: Arc<AtomicU64>,
    models: papaya::HashMap<Box<str>, Arc<ModelCounters>>,
    other: ModelCounters,
    prompt_tokens: AtomicU64,
    matched_tokens: AtomicU64,
}

/// Counters of one model.
#[derive(Debug, Default)]
struct ModelCounters {
    /// Indexed by reason, then by whether scores were returned.
    calls: [[AtomicU64; 2]; Reason::ALL.len()],
    /// Indexed by gate.
    refusals: [AtomicU64; Gate::ALL.len()],
    /// Indexed by bucket; the last one has no upper bound.
    latency: [AtomicU64; LATENCY_BOUNDS.len() + 1],
    latency_sum_ns: AtomicU64,
}

impl ModelCounters {
    fn record(&self, outcome: LookupOutcome, latency: Duration) {
        self.calls[outcome.reason as usize][usize::from(outcome.hint_used)].fetch_add(1, Relaxed);
        if let Some(gate) = outcome.gate {
            self.refusals[gate as usize].fetch_add(1, Relaxed);
        }
        let seconds = latency.as_secs_f64();
        let bucket = LATENCY_BOUNDS.partition_point(|bound| *bound < seconds);
        self.latency[bucket].fetch_add(1, Relaxed);
        self.latency_sum_ns.fetch_add(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }

    fn buckets(&self) -> Buckets {
        let bounds = LATENCY_BOUNDS.into_iter().chain([f64::INFINITY]);
        let buckets = bounds.zip(&self.latency).map(|(bound, n)| (bound, n.load(Relaxed))).collect();
        Buckets { buckets, sum_seconds: Duration::from_nanos(self.latency_sum_ns.load(Relaxed)).as_secs_f64() }
    }
}

impl LookupCounters {
    /// Counts a lookup that was checked for [gaps](crate::gaps).
    pub(crate) fn record_sample(&self, has_gap: bool) {
        let counter = if has_gap { &self.samples_with_gap } else { &self.complete_samples };
        counter.fetch_add(1, Relaxed);
    }

    /// Records one call. `known_model` is `None` if the index doesn't hold the model.
    pub fn record(&self, known_model: Option<&str>, outcome: LookupOutcome, latency: Duration) {
        let Some(model) = known_model.filter(|model| *model != OTHER && model.len() <= MAX_LABEL_BYTES) else {
            self.other.record(outcome, latency);
            return;
        };
        let models = self.models.pin();
        let counters = match models.get(model) {
            Some(counters) => counters,
            None if models.len() < MAX_LABEL_VALUES => models.get_or_insert_with(model.into(), Arc::default),
            None => &self.other,
        };
        counters.record(outcome, latency);
    }

    /// Records the tokens of a prompt, and the most of them that a recommended replica has.
    pub fn record_tokens(&self, prompt: i32, matched: i32) {
        self.prompt_tokens.fetch_add(u64::try_from(prompt).unwrap_or(0), Relaxed);
        self.matched_tokens.fetch_add(u64::try_from(matched).unwrap_or(0), Relaxed);
    }

    /// Totals of all models.
    pub(super) fn traffic(&self) -> TrafficTotals {
        let pinned = self.models.pin();
        let mut totals = TrafficTotals {
            asked: self.prompt_tokens.load(Relaxed),
            matched: self.matched_tokens.load(Relaxed),
            ..TrafficTotals::default()
        };
        for model in pinned.values().map(|model| &**model).chain([&self.other]) {
            for (reason, pair) in Reason::ALL.into_iter().zip(&model.calls) {
                let calls: u64 = pair.iter().map(|n| n.load(Relaxed)).sum();
                totals.lookups += calls;
                *totals.reason_codes.entry(reason.as_str()).or_default() += calls;
            }
            for (total, n) in totals.latency.iter_mut().zip(&model.latency) {
                *total += n.load(Relaxed);
            }
            for (gate, n) in Gate::ALL.into_iter().zip(&model.refusals) {
                *totals.without_hint.entry(gate_label(gate)).or_default() += n.load(Relaxed);
            }
        }
        totals
    }

    /// Removes models that aren't listed any more, once the map is full.
    pub(super) fn retain_listed(&self, is_listed: impl Fn(&str) -> bool) {
        let models = self.models.pin();
        if models.len() >= MAX_LABEL_VALUES {
            models.retain(|model, _| is_listed(model));
        }
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let pinned = self.models.pin();
        let mut models: Vec<(&str, &ModelCounters)> =
            pinned.iter().map(|(model, counters)| (&**model, &**counters)).collect();
        models.sort_by_key(|(model, _)| *model);
        models.push((OTHER, &self.other));
        let calls = models.iter().flat_map(|(model, counters)| {
            Reason::ALL.into_iter().zip(&counters.calls).flat_map(move |(reason, pair)| {
                ["false", "true"].into_iter().zip(pair).map(move |(used, n)| {
                    ([("model", *model), ("reason_code", reason.as_str()), ("hint_used", used)], n.load(Relaxed))
                })
            })
        });
        counters(
            encoder,
            "inferencecache_lookup_route_calls",
            "LookupRoute calls by model, reason_code and whether scores were returned",
            calls.filter(|(_, n)| *n > 0),
        )?;
        let refusals = models.iter().flat_map(|(model, counters)| {
            let refusals = Gate::ALL.into_iter().zip(&counters.refusals);
            refusals.map(move |(gate, n)| ([("model", *model), ("gate", gate.as_str())], n.load(Relaxed)))
        });
        counters(
            encoder,
            "prefixd_lookup_refusals",
            "LookupRoute calls without a PREFIX_MATCH, by model and the gate that refused it",
            refusals.filter(|(_, n)| *n > 0),
        )?;
        let hints = models.iter().map(|(model, counters)| {
            let [_, with_scores] = &counters.calls[Reason::PrefixMatch as usize];
            ([("model", *model)], with_scores.load(Relaxed))
        });
        counters(
            encoder,
            "prefixd_lookup_prefix_hints",
            "LookupRoute calls that named a replica which has the beginning of the prompt",
            hints.filter(|(_, n)| *n > 0),
        )?;
        let tokens = [("asked", &self.prompt_tokens), ("matched", &self.matched_tokens)];
        counters(
            encoder,
            "prefixd_lookup_prompt_tokens",
            "Prompt tokens of LookupRoute calls: all, and the most that a recommended replica has",
            tokens.map(|(kind, n)| ([("kind", kind)], n.load(Relaxed))),
        )?;
        let samples = [("complete", &self.complete_samples), ("gap", &self.samples_with_gap)];
        counters(
            encoder,
            "prefixd_lookup_samples",
            "Sampled lookups of which a replica holds a block, by whether a missing block has ended a match",
            samples.map(|(result, n)| ([("result", result)], n.load(Relaxed))),
        )?;
        counters(
            encoder,
            "prefixd_recent_lookups_dropped",
            "Lookups that were kept for finding ancestors, and forgotten early for lack of memory",
            [([], self.dropped_recent.load(Relaxed))],
        )?;
        let mut total = Buckets::default();
        models.iter().for_each(|(_, counters)| total.add(&counters.buckets()));
        histograms(
            encoder,
            "inferencecache_lookup_route_latency_seconds",
            "Duration of the LookupRoute handler",
            models
                .iter()
                .map(|(model, counters)| ([("model", *model)], counters.buckets().merge_below(MIN_CONTRACT_BOUND))),
        )?;
        histograms(
            encoder,
            "prefixd_lookup_latency_seconds",
            "Duration of the LookupRoute handler for all models, with buckets from 1 microsecond",
            [([], total)],
        )
    }
}
