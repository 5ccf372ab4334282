//! Computes the hit rates that the engines measure and that the lookups predict, and compares them for a model.
//!
//! The two sides needn't see the same prompts: clients can bypass the gateway, and a gateway can look up prompts that it
//! sends elsewhere. If one side has seen more tokens, the surplus may hold any of that side's hits. The comparison uses
//! only what remains certain after that, and after the allowances of [`summarize`].

use crate::lookup_samples::{Sample, TokenCounts, model_key};
use prefixd_index::delta::CacheCounters;
use prefixd_proto::live::ModelLookups;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A disagreement is at least this share of the tokens that both sides have seen.
const MIN_DIFFERENCE: f64 = 0.05;
/// In a disagreement, one side finds less than this share of the other side's hits.
const MAX_RATIO: f64 = 2.0 / 3.0;
/// The choosers spread a prefix only after this many matches, when four requests with the prefix are in flight.
const MATCHES_BEFORE_SPREADING: usize = 3;
/// Time after the first lookup of a block in which the engine may not have reported that block yet.
const IN_FLIGHT_TIME: Duration = Duration::from_secs(3);

/// The hit rates of some time, from 0 to 1. The findings, the page and `prefixd top` all show these.
#[derive(Copy, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HitRates {
    /// Share of the prompt tokens that the engines have found in their caches.
    pub measured: Option<f64>,
    /// True if no engine has counted tokens, and `measured` is the mean of the rates that the producers report.
    pub is_mean: bool,
    /// True if `measured` may lack tokens that an engine has served without its sidecar.
    pub is_incomplete: bool,
    /// Share of the prompt tokens that were cached according to the index.
    pub predicted: Option<f64>,
    /// True if `predicted` is largely an estimate, because prompts had no tokens, or engines no reports.
    #[serde(default)]
    pub is_estimated: bool,
}

impl HitRates {
    /// Computes the rates from the tokens of the lookups and of the engines. `reported` has the rate of each producer.
    pub(crate) fn of(asked: f64, predicted: f64, engines: CacheCounters, reported: &[f64]) -> Self {
        let share = |part: f64, whole: f64| (whole > 0.0).then(|| (part / whole).min(1.0));
        let counted = share(engines.found_tokens as f64, engines.queried_tokens as f64);
        // A producer that counts no hits reports 0.
        let mean = share(reported.iter().sum(), reported.len() as f64).filter(|mean| *mean > 0.0);
        Self {
            measured: counted.or(mean),
            is_mean: counted.is_none() && mean.is_some(),
            is_incomplete: false,
            predicted: share(predicted, asked),
            is_estimated: false,
        }
    }

    /// Replaces the predicted rate with that of some prompt tokens by interval, of which `estimated` had no exact
    /// prediction.
    pub fn set_prediction(&mut self, asked: &[u64], matched: &[u64], estimated: u64) {
        let [asked, matched] = [asked, matched].map(|tokens| tokens.iter().sum::<u64>() as f64);
        self.predicted = (asked > 0.0).then(|| (matched / asked).min(1.0));
        self.is_estimated = estimated as f64 > MIN_DIFFERENCE * asked;
    }
}

/// The side that finds far more cached tokens than the other.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Disagreement {
    /// The index lacks prompts that the engines hold.
    EnginesFindMore,
    /// Requests don't reach the engines that hold their prompts.
    LookupsFindMore,
}

/// Weights the samples of one evaluation, so that they add up to the tokens that were counted in the same time.
pub(super) fn set_weights(samples: &mut [Sample], counts: &HashMap<u64, TokenCounts>) {
    let key_of = |sample: &Sample| model_key(&sample.names.tenant, &sample.names.model);
    let mut sampled: HashMap<u64, f64> = HashMap::new();
    for sample in samples.iter() {
        *sampled.entry(key_of(sample)).or_default() += sample.tokens;
    }
    for sample in samples {
        let key = key_of(sample);
        let asked = counts.get(&key).map_or(0, |counts| counts.asked);
        sample.weight = asked as f64 / sampled[&key];
    }
}

/// Summarizes the lookups of a model on this node, from their `counts` and their `samples`, the oldest first.
pub(super) fn summarize(key: u64, samples: &[&Sample], counts: TokenCounts, engine_count: usize) -> ModelLookups {
    let asked = counts.asked as f64;
    let hinted = counts.hinted as f64;
    let found = counts.predicted as f64;
    // Only the samples show the matches of lookups that were refused without reading the index.
    let without_hint = samples.iter().filter(|sample| sample.gate.is_some());
    let cached = found.max(hinted + without_hint.map(|sample| matched_tokens(sample)).sum::<f64>());
    let unsampled = asked - samples.iter().map(|sample| prompt_tokens(sample)).sum::<f64>();
    // Two standard deviations of a sum of independent terms, each between 0 and the tokens of its sample.
    let sampling_error = samples.iter().map(|sample| prompt_tokens(sample).powi(2)).sum::<f64>().sqrt();
    let min_hits = hinted - sampling_error - spread_tokens(samples, engine_count);
    let max_hits = cached + sampling_error + in_flight_tokens(samples) + unsampled.max(0.0);
    ModelLookups { key, asked, found, min_hits, max_hits, asked_earlier: 0.0 }
}

/// The tokens of the lookups that a sample stands for.
fn prompt_tokens(sample: &Sample) -> f64 {
    sample.weight * sample.tokens
}

fn matched_tokens(sample: &Sample) -> f64 {
    sample.matched_share * prompt_tokens(sample)
}

/// Returns the hinted tokens that a gateway may give up to spread popular prefixes. A prefix is popular if many
/// matches end with it, and each engine then computes it once.
fn spread_tokens(samples: &[&Sample], engine_count: usize) -> f64 {
    let mut by_prefix: HashMap<&[u8], Vec<f64>> = HashMap::new();
    for sample in samples.iter().filter(|sample| sample.gate.is_none()) {
        by_prefix.entry(&sample.last_matched_hash).or_default().push(matched_tokens(sample));
    }
    by_prefix.values().flat_map(|matches| matches.iter().skip(MATCHES_BEFORE_SPREADING).take(engine_count)).sum()
}

/// Returns the unmatched tokens that an engine may find, because a prompt with the same next block has just gone there.
fn in_flight_tokens(samples: &[&Sample]) -> f64 {
    let mut first_seen: HashMap<&[u8], Instant> = HashMap::new();
    let mut tokens = 0.0;
    for sample in samples {
        match first_seen.get(&*sample.first_missing_hash) {
            Some(first) if sample.at < *first + IN_FLIGHT_TIME => {
                tokens += prompt_tokens(sample) - matched_tokens(sample)
            }
            Some(_) => {}
            None => _ = first_seen.insert(&sample.first_missing_hash, sample.at),
        }
    }
    tokens
}

/// Adds the lookups of another node to `total`.
pub(super) fn add(total: &mut ModelLookups, other: &ModelLookups) {
    total.asked += other.asked;
    total.asked_earlier += other.asked_earlier;
    total.found += other.found;
    total.min_hits += other.min_hits;
    total.max_hits += other.max_hits;
}

/// Compares the lookups on all nodes with the counts of all engines in the same time. `late_tokens` are those of the
/// requests that were looked up before that time, and that the engines may have counted only within it.
pub(super) fn compare(lookups: &ModelLookups, engines: CacheCounters, late_tokens: f64) -> Option<Disagreement> {
    let queried = engines.queried_tokens as f64;
    let hits = engines.found_tokens as f64;
    let common = lookups.asked.min(queried);
    if common <= 0.0 {
        return None;
    }
    let is_far_above =
        |larger: f64, smaller: f64| larger - smaller > MIN_DIFFERENCE * common && smaller < MAX_RATIO * larger;
    let bypassing = queried - common + late_tokens;
    let unsent = lookups.asked - common + late_tokens;
    if is_far_above(hits - engines.unreported_tokens as f64 - bypassing, lookups.max_hits) {
        Some(Disagreement::EnginesFindMore)
    } else if is_far_above(lookups.min_hits - unsent, hits) {
        Some(Disagreement::LookupsFindMore)
    } else {
        None
    }
}
