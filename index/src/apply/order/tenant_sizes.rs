//! Tenants by size, to find the largest one when the cap is exceeded. Sizes change with almost every report, so the order
//! is only updated when it is read.

use crate::apply::Index;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Entries, name and number of a tenant. Of equally large tenants, the one with the smallest name comes last.
type SizeKey = (u64, Reverse<Arc<str>>, u32);

/// Tenants with visible entries by their number.
#[derive(Default)]
pub(crate) struct TenantSizes {
    order: BTreeSet<SizeKey>,
    /// Key of each tenant in `order`.
    keys: BTreeMap<u32, SizeKey>,
    /// Tenants whose size may have changed.
    changed: BTreeSet<u32>,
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
            let key = (tenant.shared.entries.get(), Reverse(Arc::clone(&tenant.shared.name)), number);
            sizes.order.insert(key.clone());
            sizes.keys.insert(number, key);
        }
        let mut largest = sizes.order.iter().rev();
        let (size, name, number) = largest.next()?;
        let lead = largest.next().map_or(u64::MAX, |(next_size, next_name, _)| {
            // If both are equally large, the one with the smaller name still counts as the largest.
            size - next_size + u64::from(name > next_name)
        });
        Some((*number, lead))
    }
}
