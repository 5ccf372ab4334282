//! Finds the speed with which [`predict`] best reproduces the recorded time of each request. It needs only times and
//! lengths, so it works for every kind of engine.

use super::simplex::minimize;
use super::timeline::{Job, Times, predict};
use crate::trace::MAX_OUTPUT_TOKENS;
use prefixd_routing::journal::TraceLine;
use prefixd_simulator::model::{LLAMA_8B, Profile};
use std::collections::BTreeMap;

/// Requests from which a sample gets no further engine, and the fewest that it takes of a busy engine.
const SAMPLE_REQUESTS: usize = 2_000;
const MIN_SAMPLE_REQUESTS_PER_ENGINE: usize = 500;
/// Time that is added to both sides of a comparison, so that the jitter of very short times doesn't count.
const JITTER_US: f64 = 2_000.0;
/// Logarithmic error beyond which the loss grows linearly, so that outliers have little weight (pseudo-Huber loss).
const OUTLIER_ERROR: f64 = 0.2;
/// Weight of the distance from the proportions of [`LLAMA_8B`]. It decides only what the recording leaves open.
const PRIOR_WEIGHT: f64 = 0.000_2;
/// Limit of each coordinate of a [`Point`].
const MAX_LOGARITHM: f64 = 16.0;
/// Shares of the recorded times that are tried as starting points. The rest of a time may have been a wait.
const START_SHARES: [f64; 5] = [1.0, 0.3, 0.1, 0.03, 0.01];
/// A fit is clearly better if the loss of the other fit is higher by this factor and this margin.
const CLEAR_FACTOR: f64 = 1.2;
const CLEAR_MARGIN: f64 = 0.000_5;
/// The time of a phase is determined if the recording rules out that it is longer by this factor.
const RULED_OUT_FACTOR: f64 = 1.5;
/// Fewest requests that show the speed of a single engine.
const MIN_ENGINE_REQUESTS: usize = 10;

/// The logarithms of the microseconds of a step and of a token. Then the logarithms of four factors on the proportions
/// of [`LLAMA_8B`]: for reading the context, for attention, for the API server, and for the weights.
type Point = [f64; 6];

/// The requests to which the speed is fitted, by engine and in the order of their sending.
#[derive(Clone)]
pub(super) struct Sample {
    engines: Vec<Vec<Job>>,
}

/// The result of a fit.
#[derive(Clone, Copy)]
pub(super) struct Speed {
    pub(super) profile: Profile,
    /// Mean loss of the predicted times.
    loss: f64,
}

impl Speed {
    /// True if the difference between two fits is more than noise.
    pub(super) fn is_clearly_better_than(&self, other: &Self) -> bool {
        other.loss > CLEAR_FACTOR * self.loss + CLEAR_MARGIN
    }
}

impl Sample {
    /// Takes the first requests of some engines. Lines that don't name their engine go to the `engines` in turn.
    /// Returns `None` if no line has a time.
    pub(super) fn new(lines: &[TraceLine], engines: usize) -> Option<Self> {
        let start_ms = lines.first()?.timestamp;
        let mut by_engine: BTreeMap<u64, Vec<Job>> = BTreeMap::new();
        for (position, line) in lines.iter().enumerate().filter(|(_, line)| line.duration_us > 0) {
            let engine = line.replica.unwrap_or((position % engines) as u64);
            by_engine.entry(engine).or_default().push(job(line, start_ms));
        }
        let limit = (SAMPLE_REQUESTS / by_engine.len().max(1)).max(MIN_SAMPLE_REQUESTS_PER_ENGINE);
        let mut sample = Self { engines: Vec::new() };
        for mut jobs in by_engine.into_values() {
            if sample.jobs().count() >= SAMPLE_REQUESTS {
                break;
            }
            jobs.sort_by(|a, b| a.sent_us.total_cmp(&b.sent_us));
            let cutoff_us = jobs.get(limit).map_or(f64::INFINITY, |job| job.sent_us);
            jobs.truncate(limit);
            for job in &mut jobs {
                job.is_predictable = job.sent_us + job.end_us <= cutoff_us;
            }
            sample.engines.push(jobs);
        }
        if sample.engines.is_empty() { None } else { Some(sample) }
    }

    /// The same requests, as if nothing had been cached.
    pub(super) fn without_cache_hits(&self) -> Self {
        let mut sample = self.clone();
        for job in sample.engines.iter_mut().flatten() {
            job.cached_tokens = 0;
        }
        sample
    }

    /// Number of the requests whose first token was seen.
    pub(super) fn streams(&self) -> usize {
        self.jobs().filter(|job| job.first_token_us.is_some()).count()
    }

    /// Most requests that one engine had at once.
    pub(super) fn peak_requests(&self) -> usize {
        self.peak(|_| Some(0.0))
    }

    /// Most streams that one engine generated at once.
    pub(super) fn peak_streams(&self) -> usize {
        self.peak(|job| job.first_token_us)
    }

    /// Fits the speed of engines that have the limits of `base`.
    pub(super) fn fit(&self, base: Profile) -> Speed {
        self.fit_with_penalty(base, |_| 0.0)
    }

    /// True if the recording shows how much of a response's time is the prefill, and how much the decode. Without
    /// streams, that takes prompts and answers whose lengths vary independently.
    pub(super) fn separates_phases(&self, speed: &Speed) -> bool {
        let phases: [fn(&Times) -> f64; 2] =
            [|times| times.first_token_us, |times| times.end_us - times.first_token_us];
        for phase in phases {
            let total_us = |times: &[Times]| times.iter().map(phase).sum::<f64>();
            let longer_us = RULED_OUT_FACTOR * total_us(&self.predict(&speed.profile));
            // Answers of one token have no decode.
            if longer_us <= 0.0 {
                continue;
            }
            let longer = self.fit_with_penalty(speed.profile, |times| (total_us(times) / longer_us).ln().powi(2));
            if !speed.is_clearly_better_than(&longer) {
                return false;
            }
        }
        true
    }

    /// How many times as long the slowest engine took as the fastest, for the same work.
    pub(super) fn spread_of_engines(&self, profile: &Profile) -> f64 {
        let mut lowest = f64::INFINITY;
        let mut highest = 0.0_f64;
        for jobs in &self.engines {
            let pairs = jobs.iter().zip(predict(profile, jobs)).filter(|(job, _)| job.is_predictable);
            let ratios: Vec<f64> = pairs.map(|(job, times)| ratio(job.end_us, times.end_us)).collect();
            if ratios.len() >= MIN_ENGINE_REQUESTS {
                let typical = median(ratios);
                lowest = lowest.min(typical);
                highest = highest.max(typical);
            }
        }
        (highest / lowest).max(1.0)
    }

    fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.engines.iter().flatten()
    }

    /// Most requests of one engine between a start, which is relative to their sending, and their end.
    fn peak(&self, start_us: impl Fn(&Job) -> Option<f64>) -> usize {
        let mut peak = 1;
        for jobs in &self.engines {
            let mut changes: Vec<(f64, isize)> = Vec::new();
            for job in jobs {
                if let Some(start_us) = start_us(job) {
                    changes.push((job.sent_us + start_us, 1));
                    changes.push((job.sent_us + job.end_us, -1));
                }
            }
            changes.sort_by(|a, b| a.0.total_cmp(&b.0));
            let mut count = 0;
            for (_, change) in changes {
                count += change;
                peak = isize::max(peak, count);
            }
        }
        peak as usize
    }

    fn predict(&self, profile: &Profile) -> Vec<Times> {
        self.engines.iter().flat_map(|jobs| predict(profile, jobs)).collect()
    }

    fn fit_with_penalty(&self, base: Profile, penalty: impl Fn(&[Times]) -> f64) -> Speed {
        let cost = |point: Point| {
            let times = self.predict(&profile_at(base, point));
            let distance: f64 = point[2..].iter().map(|logarithm| logarithm.powi(2)).sum();
            self.loss(&times) + PRIOR_WEIGHT * distance + penalty(&times)
        };
        let profile = profile_at(base, minimize(self.start(base, &cost), &cost));
        Speed { profile, loss: self.loss(&self.predict(&profile)) }
    }

    /// The cheapest of some rough estimates, one of which is the speed of `base`.
    fn start(&self, base: Profile, cost: &impl Fn(Point) -> f64) -> Point {
        let prefill_us = |job: &Job| job.first_token_us.unwrap_or(job.end_us) + JITTER_US;
        let decode_us = |job: &Job| job.end_us - job.first_token_us.unwrap_or(0.0) + JITTER_US;
        let computed_tokens = |job: &Job| (job.prompt_tokens - job.cached_tokens) as f64;
        let token_us = median(self.jobs().map(|job| prefill_us(job) / computed_tokens(job)).collect());
        let step_us = median(self.jobs().map(|job| decode_us(job) / job.answer_tokens as f64).collect());

        let point_of = |step_us: f64, token_us: f64| [step_us.ln(), token_us.ln(), 0.0, 0.0, 0.0, 0.0];
        let mut best = point_of(base.overhead + base.weights, base.token);
        let mut lowest_cost = cost(best);
        for step_share in START_SHARES {
            for token_share in START_SHARES {
                let point = point_of(step_share * step_us, token_share * token_us);
                let point_cost = cost(point);
                if point_cost < lowest_cost {
                    best = point;
                    lowest_cost = point_cost;
                }
            }
        }
        best
    }

    /// Mean loss of the predicted times. A stream has a time for each phase, and another response has one for both.
    fn loss(&self, predicted: &[Times]) -> f64 {
        let loss = |recorded_us: f64, predicted_us: f64| {
            let error = ratio(recorded_us, predicted_us).ln();
            (error.powi(2) + OUTLIER_ERROR.powi(2)).sqrt() - OUTLIER_ERROR
        };
        let mut total = 0.0;
        let mut count = 0.0_f64;
        for (job, times) in self.jobs().zip(predicted).filter(|(job, _)| job.is_predictable) {
            match job.first_token_us {
                Some(first_token_us) => {
                    total += loss(first_token_us, times.first_token_us);
                    total += loss(job.end_us - first_token_us, times.end_us - times.first_token_us);
                    count += 2.0;
                }
                None => {
                    total += loss(job.end_us, times.end_us);
                    count += 1.0;
                }
            }
        }
        total / count.max(1.0)
    }
}

fn job(line: &TraceLine, start_ms: u64) -> Job {
    let held_us = line.held_us.min(line.duration_us);
    let since_sending_us = |time_us: u64| (time_us.clamp(held_us, line.duration_us) - held_us) as f64;
    let prompt_tokens = u64::from(line.input_length).max(1);
    Job {
        sent_us: 1e3 * (line.timestamp - start_ms) as f64 + held_us as f64,
        prompt_tokens,
        cached_tokens: u64::from(line.cached_length).min(prompt_tokens - 1),
        answer_tokens: u64::from(line.output_length).clamp(1, MAX_OUTPUT_TOKENS),
        first_token_us: line.first_token_us.map(since_sending_us),
        end_us: since_sending_us(line.duration_us),
        is_predictable: true,
    }
}

fn profile_at(base: Profile, point: Point) -> Profile {
    let [step_us, token_us, read, attention, server, weights] =
        point.map(|logarithm| logarithm.clamp(-MAX_LOGARITHM, MAX_LOGARITHM).exp());
    let overhead = step_us / (1.0 + weights * LLAMA_8B.weights / LLAMA_8B.overhead);
    let slowness = token_us / LLAMA_8B.token;
    Profile {
        overhead,
        weights: step_us - overhead,
        token: token_us,
        kv_read: read * slowness * LLAMA_8B.kv_read,
        attention: attention * slowness * LLAMA_8B.attention,
        server_request: server * LLAMA_8B.server_request,
        server_token: 0.0,
        schedules_ahead: false,
        ..base
    }
}

fn ratio(recorded_us: f64, predicted_us: f64) -> f64 {
    (recorded_us + JITTER_US) / (predicted_us + JITTER_US)
}

/// The median of at least one value.
pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
