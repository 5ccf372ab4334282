//! Loopback addresses, so that clusters run beside each other with the default ports.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

/// Addresses in one range.
const RANGE_SIZE: u32 = 16;
static RESERVED: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// Addresses that no other cluster of this process uses while this value lives.
pub struct AddressRange(u32);

impl AddressRange {
    /// Reserves the lowest free range.
    pub fn reserve() -> Arc<Self> {
        let mut reserved = RESERVED.lock().unwrap();
        let free =
            (0..254 / RANGE_SIZE).find(|range| !reserved.contains(range)).expect("at most 15 clusters at a time");
        reserved.insert(free);
        Arc::new(Self(free))
    }

    /// Address number `number` of the range. Other test processes use other parts of 127.0.0.0/8.
    pub fn host(&self, number: u32) -> String {
        assert!(number < RANGE_SIZE, "a range has {RANGE_SIZE} addresses");
        let process = std::process::id();
        let (high, low) = (1 + process / 200 % 250, 1 + process % 200);
        format!("127.{high}.{low}.{}", 1 + self.0 * RANGE_SIZE + number)
    }
}

impl Drop for AddressRange {
    fn drop(&mut self) {
        RESERVED.lock().unwrap().remove(&self.0);
    }
}
