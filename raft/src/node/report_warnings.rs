//! Warnings for producers whose reports lookups won't find. A warning describes only the producer's own reports.

use crate::node::{Node, block_sizes};
use crate::producer_names;
use crate::state::dropped_reports::{DropCause, Producer};
use prefixd_index::engine::ReplicaId;
use prefixd_proto::ingest::DropReason;

impl Node {
    /// Records that `count` invalid parts of a message were dropped, for the finding and the log. Returns the warning
    /// for the producer.
    pub fn record_drops(&self, producer: Producer, reason: DropReason, count: u64) -> String {
        let cause = DropCause::Invalid(reason);
        let now_us = self.now_us();
        self.published().dropped_reports.lock().record(producer, cause, count, now_us);
        format!("invalid data was dropped ({}); {}", cause.as_str(), cause.fix())
    }

    /// Records an update whose entries had expired on arrival. Returns the warning for the producer.
    pub fn record_expired(&self, producer: Producer) -> String {
        let cause = DropCause::Expired;
        let now_us = self.now_us();
        self.published().dropped_reports.lock().record(producer, cause, 1, now_us);
        format!("the entries of an update are older than the TTL ({}); {}", cause.as_str(), cause.fix())
    }

    /// Returns a warning if the index has refused a replica, or if its entries in a hash scheme have another block size
    /// than lookups use. Call it after the replica's updates are applied.
    pub fn replica_warning(&self, id: &ReplicaId, scheme: &str) -> Option<String> {
        let view = self.view();
        if view.has_replica(id) {
            let conflict = view.block_size_conflict(id, scheme, &self.inner.context.config.rank)?;
            return Some(format!("{}; lookups with that block size can't match it", block_sizes::describe(&conflict)));
        }
        // A replica that isn't in the index counts as refused only if its tenant is at the limit.
        let now_us = self.now_us();
        if !self.published().dropped_reports.lock().is_at_replica_limit(&id.tenant, now_us) {
            return None;
        }
        let cause = DropCause::ReplicaLimit;
        let replica = producer_names::describe(id);
        Some(format!("the updates of {replica} were dropped ({}); {}", cause.as_str(), cause.fix()))
    }
}
