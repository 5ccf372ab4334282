//! The order of this node's requests on an engine with slots. The engine doesn't report which requests are waiting, but
//! it assigns its slots in the order of arrival.

use std::collections::BTreeSet;

/// The requests in flight on one engine, numbered in the order in which they were sent.
#[derive(Debug, Default)]
pub(crate) struct SlotQueue(BTreeSet<u64>);

impl SlotQueue {
    /// Adds a request, and returns its number.
    pub(crate) fn push(&mut self) -> u64 {
        let number = self.0.last().map_or(0, |last| last + 1);
        self.0.insert(number);
        number
    }

    /// True if earlier requests occupy all slots.
    pub(super) fn is_full_before(&self, number: u64, slots: u32) -> bool {
        self.0.range(..number).take(slots as usize).count() == slots as usize
    }

    /// True if the requests need all slots.
    pub(super) fn is_full(&self, slots: u32) -> bool {
        self.0.len() >= slots as usize
    }

    /// Removes a request that has ended.
    pub(crate) fn remove(&mut self, number: u64) {
        self.0.remove(&number);
    }
}
