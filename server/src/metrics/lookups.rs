//! Lookup metrics by model, reason, gate and latency. LookupRoute takes no lock, and allocates only for a new model.
//! Models that the index doesn't hold are counted under `other`, so that clients can't create series.
//!
//! A [`Gate`] is a condition for PREFIX_MATCH, and a *refusal* is a lookup that fails one.

use crate::advice::lookup::gate_label;
use crate::lookup_samples::Prediction;
use crate::metrics::family::{self, Buckets, counters_by, histograms};
use crate::metrics::traffic::{LATENCY_BOUNDS, TrafficTotals};
use crate::metrics::{MAX_LABEL_BYTES, MAX_LABEL_VALUES, OTHER};
use prefixd_index::{Gate, Reason, ReplicaDepth};
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bound, in seconds, of the first bucket that the API defines for the latency by model.
const FIRST_API_BOUND_SECONDS: f64 = 0.0001;

/// How a lookup was answered.
#[derive(Copy, Clone, Debug)]
pub struct LookupOutcome {
    /// Reason code of the response.
    pub reason: Reason,
    /// The condition that prevented a PREFIX_MATCH.
    pub gate: Option<Gate>,
    /// True if the response has scores. Named after the API's label.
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
    /// Sampled lookups without a [gap](crate::lookup_samples).
    complete_samples: AtomicU64,
    samples_with_gap: AtomicU64,
    /// [Recent lookups](crate::recent_lookups) that were forgotten early.
    pub(crate) dropped_recent: Arc<AtomicU64>,
    /// At most about [`MAX_LABEL_VALUES`] models: concurrent insertions may exceed the limit slightly.
    models: papaya::HashMap<Box<str>, Arc<ModelCounters>>,
    other: ModelCounters,
    prompt_tokens: AtomicU64,
    matched_tokens: AtomicU64,
    chosen_prompt_tokens: AtomicU64,
    chosen_matched_tokens: AtomicU64,
    /// Calls of Choose, of which only the latency is recorded here.
    choices: ModelCounters,
    choices_without_tokens: AtomicU64,
}

/// Counters of one model. [`Reason::ALL`] and [`Gate::ALL`] are in the order of their discriminants.
#[derive(Debug, Default)]
struct ModelCounters {
    calls_by_reason: [Calls; Reason::ALL.len()],
    /// Indexed by gate.
    refusals: [AtomicU64; Gate::ALL.len()],
    /// Indexed by bucket; the last one has no upper bound.
    calls_by_latency: [AtomicU64; LATENCY_BOUNDS.len() + 1],
    latency_sum_ns: AtomicU64,
}

#[derive(Debug, Default)]
struct Calls {
    without_scores: AtomicU64,
    with_scores: AtomicU64,
}

impl ModelCounters {
    fn record(&self, outcome: LookupOutcome, latency: Duration) {
        let calls = &self.calls_by_reason[outcome.reason as usize];
        let counter = if outcome.hint_used { &calls.with_scores } else { &calls.without_scores };
        counter.fetch_add(1, Relaxed);
        if let Some(gate) = outcome.gate {
            self.refusals[gate as usize].fetch_add(1, Relaxed);
        }
        self.record_latency(latency);
    }

    fn record_latency(&self, latency: Duration) {
        let seconds = latency.as_secs_f64();
        let bucket = LATENCY_BOUNDS.partition_point(|bound| *bound < seconds);
        self.calls_by_latency[bucket].fetch_add(1, Relaxed);
        self.latency_sum_ns.fetch_add(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }

    fn buckets(&self) -> Buckets {
        let bounds = LATENCY_BOUNDS.into_iter().chain([f64::INFINITY]);
        let buckets =
            bounds.zip(&self.calls_by_latency).map(|(bound, counter)| (bound, counter.load(Relaxed))).collect();
        Buckets { buckets, sum_seconds: Duration::from_nanos(self.latency_sum_ns.load(Relaxed)).as_secs_f64() }
    }
}

impl LookupCounters {
    /// Counts a lookup that was checked for [gaps](crate::lookup_samples).
    pub(crate) fn record_gap_sample(&self, depths: &[ReplicaDepth]) {
        let has_gap = depths.iter().any(ReplicaDepth::has_gap);
        let counter = if has_gap { &self.samples_with_gap } else { &self.complete_samples };
        counter.fetch_add(1, Relaxed);
    }

    /// Records one call. `known_model` is `None` if the index doesn't hold the model.
    pub fn record(&self, known_model: Option<&str>, outcome: LookupOutcome, latency: Duration) {
        // A model named `other` would duplicate the series of `self.other`.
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

    /// Records a call of Choose.
    pub(crate) fn record_choice(&self, latency: Duration, lacks_tokens: bool) {
        self.choices.record_latency(latency);
        self.choices_without_tokens.fetch_add(lacks_tokens.into(), Relaxed);
    }

    /// Records the tokens of a prompt, and those that are predicted to be cached.
    pub(crate) fn record_tokens(&self, prediction: Prediction) {
        self.prompt_tokens.fetch_add(prediction.asked, Relaxed);
        self.matched_tokens.fetch_add(prediction.predicted, Relaxed);
    }

    /// The same for a call of Choose, which the extension adds to the overview's traffic.
    pub(crate) fn record_choice_tokens(&self, prediction: Prediction) {
        self.chosen_prompt_tokens.fetch_add(prediction.asked, Relaxed);
        self.chosen_matched_tokens.fetch_add(prediction.predicted, Relaxed);
    }

    /// Totals of all models.
    pub(super) fn traffic(&self) -> TrafficTotals {
        let pinned = self.models.pin();
        let mut totals = TrafficTotals {
            asked_tokens: self.prompt_tokens.load(Relaxed),
            matched_tokens: self.matched_tokens.load(Relaxed),
            without_tokens: self.choices_without_tokens.load(Relaxed),
            ..TrafficTotals::default()
        };
        for model in pinned.values().map(|model| &**model).chain([&self.other, &self.choices]) {
            for (reason, Calls { without_scores, with_scores }) in Reason::ALL.into_iter().zip(&model.calls_by_reason) {
                let calls = without_scores.load(Relaxed) + with_scores.load(Relaxed);
                totals.lookups += calls;
                *totals.reason_codes.entry(reason.as_str()).or_default() += calls;
            }
            for (total, counter) in totals.latency.iter_mut().zip(&model.calls_by_latency) {
                *total += counter.load(Relaxed);
            }
            for (gate, counter) in Gate::ALL.into_iter().zip(&model.refusals) {
                *totals.without_hint.entry(gate_label(gate)).or_default() += counter.load(Relaxed);
            }
        }
        totals
    }

    /// Makes room for new models once [`MAX_LABEL_VALUES`] is reached, by removing the models that have lost
    /// their [label](super::model_labels).
    pub(super) fn retain_labeled(&self, has_label: impl Fn(&str) -> bool) {
        let models = self.models.pin();
        if models.len() >= MAX_LABEL_VALUES {
            models.retain(|model, _| has_label(model));
        }
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let pinned = self.models.pin();
        let mut models: Vec<(&str, &ModelCounters)> =
            pinned.iter().map(|(model, counters)| (&**model, &**counters)).collect();
        models.sort_by_key(|(model, _)| *model);
        models.push((OTHER, &self.other));
        encode_calls(encoder, &models)?;
        self.encode_totals(encoder)?;
        encode_latencies(encoder, &models)
    }

    /// Encodes the counters that have no `model` label.
    fn encode_totals(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let asked = self.prompt_tokens.load(Relaxed) + self.chosen_prompt_tokens.load(Relaxed);
        let matched = self.matched_tokens.load(Relaxed) + self.chosen_matched_tokens.load(Relaxed);
        let tokens = [([("kind", "asked")], asked), ([("kind", "matched")], matched)];
        let help = "Prompt tokens of LookupRoute and Choose: asked (all) or matched (predicted to be cached). A \
                    lookup predicts its longest match, even if a threshold refuses it";
        family::counters(encoder, "prefixd_lookup_prompt_tokens", help, tokens)?;

        let help = "Duration of the Choose handler. Calls that repeat a request id are left out";
        histograms(encoder, "prefixd_choose_latency_seconds", help, [([], self.choices.buckets())])?;
        let help = "Choose calls that couldn't use the index, because their prompt wasn't tokenized";
        let without_tokens = [([], self.choices_without_tokens.load(Relaxed))];
        family::counters(encoder, "prefixd_choose_without_tokens", help, without_tokens)?;

        let samples = [("complete", &self.complete_samples), ("gap", &self.samples_with_gap)];
        let help = "Sampled lookups of which a replica holds a block, at most 20 a second: gap if a replica holds a \
                    block beyond its match, and else complete";
        counters_by(encoder, "prefixd_lookup_samples", help, "result", samples)?;

        let help = "Lookups that were kept to recover a warm engine's prefixes, and forgotten before the end of their \
                    minute for lack of room";
        family::counters(encoder, "prefixd_recent_lookups_dropped", help, [([], self.dropped_recent.load(Relaxed))])
    }
}

fn encode_calls(encoder: &mut DescriptorEncoder<'_>, models: &[(&str, &ModelCounters)]) -> fmt::Result {
    let mut calls = Vec::new();
    let mut refusals = Vec::new();
    let mut hints = Vec::new();
    for &(model, counters) in models {
        let model = ("model", model);
        for (reason, Calls { without_scores, with_scores }) in Reason::ALL.into_iter().zip(&counters.calls_by_reason) {
            let reason_code = ("reason_code", reason.as_str());
            calls.extend(nonzero([model, reason_code, ("hint_used", "false")], without_scores));
            calls.extend(nonzero([model, reason_code, ("hint_used", "true")], with_scores));
            if reason == Reason::PrefixMatch {
                hints.extend(nonzero([model], with_scores));
            }
        }
        for (gate, counter) in Gate::ALL.into_iter().zip(&counters.refusals) {
            refusals.extend(nonzero([model, ("gate", gate.as_str())], counter));
        }
    }
    let help = "All LookupRoute calls, including rejected calls. hint_used is true if the response contained scores";
    family::counters(encoder, "inferencecache_lookup_route_calls", help, calls)?;
    let help = "LookupRoute calls without a PREFIX_MATCH, by the first gate that failed";
    family::counters(encoder, "prefixd_lookup_refusals", help, refusals)?;
    let help = "LookupRoute calls that returned a replica with a cached prefix";
    family::counters(encoder, "prefixd_lookup_prefix_hints", help, hints)
}

/// Pairs `labels` with the value of a counter, unless it is 0. Most combinations of labels never occur.
fn nonzero<L>(labels: L, counter: &AtomicU64) -> Option<(L, u64)> {
    let count = counter.load(Relaxed);
    (count > 0).then_some((labels, count))
}

fn encode_latencies(encoder: &mut DescriptorEncoder<'_>, models: &[(&str, &ModelCounters)]) -> fmt::Result {
    let mut total = ModelCounters::default().buckets();
    let mut by_model = Vec::new();
    for &(model, counters) in models {
        let buckets = counters.buckets();
        total.add(&buckets);
        by_model.push(([("model", model)], buckets.merge_below(FIRST_API_BOUND_SECONDS)));
    }
    let help = "Duration of the LookupRoute handler";
    histograms(encoder, "inferencecache_lookup_route_latency_seconds", help, by_model)?;
    let help = "Duration of the LookupRoute handler for all models, with buckets from 1 microsecond";
    histograms(encoder, "prefixd_lookup_latency_seconds", help, [([], total)])
}
