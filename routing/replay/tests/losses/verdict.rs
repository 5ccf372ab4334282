//! Compares prefixd with its rivals on one scenario.

use super::client::Outcome;
use super::fleet::Routing;
use super::play::play;
use super::scenario::Scenario;
use prefixd_routing::pick::Tuning;
use prefixd_test_simulation::balancer::Balancing;
use std::fmt;

/// A proxy that takes turns and has no queue.
const PLAIN_PROXY: Balancing = Balancing::RoundRobin;
const RIVALS: [Balancing; 3] = [PLAIN_PROXY, Balancing::LeastRequests, Balancing::Sticky];
/// A draw is lost if prefixd takes `TIME_MARGIN` longer end to end than a rival, or if a rival has `GOOD_SHARE` of the
/// requests within their targets and is `SHARE_MARGIN` ahead.
const TIME_MARGIN: f64 = 0.1;
const GOOD_SHARE: f64 = 0.9;
const SHARE_MARGIN: f64 = 0.05;
/// Limit of the end-to-end time in every draw, as a multiple of the plain proxy's.
const MAX_PLAIN_RATIO: f64 = 1.3;

/// The outcomes of one scenario.
pub struct Verdict {
    scenario: Scenario,
    /// One for each frontend, rival and period.
    pairs: Vec<Pair>,
    /// The invariants that prefixd has violated.
    pub violations: Vec<String>,
}

/// The outcomes of prefixd and of one rival in one period.
struct Pair {
    period: &'static str,
    /// How the requests have reached prefixd.
    frontend: &'static str,
    own: Outcome,
    rival: Balancing,
    other: Outcome,
}

impl Pair {
    fn time_ratio(&self) -> f64 {
        self.own.end_to_end_s / self.other.end_to_end_s
    }

    /// The larger of prefixd's two deficits, as a multiple of its margin.
    fn deficit(&self) -> f64 {
        let time = (self.time_ratio() - 1.0) / TIME_MARGIN;
        if self.other.within_targets < GOOD_SHARE {
            return time;
        }
        time.max((self.other.within_targets - self.own.within_targets) / SHARE_MARGIN)
    }
}

impl Verdict {
    /// Plays the proxy, Choose and all rivals.
    pub fn play(scenario: Scenario) -> Self {
        let frontends = [("proxy", Routing::Prefixd(Tuning::default())), ("Choose", Routing::Choose)];
        let frontends = frontends.map(|(name, routing)| (name, play(&scenario, routing)));
        let mut pairs = Vec::new();
        for rival in RIVALS {
            let other = play(&scenario, Routing::Rival(rival));
            for &(frontend, ref own) in &frontends {
                pairs.push(Pair { period: "whole time", frontend, own: own.whole, rival, other: other.whole });
                if let Some((own, other)) = own.after_rush.zip(other.after_rush) {
                    pairs.push(Pair { period: "after the rush", frontend, own, rival, other });
                }
            }
        }
        Self { scenario, pairs, violations: frontends.into_iter().flat_map(|(_, own)| own.violations).collect() }
    }

    /// The largest deficit against any rival in any period, as a multiple of its margin.
    pub fn deficit(&self) -> f64 {
        self.pairs.iter().map(Pair::deficit).fold(f64::NEG_INFINITY, f64::max)
    }

    pub fn is_lost(&self) -> bool {
        self.deficit() > 1.0
    }

    /// The end-to-end time as a multiple of the plain proxy's, in the worse period.
    pub fn plain_ratio(&self) -> f64 {
        self.pairs.iter().filter(|pair| pair.rival == PLAIN_PROXY).map(Pair::time_ratio).fold(0.0, f64::max)
    }

    /// True if the result is one that no draw may have.
    pub fn is_unacceptable(&self) -> bool {
        self.plain_ratio() >= MAX_PLAIN_RATIO || !self.violations.is_empty()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seed = self.scenario.seed;
        write!(formatter, "seed {seed}: deficit={:.1} plain_ratio={:.2} ", self.deficit(), self.plain_ratio())?;
        write!(formatter, "{}", self.scenario)?;
        let mut pairs: Vec<&Pair> = self.pairs.iter().collect();
        pairs.sort_by_key(|pair| pair.period);
        for period in pairs.chunk_by(|a, b| a.period == b.period) {
            write!(formatter, "\n    {}", period[0].period)?;
            for Pair { frontend, own, .. } in period.iter().filter(|pair| pair.rival == PLAIN_PROXY) {
                write!(formatter, "\n        {frontend}: {own}")?;
            }
            for Pair { rival, other, .. } in period.iter().filter(|pair| pair.frontend == period[0].frontend) {
                write!(formatter, "\n        {rival:?}: {other}")?;
            }
        }
        for violation in &self.violations {
            write!(formatter, "\n    violation: {violation}")?;
        }
        Ok(())
    }
}
