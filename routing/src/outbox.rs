//! Encodes the router's updates of the live state, and queues them for the other nodes.
//!
//! Waking the other nodes costs more than a choice. A node that answers Choose therefore *defers* the updates that can
//! wait, and sends them with the next update that can't, or else after [`MAX_DELAY`]. The order never changes.

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use prefixd_routing_protocols::live::Update;
use prefixd_routing_protocols::live::update::Kind;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum delay of a deferred update. Gateways delay their reports about as long.
const MAX_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of deferred updates.
const MAX_DEFERRED: usize = 64;

/// The queues of all subscribers. Clones share them.
#[derive(Clone)]
pub(crate) struct Outbox {
    queues: prefixd_net::outbox::Outbox,
    deferred: Arc<Deferred>,
}

#[derive(Default)]
struct Deferred {
    /// `None` until [`Outbox::defer_updates`] runs.
    updates: Mutex<Option<Vec<Bytes>>>,
    added: Notify,
}

impl Outbox {
    /// Creates an outbox that queues at most `max_bytes` for each subscriber.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { queues: prefixd_net::outbox::Outbox::new(max_bytes), deferred: Arc::default() }
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        self.queues.has_subscribers()
    }

    /// Sends an update to all subscribers, without waiting. `kind` is only called if there are any.
    pub(crate) fn publish(&self, tenant: &str, kind: impl FnOnce() -> Kind) {
        if !self.has_subscribers() {
            return;
        }
        let kind = kind();
        // The placements of a request follow its turn and its assignment, and the next turn may need them at once.
        let can_wait = matches!(kind, Kind::Turn(_) | Kind::Assigned(_) | Kind::Progress(_));
        let update = encode(tenant, kind);
        let mut deferred = self.deferred.updates.lock();
        let Some(updates) = &mut *deferred else { return self.queues.publish(|| update) };
        updates.push(update);
        if !can_wait || updates.len() >= MAX_DEFERRED {
            self.send(updates);
        } else if updates.len() == 1 {
            self.deferred.added.notify_one();
        }
    }

    /// Defers updates from now on, and sends those that are due. Never returns.
    pub(crate) async fn defer_updates(self) {
        self.deferred.updates.lock().get_or_insert_default();
        loop {
            self.deferred.added.notified().await;
            tokio::time::sleep(MAX_DELAY).await;
            if let Some(updates) = &mut *self.deferred.updates.lock() {
                self.send(updates);
            }
        }
    }

    fn send(&self, updates: &mut Vec<Bytes>) {
        for update in updates.drain(..) {
            self.queues.publish(|| update);
        }
    }

    /// All updates from now on. The stream ends if one had to be dropped.
    pub(crate) fn subscribe(&self) -> impl Stream<Item = Bytes> + use<> {
        self.queues.subscribe()
    }
}

pub(crate) fn encode(tenant: &str, kind: Kind) -> Bytes {
    Update { tenant: tenant.to_owned(), kind: Some(kind) }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, StreamExt};
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn a_deferred_update_leaves_with_the_next_urgent_one_or_after_the_delay() {
        let outbox = Outbox::new(1 << 20);
        let mut updates = Box::pin(outbox.subscribe());
        tokio::spawn(outbox.clone().defer_updates());
        tokio::task::yield_now().await;
        let progress = || Kind::Progress(Default::default());
        let placements = || Kind::Placements(Default::default());

        outbox.publish("t", progress);
        assert_eq!(updates.next().now_or_never(), None);
        outbox.publish("t", placements);
        for kind in [progress(), placements()] {
            assert_eq!(updates.next().now_or_never(), Some(Some(encode("t", kind))));
        }

        let started = Instant::now();
        outbox.publish("t", progress);
        assert_eq!((updates.next().await, started.elapsed()), (Some(encode("t", progress())), MAX_DELAY));
    }
}
