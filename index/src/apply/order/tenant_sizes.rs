//! Tenants by size, to find the largest one when the cap is exceeded. That is the one whose entries
//! [weigh](crate::shares) most, if it has more than its share of the memory, and otherwise the one with most entries.
//! Sizes change with almost every report, so the orders are only updated when they are read.

use crate::apply::Index;
use crate::digest;
use crate::limits::MAX_ID_BYTES;
use crate::shares::{EntryWeights, MAX_WEIGHTS, WEIGHT_PER_BYTE};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Size, name and number of a tenant. Of equally large tenants, the one with the smallest name comes last.
type SizeKey = (u128, Reverse<Arc<str>>, u32);

/// Tenants with visible entries by their number.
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
        let key = (size, Reverse(Arc::clone(name)), number);
        self.order.insert(key.clone());
        self.keys.insert(number, key);
    }

    fn remove(&mut self, number: u32) {
        if let Some(key) = self.keys.remove(&number) {
            self.order.remove(&key);
        }
    }

    /// The largest tenant, and the size that it must lose until another one is the largest.
    fn largest(&self) -> Option<(&SizeKey, u128)> {
        let mut descending = self.order.iter().rev();
        let largest @ (size, name, _) = descending.next()?;
        let Some((next_size, next_name, _)) = descending.next() else { return Some((largest, u128::MAX)) };
        // If both are equally large, the one with the smaller name still counts as the largest.
        Some((largest, size - next_size + u128::from(name > next_name)))
    }
}

impl TenantSizes {
    /// Removes a tenant.
    pub(crate) fn remove(&mut self, tenant: u32) {
        self.changed.remove(&tenant);
        self.by_entries.remove(tenant);
        self.by_weight.remove(tenant);
    }

    /// The heaviest tenant if it exceeds an equal share of `max_bytes`, and the entries for which that holds.
    fn heaviest_above_share(&self, max_bytes: u64) -> Option<(u32, u128)> {
        if self.weights.0.is_empty() {
            return None;
        }
        let ((weight, name, number), lead) = self.by_weight.largest()?;
        let share = u128::from(max_bytes) * u128::from(WEIGHT_PER_BYTE) / self.by_weight.keys.len() as u128;
        let excess = lead.min(weight.saturating_sub(share));
        (excess > 0).then(|| (*number, excess.div_ceil(self.weights.of(&name.0).into())))
    }

    fn most_entries(&self) -> Option<(u32, u128)> {
        self.by_entries.largest().map(|((_, _, number), lead)| (*number, lead))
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
        if !std::mem::replace(&mut self.tenants[number].is_resized, true) {
            self.tenant_sizes.changed.insert(number);
        }
    }

    /// Largest tenant, and how many entries must be removed from it until another one is the largest.
    pub(crate) fn largest_tenant(&mut self) -> Option<(u32, u64)> {
        let Self { tenant_sizes: sizes, tenants, .. } = self;
        while let Some(&number) = sizes.changed.first() {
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
        let (number, entries) = sizes.heaviest_above_share(self.meta.max_bytes).or_else(|| sizes.most_entries())?;
        Some((number, u64::try_from(entries).unwrap_or(u64::MAX)))
    }
}
