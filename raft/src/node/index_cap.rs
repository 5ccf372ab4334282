//! Computes the *cap*: the maximum number of entries, which keeps the index within the memory of every node.
//!
//! The size of an entry depends on how it was reported, but applying the log must not depend on the memory layout. The
//! leader therefore measures its own index, and proposes the cap as a parameter of the cluster. It also proposes each
//! tenant's [weight](prefixd_index::shares), the average size of its entries, which decides whose entries are evicted.

use crate::context::Context;
use crate::finding_codes as codes;
use crate::health::capacity::{Limit, is_half_full, lower_limit};
use crate::state::apply_thread::Measurement;
use crate::state::published::StateSummary;
use crate::write::path::WritePath;
use prefixd_index::IndexStatus;
use prefixd_index::command::{ClusterMeta, Command};
use prefixd_index::limits::MAX_INDEX_BYTES;
use prefixd_index::shares::{
    EntryWeights, MAX_WEIGHTS, TenantMemory, USUAL_ENTRY_BYTES, USUAL_WEIGHT, WEIGHT_PER_BYTE,
};
use prefixd_proto::finding::{Finding, Severity};
use std::cmp::Reverse;
use std::num::NonZeroU64;
use std::time::Duration;

/// New weights are proposed once a tenant's estimated size is off by 1/32 of an *equal share*, which is the memory
/// limit divided by the number of tenants.
const WEIGHT_TOLERANCE_DIVISOR: u64 = 32;
/// The cap aims 1% below the number of entries that fit, and is left unchanged while it is within 1% of that target.
const CAP_TOLERANCE_DIVISOR: u64 = 100;
/// The index is reported as full for this long after the cap has evicted an entry.
const FULL_FOR: Duration = Duration::from_secs(300);

/// Proposes the weights and the cluster's parameters, if they are outdated. The parameters are the cap, the memory
/// limit, and this node's flags. Only the leader may call it.
pub(super) async fn propose_parameters(context: &Context, write: &WritePath, summary: &StateSummary) {
    let current = &summary.meta;
    let current_cap = NonZeroU64::new(current.max_entries);
    let max_bytes = lowest_max_bytes(context, current);
    let status = context.state.published.view.load().status();
    // Weights that are in force must be withdrawn once the index has room again.
    let weights_matter = is_half_full(&status, max_bytes) || summary.has_weights;
    let memory_cap = if weights_matter {
        let Some(measured) = measure_tenants(context).await else { return };
        if let Some(weights) = new_weights(max_bytes, &measured) {
            write.propose_best_effort(Command::SetEntryWeights(weights)).await;
        }
        cap_for_memory(max_bytes, current_cap, &measured.status, &measured.tenants)
    } else {
        cap_for_memory(max_bytes, current_cap, &status, &[])
    };
    let own = &context.config.meta;
    let cap = lower_limit(NonZeroU64::new(own.max_entries), memory_cap);
    // The log encodes the absence of a limit as 0.
    let max_entries = cap.map_or(0, NonZeroU64::get);
    let max_bytes = max_bytes.map_or(0, NonZeroU64::get);
    let wanted = ClusterMeta { feature_level: current.feature_level, max_entries, max_bytes, ..own.clone() };
    // A state without any parameters reads as the defaults: propose them until they are in the log.
    if wanted != *current || !summary.meta_was_set {
        write.propose_best_effort(Command::ClusterMeta(wanted)).await;
    }
}

/// Measures the tenants, largest first. Returns `None` if the apply thread has ended, which fails the whole node.
async fn measure_tenants(context: &Context) -> Option<Measurement> {
    let mut measured = context.state.measure().await.ok()?;
    // The cap can't take anything from a tenant that has only stats or registrations.
    measured.tenants.retain(|tenant| tenant.entries > 0);
    measured.tenants.sort_unstable_by_key(|tenant| Reverse(tenant.bytes));
    Some(measured)
}

/// The lowest memory limit of the index among all members.
fn lowest_max_bytes(context: &Context, current: &ClusterMeta) -> Limit {
    let mut lowest = NonZeroU64::new(context.config.meta.max_bytes);
    for status in context.member_statuses().into_values() {
        // A member that doesn't answer may be the smallest, so it keeps the current limit in force.
        let max_bytes = status.map_or(current.max_bytes, |status| status.max_index_bytes);
        lowest = lower_limit(lowest, NonZeroU64::new(max_bytes));
    }
    lowest
}

/// Reports a full index and the setting that limits it, if the cap has recently evicted entries.
pub(super) fn finding(context: &Context) -> Option<Finding> {
    let published = &context.state.published;
    let last_full_us = published.view.load().status().period.last_full_us()?;
    let since_full = Duration::from_micros(published.now_us().saturating_sub(last_full_us));
    if since_full > FULL_FOR {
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

/// Returns the weights that should replace the current ones, if any. The tenants must have entries, and be sorted by
/// descending size.
fn new_weights(max_bytes: Limit, measured: &Measurement) -> Option<EntryWeights> {
    let mut weights = EntryWeights::default();
    let tenants_compete = is_half_full(&measured.status, max_bytes) && measured.tenants.len() > 1;
    let (Some(max_bytes), true) = (max_bytes, tenants_compete) else {
        // No tenants compete for memory, so the weights are reset.
        return (weights != measured.weights).then_some(weights);
    };
    let equal_share = max_bytes.get() / measured.tenants.len().min(MAX_WEIGHTS) as u64;
    let mut is_outdated = false;
    for memory in measured.tenants.iter().take(MAX_WEIGHTS) {
        let mut weight = memory.bytes * WEIGHT_PER_BYTE / memory.entries;
        if memory.bytes < equal_share / 2 {
            // A small tenant's memory is mostly fixed overhead, such as names, which further entries don't add to.
            weight = weight.min(USUAL_WEIGHT);
        }
        let weight_change = weight.abs_diff(measured.weights.of(&memory.tenant));
        let misjudged_bytes = weight_change.saturating_mul(memory.entries) / WEIGHT_PER_BYTE;
        is_outdated |= misjudged_bytes > equal_share / WEIGHT_TOLERANCE_DIVISOR;
        weights.0.insert(memory.tenant.to_string(), weight);
    }
    is_outdated.then_some(weights)
}

/// Returns the cap for a memory limit, or the `current` cap if that is close enough. `tenants` must be
/// sorted by descending size. If it is empty, all entries count as equally large.
fn cap_for_memory(memory_limit: Limit, current: Limit, status: &IndexStatus, tenants: &[TenantMemory]) -> Limit {
    let entries = status.totals.entries + status.totals.dead_entries;
    let max_bytes = memory_limit?.get();
    if !is_half_full(status, memory_limit) {
        // The index is too small for a good measurement. Assume a typical entry size, but let the index double.
        // Rounding up keeps the cap from changing with every entry.
        let doubled = (2 * entries).next_power_of_two();
        return NonZeroU64::new(doubled.max(max_bytes / USUAL_ENTRY_BYTES));
    }
    if status.bytes > max_bytes && tenants.len() > 1 {
        // The largest tenants lose entries, so the size of their entries matters, not the average.
        let excess_bytes = status.bytes - max_bytes + max_bytes / CAP_TOLERANCE_DIVISOR;
        let remaining = entries.saturating_sub(entries_to_evict(excess_bytes, tenants));
        return NonZeroU64::new(remaining.max(1));
    }
    let fitting = (entries as f64 * max_bytes as f64 / status.bytes as f64) as u64;
    let mut wanted = (fitting - fitting / CAP_TOLERANCE_DIVISOR).max(1);
    if status.bytes <= max_bytes {
        // An index that fits loses no entries.
        wanted = wanted.max(entries);
    }
    let is_close_enough = current.is_some_and(|cap| cap.get().abs_diff(wanted) <= wanted / CAP_TOLERANCE_DIVISOR);
    if is_close_enough { current } else { NonZeroU64::new(wanted) }
}

/// Number of entries that free `excess_bytes` if the largest tenants shrink to a common size.
fn entries_to_evict(excess_bytes: u64, tenants: &[TenantMemory]) -> u64 {
    let mut common_bytes = 0;
    let mut sum_bytes = 0;
    // Include one tenant after the other, until the next tenant is no larger than the common size.
    for (count, memory) in (1..).zip(tenants) {
        if memory.bytes <= common_bytes {
            break;
        }
        sum_bytes += memory.bytes;
        common_bytes = sum_bytes.saturating_sub(excess_bytes) / count;
    }
    let mut entries = 0;
    for memory in tenants.iter().take_while(|memory| memory.bytes > common_bytes) {
        let lost_part = (memory.bytes - common_bytes) as f64 / memory.bytes as f64;
        entries += (memory.entries as f64 * lost_part).ceil() as u64;
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::Totals;

    const MAX_BYTES: u64 = 3_200_000;
    const MEMORY_LIMIT: Limit = NonZeroU64::new(MAX_BYTES);
    /// The absence of a cap, as the log encodes it.
    const NO_LIMIT: u64 = 0;

    fn next_cap(current: u64, status: IndexStatus) -> u64 {
        cap_for_memory(MEMORY_LIMIT, NonZeroU64::new(current), &status, &[]).expect("memory is limited").get()
    }

    fn index_with(entries: u64, bytes: u64) -> IndexStatus {
        let totals = Totals { entries, ..Totals::default() };
        IndexStatus { totals, bytes, ..IndexStatus::default() }
    }

    fn tenants() -> Vec<TenantMemory> {
        let sizes = [("long names", 1_000, 2_000_000), ("ordinary", 40_000, 1_000_000), ("new", 1, 3_000)];
        sizes.map(|(tenant, entries, bytes)| TenantMemory { tenant: tenant.into(), entries, bytes }).to_vec()
    }

    #[test]
    fn the_largest_tenants_shrink_to_a_common_size() {
        assert_eq!(entries_to_evict(500_000, &tenants()), 250);
        assert_eq!(entries_to_evict(2_000_000, &tenants()), 750 + 20_000);
    }

    #[test]
    fn weights_are_proposed_once_and_withdrawn_when_there_is_room() {
        let status = IndexStatus { bytes: 3_003_000, ..IndexStatus::default() };
        let mut measured = Measurement { status, tenants: tenants(), weights: EntryWeights::default() };
        measured.weights = new_weights(MEMORY_LIMIT, &measured).expect("the index is full");
        assert_eq!(measured.weights.of("long names") / WEIGHT_PER_BYTE, 2_000);
        assert_eq!(measured.weights.of("ordinary") / WEIGHT_PER_BYTE, 25);
        assert_eq!(measured.weights.of("new") / WEIGHT_PER_BYTE, USUAL_ENTRY_BYTES);
        assert_eq!(new_weights(MEMORY_LIMIT, &measured), None);
        assert_eq!(new_weights(NonZeroU64::new(10 * MAX_BYTES), &measured), Some(EntryWeights::default()));
    }

    #[test]
    fn the_cap_follows_the_bytes_of_an_entry() {
        assert_eq!(next_cap(NO_LIMIT, index_with(0, 0)), 100_000, "empty");
        assert_eq!(next_cap(NO_LIMIT, index_with(10, 5_000)), 100_000, "too small to measure");
        assert_eq!(next_cap(100_000, index_with(100_000, 100_000)), 262_144, "small entries have room to double");
        assert_eq!(next_cap(100_000, index_with(10_000, 2_000_000)), 15_840, "large entries");
        assert_eq!(next_cap(15_900, index_with(15_900, 3_180_000)), 15_900, "close enough");
        assert_eq!(next_cap(15_900, index_with(15_900, 1_700_000)), 29_630, "entries have shrunk");
    }
}
