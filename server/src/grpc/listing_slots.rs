//! Limits the number of event streams that list entries at the same time. Further streams wait for a slot.

use crate::grpc::caller::Caller;
use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use tokio::sync::Notify;

/// Maximum number of concurrent listings of a node.
const MAX_LISTINGS: usize = 16;
/// Maximum number of concurrent listings of one caller, which leaves slots for other callers.
const MAX_LISTINGS_PER_CALLER: usize = 4;

/// Listings in progress by caller.
#[derive(Default)]
pub(super) struct ListingSlots {
    used: Mutex<CallerUsage<Caller>>,
    freed: Notify,
}

/// Counts a listing as in progress until dropped.
pub(super) struct ListingSlot<'s> {
    slots: &'s ListingSlots,
    caller: Caller,
}

impl ListingSlots {
    /// Waits until the caller may begin a listing.
    pub(super) async fn acquire(&self, caller: Caller) -> ListingSlot<'_> {
        loop {
            // Created first, so that it is notified of a slot that is freed right after the attempt.
            let freed = self.freed.notified();
            if let Some(slot) = self.try_acquire(caller) {
                return slot;
            }
            freed.await;
        }
    }

    fn try_acquire(&self, caller: Caller) -> Option<ListingSlot<'_>> {
        let mut used = self.used.lock();
        if used.total() >= MAX_LISTINGS || used.held_by(&caller) >= MAX_LISTINGS_PER_CALLER {
            return None;
        }
        used.add(&caller, 1);
        Some(ListingSlot { slots: self, caller })
    }
}

impl Drop for ListingSlot<'_> {
    fn drop(&mut self) {
        self.slots.used.lock().remove(&self.caller, 1);
        self.slots.freed.notify_waiters();
    }
}
