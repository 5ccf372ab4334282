//! A clock for tests that have real sockets and short deadlines.

use std::time::Duration;

/// Virtual time of one round of the scheduler. A call on loopback takes a few dozen rounds.
const ROUND: Duration = Duration::from_micros(50);

/// Makes tokio's clock count the rounds of the scheduler, so that a slow machine can't make a deadline pass. The client
/// and the server must both run on the test's runtime, which must have one thread.
///
/// A clock that is only paused would jump to the next deadline whenever all tasks wait for their sockets.
pub fn count_scheduler_rounds() {
    tokio::time::pause();
    tokio::spawn(async {
        loop {
            tokio::time::advance(ROUND).await;
        }
    });
}
