//! Ranks the matches of one lookup: best score first, equal scores by replica id.
//!
//! One factor of a score, the *weight*, depends on how many replicas match at least as many tokens. Usually most
//! replicas hold the same short prefix, such as a system prompt, and a few hold more. So the shortest matches are only
//! counted, and only the longer ones are sorted by length.
//!
//! A replica's *order* is its position among the sorted replica ids. Its *slot* is its number in the store.

use crate::lookup::replica_set::ReplicaSet;
use crate::lookup::sort::SortKey;
use crate::store::chain_lookup::Match;

/// A match with more tokens than the shortest matches.
struct LongerMatch {
    tokens: i32,
    order: u32,
}

/// The ranking of one lookup's matches. Its buffers are reused.
#[derive(Default)]
pub(crate) struct Ranking {
    /// Matches, at most one for each replica slot. The store fills the list, and [`Ranking::group`] sets their tokens.
    pub(crate) matches: Vec<Match>,
    /// Position in `matches` by replica order. Valid only for the replicas in `shortest` and `longer`.
    positions: Vec<u32>,
    /// Number of replicas in `shortest` and `longer`.
    match_count: usize,
    /// Replicas whose matches have the fewest tokens. Empty if all such matches were left out.
    shortest: ReplicaSet,
    shortest_tokens: i32,
    /// The other matches, most tokens first.
    longer: Vec<LongerMatch>,
    /// Ranked matches, best first.
    sort_keys: Vec<SortKey>,
}

impl Ranking {
    /// Sets the tokens of each match, and separates the shortest matches from the longer ones. `orders` has the replica
    /// order by slot. Matches with fewer than `min_tokens` are left out.
    #[inline]
    pub(crate) fn group(&mut self, orders: &[u32], min_tokens: Option<i32>, tokens_of: impl Fn(&Match) -> i32) {
        let mut fewest_tokens = i32::MAX;
        for found in &mut self.matches {
            found.tokens = tokens_of(found);
            fewest_tokens = fewest_tokens.min(found.tokens);
        }
        self.shortest_tokens = min_tokens.map_or(fewest_tokens, |minimum| fewest_tokens.max(minimum));
        self.separate(orders);
    }

    /// Fills `shortest` and `longer`, without the matches that have no order or fewer than `shortest_tokens`.
    #[inline]
    fn separate(&mut self, orders: &[u32]) {
        let Self { matches, positions, shortest, longer, .. } = self;
        positions.resize(orders.len(), 0);
        shortest.reset(orders.len());
        longer.clear();
        let mut at = 0;
        let mut left_out = 0;
        // Each round adds a stretch of shortest matches, and then handles the match that ended the stretch.
        loop {
            at = add_shortest_matches(matches, at, self.shortest_tokens, orders, positions, shortest);
            let Some(&Match { slot, tokens, .. }) = matches.get(at) else { break };
            if let Some(order) = order_of(orders, slot)
                && tokens > self.shortest_tokens
            {
                positions[order as usize] = at as u32;
                longer.push(LongerMatch { tokens, order });
            } else {
                left_out += 1;
            }
            at += 1;
        }
        longer.sort_unstable_by_key(|found| std::cmp::Reverse(found.tokens));
        self.match_count = matches.len() - left_out;
    }

    /// Number of matches that weren't left out.
    pub(crate) fn match_count(&self) -> usize {
        self.match_count
    }

    /// Tokens of the longest match. There must be a match.
    pub(crate) fn longest_tokens(&self) -> i32 {
        self.longer.first().map_or(self.shortest_tokens, |found| found.tokens)
    }

    /// Number of matches with at least this many tokens.
    pub(crate) fn count_at_least(&self, tokens: i32) -> usize {
        if tokens <= self.shortest_tokens {
            self.match_count()
        } else {
            self.longer.partition_point(|found| found.tokens >= tokens)
        }
    }

    /// Scores and sorts the matches.
    ///
    /// - `weight_of(tokens, count_at_least)` returns the weight of the matches with that many tokens, or `None` to
    ///   leave them out.
    /// - `score_of(found, order, weight)` returns the score of one match.
    #[inline(never)]
    pub(crate) fn rank(
        &mut self,
        weight_of: impl Fn(i32, usize) -> Option<f32>,
        score_of: impl Fn(&Match, u32, f32) -> f32 + Copy,
    ) {
        let shortest_weight = weight_of(self.shortest_tokens, self.match_count());
        let Self { matches, positions, shortest, longer, sort_keys, .. } = self;
        let matches = &matches[..];
        let positions = &positions[..];
        let key_of = move |order: u32, weight| {
            let found = &matches[positions[order as usize] as usize];
            SortKey::new(score_of(found, order, weight), order)
        };
        sort_keys.clear();
        let mut at_least = 0;
        for equally_long in longer.chunk_by(|a, b| a.tokens == b.tokens) {
            at_least += equally_long.len();
            if let Some(weight) = weight_of(equally_long[0].tokens, at_least) {
                sort_keys.extend(equally_long.iter().map(|found| key_of(found.order, weight)));
            }
        }
        if let Some(weight) = shortest_weight
            && weight != 0.0
        {
            shortest.append_to(sort_keys, move |order| key_of(order, weight));
        }
        sort_keys.sort_unstable();
        // A prefix that all replicas hold has the weight 0, so its scores needn't be computed or compared.
        if shortest_weight == Some(0.0) {
            let stays_sorted = sort_keys.last().is_none_or(|worst| worst.score() > 0.0);
            shortest.append_to(sort_keys, |order| SortKey::new(0.0, order));
            if !stays_sorted {
                // This sort merges sorted parts in linear time.
                sort_keys.sort();
            }
        }
    }

    /// Returns `None` if no match was ranked.
    pub(crate) fn best_score(&self) -> Option<f32> {
        self.sort_keys.first().map(|key| key.score())
    }

    /// Ranked matches with their sort keys, best first.
    #[inline]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (SortKey, &Match)> {
        let matches = &self.matches[..];
        let positions = &self.positions[..];
        self.sort_keys.iter().map(move |&key| (key, &matches[positions[key.order() as usize] as usize]))
    }
}

/// Returns the order of the replica in a slot. A replica has none if it was added after `orders` was built, or if it is
/// cleared or hidden, which `orders` marks with a value out of range.
#[inline]
fn order_of(orders: &[u32], slot: u32) -> Option<u32> {
    orders.get(slot as usize).copied().filter(|&order| (order as usize) < orders.len())
}

/// Adds the matches from position `start` onwards to a set, as long as they have `shortest_tokens` and a replica order.
/// Returns the position after them. Not inlined, so that the loop's variables stay in registers.
#[inline(never)]
fn add_shortest_matches(
    matches: &[Match],
    start: usize,
    shortest_tokens: i32,
    orders: &[u32],
    positions: &mut [u32],
    set: &mut ReplicaSet,
) -> usize {
    let mut at = start;
    set.extend(matches[start..].iter().map_while(|found| {
        let order = *orders.get(found.slot as usize)?;
        if found.tokens != shortest_tokens {
            return None;
        }
        // `positions` is as long as `orders`, so this bounds check replaces the test in `order_of`.
        *positions.get_mut(order as usize)? = at as u32;
        at += 1;
        Some(order)
    }));
    at
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lookup::scoring::sortable;
    use crate::tests::TestRng;
    use std::collections::BTreeMap;

    const NO_ORDER: u32 = u32::MAX;

    /// Random replica orders, with some empty slots.
    fn random_orders(rng: &mut TestRng, replicas: u32) -> Vec<u32> {
        let mut orders: Vec<u32> = (0..replicas).chain([NO_ORDER; 2]).collect();
        for at in (1..orders.len()).rev() {
            orders.swap(at, rng.below(at as u64 + 1) as usize);
        }
        orders
    }

    /// Random matches for most slots. One in `rarity` has a random depth, and the others have one block.
    fn random_matches(rng: &mut TestRng, slots: u32, rarity: u64) -> Vec<Match> {
        let mut matches = Vec::new();
        for slot in 0..slots {
            let depth = if rng.one_in(rarity) { rng.below(12) as u32 } else { 1 };
            let seen_us = rng.below(6);
            if !rng.one_in(4) {
                matches.push(Match { slot, coldness: slot, tokens: 0, depth, seen_us });
            }
        }
        matches
    }

    fn tokens_of(found: &Match) -> i32 {
        found.depth as i32 * 16
    }

    /// Scores are negative, 0 or positive, and many are equal.
    fn score_of(found: &Match, _order: u32, weight: f32) -> f32 {
        sortable((found.seen_us as f32 - 1.0) * weight)
    }

    /// The matches that have tokens and a replica, by replica order.
    fn countable_matches(matches: &[Match], orders: &[u32]) -> BTreeMap<u32, Match> {
        let mut by_order = BTreeMap::new();
        for found in matches {
            let order = orders.get(found.slot as usize).copied().unwrap_or(NO_ORDER);
            if order != NO_ORDER && found.depth > 0 {
                by_order.insert(order, Match { tokens: tokens_of(found), ..*found });
            }
        }
        by_order
    }

    #[test]
    fn ranks_by_score_then_by_replica_order() {
        let mut rng = TestRng(47);
        let mut ranking = Ranking::default();
        for round in 0..600 {
            // The rounds cycle through all combinations of these three parameters.
            let max_replicas = [4, 20, 65, 900][round % 4];
            let rarity = [1, 5, 1_000][round / 4 % 3];
            let one_block_weight = [None, Some(0.0), Some(0.5)][round / 12 % 3];

            let replicas = 1 + rng.below(max_replicas) as u32;
            let orders = random_orders(&mut rng, replicas);
            // Two slots are beyond the end of `orders`.
            let matches = random_matches(&mut rng, orders.len() as u32 + 2, rarity);
            let weight_of = |tokens: i32, at_least: usize| match tokens {
                16 => one_block_weight,
                32 => None,
                _ => Some(1.0 / at_least as f32),
            };
            ranking.matches.clone_from(&matches);
            ranking.group(&orders, Some(1), tokens_of);
            ranking.rank(weight_of, score_of);

            let countable = countable_matches(&matches, &orders);
            let at_least = |tokens: i32| countable.values().filter(|found| found.tokens >= tokens).count();
            for tokens in (0..200).step_by(8) {
                assert_eq!(ranking.count_at_least(tokens), at_least(tokens), "round {round}, {tokens} tokens");
            }

            let mut expected = Vec::new();
            for (&order, found) in &countable {
                if let Some(weight) = weight_of(found.tokens, at_least(found.tokens)) {
                    expected.push((score_of(found, order, weight), order, *found));
                }
            }
            // The sort is stable, so equal scores stay in replica order.
            expected.sort_by(|(score, ..), (other_score, ..)| other_score.total_cmp(score));
            let ranked: Vec<_> = ranking.iter().map(|(key, found)| (key.score(), key.order(), *found)).collect();
            assert_eq!(ranked, expected, "round {round}");
        }
    }
}
