//! Loopback addresses, so that clusters run beside each other with the default ports.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex};

/// Addresses in one range.
const RANGE_SIZE: u32 = 16;
const RANGES: u32 = 254 / RANGE_SIZE;
static RESERVED: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
static RELEASED: Condvar = Condvar::new();

/// Addresses that no other cluster of this process uses while this value lives.
pub struct AddressRange(u32);

impl AddressRange {
    /// Reserves the lowest free range. If many tests run at once, waits until a range is free.
    pub fn reserve() -> Arc<Self> {
        let is_full = |reserved: &mut BTreeSet<u32>| reserved.len() == RANGES as usize;
        let mut reserved = RELEASED.wait_while(RESERVED.lock().unwrap(), is_full).unwrap();
        let free = (0..RANGES).find(|range| !reserved.contains(range)).unwrap();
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
        RELEASED.notify_one();
    }
}
