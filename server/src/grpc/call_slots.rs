//! Limits the concurrent calls of the gRPC port. A call holds *slots* from the arrival of its headers until its
//! response is sent. One slot stands for the memory of an ordinary call.

use crate::grpc::caller::Caller;
use crate::grpc::method::Method;
use prefixd_net::caller_usage::{Budget, Charge};
use std::sync::Arc;

/// One in this many slots belongs to [`CallSlots::unattributed`].
const UNATTRIBUTED_DIVISOR: usize = 8;
/// Slots of a stream of events or metrics, which has a queue of responses.
const RESPONSE_STREAM_SLOTS: usize = 4;
/// Health calls that each connection may have, whatever other connections do: one check and one watch.
const GUARANTEED_HEALTH_CALLS: usize = 2;
/// Calls that each caller may have when the others hold all slots: one stream of reports and one other call.
const GUARANTEED_CALLS: usize = 2;
/// Slots for all further calls that need no token.
const ANONYMOUS_SLOTS: usize = 512;
/// Slots of a reflection stream, which has queues of requests and of large responses.
const REFLECTION_SLOTS: usize = 16;
/// Maximum number of unsent TIMEOUT responses to lookups that got no slot.
const MAX_REFUSALS: usize = 4_096;

/// The pools from which calls take their slots.
pub(super) struct CallSlots {
    /// Slots for lookups that aren't charged to a caller, so that a lookup usually takes no lock. Each lookup holds a
    /// clone, so the reference count is the usage.
    unattributed: Arc<()>,
    max_unattributed: usize,
    /// The rest of the limit, which the callers of all tenants share.
    attributed: Budget<Caller>,
    /// [`GUARANTEED_CALLS`] for each caller, in addition to the limit.
    guaranteed: Budget<Caller>,
    /// [`GUARANTEED_HEALTH_CALLS`] for each connection.
    health: Budget<Caller>,
    /// Shared by the calls that need no token.
    anonymous: Budget<Caller>,
    /// Shared by the responses to refused lookups.
    refusals: Budget<Caller>,
}

/// The slots of one call, which are free again when this value is dropped.
pub(super) enum SlotGuard {
    Unattributed { _reference: Arc<()> },
    Charged { _charge: Charge<Caller> },
}

impl CallSlots {
    /// Creates `limit` slots for the calls of tenants, beside those for calls without a token.
    pub(super) fn new(limit: usize) -> Self {
        let max_unattributed = limit / UNATTRIBUTED_DIVISOR;
        Self {
            unattributed: Arc::default(),
            max_unattributed,
            attributed: Budget::shared(limit - max_unattributed),
            guaranteed: Budget::per_caller(GUARANTEED_CALLS),
            health: Budget::per_caller(GUARANTEED_HEALTH_CALLS),
            anonymous: Budget::shared(ANONYMOUS_SLOTS),
            refusals: Budget::shared(MAX_REFUSALS),
        }
    }

    /// Takes the slots for a call. Returns `None` if the caller has used up its share.
    pub(super) fn take(&self, method: Method, caller: Caller) -> Option<SlotGuard> {
        let charge = match method {
            Method::Health => self.health.charge(caller, 1).or_else(|| self.anonymous.charge(caller, 1)),
            Method::Reflection => self.anonymous.charge(caller, REFLECTION_SLOTS),
            Method::Unknown => self.anonymous.charge(caller, 1),
            Method::StreamCacheEvents | Method::StreamMetrics => self.attributed.charge(caller, RESPONSE_STREAM_SLOTS),
            Method::LookupRoute if self.has_unattributed_slot() => {
                return Some(SlotGuard::Unattributed { _reference: Arc::clone(&self.unattributed) });
            }
            Method::LookupRoute
            | Method::LookupPDRoute
            | Method::RenderTemplate
            | Method::GetCacheState
            | Method::ReportCacheState
            | Method::PublishEvent
            | Method::Register
            | Method::Report
            | Method::Heartbeat
            | Method::FindAncestors => self.guaranteed.charge(caller, 1).or_else(|| self.attributed.charge(caller, 1)),
        };
        Some(SlotGuard::Charged { _charge: charge? })
    }

    /// Threads may race between this check and their clone, which exceeds the maximum by at most one slot each.
    fn has_unattributed_slot(&self) -> bool {
        let clones = Arc::strong_count(&self.unattributed) - 1;
        clones < self.max_unattributed
    }

    /// Takes a slot for the response to a refused lookup. Returns `None` if the caller has too many unread ones.
    pub(super) fn take_for_refusal(&self, caller: Caller) -> Option<SlotGuard> {
        Some(SlotGuard::Charged { _charge: self.refusals.charge(caller, 1)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_reports_and_looks_up_although_no_shared_slot_is_free() {
        let slots = CallSlots::new(0);
        let methods = [Method::ReportCacheState, Method::LookupRoute, Method::LookupRoute];
        let taken = methods.map(|method| slots.take(method, Caller::Unknown));
        assert_eq!(taken.map(|slot| slot.is_some()), [true, true, false]);
    }
}
