//! Submits a command to the leader, and retries until it is committed or its deadline has passed.

use crate::retry::Backoff;
use crate::write::error::{CommittedCommand, ProposeError, ProposeResult, SubmitError, Unavailable};
use prefixd_index::command::Command;
use prefixd_net::environment::random;
use std::time::Duration;
use tokio::time::Instant;

/// Pauses between the attempts of a write to reach the leader or a quorum.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// A node's access to the leader, which may be the node itself.
pub(crate) trait CommandSubmitter: Send + Sync + 'static {
    /// Makes one attempt to commit a command of about `bytes` bytes.
    fn submit_once(
        &self,
        command: Command,
        bytes: usize,
        deadline: Instant,
    ) -> impl Future<Output = ProposeResult> + Send;
    /// Waits until this node has applied the log up to `index`. Returns false if `deadline` comes first.
    fn wait_until_applied(&self, index: u64, deadline: Instant) -> impl Future<Output = bool> + Send;
    /// Returns a future that resolves when a different node becomes the leader. It ends the pause after a failed
    /// attempt.
    fn next_leader(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// Submits a command until it is committed or `deadline` has passed. Calls `make_command` for each attempt.
///
/// # Errors
/// The error of the last attempt. A failed attempt may still be committed, so the command must be safe to repeat.
pub(crate) async fn submit_with_retry<C: CommandSubmitter>(
    submitter: &C,
    make_command: impl Fn() -> Command,
    bytes: usize,
    deadline: Instant,
) -> Result<CommittedCommand, SubmitError> {
    let mut backoff = BACKOFF;
    let mut last_error = SubmitError::Unavailable(Unavailable::NotSent);
    // The process may have been paused at any point, so the time is checked before each attempt.
    while Instant::now() < deadline {
        // Created first, so that it also notices an election during the attempt.
        let next_leader = submitter.next_leader();
        last_error = match submitter.submit_once(make_command(), bytes, deadline).await {
            Ok(committed) => return Ok(committed),
            // Another attempt wouldn't help.
            Err(ProposeError::Submit(error @ (SubmitError::Rejected(_) | SubmitError::NoDiskSpace(_)))) => {
                return Err(error);
            }
            Err(ProposeError::NotLeader(_)) => Unavailable::NoLeader.into(),
            Err(ProposeError::Submit(error @ (SubmitError::QueueFull(_) | SubmitError::Unavailable(_)))) => error,
        };
        let pause = backoff.pause(random());
        if Instant::now() + pause >= deadline {
            break;
        }
        tokio::select! {
            biased;
            () = next_leader => backoff.reset(),
            () = tokio::time::sleep(pause) => {}
        }
    }
    Err(last_error)
}
