//! The key by which scored matches are sorted. It is a single integer, so that comparisons are cheap.

/// The score of a match in the upper half, and its replica's *order* (position among the sorted replica ids) in the
/// lower half. Ascending keys have descending scores, and ascending orders for equal scores.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SortKey(u64);

impl SortKey {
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

/// Maps the bits of a float to an integer that is smaller for greater floats. The mapping is its own inverse.
#[inline]
fn descending(bits: u32) -> u32 {
    const SIGN_BIT: u32 = 1 << 31;
    // The bits of negative floats already descend, and the sign puts them after all positive floats.
    if bits & SIGN_BIT != 0 { bits } else { bits ^ !SIGN_BIT }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sort_keys_follow_the_order_of_scores() {
        let scores = [f32::NEG_INFINITY, -2.5, -f32::MIN_POSITIVE, 0.0, 1e-9, 64.0, 64.5, f32::MAX, f32::INFINITY];
        for (at, &score) in scores.iter().enumerate() {
            assert_eq!(SortKey::new(score, 7).score(), score);
            assert!(SortKey::new(score, 1) < SortKey::new(score, 2), "the order breaks a tie at {score}");
            for &lower in &scores[..at] {
                assert!(SortKey::new(score, u32::MAX) < SortKey::new(lower, 0), "{score} comes before {lower}");
            }
        }
    }
}
