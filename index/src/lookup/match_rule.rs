//! The rules for how much of a chain a replica matches.
//!
//! The *depth* of a match is its length in blocks. A *slot* is a replica's number in the store.

use crate::period;
use crate::store::SharedStore;
use crate::store::chain_lookup::{ChainProbe, Match};
use crate::store::work_limit::WorkLimit;

/// How much of a chain a replica without a registration matches. A registered engine always matches its leading run,
/// because its producer reports missing blocks again.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum MatchRule {
    /// The blocks before the first one that the replica lacks. This is the rule of the API contract.
    #[default]
    LeadingRun,
    /// All blocks up to the deepest one that the replica holds, with the freshness and the tier of that block. It
    /// assumes that hashes are chained, and that engines evict a prompt from its end.
    DeepestBlock,
}

impl MatchRule {
    /// Replaces `matches` with the match of each replica, ascending by slot. Returns an upper bound of their depths.
    #[inline]
    pub(crate) fn find<B: AsRef<[u8]>>(
        self,
        probe: &ChainProbe,
        store: &SharedStore,
        hashes: &[B],
        matches: &mut Vec<Match>,
        is_interrupted: &dyn Fn() -> bool,
    ) -> u32 {
        let new_limit = || WorkLimit::new(is_interrupted);
        match self {
            Self::LeadingRun => probe.chain(store, hashes, matches, &mut new_limit()),
            Self::DeepestBlock => {
                probe.deepest(store, hashes, matches, &mut new_limit());
                if matches.iter().any(is_registered) {
                    let mut runs = Vec::new();
                    probe.chain(store, hashes, &mut runs, &mut new_limit());
                    replace_registered(matches, &runs);
                }
                matches.iter().map(|found| found.depth).max().unwrap_or(0)
            }
        }
    }
}

/// Replaces the match of each registered engine by its leading run, or removes the match if there is no run.
fn replace_registered(matches: &mut Vec<Match>, runs: &[Match]) {
    matches.retain_mut(|found| {
        if is_registered(found) {
            let Some(run) = of_slot(runs, found.slot) else { return false };
            *found = run;
        }
        true
    });
}

/// True if a registered engine has reported the matched blocks.
pub(crate) fn is_registered(found: &Match) -> bool {
    period::is_registered(found.seen_us)
}

/// The match of a replica, among matches that are ascending by slot.
pub(crate) fn of_slot(matches: &[Match], slot: u32) -> Option<Match> {
    let at = matches.binary_search_by_key(&slot, |found| found.slot).ok()?;
    Some(matches[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_registered_engines_fall_back_to_their_leading_run() {
        let unregistered = |slot, depth| Match { slot, coldness: 0, tokens: 0, depth, seen_us: 1 };
        let registered = |slot, depth| Match { seen_us: period::REGISTERED | 1, ..unregistered(slot, depth) };
        let mut matches = vec![registered(0, 5), unregistered(1, 5), registered(2, 5), unregistered(3, 5)];
        replace_registered(&mut matches, &[registered(0, 2), unregistered(1, 2)]);
        assert_eq!(matches, [registered(0, 2), unregistered(1, 5), unregistered(3, 5)]);
    }
}
