//! Moves the clients of an unready node to other nodes. A Kubernetes Service moves only new connections, so the node
//! *drains* the existing ones: it sends GOAWAY, lets their calls finish, and ends their streams after a grace period.
//! New connections are served as always.

use crate::health::Readiness;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Time for which the streams of a drained connection may continue.
const STREAM_GRACE: Duration = Duration::from_secs(5);
/// Time between two drains. The drain is repeated because a client may reconnect before its Service has dropped the
/// node.
pub(super) const DRAIN_INTERVAL: Duration = Duration::from_secs(15);

/// Identifies the connections that were accepted between the same two drains.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConnectionGroup(u64);

impl ConnectionGroup {
    fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The drains of the gRPC port.
#[derive(Default)]
pub(super) struct Drains {
    /// The group of new connections.
    current: watch::Sender<ConnectionGroup>,
    /// The oldest group that isn't marked as closing.
    oldest_open: RwLock<ConnectionGroup>,
    /// Token of the streams that have begun since the last drain.
    stream_end: Mutex<CancellationToken>,
}

impl Drains {
    /// Returns a receiver that is notified when the existing connections must be closed.
    pub(super) fn subscribe(&self) -> watch::Receiver<ConnectionGroup> {
        self.current.subscribe()
    }

    /// Returns a guard that blocks [`Drains::mark_closing`]; `None` if this group is already marked. A write
    /// that is queued under the guard therefore precedes the mark.
    pub(super) fn hold_open(&self, group: ConnectionGroup) -> Option<RwLockReadGuard<'_, ConnectionGroup>> {
        let oldest_open = self.oldest_open.read();
        (group >= *oldest_open).then_some(oldest_open)
    }

    /// Marks the existing connections as about to close. Their writes are no longer acknowledged early.
    pub(super) fn mark_closing(&self) {
        *self.oldest_open.write() = self.current.borrow().next();
    }

    /// Sends GOAWAY on the existing connections. Their calls and streams continue.
    pub(super) fn close_connections(&self) {
        self.current.send_modify(|group| *group = group.next());
    }

    /// Returns a token that is cancelled when a stream that begins now must end.
    pub(super) fn stream_end(&self) -> CancellationToken {
        self.stream_end.lock().clone()
    }

    /// Drains the port while the node is unready, once it has been ready. Returns when `readiness` is closed.
    pub(super) async fn run(&self, mut readiness: watch::Receiver<Readiness>) {
        if readiness.wait_for(|state| *state == Readiness::Ready).await.is_err() {
            return;
        }
        loop {
            if readiness.wait_for(|state| matches!(state, Readiness::Unready(_))).await.is_err() {
                return;
            }
            tracing::debug!("asking the clients of the gRPC port to reconnect, because this node is not ready");
            // Streams that begin from now on get a new token, and survive this drain.
            let stream_end = std::mem::take(&mut *self.stream_end.lock());
            self.mark_closing();
            self.close_connections();
            tokio::time::sleep(STREAM_GRACE).await;
            stream_end.cancel();
            tokio::time::sleep(DRAIN_INTERVAL - STREAM_GRACE).await;
        }
    }
}

/// Status of a call that ends because the node stops.
pub(super) fn stopping_status() -> Status {
    Status::unavailable("this node is shutting down; send unacknowledged updates to another node")
}

/// Status that ends a stream of a drained connection.
pub(super) fn drained_status() -> Status {
    Status::unavailable("this node has become unready; continue the stream on another node")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::time::{Instant, timeout};

    #[tokio::test(start_paused = true)]
    async fn drains_at_intervals_while_a_node_that_was_ready_is_unready() {
        let unready = Readiness::Unready("behind".into());
        let (readiness, receiver) = watch::channel(unready.clone());
        let drains = Arc::new(Drains::default());
        let mut current = drains.subscribe();
        let running = drains.clone();
        tokio::spawn(async move { running.run(receiver).await });
        assert!(timeout(DRAIN_INTERVAL * 2, current.changed()).await.is_err(), "a starting node was drained");
        readiness.send_replace(Readiness::Ready);
        assert!(timeout(DRAIN_INTERVAL * 2, current.changed()).await.is_err(), "a ready node was drained");

        let old_stream = drains.stream_end();
        readiness.send_replace(unready);
        assert!(timeout(STREAM_GRACE, current.changed()).await.is_ok());
        let first_drain = Instant::now();
        let new_connection = *current.borrow();
        assert!(drains.hold_open(new_connection).is_some());
        let new_stream = drains.stream_end();
        assert!(timeout(DRAIN_INTERVAL, old_stream.cancelled()).await.is_ok());
        assert!(first_drain.elapsed() >= STREAM_GRACE);
        assert!(!new_stream.is_cancelled());
        assert!(timeout(DRAIN_INTERVAL, current.changed()).await.is_ok());
        assert!(first_drain.elapsed() >= DRAIN_INTERVAL);
        assert!(drains.hold_open(new_connection).is_none(), "a drained connection gets early acknowledgments");
        assert!(*current.borrow() > new_connection);
        assert!(timeout(DRAIN_INTERVAL, new_stream.cancelled()).await.is_ok());
    }
}
