//! The requests in flight of the callers of `/v1/route` and of Choose, by their tenant and id.

use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of open tickets. One tenant gets at most half.
const MAX_TICKETS: usize = 100_000;
/// Minimum time between two searches for expired tickets.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Open tickets.
pub(super) struct Tickets<T>(Mutex<Open<T>>);

struct Open<T> {
    by_id: HashMap<(Arc<str>, u128), Entry<T>>,
    by_tenant: CallerUsage<Arc<str>>,
    swept_at: Instant,
}

struct Entry<T> {
    ticket: T,
    reported_at: Instant,
}

impl<T> Default for Tickets<T> {
    fn default() -> Self {
        Self(Mutex::new(Open { by_id: HashMap::new(), by_tenant: CallerUsage::default(), swept_at: Instant::now() }))
    }
}

impl<T> Tickets<T> {
    /// Keeps a ticket. If the id has a ticket, `merge` gets both. Returns false if the tenant has too many.
    pub(super) fn open(&self, tenant: &str, id: u128, ticket: T, merge: impl FnOnce(&mut T, T)) -> bool {
        let key = (Arc::from(tenant), id);
        let open = &mut *self.0.lock();
        if let Some(entry) = open.by_id.get_mut(&key) {
            entry.reported_at = Instant::now();
            merge(&mut entry.ticket, ticket);
            return true;
        }
        let has_room = open.by_tenant.add_within_share(&key.0, 1, MAX_TICKETS);
        if has_room {
            open.by_id.insert(key, Entry { ticket, reported_at: Instant::now() });
        }
        has_room
    }

    /// Applies a report to a ticket, and drops the ticket if it `is_last`. Returns false if there is no such ticket.
    pub(super) fn report(&self, tenant: &str, id: u128, is_last: bool, apply: impl FnOnce(&mut T)) -> bool {
        let key = (Arc::from(tenant), id);
        let open = &mut *self.0.lock();
        let Some(entry) = open.by_id.get_mut(&key) else { return false };
        entry.reported_at = Instant::now();
        apply(&mut entry.ticket);
        if is_last {
            open.by_tenant.remove(&key.0, 1);
            open.by_id.remove(&key);
        }
        true
    }

    /// Drops the tickets for which `has_ended` returns true, given the time since their last report.
    pub(super) fn expire(&self, mut has_ended: impl FnMut(&mut T, Duration) -> bool) {
        let Open { by_id, by_tenant, swept_at } = &mut *self.0.lock();
        let now = Instant::now();
        if now - *swept_at < SWEEP_INTERVAL {
            return;
        }
        *swept_at = now;
        for ((tenant, _), _) in by_id.extract_if(|_, entry| has_ended(&mut entry.ticket, now - entry.reported_at)) {
            by_tenant.remove(&tenant, 1);
        }
    }
}
