//! The number of entries that the index can hold, as operators see it. Until the index is half full, the cap in the log
//! isn't based on a measurement.

use prefixd_index::IndexStatus;
use prefixd_index::command::ClusterMeta;
use prefixd_index::shares::USUAL_ENTRY_BYTES;

/// Below this part of its limit, the memory of an index is mostly that of names.
const NEARLY_EMPTY_PART: u64 = 100;

/// Returns the number of entries like the current ones that fit; 0 for no limit. `configured` is `--max-index-entries`.
pub(super) fn capacity(meta: &ClusterMeta, configured: u64, index: &IndexStatus) -> u64 {
    let entries = index.totals.entries + index.totals.dead_entries;
    let mut fitting = (entries as f64 * meta.max_bytes as f64 / index.bytes.max(1) as f64) as u64;
    if entries == 0 || index.bytes < meta.max_bytes / NEARLY_EMPTY_PART {
        fitting = fitting.max(meta.max_bytes / USUAL_ENTRY_BYTES);
    }
    let is_cap_in_effect = is_half_full(index, meta.max_bytes) || (1..=entries).contains(&meta.max_entries);
    lower_limit(fitting, if is_cap_in_effect { meta.max_entries } else { configured })
}

/// The lower of two limits, of which 0 is none.
pub(crate) fn lower_limit(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}

/// True if the index is large enough to base the cap on its entries.
pub(crate) fn is_half_full(index: &IndexStatus, max_bytes: u64) -> bool {
    max_bytes > 0 && index.bytes > max_bytes / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::Totals;

    fn of(max_entries: u64, configured: u64, entries: u64, bytes: u64) -> u64 {
        let meta = ClusterMeta { max_entries, max_bytes: 3_200_000, ..ClusterMeta::default() };
        let totals = Totals { entries, ..Totals::default() };
        capacity(&meta, configured, &IndexStatus { totals, bytes, ..IndexStatus::default() })
    }

    #[test]
    fn the_capacity_stays_while_the_index_grows() {
        assert_eq!([of(100_000, 0, 0, 0), of(100_000, 0, 1, 3_000)], [100_000; 2]);
        assert_eq!([of(100_000, 0, 10_000, 200_000), of(262_144, 0, 70_000, 1_400_000)], [160_000; 2]);
        assert_eq!(of(158_400, 0, 158_400, 3_168_000), 158_400, "a full index");
        assert_eq!(of(50_000, 50_000, 10_000, 200_000), 50_000, "a configured cap");
    }
}
