//! Submits a command to the leader, and retries until it is committed or its deadline has passed.

use crate::retry::Backoff;
use crate::runtime::Runtime;
use crate::write::error::{CommittedCommand, ProposeError, SubmitError};
use prefixd_index::command::Command;
use std::time::Duration;
use tokio::time::Instant;

/// Pauses between the attempts to submit a batch.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// Sends a command to the leader, wherever it is, once. Waits for a leader for a short time.
pub(crate) trait CommandSubmitter: Runtime {
    /// Makes one attempt.
    fn submit_once(
        &self,
        command: Command,
        bytes: usize,
        deadline: Instant,
    ) -> impl Future<Output = Result<CommittedCommand, ProposeError>> + Send;
    /// Waits until this node has applied the log up to `index`. Returns false if `deadline` comes first.
    fn applied(&self, index: u64, deadline: Instant) -> impl Future<Output = bool> + Send;
    /// Returns a future that resolves when a different node becomes the leader. It ends the pause after a failed attempt.
    fn next_leader(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// Submits a command until it is committed or the time is up. `command` returns the command of each attempt.
pub(crate) async fn submit_with_retry<C: CommandSubmitter>(
    submitter: &C,
    command: impl Fn() -> Command,
    bytes: usize,
    deadline: Instant,
) -> Result<CommittedCommand, SubmitError> {
    let mut backoff = BACKOFF;
    let mut last = SubmitError::Unavailable("the time limit passed before it was sent to the leader".into());
    // The process may have been paused at any point, so the time is checked before each attempt.
    while submitter.now() < deadline {
        let next_leader = submitter.next_leader();
        last = match submitter.submit_once(command(), bytes, deadline).await {
            Ok(done) => return Ok(done),
            Err(ProposeError::Invalid(reason)) => return Err(SubmitError::Rejected(reason)),
            // Another attempt wouldn't help. Report it now, so that the caller can try another node.
            Err(ProposeError::Submit(error @ SubmitError::NoDiskSpace(_))) => return Err(error),
            Err(ProposeError::NotLeader(_)) => SubmitError::Unavailable("no leader accepted it".into()),
            Err(ProposeError::Submit(error)) => error,
        };
        let pause = backoff.pause(submitter.random_fraction());
        if submitter.now() + pause >= deadline {
            break;
        }
        tokio::select! {
            biased;
            () = next_leader => backoff.reset(),
            () = submitter.sleep(pause) => {}
        }
    }
    Err(last)
}
