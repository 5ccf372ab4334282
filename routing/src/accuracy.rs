//! Compares the cache hits that a node predicts with the hits that the engines report.
//!
//! The engines' counters include the requests of other nodes, so only the hit rates are compared.

use crate::finding_codes as codes;
use prefixd_proto::finding::{Finding, Severity};
use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

/// Length of one period.
pub(crate) const PERIOD: Duration = Duration::from_secs(60);
/// Periods in a row in which the shares must differ.
const MIN_PERIODS: u32 = 5;
/// Least prompt tokens for a comparison.
const MIN_TOKENS: f64 = 20_000.0;
/// Largest difference of the shares that is normal. Engines also find their own answers, and requests that arrive
/// together.
const TOLERANCE: f64 = 0.15;

/// The prompt tokens of a period, with the predicted and the actual cache hits.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct HitCounts {
    /// Prompt tokens that were routed.
    pub asked: f64,
    /// Routed tokens that were predicted to be cached.
    pub predicted: f64,
    /// Tokens whose engine was chosen without exact tokens, or without reports of its cache.
    pub estimated: f64,
    /// Tokens that the engines looked up in their caches.
    pub queried: f64,
    /// Tokens that the engines found in their caches.
    pub found: f64,
}

impl AddAssign for HitCounts {
    fn add_assign(&mut self, more: Self) {
        self.asked += more.asked;
        self.predicted += more.predicted;
        self.estimated += more.estimated;
        self.queried += more.queried;
        self.found += more.found;
    }
}

impl HitCounts {
    /// How the shares differ, and the likely cause with the next step; `None` if they agree, or there were few tokens.
    pub fn problem(&self) -> Option<(String, &'static str)> {
        let predicted = self.predicted / self.asked;
        let found = self.found / self.queried;
        if !self.has_enough() || (predicted - found).abs() <= TOLERANCE {
            return None;
        }
        let cause = match (self.estimated > self.asked / 2.0, predicted > found) {
            (true, true) => {
                "most requests are routed by session affinity alone, which can't detect evictions: enlarge the \
                 caches, or enable KV cache events if the engines support them"
            }
            (true, false) => {
                "most prompts lack exact token ids or cache reports: see docs/router/connect-engines.md for the required engine \
                 settings"
            }
            (false, true) => {
                "the gateway probably ignores the chosen engine, or the caches are so full that blocks are evicted \
                 while their request is queued. The engines may also be dropping blocks without events, for example \
                 after a cache reset"
            }
            (false, false) => {
                "the sidecars are probably missing blocks: see prefixd_sidecar_dropped_blocks_total. Many requests \
                 may also be bypassing prefixd"
            }
        };
        let predicted = predicted * 100.0;
        let found = found * 100.0;
        Some((
            format!(
                "{predicted:.0}% of the prompt tokens were predicted to be cached, but the engines found {found:.0}%"
            ),
            cause,
        ))
    }

    fn has_enough(&self) -> bool {
        self.asked.min(self.queried) >= MIN_TOKENS
    }
}

/// The accuracy of the predictions for each of a tenant's models.
#[derive(Debug, Default)]
pub(crate) struct Accuracy(BTreeMap<String, ModelAccuracy>);

#[derive(Debug, Default)]
struct ModelAccuracy {
    /// Sum of the latest periods, while they have too few tokens.
    open: HitCounts,
    /// The counts that were compared last, and in how many comparisons in a row the shares differed.
    last: HitCounts,
    differing: u32,
}

impl Accuracy {
    /// Adds a period, given each engine's model and counts.
    pub(crate) fn add_period(&mut self, engines: impl Iterator<Item = (String, HitCounts)>) {
        let mut before = std::mem::take(&mut self.0);
        for (model, counts) in engines {
            self.0.entry(model).or_insert_with_key(|model| before.remove(model).unwrap_or_default()).open += counts;
        }
        for accuracy in self.0.values_mut().filter(|accuracy| accuracy.open.has_enough()) {
            accuracy.last = std::mem::take(&mut accuracy.open);
            accuracy.differing = if accuracy.last.problem().is_some() { accuracy.differing + 1 } else { 0 };
        }
    }

    /// One finding for each model whose shares have differed for long.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (model, accuracy) in &self.0 {
            if accuracy.differing >= MIN_PERIODS
                && let Some((difference, advice)) = accuracy.last.problem()
            {
                let problem = format!("for {model}, {difference}");
                findings.push(Finding::new(Severity::Degraded, codes::HITS_MISPREDICTED, problem, advice));
            }
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_while_the_shares_have_differed_for_long() {
        let mut accuracy = Accuracy::default();
        // One of three nodes, with two engines.
        let mut period = |tokens: f64, found: f64| {
            let queried = 3.0 * tokens;
            let engine =
                HitCounts { asked: tokens, predicted: 0.8 * tokens, estimated: 0.0, queried, found: found * queried };
            accuracy.add_period([("m".to_owned(), engine), ("m".to_owned(), engine)].into_iter());
            accuracy.findings().iter().map(Finding::to_string).collect::<String>()
        };
        assert!((0..20).all(|_| period(1e6, 0.7).is_empty()) && (1..MIN_PERIODS).all(|_| period(1e6, 0.2).is_empty()));
        assert_eq!(period(10.0, 0.2), "", "too few tokens");
        let warning = period(1e6, 0.2);
        assert!(warning.contains("80%") && warning.contains("found 20%") && warning.contains("gateway"), "{warning}");
        assert!(period(1e6, 1.0).contains("probably missing blocks"));
        assert_eq!(period(1e6, 0.8), "");
    }
}
