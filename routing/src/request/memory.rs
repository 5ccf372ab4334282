//! Memory that the bodies of all requests share.

use parking_lot::Mutex;
use prefixd_net::ledger::Ledger;
use std::sync::Arc;

/// Bodies and what was parsed of them, all together.
const MAX_HELD_BYTES: usize = 256 << 20;

/// Memory for the bodies of all requests. A tenant's usage may not exceed the free part of the budget, so one tenant
/// gets at most half.
#[derive(Clone, Debug, Default)]
pub struct BodyMemory(Arc<Mutex<Ledger<Arc<str>>>>);

#[cfg(test)]
impl BodyMemory {
    /// Bytes that all tenants hold.
    pub(crate) fn used(&self) -> usize {
        self.0.lock().total()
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

    pub(crate) fn tenant(&self) -> &Arc<str> {
        &self.tenant
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds bytes. Returns false if the tenant may not hold that much.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let is_added = self.memory.0.lock().add_within_share(&self.tenant, bytes, MAX_HELD_BYTES);
        self.bytes += if is_added { bytes } else { 0 };
        is_added
    }

    /// True if the tenant has used half of what it may hold.
    pub(crate) fn is_scarce(&self) -> bool {
        let used = self.memory.0.lock();
        used.held_by(&self.tenant) + used.total() > MAX_HELD_BYTES / 2
    }

    /// Gives all bytes back.
    pub(crate) fn release(&mut self) {
        if self.bytes > 0 {
            self.memory.0.lock().remove(&self.tenant, std::mem::take(&mut self.bytes));
        }
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.release();
    }
}
