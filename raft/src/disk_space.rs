//! Tracks the [condition](DiskCondition) of a node's disk, from what other modules measure. Does no IO.
//!
//! The disk is *low* when its free space is below the *reserve*. The node then neither accepts nor proposes log
//! entries, but still answers lookups. If the disk fills up nevertheless, the log fails and must be reopened.
//! Unlike such a *log failure*, a *failed disk* is permanent: the node runs without it until the process ends.

use crate::node_status::DiskCondition;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use tokio::sync::watch;

/// Maximum size of a log record.
const MAX_LOG_RECORD_BYTES: u64 = 64 << 20;
/// Free space below which the disk is described as full, whatever the reserve.
const FULL_BYTES: u64 = 64 << 10;
/// Value of the atomic `free_bytes` before the first measurement.
const NOT_MEASURED: u64 = u64::MAX;

/// The reserve when none is configured: space for two log records and one snapshot, which may be as large as the newest
/// one or as the index. When the disk becomes low, one record may be in progress and another already accepted.
pub(crate) fn default_reserve(snapshot_bytes: u64, index_bytes: u64) -> u64 {
    snapshot_bytes.max(index_bytes).saturating_add(2 * MAX_LOG_RECORD_BYTES)
}

/// Free bytes at which writes resume. The margin above the reserve keeps the condition from flapping.
fn resume_free_bytes(reserve_bytes: u64) -> u64 {
    reserve_bytes.saturating_add(reserve_bytes / 8)
}

fn is_below_threshold(was_low: bool, free_bytes: u64, reserve_bytes: u64) -> bool {
    let threshold = if was_low { resume_free_bytes(reserve_bytes) } else { reserve_bytes };
    free_bytes < threshold
}

/// The failures of the log on a full disk since the start of the process.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogFailures {
    pub(crate) count: u64,
    /// The description of the latest failure, for operators.
    pub(crate) last_message: Option<String>,
}

/// Free space of the disk as last measured, and the log's failures on a full disk.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    free_bytes: AtomicU64,
    reserve_bytes: AtomicU64,
    is_low: watch::Sender<bool>,
    log_failures: watch::Sender<LogFailures>,
    /// The number of failures at the time when the log was last reopened. The log is closed while there are more.
    recovered_failures: AtomicU64,
    /// The problem for operators, once the condition is [`DiskCondition::Failed`].
    permanent_problem: OnceLock<String>,
}

impl DiskSpace {
    pub(crate) fn new() -> Self {
        Self {
            free_bytes: AtomicU64::new(NOT_MEASURED),
            reserve_bytes: AtomicU64::new(0),
            is_low: watch::Sender::new(false),
            log_failures: watch::Sender::default(),
            recovered_failures: AtomicU64::new(0),
            permanent_problem: OnceLock::new(),
        }
    }

    /// Records a measurement. Returns true if [`DiskSpace::is_low`] has changed. Calls must not overlap.
    pub(crate) fn update(&self, free_bytes: u64, reserve_bytes: u64) -> bool {
        self.free_bytes.store(free_bytes, Relaxed);
        self.reserve_bytes.store(reserve_bytes, Relaxed);
        let was_low = self.is_low();
        let is_low = is_below_threshold(was_low, free_bytes, reserve_bytes);
        if was_low == is_low {
            return false;
        }
        self.is_low.send_replace(is_low);
        true
    }

    /// True from when the free space falls below the reserve until it reaches [`resume_free_bytes`].
    pub(crate) fn is_low(&self) -> bool {
        *self.is_low.borrow()
    }

    /// Waits until [`DiskSpace::is_low`] is true.
    pub(crate) async fn wait_until_low(&self) {
        _ = self.is_low.subscribe().wait_for(|is_low| *is_low).await;
    }

    /// Records that the log failed on a full disk. Called by the log's thread before anyone else learns of the failure.
    pub(crate) fn record_disk_full(&self, why: String) {
        self.log_failures.send_modify(|failures| {
            failures.count += 1;
            failures.last_message = Some(why);
        });
    }

    /// Waits until the log has failed on a full disk and must be reopened.
    pub(crate) async fn wait_for_disk_full(&self) {
        let mut failures = self.log_failures.subscribe();
        // Can't fail, since `self` holds the sender.
        _ = failures.wait_for(|failures| failures.count != self.recovered_failures.load(SeqCst)).await;
    }

    pub(crate) fn log_failures(&self) -> LogFailures {
        self.log_failures.borrow().clone()
    }

    /// Records that the log is open again. `failure_count` is [`LogFailures::count`] from before the attempt, so that
    /// a failure during the attempt stays pending.
    pub(crate) fn record_reopened(&self, failure_count: u64) {
        self.recovered_failures.store(failure_count, SeqCst);
    }

    /// True from a failure of the log on a full disk until it is open again.
    pub(crate) fn is_reopening(&self) -> bool {
        self.log_failures.borrow().count != self.recovered_failures.load(SeqCst)
    }

    /// Number of failures from which the log has recovered by being reopened.
    pub(crate) fn recovered_failures(&self) -> u64 {
        self.recovered_failures.load(SeqCst)
    }

    /// Calls [`Self::set_unusable`] with the advice to restart the node.
    pub(crate) fn set_failed(&self, why: &str) {
        self.set_unusable(format!(
            "the index can't be stored ({why}), so writes are rejected and this node's index becomes stale: \
             check the data directory and its disk, and then restart this node"
        ));
    }

    /// Marks the disk as failed until the node stops. Only the first call has an effect, and logs the problem.
    pub(crate) fn set_unusable(&self, problem: String) {
        if self.permanent_problem.set(problem.clone()).is_ok() {
            tracing::error!("{problem}");
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.permanent_problem.get().is_some()
    }

    /// Free bytes at the last measurement; `None` before the first.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        Some(self.free_bytes.load(Relaxed)).filter(|bytes| *bytes != NOT_MEASURED)
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Relaxed)
    }

    pub(crate) fn condition(&self) -> DiskCondition {
        if self.has_failed() {
            DiskCondition::Failed
        } else if self.is_reopening() {
            DiskCondition::Reopening
        } else if self.is_low() {
            DiskCondition::Low
        } else {
            DiskCondition::Ok
        }
    }

    /// Says that the disk is full, if it is. Without a reserve, that is no [problem](Self::problem) until a write fails.
    pub(crate) fn fullness(&self) -> Option<String> {
        let free_bytes = self.free_bytes().filter(|bytes| *bytes < FULL_BYTES)?;
        Some(format!("the disk is full: {free_bytes} bytes free"))
    }

    /// Describes what is wrong, if anything is.
    pub(crate) fn problem(&self) -> Option<String> {
        match self.condition() {
            DiskCondition::Ok => None,
            DiskCondition::Failed => self.permanent_problem.get().cloned(),
            DiskCondition::Low => Some(format!(
                "the disk is low on space: {} bytes free, the reserve is {} (--disk-reserve-bytes); writes resume at \
                 {} bytes free",
                self.free_bytes.load(Relaxed),
                self.reserve_bytes(),
                resume_free_bytes(self.reserve_bytes())
            )),
            DiskCondition::Reopening => {
                let why = self.log_failures().last_message?;
                Some(format!("the disk was full and the log is being reopened: {why}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_noticed_without_a_reserve() {
        let space = DiskSpace::new();
        assert_eq!(space.fullness(), None);
        space.update(0, 0);
        assert_eq!((space.is_low(), space.fullness().as_deref()), (false, Some("the disk is full: 0 bytes free")));
        space.update(1 << 20, 0);
        assert_eq!(space.fullness(), None);
    }

    #[test]
    fn is_low_below_the_reserve_with_hysteresis() {
        let cases = [
            // was low, free, reserve, is low
            (false, 1_000, 1_000, false),
            (false, 999, 1_000, true),
            (true, 1_000, 1_000, true),
            (true, 1_124, 1_000, true),
            (true, 1_125, 1_000, false),
            // Without a reserve, the disk is never low.
            (false, 0, 0, false),
            (true, 0, 0, false),
            // The margin saturates.
            (true, u64::MAX, u64::MAX, false),
        ];
        for (was_low, free, reserve, expected) in cases {
            assert_eq!(is_below_threshold(was_low, free, reserve), expected, "{was_low} {free} {reserve}");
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
        assert_eq!(disk.condition(), DiskCondition::Ok);
        assert_eq!(disk.problem(), None);
        assert!(disk.update(10, 100), "the disk becomes low");
        assert!(!disk.update(20, 100), "the disk stays low");
        assert!(disk.problem().is_some_and(|problem| problem.contains("20 bytes free, the reserve is 100")));
        disk.record_disk_full("ENOSPC".into());
        assert_eq!(disk.condition(), DiskCondition::Reopening);
        disk.record_disk_full("ENOSPC again".into());
        disk.record_reopened(1);
        assert!(disk.is_reopening(), "the log failed again meanwhile");
        disk.record_reopened(2);
        assert!(disk.update(200, 100), "the disk is no longer low");
        assert_eq!(disk.condition(), DiskCondition::Ok);
        assert_eq!(disk.recovered_failures(), 2);
    }
}
