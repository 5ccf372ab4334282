//! Free space of a node's disk.
//!
//! Below its reserve, a node accepts no log entries and proposes none; lookups go on. [`DiskSpace`] holds what was last
//! measured, and the failures of the log on a full disk. It does no IO itself.

use crate::node_status::DiskCondition;
use prefixd_storage::RejoinHelp;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use tokio::sync::watch;

/// Largest log record. The default reserve holds two: one being written when the shortage is noticed, one accepted just
/// before.
const MAX_LOG_RECORD_BYTES: u64 = 64 << 20;

/// The reserve when none is configured: space for two log records and one snapshot, which may be as large as the newest
/// one or as the index.
pub(crate) fn default_reserve(snapshot_bytes: u64, index_bytes: u64) -> u64 {
    snapshot_bytes.max(index_bytes).saturating_add(2 * MAX_LOG_RECORD_BYTES)
}

/// Free bytes at which a disk that was low is no longer so: an eighth above the reserve, so that it doesn't flap.
fn resume_free_bytes(reserve_bytes: u64) -> u64 {
    reserve_bytes.saturating_add(reserve_bytes / 8)
}

fn is_low(was_low: bool, free_bytes: u64, reserve_bytes: u64) -> bool {
    match was_low {
        true => free_bytes < resume_free_bytes(reserve_bytes),
        false => free_bytes < reserve_bytes,
    }
}

/// Free space of the disk as last measured, and the log's failures on a full disk.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    free_bytes: AtomicU64,
    reserve_bytes: AtomicU64,
    is_low: AtomicBool,
    /// This node leads, its disk is low, and so is that of each voter that answers.
    no_peer_has_space: AtomicBool,
    /// Number of log failures on a full disk, and the last error.
    failures: watch::Sender<(u64, String)>,
    /// Number of failures after which the log was reopened.
    reopened: AtomicU64,
    /// The problem for operators, once the condition is [`DiskCondition::Failed`].
    failure: OnceLock<String>,
}

impl DiskSpace {
    pub(crate) fn new() -> Self {
        Self {
            free_bytes: AtomicU64::new(u64::MAX),
            reserve_bytes: AtomicU64::new(0),
            is_low: AtomicBool::new(false),
            no_peer_has_space: AtomicBool::new(false),
            failures: watch::Sender::new((0, String::new())),
            reopened: AtomicU64::new(0),
            failure: OnceLock::new(),
        }
    }

    /// Takes over a measurement. Returns true if the disk became low, or is no longer so.
    pub(crate) fn update(&self, free_bytes: u64, reserve_bytes: u64) -> bool {
        self.free_bytes.store(free_bytes, Relaxed);
        self.reserve_bytes.store(reserve_bytes, Relaxed);
        let was_low = self.is_low.load(Relaxed);
        let is_low = is_low(was_low, free_bytes, reserve_bytes);
        if was_low == is_low {
            return false;
        }
        self.no_peer_has_space.store(false, Relaxed);
        self.is_low.store(is_low, Relaxed);
        true
    }

    /// True below the reserve.
    pub(crate) fn is_low(&self) -> bool {
        self.is_low.load(Relaxed)
    }

    pub(crate) fn set_no_peer_has_space(&self, value: bool) {
        self.no_peer_has_space.store(value, Relaxed);
    }

    pub(crate) fn no_peer_has_space(&self) -> bool {
        self.no_peer_has_space.load(Relaxed)
    }

    /// Records that the log failed on a full disk. Called by the log's thread before anyone else learns of the failure.
    pub(crate) fn log_failed_disk_full(&self, why: String) {
        self.failures.send_modify(|(count, last)| {
            *count += 1;
            *last = why;
        });
    }

    /// Waits until the log has failed on a full disk and must be reopened.
    pub(crate) async fn wait_for_disk_full(&self) {
        let mut failures = self.failures.subscribe();
        // Can't fail, since `self` holds the sender.
        let _failed = failures.wait_for(|(count, _)| *count != self.reopened.load(SeqCst)).await.is_ok();
    }

    /// Number of log failures on a full disk, and the last error.
    pub(crate) fn last_disk_full(&self) -> (u64, String) {
        self.failures.borrow().clone()
    }

    /// Records that the log was reopened after this many failures.
    pub(crate) fn log_reopened(&self, failures: u64) {
        self.reopened.store(failures, SeqCst);
    }

    /// True from a failure of the log on a full disk until it is open again.
    pub(crate) fn is_reopening(&self) -> bool {
        self.failures.borrow().0 != self.reopened.load(SeqCst)
    }

    /// Number of times that the log was reopened.
    pub(crate) fn reopenings(&self) -> u64 {
        self.reopened.load(SeqCst)
    }

    /// Gives up the disk until the process ends, and logs that once.
    pub(crate) fn set_failed(&self, why: &str) {
        let problem = format!(
            "the index can't be stored ({}), so writes are rejected and this node's index becomes stale: \
             check the data directory and its disk, and then restart this node",
            RejoinHelp::strip(why)
        );
        if self.failure.set(problem.clone()).is_ok() {
            tracing::error!("{problem}");
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Free bytes at the last measurement; `None` before the first.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        Some(self.free_bytes.load(Relaxed)).filter(|bytes| *bytes != u64::MAX)
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Relaxed)
    }

    pub(crate) fn condition(&self) -> DiskCondition {
        if self.has_failed() {
            return DiskCondition::Failed;
        }
        match (self.is_reopening(), self.is_low()) {
            (true, _) => DiskCondition::Reopening,
            (false, true) => DiskCondition::Low,
            (false, false) => DiskCondition::Ok,
        }
    }

    /// Describes what is wrong, if anything is.
    pub(crate) fn problem(&self) -> Option<String> {
        match self.condition() {
            DiskCondition::Ok => None,
            DiskCondition::Failed => self.failure.get().cloned(),
            DiskCondition::Low => Some(format!(
                "the disk is low on space: {} bytes free, the reserve is {} (--disk-reserve-bytes); writes resume at {} \
                 bytes free",
                self.free_bytes.load(Relaxed),
                self.reserve_bytes(),
                resume_free_bytes(self.reserve_bytes())
            )),
            DiskCondition::Reopening => {
                Some(format!("the disk was full and the log is being reopened: {}", self.failures.borrow().1))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_low_below_the_reserve_with_hysteresis() {
        let cases = [
            // was low, free, reserve, is low
            (false, 1_000, 1_000, false),
            (false, 999, 1_000, true),
            (true, 1_000, 1_000, true),
            (true, 1_124, 1_000, true),
            (true, 1_125, 1_000, false),
            // never without a reserve
            (false, 0, 0, false),
            (true, 0, 0, false),
            (true, u64::MAX, u64::MAX, false),
        ];
        for (was_low, free, reserve, expected) in cases {
            assert_eq!(is_low(was_low, free, reserve), expected, "{was_low} {free} {reserve}");
        }
    }

    #[test]
    fn default_reserve_holds_a_snapshot_and_two_log_records() {
        assert_eq!(default_reserve(0, 0), 128 << 20);
        assert_eq!(default_reserve(5 << 20, 1 << 20), 133 << 20);
        assert_eq!(default_reserve(5 << 20, 9 << 20), 137 << 20);
        assert_eq!(default_reserve(u64::MAX, 0), u64::MAX);
    }

    #[test]
    fn reports_a_problem_until_it_is_resolved() {
        let disk = DiskSpace::new();
        assert_eq!((disk.condition(), disk.problem()), (DiskCondition::Ok, None));
        assert!(disk.update(10, 100) && !disk.update(20, 100));
        assert!(disk.problem().is_some_and(|problem| problem.contains("20 bytes free, the reserve is 100")));
        disk.log_failed_disk_full("ENOSPC".into());
        assert_eq!(disk.condition(), DiskCondition::Reopening);
        disk.log_failed_disk_full("ENOSPC again".into());
        disk.log_reopened(1);
        assert!(disk.is_reopening(), "the log failed again meanwhile");
        disk.log_reopened(2);
        assert!(disk.update(200, 100));
        assert_eq!((disk.condition(), disk.reopenings()), (DiskCondition::Ok, 2));
    }
}
