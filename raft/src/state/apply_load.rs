//! Measures how busy the apply thread is. It takes the time of the monotonic clock as an argument, in microseconds.
//!
//! The time includes waits for a core, because these delay reports too.

use crate::finding_codes as codes;
use prefixd_proto::finding::{Finding, Severity};

/// Time constant with which the recent share of time decays.
const DECAY_US: f64 = 15e6;
/// Share of its time from which the thread counts as nearly saturated. Snapshots need a part of the rest.
const WARNING_SHARE: f64 = 0.7;

/// The time that the apply thread has worked since the process started.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct ApplyLoad {
    /// Time for log entries.
    pub(crate) entries_us: u64,
    /// Time for snapshots, listings and measurements. A snapshot uses all idle time, so this time causes no finding.
    pub(crate) other_us: u64,
    /// Recent share of the time for log entries, as of `updated_at_us`.
    share: f64,
    updated_at_us: u64,
}

impl ApplyLoad {
    /// Records a job that has applied log entries.
    pub(crate) fn record_entries(&mut self, began_us: u64, ended_us: u64) {
        let took_us = ended_us.saturating_sub(began_us);
        self.entries_us += took_us;
        self.share = 1.0 - (1.0 - self.share_at(began_us)) * decay_factor(took_us);
        self.updated_at_us = ended_us;
    }

    /// Records any other job.
    pub(crate) fn record_other(&mut self, began_us: u64, ended_us: u64) {
        self.other_us += ended_us.saturating_sub(began_us);
    }

    fn share_at(&self, now_us: u64) -> f64 {
        self.share * decay_factor(now_us.saturating_sub(self.updated_at_us))
    }

    /// Returns a finding while the thread is nearly saturated.
    pub(crate) fn finding(&self, now_us: u64) -> Option<Finding> {
        let share = self.share_at(now_us);
        if share < WARNING_SHARE {
            return None;
        }
        let percent = share * 100.0;
        let problem = format!("the thread that applies the log is {percent:.0}% busy, so reports may become slow");
        let fix = "give the node more CPU if it is throttled, add memory if the index is full, use larger blocks on \
                   the engines, or divide the engines among several clusters; more nodes don't help";
        Some(Finding::new(Severity::Degraded, codes::APPLY_SATURATED, problem, fix).public())
    }
}

fn decay_factor(elapsed_us: u64) -> f64 {
    (-(elapsed_us as f64) / DECAY_US).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    /// Returns the load after the thread has applied entries for `busy_ms` of each 100 ms, and read a snapshot otherwise.
    fn load_after(seconds: u64, busy_ms: u64) -> ApplyLoad {
        let mut load = ApplyLoad::default();
        for began_us in (0..seconds * SECOND_US).step_by(100_000) {
            let ended_us = began_us + busy_ms * 1_000;
            load.record_entries(began_us, ended_us);
            load.record_other(ended_us, began_us + 100_000);
        }
        load
    }

    #[test]
    fn warns_of_a_lasting_load_before_the_thread_is_saturated() {
        for (seconds, busy_ms, warns) in [(10, 100, false), (20, 100, true), (60, 75, true), (600, 65, false)] {
            let finding = load_after(seconds, busy_ms).finding(seconds * SECOND_US);
            assert_eq!(finding.is_some(), warns, "{busy_ms}% for {seconds} s");
        }
    }

    #[test]
    fn the_finding_has_the_share_and_ends_with_the_load() {
        let load = load_after(600, 87);
        assert_eq!((load.entries_us, load.other_us), (522 * SECOND_US, 78 * SECOND_US));
        assert!(load.finding(600 * SECOND_US).is_some_and(|finding| finding.problem.contains("87% busy")));
        assert!(load.finding(605 * SECOND_US).is_none());
    }
}
