//! Faults of real processes, with the time limits of docs/contributing/reliability.md. These tests need an idle
//! machine, and run one at a time. By default a scenario runs a few rounds, and PREFIXD_CHAOS=long runs many. The
//! limits are the same.

#![expect(clippy::expect_used, reason = "a test that cannot go on says so by panicking")]

mod client_view;
mod five_nodes;
mod kill;
mod partitions;
mod paused_leader;
mod rolling_restart;
mod stalled_disk;

use tokio::sync::Mutex;

/// Held by the running test.
static MACHINE: Mutex<()> = Mutex::const_new(());
