//! The last protection against running out of memory.
//!
//! No budget covers the buffers of the HTTP/2 and gRPC libraries, but these grow only with the bytes that a port reads.
//! While the process is almost out of memory, a port therefore closes the connections that keep sending. Responses and
//! short requests continue.

use crate::failure_log::FailureLog;
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// Bytes that a port reads between two checks while there is memory.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;
/// Bytes that a connection may send during one shortage.
const ALLOWANCE_BYTES: usize = 16 << 10;

/// See [`last_closed_at`]. The ports share it, as they share the memory of the process.
static LAST_CLOSED_AT: Mutex<Option<Instant>> = Mutex::new(None);

/// Returns when a port of this process last closed a connection for lack of memory.
pub fn last_closed_at() -> Option<Instant> {
    *LAST_CLOSED_AT.lock()
}

/// The state of one port.
#[derive(Debug)]
pub(crate) struct MemoryGuard {
    is_exhausted: fn() -> bool,
    /// Bytes since the last check that found free memory.
    unchecked_bytes: AtomicUsize,
    log: Mutex<FailureLog>,
}

impl MemoryGuard {
    pub(crate) fn new(is_exhausted: fn() -> bool) -> Self {
        Self { is_exhausted, unchecked_bytes: AtomicUsize::new(0), log: Mutex::default() }
    }

    /// Records a read, and fails if its connection must close. `bytes_in_shortage` is the connection's count of the
    /// bytes that it has read during the current shortage.
    pub(crate) fn record_read(&self, bytes: usize, bytes_in_shortage: &mut usize) -> io::Result<()> {
        if !self.is_exhausted_after(bytes) {
            *bytes_in_shortage = 0;
            return Ok(());
        }
        *bytes_in_shortage += bytes;
        if *bytes_in_shortage <= ALLOWANCE_BYTES {
            return Ok(());
        }
        *LAST_CLOSED_AT.lock() = Some(Instant::now());
        self.log.lock().warn("closed a connection that keeps sending", "the node is almost out of memory");
        Err(io::ErrorKind::OutOfMemory.into())
    }

    /// Counts `bytes`, and checks the memory if a check is due. During a shortage, every read is checked.
    fn is_exhausted_after(&self, bytes: usize) -> bool {
        if self.unchecked_bytes.fetch_add(bytes, Ordering::Relaxed) < CHECK_INTERVAL_BYTES {
            return false;
        }
        let is_exhausted = (self.is_exhausted)();
        if !is_exhausted {
            self.unchecked_bytes.store(0, Ordering::Relaxed);
        }
        is_exhausted
    }
}
