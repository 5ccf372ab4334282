//! With `--default-ack queued`, acknowledges small reports and evictions *early*: once they are queued, before their
//! commit. The API has one call for each evicted block, so a producer that waits for each commit may not keep up with
//! its engine.
//!
//! A caller still reads its own writes. A read on the same connection waits until those writes are *settled*, which
//! means that this node has applied or abandoned them.

use crate::config::settings::DefaultAck;
use crate::grpc::GrpcContext;
use crate::grpc::deadline::LookupTimer;
use crate::grpc::drain::ConnectionGroup;
use prefixd_index::delta::{Delta, EventKind};
use prefixd_net::tls::remote_addr;
use prefixd_proto::{ACK_AFTER_COMMIT, ACK_HEADER};
use prefixd_raft::{EarlyAck, MAX_OPEN_TIME};
use std::net::SocketAddr;
use tonic::{Request, Status};

/// Blocks of the largest report that is acknowledged early. A larger one is worth a commit of its own.
const MAX_EARLY_BLOCKS: usize = 512;
/// Once [`LatestAcks`] is larger than this, the connections whose writes are settled are removed.
const PRUNE_ABOVE_CONNECTIONS: usize = 1_024;

/// The earliest point at which a call may be acknowledged.
#[derive(Copy, Clone)]
pub(super) enum AckMode {
    /// After the commit.
    Commit,
    /// Once its deltas are queued, if [`GrpcContext::try_submit_early`] accepts them.
    Early { connection: SocketAddr, group: ConnectionGroup },
}

impl AckMode {
    /// Reads the header of a call. `default_ack` applies to a call without the header.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an unknown value.
    pub(super) fn of<T>(request: &Request<T>, default_ack: DefaultAck) -> Result<Self, Status> {
        if let Some(value) = request.metadata().get(ACK_HEADER) {
            if value != ACK_AFTER_COMMIT {
                return Err(Status::invalid_argument(format!("{ACK_HEADER} must be {ACK_AFTER_COMMIT:?} or absent")));
            }
            return Ok(Self::Commit);
        }
        if default_ack == DefaultAck::Commit {
            return Ok(Self::Commit);
        }
        // Without an address, later reads couldn't be matched to this write.
        let Some(connection) = remote_addr(request.extensions()) else { return Ok(Self::Commit) };
        let group = request.extensions().get::<ConnectionGroup>().copied().unwrap_or_default();
        Ok(Self::Early { connection, group })
    }
}

/// The latest early acknowledgment of each connection. Reading it takes no lock.
pub(super) type LatestAcks = papaya::HashMap<SocketAddr, EarlyAck>;

impl GrpcContext {
    /// Queues deltas if they can be acknowledged early. Otherwise hands them back, like `try_send`, and the handler
    /// must submit them and wait for their commit.
    pub(super) fn try_submit_early(&self, deltas: Vec<Delta>, mode: AckMode) -> Result<(), Vec<Delta>> {
        let AckMode::Early { connection, group } = mode else { return Err(deltas) };
        if !is_small_report(&deltas) {
            return Err(deltas);
        }
        let ack = {
            // The caller's next connection wouldn't wait for a write on a closing one.
            let Some(_open) = self.drains.hold_open(group) else { return Err(deltas) };
            self.node.submit_early(deltas)?
        };
        self.remember_ack(connection, ack);
        Ok(())
    }

    fn remember_ack(&self, connection: SocketAddr, ack: EarlyAck) {
        let latest_acks = self.latest_acks.pin();
        let is_new_connection = !latest_acks.contains_key(&connection);
        // Concurrent calls of one connection can arrive here in any order.
        latest_acks.update_or_insert(connection, |latest| ack.max(*latest), ack);
        if is_new_connection && latest_acks.len() > PRUNE_ABOVE_CONNECTIONS {
            latest_acks.retain(|_, ack| !self.node.is_settled(*ack));
        }
    }

    /// Returns the latest early acknowledgment on the connection of a call, unless its write is settled.
    pub(super) fn unsettled_ack<T>(&self, request: &Request<T>) -> Option<EarlyAck> {
        let connection = remote_addr(request.extensions())?;
        let ack = *self.latest_acks.pin().get(&connection)?;
        (!self.node.is_settled(ack)).then_some(ack)
    }

    /// Waits until the writes up to `ack` are settled. Expires the lookup's timer if that takes too long.
    pub(super) async fn wait_before_lookup(&self, ack: EarlyAck, tenant: &str, timer: &mut LookupTimer) {
        let mut until = timer.started + MAX_OPEN_TIME;
        if let Some(deadline) = timer.deadline(&self.node.view(), tenant) {
            until = until.min(deadline);
        }
        if tokio::time::timeout_at(until.into(), self.node.flush(ack)).await.is_err() {
            timer.expire(until);
        }
    }
}

/// True if the deltas affect at most [`MAX_EARLY_BLOCKS`] blocks, and include no AllCleared or [`Delta::Engine`].
fn is_small_report(deltas: &[Delta]) -> bool {
    let mut blocks = 0;
    for delta in deltas {
        match delta {
            Delta::Update(update) => blocks += update.blocks(),
            Delta::Event(event) if !matches!(event.kind, EventKind::AllCleared) => blocks += 1,
            Delta::Event(_) | Delta::Engine(_) => return false,
        }
    }
    blocks <= MAX_EARLY_BLOCKS
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_index::delta::Event;

    #[test]
    fn the_deltas_of_a_queued_report_count_together() {
        let event = || Event {
            kind: EventKind::PrefixEvicted { hash: vec![1], adapter: String::new() },
            replica: "r".into(),
            tenant: "t".into(),
            model: "m".into(),
        };
        let deltas: Vec<_> = std::iter::repeat_with(event).map(Delta::Event).take(513).collect();
        assert!(is_small_report(&deltas[1..]));
        assert!(!is_small_report(&deltas));
    }
}
