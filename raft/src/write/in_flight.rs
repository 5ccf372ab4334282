//! Limits the requests in flight of a batching loop, which receives *items* from a queue and combines them into
//! *requests*. A request ends when its guard is dropped, which covers panics and cancellation. The counts change only
//! in [`InFlight::begin`] and [`InFlight::wait`].

use std::ops::ControlFlow;
use tokio::sync::mpsc;

/// Requests in flight of one loop.
pub(crate) struct InFlight {
    limit: usize,
    count: usize,
    bytes: usize,
    /// Each guard sends the size of its request here when it is dropped.
    ended_tx: mpsc::Sender<usize>,
    ended_rx: mpsc::Receiver<usize>,
}

/// Guard of a request in flight.
pub(crate) struct InFlightGuard {
    ended_tx: mpsc::Sender<usize>,
    bytes: usize,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        // Can't fail while the loop exists: the channel has room for all requests.
        _ = self.ended_tx.try_send(self.bytes);
    }
}

impl InFlight {
    /// Creates a counter with a limit on the number of requests.
    pub(crate) fn new(limit: usize) -> Self {
        let (ended_tx, ended_rx) = mpsc::channel(limit);
        Self { limit, count: 0, bytes: 0, ended_tx, ended_rx }
    }

    /// Number of requests in flight.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// True if a request has at least half as many bytes as are in flight. A smaller request should wait and grow,
    /// because under load many small requests cost more than the wait.
    pub(crate) fn is_large_enough(&self, bytes: usize) -> bool {
        bytes.saturating_mul(2) >= self.bytes
    }

    /// True if the limit allows another request.
    pub(crate) fn has_room(&self) -> bool {
        self.count < self.limit
    }

    /// Counts a new request. The limit must allow it.
    pub(crate) fn begin(&mut self, bytes: usize) -> InFlightGuard {
        debug_assert!(self.has_room());
        self.count += 1;
        self.bytes += bytes;
        InFlightGuard { ended_tx: self.ended_tx.clone(), bytes }
    }

    /// Waits until a request has ended or an item was received, and then passes all queued items to `take`.
    /// Breaks once the queue is closed.
    pub(crate) async fn wait<T>(&mut self, queue: &mut mpsc::Receiver<T>, mut take: impl FnMut(T)) -> ControlFlow<()> {
        tokio::select! {
            biased;
            Some(bytes) = self.ended_rx.recv() => {
                self.count -= 1;
                self.bytes -= bytes;
            }
            item = queue.recv() => match item {
                Some(item) => take(item),
                None => return ControlFlow::Break(()),
            },
        }
        while let Ok(item) = queue.try_recv() {
            take(item);
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn counts_panicked_and_dropped_requests_as_done() {
        let (sender, mut queue) = mpsc::channel(4);
        let mut in_flight = InFlight::new(2);
        let panicking = in_flight.begin(3);
        let dropped = in_flight.begin(4);
        assert!(!in_flight.has_room());
        let task = tokio::spawn(async move {
            let _guard = panicking;
            panic!("on purpose");
        });
        assert!(task.await.is_err());
        drop(dropped);
        assert_eq!(in_flight.count(), 2, "only `wait` lowers the counts");
        assert_eq!(in_flight.bytes, 7);
        for (count, bytes) in [(1, 4), (0, 0)] {
            assert!(in_flight.wait(&mut queue, |_: u8| ()).await.is_continue());
            assert_eq!(in_flight.count(), count);
            assert_eq!(in_flight.bytes, bytes);
        }

        assert_eq!(sender.try_send(7), Ok(()));
        assert_eq!(sender.try_send(8), Ok(()));
        let mut received = Vec::new();
        assert!(in_flight.wait(&mut queue, |item| received.push(item)).await.is_continue());
        assert_eq!(received, [7, 8]);
        drop(sender);
        assert!(in_flight.wait(&mut queue, |_| ()).await.is_break());
    }
}
