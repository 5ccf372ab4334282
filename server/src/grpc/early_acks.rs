//! Acknowledges removals once they are queued. The contract has one call for each evicted block, and a producer that
//! waited for each commit couldn't follow an engine. A caller still reads its own writes: its reads on the same
//! connection wait until this node has applied its removals. With `--default-ack queued`, the same holds for small
//! reports.

use crate::grpc::drain::Generation;
use crate::grpc::{GrpcContext, deadline};
use prefixd_index::LookupScratch;
use prefixd_index::delta::{Delta, EventKind};
use prefixd_net::tls::remote_addr;
use prefixd_proto::{ACK_AFTER_COMMIT, ACK_HEADER};
use prefixd_raft::{DefaultAck, EarlyAck};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tonic::{Request, Status};

/// Blocks of the largest report that is acknowledged early. A larger one is worth a commit of its own.
const MAX_EARLY_BLOCKS: usize = 512;
/// Longest wait of a lookup for the writes of its connection.
const MAX_LOOKUP_WAIT: Duration = Duration::from_secs(1);
/// Number of remembered connections from which those without open writes are forgotten.
const PRUNE_ABOVE_CONNECTIONS: usize = 1_024;

/// When a call with only removals or queued reports is acknowledged.
#[derive(Copy, Clone)]
pub(super) enum AckMode {
    /// After the commit, like all other calls.
    Commit,
    /// Once its deltas are queued. The address identifies the caller's connection.
    Early(SocketAddr, Generation),
}

impl AckMode {
    /// Reads the header of a call.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an unknown value.
    pub(super) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        match (request.metadata().get(ACK_HEADER), remote_addr(request.extensions())) {
            (None, Some(connection)) => {
                Ok(Self::Early(connection, request.extensions().get().copied().unwrap_or_default()))
            }
            (None, None) => Ok(Self::Commit),
            (Some(value), _) if value == ACK_AFTER_COMMIT => Ok(Self::Commit),
            (Some(_), _) => {
                Err(Status::invalid_argument(format!("{ACK_HEADER} must be {ACK_AFTER_COMMIT:?} or absent")))
            }
        }
    }
}

/// The latest early acknowledgment of each connection. Reading it takes no lock.
pub(super) type LatestAcks = papaya::HashMap<SocketAddr, EarlyAck>;

impl GrpcContext {
    /// Queues deltas that can be acknowledged at once.
    ///
    /// # Errors
    /// Returns the deltas if the caller must wait for their commit.
    pub(super) fn submit_early(&self, deltas: Vec<Delta>, mode: AckMode) -> Result<(), Vec<Delta>> {
        let AckMode::Early(connection, generation) = mode else { return Err(deltas) };
        let may_be_early = match self.default_ack {
            DefaultAck::Commit => self.are_removals(&deltas),
            DefaultAck::Queued => is_small_report(&deltas),
        };
        if !may_be_early {
            return Err(deltas);
        }
        let ack = self.drains.while_lasting(generation, deltas, |deltas| self.node.submit_early(deltas))?;
        let latest_acks = self.latest_acks.pin();
        let is_new_connection = latest_acks.insert(connection, ack).is_none();
        if is_new_connection && latest_acks.len() > PRUNE_ABOVE_CONNECTIONS {
            latest_acks.retain(|_, ack| !self.node.is_settled(*ack));
        }
        Ok(())
    }

    /// True if all deltas are evictions, or move known entries to a colder tier.
    fn are_removals(&self, deltas: &[Delta]) -> bool {
        let mut demoted_blocks = 0;
        let mut scratch = LookupScratch::default();
        for delta in deltas {
            let is_removal = match delta {
                Delta::Event(event) => matches!(event.kind, EventKind::PrefixEvicted { .. }),
                Delta::Update(update) => {
                    demoted_blocks += update.blocks();
                    demoted_blocks <= MAX_EARLY_BLOCKS
                        && self.node.view().is_demotion(update, self.node.now_us(), &mut scratch)
                }
                Delta::Engine(_) => false,
            };
            if !is_removal {
                return false;
            }
        }
        true
    }

    /// Returns the latest early acknowledgment on the connection of a call, if its write is still open.
    pub(super) fn unsettled_ack<T>(&self, request: &Request<T>) -> Option<EarlyAck> {
        let ack = *self.latest_acks.pin().get(&remote_addr(request.extensions())?)?;
        (!self.node.is_settled(ack)).then_some(ack)
    }

    /// Waits for the open writes of a lookup's connection. Returns the deadline for the lookup, which has passed if they
    /// weren't applied in time.
    pub(super) async fn wait_before_lookup(
        &self,
        ack: EarlyAck,
        tenant: &str,
        started: Instant,
        caller_deadline: Option<Instant>,
    ) -> Option<Instant> {
        let tenant_deadline = self.tenant_deadline(&self.node.view(), tenant, started);
        let mut until = started + MAX_LOOKUP_WAIT;
        if let Some(deadline) = deadline::earlier(caller_deadline, tenant_deadline) {
            until = until.min(deadline);
        }
        match tokio::time::timeout_at(until.into(), self.node.flush(ack)).await {
            Ok(()) => caller_deadline,
            Err(_) => Some(until),
        }
    }
}

/// True if the loss of these deltas would affect few entries.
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
