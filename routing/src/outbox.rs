//! Updates of the live state on their way to the other nodes.

use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use prefixd_proto::live::Update;
use prefixd_proto::live::update::Kind;
use prost::Message;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;

/// Memory of a waiting update besides its bytes.
const UPDATE_BYTES: usize = 128;

/// The queues of all subscribers. Clones share them.
#[derive(Clone)]
pub(crate) struct Outbox {
    subscribers: Arc<Mutex<Vec<Subscriber>>>,
    /// Maximum number of bytes queued per subscriber. A subscriber that exceeds the limit is disconnected and
    /// resubscribes.
    max_bytes: usize,
}

struct Subscriber {
    updates: mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
}

impl Outbox {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { subscribers: Arc::default(), max_bytes }
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        !self.subscribers.lock().is_empty()
    }

    /// Sends an update to all subscribers, without waiting. `kind` is only called if there are any.
    pub(crate) fn publish(&self, tenant: &str, kind: impl FnOnce() -> Kind) {
        if !self.has_subscribers() {
            return;
        }
        let update = encode(tenant, kind());
        let bytes = u32::try_from(update.len() + UPDATE_BYTES).unwrap_or(u32::MAX);
        self.subscribers.lock().retain(|Subscriber { updates, room }| {
            Arc::clone(room)
                .try_acquire_many_owned(bytes)
                .is_ok_and(|room| updates.send((update.clone(), room)).is_ok())
        });
    }

    /// All updates from now on. The stream ends if one had to be dropped.
    pub(crate) fn subscribe(&self) -> impl Stream<Item = Bytes> + use<> {
        let (updates, received) = mpsc::unbounded_channel();
        let mut subscribers = self.subscribers.lock();
        subscribers.retain(|subscriber| !subscriber.updates.is_closed());
        subscribers.push(Subscriber { updates, room: Arc::new(Semaphore::new(self.max_bytes)) });
        UnboundedReceiverStream::new(received).map(|(update, _)| update)
    }
}

pub(crate) fn encode(tenant: &str, kind: Kind) -> Bytes {
    Update { tenant: tenant.to_owned(), kind: Some(kind) }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_proto::live::Turn;

    #[tokio::test]
    async fn a_subscriber_that_falls_behind_is_dropped() {
        const MAX_BYTES: usize = 32 << 20;
        let outbox = Outbox::new(MAX_BYTES);
        let stalled = outbox.subscribe();
        let mut reading = outbox.subscribe();
        for _ in 0..40 {
            outbox.publish("t", || Kind::Turn(Turn { digest: vec![0; 1 << 20], ..Turn::default() }));
            assert!(reading.next().await.is_some());
        }
        assert_eq!(stalled.count().await, 31);
    }
}
