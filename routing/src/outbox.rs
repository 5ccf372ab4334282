//! Encodes the router's updates of the live state, and queues them for the other nodes.
//!
//! Waking the other nodes costs more than a choice. A node that answers Choose therefore *defers* the updates that can
//! wait, and sends them with the next update that can't, or else after a delay. The order never changes.
//!
//! While gateways call only the owners, the other nodes need these updates only to take over, and the delay is long. It
//! is short after a *shared choice*, in which one node has asked another.

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use prefixd_routing_protocols::live::Update;
use prefixd_routing_protocols::live::update::Kind;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum delay of a deferred update after a shared choice. Gateways delay their reports about as long.
const SHORT_DELAY: Duration = Duration::from_millis(10);
/// Maximum delay of a deferred update otherwise.
const LONG_DELAY: Duration = Duration::from_millis(500);
/// Time after a shared choice in which the short delay applies.
const SHARING_PERIOD: Duration = Duration::from_secs(2);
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
    /// Time of the latest shared choice.
    shared_at: Mutex<Option<Instant>>,
    /// Notified when the short delay begins to apply.
    sharing_began: Notify,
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
        self.queue(tenant, false, kind);
    }

    /// Like [`Outbox::publish`], but the update may be deferred.
    pub(crate) fn publish_deferred(&self, tenant: &str, kind: impl FnOnce() -> Kind) {
        self.queue(tenant, true, kind);
    }

    fn queue(&self, tenant: &str, can_wait: bool, kind: impl FnOnce() -> Kind) {
        if !self.has_subscribers() {
            return;
        }
        let update = encode(tenant, kind());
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
            let sharing_began = self.deferred.sharing_began.notified();
            let delay = if is_recent(*self.deferred.shared_at.lock()) { SHORT_DELAY } else { LONG_DELAY };
            _ = tokio::time::timeout(delay, sharing_began).await;
            self.flush();
        }
    }

    /// Sends the deferred updates.
    pub(crate) fn flush(&self) {
        if let Some(updates) = &mut *self.deferred.updates.lock() {
            self.send(updates);
        }
    }

    /// Records that this node asks an owner for a choice, or is asked.
    pub(crate) fn record_shared_choice(&self) {
        let previous = self.deferred.shared_at.lock().replace(Instant::now());
        if !is_recent(previous) {
            self.deferred.sharing_began.notify_waiters();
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

fn is_recent(shared_at: Option<Instant>) -> bool {
    shared_at.is_some_and(|at| at.elapsed() < SHARING_PERIOD)
}

pub(crate) fn encode(tenant: &str, kind: Kind) -> Bytes {
    Update { tenant: tenant.to_owned(), kind: Some(kind) }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, StreamExt};

    #[tokio::test(start_paused = true)]
    async fn a_deferred_update_leaves_with_the_next_urgent_one() {
        let outbox = Outbox::new(1 << 20);
        let mut updates = Box::pin(outbox.subscribe());
        tokio::spawn(outbox.clone().defer_updates());
        tokio::task::yield_now().await;
        let progress = || Kind::Progress(Default::default());
        let placements = || Kind::Placements(Default::default());

        outbox.publish_deferred("t", progress);
        assert_eq!(updates.next().now_or_never(), None);
        outbox.publish("t", placements);
        for kind in [progress(), placements()] {
            assert_eq!(updates.next().now_or_never(), Some(Some(encode("t", kind))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_delay_is_short_only_after_a_shared_choice() {
        let outbox = Outbox::new(1 << 20);
        let mut updates = Box::pin(outbox.subscribe());
        tokio::spawn(outbox.clone().defer_updates());
        tokio::task::yield_now().await;
        let mut delay = async |is_shared: bool| {
            let started = Instant::now();
            outbox.publish_deferred("t", || Kind::Progress(Default::default()));
            tokio::task::yield_now().await;
            if is_shared {
                outbox.record_shared_choice();
            }
            updates.next().await.unwrap();
            started.elapsed()
        };
        assert_eq!(delay(false).await, LONG_DELAY);
        assert_eq!(delay(true).await, Duration::ZERO);
        assert_eq!(delay(false).await, SHORT_DELAY);
        tokio::time::sleep(SHARING_PERIOD).await;
        assert_eq!(delay(false).await, LONG_DELAY);
    }
}
