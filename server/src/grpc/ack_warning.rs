//! Chooses the warning that a producer receives in its `Ack`. Invalid and expired parts of a report are dropped without
//! failing the call, so this module also records them for the node's findings.

use prefixd_index::delta::Update;
use prefixd_index::engine::ReplicaId;
use prefixd_proto::inferencecache::CacheEvent;
use prefixd_proto::ingest::{self, DropCounts, Report};
use prefixd_raft::{Node, Producer};
use std::net::SocketAddr;

/// Records all problems with the messages of a call, and keeps the first as its warning.
pub(super) struct WarningCollector {
    /// Address of the caller; `None` if it is unknown.
    caller: Option<SocketAddr>,
    warning: Option<String>,
    last_update: Option<LastUpdate>,
}

/// The replica and hash scheme of the latest update of a call.
struct LastUpdate {
    id: ReplicaId,
    hash_scheme: String,
}

impl LastUpdate {
    fn matches(&self, update: &Update) -> bool {
        let Self { id, hash_scheme } = self;
        let is_same_replica = id.replica == update.replica && id.model == update.model && id.tenant == update.tenant;
        // An update without entries has no hash scheme.
        is_same_replica && (*hash_scheme == update.scheme || update.entries.is_empty())
    }
}

impl WarningCollector {
    pub(super) fn new(caller: Option<SocketAddr>) -> Self {
        Self { caller, warning: None, last_update: None }
    }

    /// Sets the warning, unless there is an earlier one.
    pub(super) fn add(&mut self, warning: String) {
        self.warning.get_or_insert(warning);
    }

    /// Records the dropped parts of a report.
    pub(super) fn add_drops(&mut self, node: &Node, report: &Report, drops: &DropCounts) {
        for (reason, count) in drops.iter() {
            let producer = self.producer(report.tenant(), report.model(), report.replica());
            self.add(node.record_drops(producer, reason, count));
        }
    }

    /// Records an update as dropped if its entries have already expired.
    pub(super) fn check_timestamp(&mut self, node: &Node, update: &Update) {
        if node.view().has_expired(update, node.now_us()) {
            let producer = self.producer(&update.tenant, &update.model, &update.replica);
            self.add(node.record_expired(producer));
        }
    }

    fn producer(&self, tenant: &str, model: &str, replica: &str) -> Producer {
        // Without the port, a producer that reconnects stays the same producer.
        let address = self.caller.map(|caller| caller.ip().to_canonical());
        Producer::new(tenant, model, replica, address)
    }

    /// Records an event as dropped if it is invalid.
    pub(super) fn check_event(&mut self, node: &Node, event: &CacheEvent) {
        if let Some(reason) = ingest::event_drop_reason(event) {
            let producer = self.producer(&event.tenant_id, &event.model_id, &event.replica_id);
            self.add(node.record_drops(producer, reason, 1));
        }
    }

    /// Remembers the replica of a submitted update for [`WarningCollector::finish`].
    pub(super) fn remember_replica(&mut self, update: &Update) {
        if self.last_update.as_ref().is_some_and(|last| last.matches(update)) {
            return;
        }
        self.last_update = Some(LastUpdate { id: update.replica_id(), hash_scheme: update.scheme.clone() });
    }

    /// Returns the warning, once the updates of the call are applied. Only the last replica is checked against the
    /// index, since a stream can name any number of replicas and usually names one.
    pub(super) fn finish(self, node: &Node) -> Option<String> {
        if self.warning.is_some() {
            return self.warning;
        }
        let last = self.last_update?;
        node.replica_warning(&last.id, &last.hash_scheme)
    }
}
