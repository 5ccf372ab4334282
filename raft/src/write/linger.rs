//! How long a write waits to share a log entry, which costs much more than a delta.
//!
//! A write is sent as soon as the writes in flight allow it, and takes along the writes that linger, of which there are
//! two kinds. Reports of registered engines linger for 1 ms on a follower and 4 ms on the leader, which also spaces
//! their entries by 25 ms, or by 80 ms while an entry is small and lacks a replica of the previous entry. Writes that
//! are already acknowledged linger in their ingest queue until the next multiple of 100 ms, or until a caller waits for
//! them. With `--default-ack queued`, all nodes send at the same multiples, and the leader holds all deltas from 4 ms
//! before until 25 ms after each multiple.

use crate::runtime::Runtime;
use prefixd_index::command::Command;
use prefixd_index::delta::Delta;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// Time within which reports that are due at the same moment reach one node.
const FOLLOWER_LINGER: Duration = Duration::from_millis(1);
/// Time within which reports that are due at the same moment reach the leader from all nodes.
const LEADER_LINGER: Duration = Duration::from_millis(4);
/// Time for which the leader collects reports in one log entry.
const REPORT_SPACING: Duration = Duration::from_millis(25);
/// Replaces [`REPORT_SPACING`] for a small entry that can expect more reports. Shorter than a sidecar's interval.
const SMALL_ENTRY_SPACING: Duration = Duration::from_millis(80);
/// An entry below this size is small: most of what its commit writes to the disk is overhead.
const SMALL_ENTRY_BYTES: usize = 8 << 10;
/// Interval at which the ingest queues send acknowledged writes.
pub(super) const QUEUED_INTERVAL: Duration = Duration::from_millis(100);

/// The step of a write at which commands are combined.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Role {
    /// Before a call to the leader.
    Follower,
    /// Before a log entry.
    Leader,
}

/// What the rule needs to know about a group of commands.
#[derive(Default)]
pub(super) struct Content {
    /// Estimated size.
    pub(super) bytes: usize,
    /// The registered replicas that have a report in the group.
    pub(super) replicas: BTreeSet<String>,
    has_other_deltas: bool,
}

impl Content {
    pub(super) fn add(&mut self, command: &Command, bytes: usize) {
        self.bytes += bytes;
        let Command::Deltas(batches) = command else { return };
        for delta in batches.iter().flat_map(|batch| &batch.deltas) {
            match delta {
                Delta::Engine(delta) => _ = self.replicas.insert(delta.update.replica.clone()),
                Delta::Update(_) | Delta::Event(_) => self.has_other_deltas = true,
            }
        }
    }

    pub(super) fn has_only_engine_reports(&self) -> bool {
        !self.replicas.is_empty() && !self.has_other_deltas
    }
}

/// The latest group that has lingered for reports of registered engines.
pub(super) struct PreviousReports {
    pub(super) sent_at: Instant,
    pub(super) replicas: BTreeSet<String>,
}

/// The wait of one group of deltas.
pub(super) struct Linger {
    role: Role,
    began: Instant,
    /// Set if the wait began while the nodes were sending their queued reports: the time until all have arrived.
    queued_reports_wait: Option<Duration>,
}

impl Linger {
    pub(super) fn begin(role: Role, runtime: &impl Runtime) -> Self {
        Self { role, began: runtime.now(), queued_reports_wait: queued_reports_wait(runtime) }
    }

    /// Returns the time at which a group is sent, unless its content changes before.
    pub(super) fn end(&self, content: &Content, previous: Option<&PreviousReports>) -> Instant {
        if self.role == Role::Follower {
            let expects_more = content.has_only_engine_reports() || self.queued_reports_wait.is_some();
            return if expects_more { self.began + FOLLOWER_LINGER } else { self.began };
        }
        let earliest = self.began + self.queued_reports_wait.unwrap_or_default();
        if !content.has_only_engine_reports() {
            return earliest;
        }
        let earliest = earliest.max(self.began + LEADER_LINGER);
        let Some(previous) = previous else { return earliest };
        // The replicas in the group have nothing to add, because each has only one report in flight.
        let is_worth_waiting = content.bytes < SMALL_ENTRY_BYTES && !previous.replicas.is_subset(&content.replicas);
        let spacing = if is_worth_waiting { SMALL_ENTRY_SPACING } else { REPORT_SPACING };
        earliest.max(previous.sent_at + spacing)
    }
}

/// Returns the time since the start of the current [`QUEUED_INTERVAL`], given the reading of a clock.
pub(super) fn time_in_interval(clock: Duration) -> Duration {
    Duration::from_nanos((clock.as_nanos() % QUEUED_INTERVAL.as_nanos()) as u64)
}

/// Returns how much longer queued reports can arrive; `None` if none are due, or if this node queues no reports.
fn queued_reports_wait(runtime: &impl Runtime) -> Option<Duration> {
    let clock = Duration::from_micros(runtime.send_schedule_clock_us()?);
    // The reports of a node whose clock is ahead arrive before the interval starts.
    let arriving_for = time_in_interval(clock + LEADER_LINGER);
    (LEADER_LINGER + REPORT_SPACING).checked_sub(arriving_for)
}
