//! Encodes the router's updates of the live state, and queues them for the other nodes.

use bytes::Bytes;
use futures::Stream;
use prefixd_routing_protocols::live::Update;
use prefixd_routing_protocols::live::update::Kind;
use prost::Message;

/// The queues of all subscribers. Clones share them.
#[derive(Clone)]
pub(crate) struct Outbox(prefixd_net::outbox::Outbox);

impl Outbox {
    /// Creates an outbox that queues at most `max_bytes` for each subscriber.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self(prefixd_net::outbox::Outbox::new(max_bytes))
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        self.0.has_subscribers()
    }

    /// Sends an update to all subscribers, without waiting. `kind` is only called if there are any.
    pub(crate) fn publish(&self, tenant: &str, kind: impl FnOnce() -> Kind) {
        self.0.publish(|| encode(tenant, kind()));
    }

    /// All updates from now on. The stream ends if one had to be dropped.
    pub(crate) fn subscribe(&self) -> impl Stream<Item = Bytes> + use<> {
        self.0.subscribe()
    }
}

pub(crate) fn encode(tenant: &str, kind: Kind) -> Bytes {
    Update { tenant: tenant.to_owned(), kind: Some(kind) }.encode_to_vec().into()
}
