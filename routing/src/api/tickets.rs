//! Tickets of the callers of `/v1/route`, by their id.

use crate::router::ticket::Ticket;
use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use prefixd_net::environment;
use serde::Deserialize;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of open tickets. One tenant gets at most half.
const MAX_TICKETS: usize = 100_000;
/// Time without a report after which a request is considered ended, and how often this is checked.
const IDLE_LIMIT: Duration = Duration::from_secs(300);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// A caller's report on the progress of a response.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TicketReport {
    status: Option<u16>,
    first_token: bool,
    response_id: Option<String>,
    end: bool,
}

/// Open tickets.
#[derive(Default)]
pub(super) struct Tickets(Mutex<Open>);

#[derive(Default)]
struct Open {
    by_id: HashMap<u128, Entry>,
    by_tenant: CallerUsage<Arc<str>>,
    swept_at: Option<Instant>,
}

struct Entry {
    ticket: Ticket,
    tenant: Arc<str>,
    reported_at: Instant,
}

impl Tickets {
    /// Keeps a ticket, and returns its id; `None` if the tenant has too many.
    pub(super) fn open(&self, tenant: &str, ticket: Ticket) -> Option<String> {
        let id = environment::random();
        let tenant = Arc::from(tenant);
        let mut open = self.0.lock();
        open.by_tenant.add_within_share(&tenant, 1, MAX_TICKETS).then(|| {
            open.by_id.insert(id, Entry { ticket, tenant, reported_at: Instant::now() });
            format!("{id:032x}")
        })
    }

    /// Applies a report. Returns false if the tenant has no such ticket.
    pub(super) fn report(&self, tenant: &str, id: &str, report: &TicketReport) -> bool {
        let Ok(id) = u128::from_str_radix(id, 16) else { return false };
        let Open { by_id, by_tenant, .. } = &mut *self.0.lock();
        let Some(entry) = by_id.get_mut(&id).filter(|entry| *entry.tenant == *tenant) else { return false };
        entry.reported_at = Instant::now();
        if let Some(status) = report.status {
            entry.ticket.status(status);
        }
        match report.end {
            true if report.first_token || report.status.is_some() => entry.ticket.complete(),
            false if report.first_token => entry.ticket.first_token(),
            _ => {}
        }
        if let Some(id) = &report.response_id {
            entry.ticket.stored_response(id);
        }
        if report.end {
            by_tenant.remove(&entry.tenant, 1);
            by_id.remove(&id);
        }
        true
    }

    /// Ends the requests whose callers have been silent for too long.
    pub(super) fn expire(&self) {
        let Open { by_id, by_tenant, swept_at } = &mut *self.0.lock();
        if swept_at.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
            *swept_at = Some(Instant::now());
            let expired = by_id.extract_if(|_, entry| entry.reported_at.elapsed() >= IDLE_LIMIT);
            for (_, entry) in expired {
                by_tenant.remove(&entry.tenant, 1);
            }
        }
    }
}
