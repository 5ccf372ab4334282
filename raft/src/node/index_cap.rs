//! The cap on entries that keeps the index within the memory of all nodes.
//!
//! The memory of an entry depends on how it was reported, and applying must not depend on the layout in memory. So the
//! leader measures it, and proposes the number of entries that fit as a parameter of the cluster.

use crate::context::Context;
use crate::finding_codes as codes;
use prefixd_index::IndexStatus;
use prefixd_index::command::ClusterMeta;
use prefixd_index::limits::MAX_INDEX_BYTES;
use prefixd_proto::finding::{Finding, Severity};
use std::time::Duration;

/// Bytes of an entry, as long as the index is too small to measure them.
const USUAL_ENTRY_BYTES: u64 = 32;
/// The cap stays while it is within this part of the wanted one, which is lower than what fits by the same part.
const TOLERANCE_PART: u64 = 100;
/// Time after an eviction by the cap for which the index counts as full.
const FULL_FOR: Duration = Duration::from_secs(300);

/// The parameters that this node proposes as the leader, given the current ones.
pub(super) fn parameters(context: &Context, current: &ClusterMeta) -> ClusterMeta {
    let own = &context.config.meta;
    // A member that doesn't answer may be the smallest.
    let of_peer = |addr: String| {
        context.peer_statuses.recent(&addr).map_or(current.max_bytes, |peer| peer.status.max_index_bytes)
    };
    let max_bytes = context.peer_addrs().into_values().map(of_peer).fold(own.max_bytes, lower_limit);
    let fitting = fitting_entries(max_bytes, current.max_entries, &context.state.published.view.load().status());
    let max_entries = lower_limit(own.max_entries, fitting);
    ClusterMeta { feature_level: current.feature_level, max_entries, max_bytes, ..own.clone() }
}

/// Says that the index is full and which setting limits it, if the cap has recently evicted entries.
pub(super) fn finding(context: &Context) -> Option<Finding> {
    let published = &context.state.published;
    let full_us = Some(published.view.load().status().period.full_us).filter(|full_us| *full_us > 0)?;
    if Duration::from_micros(published.now_us().saturating_sub(full_us)) > FULL_FOR {
        return None;
    }
    let ClusterMeta { max_entries, max_bytes, .. } = published.summary().meta;
    let fix = if max_entries == context.config.meta.max_entries {
        "raise --max-index-entries".to_owned()
    } else if max_bytes < MAX_INDEX_BYTES {
        format!("give all nodes more memory, or raise --max-index-bytes, which is {max_bytes}")
    } else {
        "it can't be larger, so divide the engines between several clusters".to_owned()
    };
    let problem = format!("the index is full at {max_entries} entries, and evicts prefixes that engines still have");
    Some(Finding::new(Severity::Degraded, codes::INDEX_FULL, problem, fix))
}

/// The lower of two limits, of which 0 is none.
fn lower_limit(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}

/// Number of entries that fit into `max_bytes`; `current` if that is close enough.
fn fitting_entries(max_bytes: u64, current: u64, index: &IndexStatus) -> u64 {
    let entries = index.totals.entries + index.totals.dead_entries;
    if max_bytes == 0 {
        return 0;
    }
    if index.bytes <= max_bytes / 2 {
        return (max_bytes / USUAL_ENTRY_BYTES).max((2 * entries).next_power_of_two());
    }
    let fitting = (entries as f64 * max_bytes as f64 / index.bytes as f64) as u64;
    let wanted = (fitting - fitting / TOLERANCE_PART).max(1);
    if current.abs_diff(wanted) <= wanted / TOLERANCE_PART { current } else { wanted }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::Totals;

    fn fitting(current: u64, entries: u64, bytes: u64) -> u64 {
        let totals = Totals { entries, ..Totals::default() };
        fitting_entries(3_200_000, current, &IndexStatus { totals, bytes, ..IndexStatus::default() })
    }

    #[test]
    fn the_cap_follows_the_bytes_of_an_entry() {
        assert_eq!([fitting(0, 0, 0), fitting(0, 10, 5_000)], [100_000; 2], "too small to measure");
        assert!(fitting(100_000, 100_000, 100_000) >= 200_000, "entries that many replicas share");
        assert_eq!(fitting(100_000, 10_000, 2_000_000), 15_840);
        assert_eq!(fitting(15_900, 15_900, 3_180_000), 15_900, "close enough");
        assert_eq!(fitting(15_900, 15_900, 1_700_000), 29_630);
    }
}
