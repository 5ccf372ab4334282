//! Searches for the smallest fleets that meet latency targets: of engines that do both phases, and of prefill and decode
//! engines. The search assumes that another engine never hurts, which holds up to the noise of a simulation.

use crate::results::{PolicyResult, measured, quantile_s};
use crate::simulation::{Outcome, Setup};
use serde::Serialize;
use std::collections::BTreeMap;

/// Most engines of a role that the search doubles to.
const MAX_ENGINES: usize = 256;

/// Limits of latency.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Targets {
    /// Time to the first token, in seconds.
    pub ttft_s: f64,
    /// Mean time between the later tokens of a request, in seconds.
    pub tpot_s: f64,
    /// Percentile of the requests to which each limit applies, up to 100.
    pub percentile: f64,
}

/// Numbers of engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Fleet {
    /// All engines.
    pub engines: usize,
    /// Engines that only compute prompts; the others are decode engines. 0: all engines do both.
    pub prefill_engines: usize,
}

impl Fleet {
    fn new(prefill_engines: usize, others: usize) -> Self {
        Self { engines: prefill_engines + others, prefill_engines }
    }
}

impl std::fmt::Display for Fleet {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.prefill_engines {
            0 => write!(out, "{} combined", self.engines),
            prefill => write!(out, "{prefill} prefill + {} decode", self.engines - prefill),
        }
    }
}

/// Result of one fleet.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Trial {
    /// The fleet.
    #[serde(flatten)]
    pub fleet: Fleet,
    /// Time to the first token at the targets' percentile, in seconds.
    pub ttft_s: f64,
    /// Time per output token at that percentile, in seconds.
    pub tpot_s: f64,
    /// Share of the prompt tokens that were cached.
    pub cached: f64,
    /// Rate at which the requests arrived. It is lower than intended if turns had to wait for earlier answers.
    pub requests_per_s: f64,
    /// True if both times are within the targets.
    pub meets_targets: bool,
    /// Most requests in flight at once.
    pub peak_requests: usize,
}

impl Trial {
    pub(super) fn new(setup: Setup<'_>, targets: Targets, outcomes: &[Outcome]) -> Self {
        let mut ttfts_us = Vec::new();
        let mut tpots_us = Vec::new();
        for (outcome, request) in measured(setup, outcomes) {
            ttfts_us.push(outcome.answered_us - outcome.arrived_us);
            tpots_us.extend((outcome.finished_us - outcome.answered_us).checked_div(request.answer_tokens - 1));
        }
        ttfts_us.sort_unstable();
        tpots_us.sort_unstable();
        let ttft_s = quantile_s(&ttfts_us, targets.percentile / 100.0);
        let tpot_s = quantile_s(&tpots_us, targets.percentile / 100.0);
        let last_arrival_us = outcomes.iter().map(|outcome| outcome.arrived_us).max().unwrap_or(0);
        Self {
            fleet: Fleet { engines: setup.engines, prefill_engines: setup.prefill_engines },
            ttft_s,
            tpot_s,
            cached: PolicyResult::new("", setup, outcomes).cached,
            requests_per_s: outcomes.len() as f64 * 1e6 / last_arrival_us.max(1) as f64,
            meets_targets: ttft_s <= targets.ttft_s && tpot_s <= targets.tpot_s,
            peak_requests: peak_requests(outcomes),
        }
    }
}

fn peak_requests(outcomes: &[Outcome]) -> usize {
    let mut changes: Vec<_> = outcomes.iter().flat_map(|one| [(one.arrived_us, 1), (one.finished_us, -1)]).collect();
    changes.sort_unstable();
    let mut in_flight = 0_usize;
    let mut peak = 0;
    for (_, change) in changes {
        in_flight = in_flight.saturating_add_signed(change);
        peak = peak.max(in_flight);
    }
    peak
}

/// Result of the search.
#[derive(Debug, Serialize)]
pub struct Sizing {
    /// Rate of the requests.
    pub requests_per_s: f64,
    /// Smallest fleet of engines that do both phases; `None` if no such fleet met the targets.
    pub combined: Option<Fleet>,
    /// True if fleets of prefill and decode engines were searched too.
    pub has_roles: bool,
    /// Smallest such fleet.
    pub separate: Option<Fleet>,
    /// Fewest engines with which each simple policy meets the targets, if any number does.
    pub other_policies: BTreeMap<&'static str, Option<usize>>,
    /// All fleets that were simulated with prefixd's routing: the combined ones first, and then by size.
    pub trials: Vec<Trial>,
}

/// Runs the search. No fleet is simulated twice.
pub(super) fn search(requests_per_s: f64, has_roles: bool, simulate: impl FnMut(Fleet) -> Trial) -> Sizing {
    let mut search = Search { simulate, trials: BTreeMap::new() };
    let combined = search.combined();
    let separate = if has_roles { search.separate() } else { None };
    let mut trials: Vec<_> = search.trials.into_values().collect();
    trials.sort_by_key(|trial| trial.fleet.prefill_engines > 0);
    Sizing { requests_per_s, combined, has_roles, separate, other_policies: BTreeMap::new(), trials }
}

/// Searches only among the fleets whose engines do both phases.
pub(super) fn fewest_engines(simulate: impl FnMut(Fleet) -> Trial) -> Option<usize> {
    Search { simulate, trials: BTreeMap::new() }.combined().map(|fleet| fleet.engines)
}

struct Search<F> {
    simulate: F,
    trials: BTreeMap<Fleet, Trial>,
}

impl<F: FnMut(Fleet) -> Trial> Search<F> {
    fn combined(&mut self) -> Option<Fleet> {
        let fleet = |count| Fleet::new(0, count);
        let enough = self.double(fleet)?;
        Some(fleet(self.bisect(enough, fleet)))
    }

    fn separate(&mut self) -> Option<Fleet> {
        let enough = self.double(|count| Fleet::new(count, count))?;
        let least_prefill = self.bisect(enough, |count| Fleet::new(count, enough));
        let least_decode = self.bisect(enough, |count| Fleet::new(enough, count));
        // Both minimums together may be too few, since either role adds to the time to the first token.
        let mut best = Fleet::new(least_prefill, enough).min(Fleet::new(enough, least_decode));
        let mut prefill = least_prefill;
        while prefill + least_decode < best.engines {
            let decode = best.engines - prefill - 1;
            if self.trial(Fleet::new(prefill, decode)).meets_targets {
                best = Fleet::new(prefill, decode);
            } else {
                prefill += 1;
            }
        }
        Some(best)
    }

    /// Doubles a count until its fleet meets the targets. Gives up once there is an engine for every request in flight.
    fn double(&mut self, fleet: impl Fn(usize) -> Fleet) -> Option<usize> {
        let mut count = 1;
        loop {
            let trial = self.trial(fleet(count));
            if trial.meets_targets {
                return Some(count);
            }
            if count >= trial.peak_requests.min(MAX_ENGINES) {
                return None;
            }
            count *= 2;
        }
    }

    /// Returns the lowest count whose fleet meets the targets, given a count that is enough.
    fn bisect(&mut self, mut enough: usize, fleet: impl Fn(usize) -> Fleet) -> usize {
        let mut too_few = 0;
        while too_few + 1 < enough {
            let middle = enough.midpoint(too_few);
            if self.trial(fleet(middle)).meets_targets {
                enough = middle;
            } else {
                too_few = middle;
            }
        }
        enough
    }

    fn trial(&mut self, fleet: Fleet) -> Trial {
        *self.trials.entry(fleet).or_insert_with(|| (self.simulate)(fleet))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search_for(is_enough: impl Fn(usize, usize) -> bool) -> Sizing {
        search(1.0, true, |fleet| {
            let meets_targets = is_enough(fleet.prefill_engines, fleet.engines - fleet.prefill_engines);
            Trial {
                fleet,
                ttft_s: 0.0,
                tpot_s: 0.0,
                cached: 0.0,
                requests_per_s: 1.0,
                meets_targets,
                peak_requests: 20,
            }
        })
    }

    #[test]
    fn finds_the_smallest_fleets_when_one_role_can_make_up_for_the_other() {
        let sizing = search_for(|prefill, others| if prefill == 0 { others >= 11 } else { prefill * others >= 25 });
        assert_eq!((sizing.combined, sizing.separate), (Some(Fleet::new(0, 11)), Some(Fleet::new(5, 5))));
    }

    #[test]
    fn gives_up_when_every_request_has_an_engine() {
        let sizing = search_for(|_, _| false);
        assert_eq!((sizing.combined, sizing.separate), (None, None));
        assert_eq!(sizing.trials.last().unwrap().fleet, Fleet::new(32, 32));
    }
}
