//! Tenants by size, to find the largest one when the cap is exceeded. The size of a tenant is the
//! [weight](crate::shares) of its entries. Sizes change with almost every report, so the order is only updated when it
//! is read.

use crate::apply::Index;
use crate::digest;
use crate::limits::MAX_ID_BYTES;
use crate::shares::{EntryWeights, MAX_WEIGHTS};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Size, name and number of a tenant. Of equally large tenants, the one with the smallest name comes last.
type SizeKey = (u128, Reverse<Arc<str>>, u32);

/// Tenants with visible entries by their number.
#[derive(Default)]
pub(crate) struct TenantSizes {
    order: BTreeSet<SizeKey>,
    /// Key of each tenant in `order`.
    keys: BTreeMap<u32, SizeKey>,
    /// Tenants whose size may have changed.
    changed: BTreeSet<u32>,
    weights: EntryWeights,
}

impl TenantSizes {
    /// Removes a tenant.
    pub(crate) fn remove(&mut self, tenant: u32) {
        self.changed.remove(&tenant);
        if let Some(key) = self.keys.remove(&tenant) {
            self.order.remove(&key);
        }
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
        sizes.changed.extend(sizes.keys.keys());
    }

    /// Records that the size of a tenant has changed.
    pub(crate) fn resize_tenant(&mut self, number: u32) {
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
            if tenant.shared.entries.get() == 0 {
                continue;
            }
            let size = u128::from(tenant.shared.entries.get()) * u128::from(sizes.weights.of(&tenant.shared.name));
            let key = (size, Reverse(Arc::clone(&tenant.shared.name)), number);
            sizes.order.insert(key.clone());
            sizes.keys.insert(number, key);
        }
        let mut largest = sizes.order.iter().rev();
        let (size, name, number) = largest.next()?;
        let Some((next_size, next_name, _)) = largest.next() else { return Some((*number, u64::MAX)) };
        // If both are equally large, the one with the smaller name still counts as the largest.
        let lead = size - next_size + u128::from(name > next_name);
        let entries = lead.div_ceil(sizes.weights.of(&name.0).into());
        Some((*number, u64::try_from(entries).unwrap_or(u64::MAX)))
    }
}
