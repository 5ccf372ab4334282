//! Estimates for operators how many entries the index can hold.
//!
//! The leader derives a *cap* on the entries (`ClusterMeta::max_entries`) from the memory limit, but measures the size
//! of entries only once the index is half full. Until then, this estimate is more accurate than the cap.

use prefixd_index::IndexStatus;
use prefixd_index::command::ClusterMeta;
use prefixd_index::shares::USUAL_ENTRY_BYTES;
use std::num::NonZeroU64;

/// An index that uses less than one part in this many of its memory limit is nearly empty.
const NEARLY_EMPTY_DIVISOR: u64 = 100;

/// A number of entries or bytes, or `None` for no limit, which the flags and the log encode as 0.
pub(crate) type Limit = Option<NonZeroU64>;

/// Returns how many entries of the current average size fit in the index. `configured_limit` is `--max-index-entries`.
pub(super) fn capacity(meta: &ClusterMeta, configured_limit: Limit, index: &IndexStatus) -> Limit {
    let cap = NonZeroU64::new(meta.max_entries);
    let max_bytes = NonZeroU64::new(meta.max_bytes);
    // Dead entries occupy memory until they are reclaimed.
    let entries = index.totals.entries + index.totals.dead_entries;
    let has_reached_cap = cap.is_some_and(|cap| entries >= cap.get());
    let is_cap_in_effect = has_reached_cap || is_half_full(index, max_bytes);
    let entry_limit = if is_cap_in_effect { cap } else { configured_limit };
    let fitting = max_bytes.map(|max_bytes| entries_that_fit(entries, index.bytes, max_bytes.get()));
    // An estimate of zero entries is ignored, because the cap always admits at least one.
    lower_limit(fitting.and_then(NonZeroU64::new), entry_limit)
}

/// Extrapolates from `entries` in `used_bytes` to `max_bytes`.
fn entries_that_fit(entries: u64, used_bytes: u64, max_bytes: u64) -> u64 {
    let extrapolated = (entries as f64 * max_bytes as f64 / used_bytes.max(1) as f64) as u64;
    // A nearly empty index consists mostly of names, which makes its entries look too large.
    let is_nearly_empty = entries == 0 || used_bytes < max_bytes / NEARLY_EMPTY_DIVISOR;
    if is_nearly_empty { extrapolated.max(max_bytes / USUAL_ENTRY_BYTES) } else { extrapolated }
}

/// Returns the stricter of two limits.
pub(crate) fn lower_limit(a: Limit, b: Limit) -> Limit {
    a.into_iter().chain(b).min()
}

/// True if the index is large enough to base the cap on its entries.
pub(crate) fn is_half_full(index: &IndexStatus, max_bytes: Limit) -> bool {
    max_bytes.is_some_and(|max_bytes| index.bytes > max_bytes.get() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::Totals;

    #[test]
    fn only_the_configured_limit_applies_without_a_memory_limit() {
        let meta = ClusterMeta { max_bytes: 0, ..ClusterMeta::default() };
        for limit in [None, NonZeroU64::new(500)] {
            assert_eq!(capacity(&meta, limit, &IndexStatus::default()), limit);
        }
    }

    #[test]
    fn the_capacity_stays_while_the_index_grows() {
        // (case, cap, configured limit, entries, bytes, capacity)
        let cases = [
            ("empty", 100_000, None, 0, 0, 100_000),
            ("nearly empty", 100_000, None, 1, 3_000, 100_000),
            ("the cap is too low", 100_000, None, 10_000, 200_000, 160_000),
            ("the cap is too high", 262_144, None, 70_000, 1_400_000, 160_000),
            ("full", 158_400, None, 158_400, 3_168_000, 158_400),
            ("a configured limit", 50_000, NonZeroU64::new(50_000), 10_000, 200_000, 50_000),
        ];
        for (case, max_entries, configured_limit, entries, bytes, expected) in cases {
            let meta = ClusterMeta { max_entries, max_bytes: 3_200_000, ..ClusterMeta::default() };
            let totals = Totals { entries, ..Totals::default() };
            let index = IndexStatus { totals, bytes, ..IndexStatus::default() };
            assert_eq!(capacity(&meta, configured_limit, &index), NonZeroU64::new(expected), "{case}");
        }
    }
}
