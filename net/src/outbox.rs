//! Bounded queues of the updates that a node sends to its subscribers ([`crate::links`]).

use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;

/// Memory of a waiting update besides its bytes.
const UPDATE_OVERHEAD_BYTES: usize = 128;

/// The queues of all subscribers. Clones share them.
#[derive(Clone)]
pub struct Outbox {
    subscribers: Arc<Mutex<Vec<Subscriber>>>,
    max_bytes: usize,
}

struct Subscriber {
    updates: mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>,
    /// One permit for each free byte of the queue. An update holds its permits until it is read.
    free_bytes: Arc<Semaphore>,
}

impl Outbox {
    /// Creates an outbox that queues at most `max_bytes` for each subscriber. A subscriber that exceeds the limit is
    /// disconnected, and subscribes again.
    pub fn new(max_bytes: usize) -> Self {
        Self { subscribers: Arc::default(), max_bytes }
    }

    /// True if an update would be queued for anybody.
    pub fn has_subscribers(&self) -> bool {
        !self.subscribers.lock().is_empty()
    }

    /// Sends an update to all subscribers, without waiting. `encode` is only called if there are any.
    pub fn publish(&self, encode: impl FnOnce() -> Bytes) {
        if !self.has_subscribers() {
            return;
        }
        let update = encode();
        let bytes = u32::try_from(update.len() + UPDATE_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        // A subscriber whose queue is full or closed is removed, which ends its stream.
        self.subscribers.lock().retain(|subscriber| {
            let Ok(permit) = Arc::clone(&subscriber.free_bytes).try_acquire_many_owned(bytes) else { return false };
            subscriber.updates.send((update.clone(), permit)).is_ok()
        });
    }

    /// Returns all updates from now on. The stream ends if one had to be dropped.
    pub fn subscribe(&self) -> impl Stream<Item = Bytes> + use<> {
        let (updates, received) = mpsc::unbounded_channel();
        let mut subscribers = self.subscribers.lock();
        subscribers.retain(|subscriber| !subscriber.updates.is_closed());
        subscribers.push(Subscriber { updates, free_bytes: Arc::new(Semaphore::new(self.max_bytes)) });
        UnboundedReceiverStream::new(received).map(|(update, _)| update)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_subscriber_that_falls_behind_is_dropped() {
        const MAX_BYTES: usize = 32 << 20;
        let outbox = Outbox::new(MAX_BYTES);
        let stalled = outbox.subscribe();
        let mut reading = outbox.subscribe();
        for _ in 0..40 {
            outbox.publish(|| vec![0; 1 << 20].into());
            assert!(reading.next().await.is_some());
        }
        assert_eq!(outbox.subscribers.lock().len(), 1, "only the reading subscriber is left");
        assert_eq!(stalled.count().await, 31, "the overhead leaves no room for the 32nd update");
    }
}
