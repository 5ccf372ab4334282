//! Memory that the bodies of all requests share.

use crate::keys::ClientId;
use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One in so many bytes of the budget are for the large bodies of an account that are being read or sent.
const LARGE_SHARE: usize = 8;

/// Memory for the bodies of all requests. It is counted by *account*: a checked key, or else a tenant. An account's
/// usage may not exceed the free part of the budget, so one account gets at most half.
#[derive(Clone, Debug)]
pub(crate) struct BodyMemory(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    max_bytes: usize,
    used: Mutex<CallerUsage<ClientId>>,
    /// The bytes of large bodies that each account may still read. Announcing a body thus delays no other account.
    large_bytes: Mutex<HashMap<ClientId, Weak<Semaphore>>>,
}

impl BodyMemory {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self(Arc::new(Shared { max_bytes, used: Mutex::default(), large_bytes: Mutex::default() }))
    }

    fn large_bytes_of(&self, account: ClientId) -> Arc<Semaphore> {
        let mut all = self.0.large_bytes.lock();
        if let Some(semaphore) = all.get(&account).and_then(Weak::upgrade) {
            return semaphore;
        }
        all.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(self.0.max_bytes / LARGE_SHARE));
        all.insert(account, Arc::downgrade(&semaphore));
        semaphore
    }

    /// Bytes that all accounts hold.
    pub(crate) fn used(&self) -> usize {
        self.0.used.lock().total()
    }
}

/// Bytes of an account that count until dropped.
#[derive(Debug)]
pub(crate) struct ReservedBytes {
    memory: BodyMemory,
    account: ClientId,
    bytes: usize,
    /// See [`ReservedBytes::acquire_permit`].
    permit: Mutex<Option<OwnedSemaphorePermit>>,
}

impl ReservedBytes {
    /// Starts to count bytes of an account.
    pub(crate) fn new(memory: BodyMemory, account: ClientId) -> Self {
        Self { memory, account, bytes: 0, permit: Mutex::default() }
    }

    /// Starts to count other bytes of the same account.
    pub(crate) fn for_same_account(&self) -> Self {
        Self::new(self.memory.clone(), self.account)
    }

    pub(crate) fn account(&self) -> ClientId {
        self.account
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Waits until few enough large bodies of the account are in memory. If all were read at once, none would fit.
    pub(crate) async fn acquire_permit(&mut self, bytes: usize) {
        let max_bytes = self.memory.0.max_bytes;
        let permits = u32::try_from(bytes.min(max_bytes / LARGE_SHARE)).unwrap_or(u32::MAX);
        *self.permit.get_mut() = self.memory.large_bytes_of(self.account).acquire_many_owned(permits).await.ok();
    }

    /// True if the account holds half of what its large bodies may.
    pub(crate) fn has_most_permits(&self) -> bool {
        self.memory.0.used.lock().held_by(&self.account) >= self.memory.0.max_bytes / LARGE_SHARE / 2
    }

    /// Lets the next large body be read.
    pub(crate) fn release_permit(&self) {
        self.permit.lock().take();
    }

    /// Adds bytes. Returns false if the account may not hold that much.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let Shared { max_bytes, used, .. } = &*self.memory.0;
        let is_added = used.lock().add_within_share(&self.account, bytes, *max_bytes);
        self.bytes += if is_added { bytes } else { 0 };
        is_added
    }

    /// True if the account has used half of its limit.
    pub(crate) fn is_scarce(&self) -> bool {
        let used = self.memory.0.used.lock();
        used.held_by(&self.account) + used.total() > self.memory.0.max_bytes / 2
    }

    /// Gives all bytes back.
    pub(crate) fn release(&mut self) {
        if self.bytes > 0 {
            self.memory.0.used.lock().remove(&self.account, std::mem::take(&mut self.bytes));
        }
        self.permit.get_mut().take();
    }
}

impl Drop for ReservedBytes {
    fn drop(&mut self) {
        self.release();
    }
}
