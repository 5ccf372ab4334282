//! Finds the *largest* tenant, from which a full index evicts. This is the [heaviest](crate::shares) tenant if it
//! exceeds an equal share of the memory, and otherwise the tenant with the most entries.
//!
//! Sizes change with almost every delta, so the orders are updated only when they are read.

use crate::apply::Index;
use crate::digest;
use crate::limits::MAX_ID_BYTES;
use crate::shares::{EntryWeights, MAX_WEIGHTS, WEIGHT_PER_BYTE};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The tenant to evict from.
pub(crate) struct LargestTenant {
    pub(crate) number: u32,
    /// Number of entries that the tenant can lose before the choice must be made again; `None` if it stays the choice.
    lead_entries: Option<u128>,
}

impl LargestTenant {
    /// Returns how many of `entries` the tenant can lose before the choice must be made again.
    pub(crate) fn limit_to_lead(&self, entries: u64) -> u64 {
        self.lead_entries.map_or(entries, |lead| lead.min(u128::from(entries)) as u64)
    }
}

/// Orders tenants by size. The name that sorts first wins a tie.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SizeKey {
    size: u128,
    name: Reverse<Arc<str>>,
    number: u32,
}

/// The tenants with visible entries, ordered by size.
#[derive(Default)]
pub(crate) struct TenantSizes {
    by_entries: SizeOrder,
    by_weight: SizeOrder,
    /// Tenants whose size may have changed.
    changed: BTreeSet<u32>,
    weights: EntryWeights,
}

#[derive(Default)]
struct SizeOrder {
    order: BTreeSet<SizeKey>,
    /// Key of each tenant in `order`.
    keys: BTreeMap<u32, SizeKey>,
}

impl SizeOrder {
    fn insert(&mut self, number: u32, name: &Arc<str>, size: u128) {
        let key = SizeKey { size, name: Reverse(Arc::clone(name)), number };
        self.order.insert(key.clone());
        self.keys.insert(number, key);
    }

    fn remove(&mut self, number: u32) {
        if let Some(key) = self.keys.remove(&number) {
            self.order.remove(&key);
        }
    }

    /// Returns the size that the largest tenant must lose to drop to second place; `None` without a second tenant.
    fn lead(&self) -> Option<u128> {
        let mut descending = self.order.iter().rev();
        let largest = descending.next()?;
        let second = descending.next()?;
        let Reverse(largest_name) = &largest.name;
        let Reverse(second_name) = &second.name;
        let wins_tie = largest_name < second_name;
        Some(largest.size - second.size + u128::from(wins_tie))
    }
}

impl TenantSizes {
    /// Removes a tenant.
    pub(crate) fn remove(&mut self, tenant: u32) {
        self.changed.remove(&tenant);
        self.by_entries.remove(tenant);
        self.by_weight.remove(tenant);
    }

    /// Returns the heaviest tenant, if it exceeds an equal share of `max_bytes`. Returns `None` without weights.
    fn heaviest_above_share(&self, max_bytes: u64) -> Option<LargestTenant> {
        if self.weights.0.is_empty() {
            return None;
        }
        let heaviest = self.by_weight.order.last()?;
        let max_weight = u128::from(max_bytes) * u128::from(WEIGHT_PER_BYTE);
        let share = max_weight / self.by_weight.keys.len() as u128;
        let above_share = heaviest.size.saturating_sub(share);
        let excess = self.by_weight.lead().map_or(above_share, |lead| lead.min(above_share));
        let Reverse(name) = &heaviest.name;
        let entry_weight = u128::from(self.weights.of(name));
        (excess > 0)
            .then(|| LargestTenant { number: heaviest.number, lead_entries: Some(excess.div_ceil(entry_weight)) })
    }

    fn most_entries(&self) -> Option<LargestTenant> {
        let largest = self.by_entries.order.last()?;
        Some(LargestTenant { number: largest.number, lead_entries: self.by_entries.lead() })
    }
}

impl Index {
    /// Weights by which the cap chooses a tenant.
    pub fn entry_weights(&self) -> &EntryWeights {
        &self.tenant_sizes.weights
    }

    /// Replaces the weights, unless they exceed the limits.
    pub(crate) fn set_entry_weights(&mut self, new: &EntryWeights) {
        if new.0.len() > MAX_WEIGHTS || new.0.keys().any(|tenant| tenant.len() > MAX_ID_BYTES) {
            return;
        }
        let sizes = &mut self.tenant_sizes;
        self.digest = self.digest.wrapping_sub(digest::weights(&sizes.weights)).wrapping_add(digest::weights(new));
        sizes.weights = new.clone();
        sizes.changed.extend(sizes.by_weight.keys.keys());
    }

    /// Records that the size of a tenant has changed.
    pub(crate) fn mark_tenant_resized(&mut self, number: u32) {
        // The flag saves a search of the set on every write.
        if !std::mem::replace(&mut self.tenants[number].is_resized, true) {
            self.tenant_sizes.changed.insert(number);
        }
    }

    /// Updates the orders, and returns the largest tenant. Returns `None` if no tenant has entries.
    pub(crate) fn largest_tenant(&mut self) -> Option<LargestTenant> {
        let Self { tenant_sizes: sizes, tenants, .. } = self;
        while let Some(number) = sizes.changed.pop_first() {
            sizes.remove(number);
            let Some(tenant) = tenants.get_mut(number) else { continue };
            tenant.is_resized = false;
            let name = &tenant.shared.name;
            let entries = u128::from(tenant.shared.entries.get());
            if entries > 0 {
                sizes.by_entries.insert(number, name, entries);
                sizes.by_weight.insert(number, name, entries * u128::from(sizes.weights.of(name)));
            }
        }
        sizes.heaviest_above_share(self.meta.max_bytes).or_else(|| sizes.most_entries())
    }
}
