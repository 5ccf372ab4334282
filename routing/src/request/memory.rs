//! Memory that the bodies of all requests share.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Bodies and what was parsed of them, all together.
const MAX_HELD_BYTES: usize = 256 << 20;

/// Memory for the bodies of all requests. A tenant may hold as much as is left for others.
#[derive(Clone, Debug, Default)]
pub struct BodyMemory(Arc<Mutex<UsedBytes>>);

#[derive(Debug, Default)]
struct UsedBytes {
    total: usize,
    by_tenant: HashMap<Arc<str>, usize>,
}

#[cfg(test)]
impl BodyMemory {
    /// Bytes that all tenants hold.
    pub(crate) fn used(&self) -> usize {
        let used = self.0.lock();
        assert_eq!(used.by_tenant.values().sum::<usize>(), used.total);
        used.total
    }
}

/// Bytes of a tenant that count until dropped.
#[derive(Debug)]
pub struct HeldBytes {
    memory: BodyMemory,
    tenant: Arc<str>,
    bytes: usize,
}

impl HeldBytes {
    /// Starts to count bytes of a tenant.
    pub(crate) fn new(memory: BodyMemory, tenant: Arc<str>) -> Self {
        Self { memory, tenant, bytes: 0 }
    }

    /// Starts to count other bytes of the same tenant.
    pub(crate) fn for_same_tenant(&self) -> Self {
        Self::new(self.memory.clone(), Arc::clone(&self.tenant))
    }

    /// Adds bytes. Returns false if the tenant may not hold that much.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let mut used = self.memory.0.lock();
        let of_tenant = used.by_tenant.get(&self.tenant).copied().unwrap_or(0) + bytes;
        if of_tenant + used.total > MAX_HELD_BYTES {
            return false;
        }
        used.total += bytes;
        used.by_tenant.insert(Arc::clone(&self.tenant), of_tenant);
        self.bytes += bytes;
        true
    }

    /// Gives all bytes back.
    pub(crate) fn release(&mut self) {
        let mut used = self.memory.0.lock();
        used.total -= self.bytes;
        match used.by_tenant.get_mut(&self.tenant) {
            Some(of_tenant) if *of_tenant > self.bytes => *of_tenant -= self.bytes,
            _ => drop(used.by_tenant.remove(&self.tenant)),
        }
        self.bytes = 0;
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.release();
    }
}
