//! Decides whether a match is long enough to be recommended, and computes its weight: the distinguishing power, which
//! is higher the fewer other replicas match equally well.

use crate::lookup::config::LookupRules;
use crate::lookup::ranking::Ranking;
use crate::lookup::resolve::LookupKeys;
use crate::lookup::scope_cache::ResolvedNames;
use crate::lookup::{scoring, thresholds};

/// The inputs that determine the weights of one lookup's matches.
pub(crate) struct WeightRule<'t> {
    rules: &'t LookupRules,
    /// False for a lookup of a single hash, whose matches all count as equally good.
    pub(crate) is_chain: bool,
    /// Number of replicas with a match.
    matching: usize,
    /// Number of replicas that serve the scope.
    serving: usize,
}

impl<'t> WeightRule<'t> {
    pub(crate) fn new<B>(
        rules: &'t LookupRules,
        keys: &LookupKeys<'_, B>,
        names: &ResolvedNames,
        ranking: &Ranking,
    ) -> Self {
        let is_chain = !matches!(keys, LookupKeys::Exact(_));
        Self { rules, is_chain, matching: ranking.match_count(), serving: names.scope.serving_count.get() as usize }
    }

    /// True if a match with this many tokens may be recommended.
    #[inline]
    pub(crate) fn is_long_enough(&self, tokens: i32) -> bool {
        thresholds::meets_matched_minimum(self.rules, tokens)
    }

    /// Weight of a match. `at_least` is the number of matches with at least as many tokens.
    #[inline]
    pub(crate) fn weight(&self, at_least: usize) -> f32 {
        let equally_good = if self.is_chain { at_least } else { self.matching };
        scoring::distinguishing_power(equally_good, self.serving)
    }
}
