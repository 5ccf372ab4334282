//! Sorts scored matches. Each is one 64-bit key, and the algorithm depends on their number.

/// Up to this length, use a sorting network.
const FEW: usize = 16;
/// From this length on, use a radix sort.
const MANY: usize = 512;
const DIGIT_BITS: u32 = 8;
const DIGITS: usize = 1 << DIGIT_BITS;

/// Score and replica order of a match. Smaller keys have higher scores, or the same score and a lower order.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SortKey(u64);

impl SortKey {
    /// Placeholder that is greater than the key of any match.
    const UNUSED: Self = Self(u64::MAX);

    #[inline]
    pub(crate) fn new(score: f32, order: u32) -> Self {
        Self(u64::from(descending(score.to_bits())) << 32 | u64::from(order))
    }

    #[inline]
    pub(crate) fn score(self) -> f32 {
        f32::from_bits(descending((self.0 >> 32) as u32))
    }

    #[inline]
    pub(crate) fn order(self) -> u32 {
        self.0 as u32
    }
}

/// Converts the bits of a float to a number that is smaller for greater floats, and back.
#[inline]
fn descending(bits: u32) -> u32 {
    if bits >> 31 == 1 { bits } else { bits ^ (u32::MAX >> 1) }
}

/// Sorts the keys. `spare` is a reusable buffer.
pub(crate) fn sort(sort_keys: &mut Vec<SortKey>, spare: &mut Vec<SortKey>) {
    match sort_keys.len() {
        0..=1 => {}
        2..=4 => sort_keys.sort_unstable(),
        5..=FEW => sort_few(sort_keys),
        _ if sort_keys.is_sorted() => {}
        len if len < MANY => sort_keys.sort_unstable(),
        _ => sort_by_digits(sort_keys, spare),
    }
}

/// Sorts with Batcher's odd-even merge network, which has no unpredictable branches.
fn sort_few(sort_keys: &mut Vec<SortKey>) {
    let len = sort_keys.len();
    sort_keys.extend_from_slice(&[SortKey::UNUSED; FEW]);
    let Some(keys) = sort_keys.first_chunk_mut() else { return };
    order_pairs(keys, [(0, 1), (2, 3), (4, 5), (6, 7), (8, 9), (10, 11), (12, 13), (14, 15)]);
    order_pairs(keys, [(0, 2), (1, 3), (4, 6), (5, 7), (8, 10), (9, 11), (12, 14), (13, 15)]);
    order_pairs(keys, [(1, 2), (5, 6), (9, 10), (13, 14)]);
    order_pairs(keys, [(0, 4), (1, 5), (2, 6), (3, 7), (8, 12), (9, 13), (10, 14), (11, 15)]);
    order_pairs(keys, [(2, 4), (3, 5), (10, 12), (11, 13)]);
    order_pairs(keys, [(1, 2), (3, 4), (5, 6), (9, 10), (11, 12), (13, 14)]);
    order_pairs(keys, [(0, 8), (1, 9), (2, 10), (3, 11), (4, 12), (5, 13), (6, 14), (7, 15)]);
    order_pairs(keys, [(4, 8), (5, 9), (6, 10), (7, 11)]);
    order_pairs(keys, [(2, 4), (3, 5), (6, 8), (7, 9), (10, 12), (11, 13)]);
    order_pairs(keys, [(1, 2), (3, 4), (5, 6), (7, 8), (9, 10), (11, 12), (13, 14)]);
    sort_keys.truncate(len);
}

/// Puts the smaller key of each pair of positions first.
#[inline(always)]
fn order_pairs<const N: usize>(keys: &mut [SortKey; FEW], pairs: [(usize, usize); N]) {
    for (first, second) in pairs {
        let (a, b) = (keys[first].0, keys[second].0);
        (keys[first].0, keys[second].0) = (a.min(b), a.max(b));
    }
}

/// Radix sort, lowest digit first. Skips digits that are equal in all keys.
fn sort_by_digits(sort_keys: &mut Vec<SortKey>, spare: &mut Vec<SortKey>) {
    let digit = |sort_key: SortKey, number: usize| (sort_key.0 >> (DIGIT_BITS as usize * number)) as usize % DIGITS;
    let mut counts = [[0u32; DIGITS]; (u64::BITS / DIGIT_BITS) as usize];
    for &sort_key in &*sort_keys {
        for (number, counts) in counts.iter_mut().enumerate() {
            counts[digit(sort_key, number)] += 1;
        }
    }
    for (number, counts) in counts.iter_mut().enumerate() {
        let first = sort_keys.first().map_or(0, |&sort_key| digit(sort_key, number));
        if counts[first] as usize == sort_keys.len() {
            continue;
        }
        let mut next = 0;
        for count in counts.iter_mut() {
            next += std::mem::replace(count, next);
        }
        spare.clear();
        spare.resize(sort_keys.len(), SortKey::UNUSED);
        for &sort_key in &*sort_keys {
            let at = &mut counts[digit(sort_key, number)];
            spare[*at as usize] = sort_key;
            *at += 1;
        }
        std::mem::swap(sort_keys, spare);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::TestRng;

    #[test]
    fn sort_keys_follow_the_order_of_scores() {
        let scores = [f32::NEG_INFINITY, -2.5, -f32::MIN_POSITIVE, 0.0, 1e-9, 64.0, 64.5, f32::MAX, f32::INFINITY];
        for (at, a) in scores.iter().enumerate() {
            assert_eq!(SortKey::new(*a, 7).score(), *a);
            assert!(SortKey::new(*a, 1) < SortKey::new(*a, 2));
            assert!(scores[..at].iter().all(|b| SortKey::new(*a, u32::MAX) < SortKey::new(*b, 0)));
        }
    }

    /// A network that sorts all sequences of zeroes and ones sorts any sequence.
    #[test]
    fn the_network_sorts_all_sequences_of_two_values() {
        for bits in 0..1u64 << FEW {
            let mut sort_keys: Vec<SortKey> = (0..FEW).map(|at| SortKey(bits >> at & 1)).collect();
            sort_few(&mut sort_keys);
            assert!(sort_keys.is_sorted(), "{bits:016b}");
        }
    }

    #[test]
    fn all_sort_algorithms_agree() {
        let mut rng = TestRng(31);
        let mut spare = Vec::new();
        for round in 0..600u64 {
            let len = rng.below([21, 70, 700, 3_000][round as usize % 4]) as u32;
            let odd = [1, 3, 20, 10_000][round as usize / 4 % 4];
            let mut score = || if rng.one_in(odd) { rng.below(1 << 20) as f32 / 7.0 - 900.0 } else { 5.0 };
            let mut sort_keys: Vec<SortKey> = (0..len).map(|order| SortKey::new(score(), order * 3)).collect();
            let mut expected = sort_keys.clone();
            expected.sort();
            sort(&mut sort_keys, &mut spare);
            assert_eq!(sort_keys, expected, "round {round}");
        }
    }
}
