//! The tickets of the requests that this node [holds](crate::engines::gateway_requests) for gateways, and the way of a
//! gateway's report to its ticket.

use crate::engines::failures::Observer;
use crate::engines::gateway_requests::GatewayRequest;
use crate::engines::responses::is_id;
use crate::engines::tenant::Tenant;
use crate::live::Holder;
use crate::pick::Progress;
use crate::recent::FixedRecent;
use crate::request::prompt::Api;
use crate::router::Router;
use crate::router::delivery::Delivery;
use crate::router::recorder::Recorder;
use crate::router::route::Route;
use parking_lot::{Mutex, MutexGuard};
use prefixd_net::caller_usage::CallerUsage;
use prefixd_routing_protocols::live::Report;
use prefixd_routing_protocols::live::report::Event;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of tickets. One tenant gets at most half.
const MAX_TICKETS: usize = 100_000;
/// Number of the tables of tickets. A ticket may wait for its ledger, which must not delay the other models.
const SHARDS: usize = 16;
/// Maximum number of requests whose cancellation is remembered.
const MAX_CANCELLED: usize = 16_384;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the holder renews the lease of a request. Without leases, a node that misses the end of a request
/// would keep counting its load.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(4);
/// A longer time between two sweeps means that the process didn't run.
const FROZEN_AFTER: Duration = Duration::from_secs(4);

/// A tenant, and the id that its gateway has given a request.
pub(crate) type RequestKey = (Arc<str>, u64);

/// The tickets of one node.
#[derive(Default)]
pub(super) struct OpenRequests {
    tickets: [Mutex<Tickets>; SHARDS],
    /// Requests that were cancelled before this node had a ticket. Their calls may still be on the way, or waiting.
    cancelled: FixedRecent<RequestKey, (), MAX_CANCELLED>,
    /// Starts with the first ticket.
    sweeper: OnceLock<JoinHandle<()>>,
}

#[derive(Default)]
struct Tickets {
    by_key: HashMap<RequestKey, Entry>,
    by_tenant: CallerUsage<Arc<str>>,
}

struct Entry {
    delivery: Box<Delivery>,
    reported_at: Instant,
    renewed_at: Instant,
    /// Time without a report after which the request has ended.
    idle_limit: Duration,
}

impl OpenRequests {
    fn tickets_for(&self, gateway_id: u64) -> MutexGuard<'_, Tickets> {
        self.tickets[xxh3_64(&gateway_id.to_le_bytes()) as usize % SHARDS].lock()
    }
}

impl Tickets {
    fn remove(&mut self, key: &RequestKey) -> Option<Box<Delivery>> {
        let entry = self.by_key.remove(key)?;
        self.by_tenant.remove(&key.0, 1);
        Some(entry.delivery)
    }

    fn sweep(&mut self, router: &Router, was_frozen: bool) {
        let Self { by_key, by_tenant } = self;
        by_key.retain(|(tenant, gateway_id), entry| {
            // The reports have gone to other nodes, which may hold the request by now.
            if was_frozen {
                entry.reported_at = Instant::now();
            }
            if router.is_held_by_peer(&entry.delivery.assigned().tenant, *gateway_id) {
                entry.delivery.leave();
            } else if entry.reported_at.elapsed() >= entry.idle_limit {
                entry.delivery.expire();
            } else {
                if entry.renewed_at.elapsed() >= RENEWAL_INTERVAL {
                    entry.renewed_at = Instant::now();
                    entry.delivery.assigned().update(&Progress::Leased);
                }
                return true;
            }
            by_tenant.remove(tenant, 1);
            false
        });
    }
}

impl Router {
    /// Starts to observe a request that a gateway sends. It ends after `idle_limit` without a report. Returns false if
    /// the tenant has too many requests.
    pub(crate) fn open_request(
        self: &Arc<Self>,
        gateway_id: u64,
        route: &mut Route,
        mut recorder: Recorder,
        authorization: Option<Arc<str>>,
        idle_limit: Duration,
    ) -> bool {
        self.open.sweeper.get_or_init(|| tokio::spawn(end_silent_requests(Arc::downgrade(self))));
        let key = (Arc::clone(&route.tenant().name), gateway_id);
        let tickets = &mut *self.open.tickets_for(gateway_id);
        if let Some(entry) = tickets.by_key.get_mut(&key)
            && entry.delivery.assigned().id == route.assigned.id
        {
            entry.reported_at = Instant::now();
            recorder.discard();
            return true;
        }
        if let Some(mut replaced) = tickets.remove(&key) {
            replaced.replace();
        }
        if self.is_held_by_peer(route.tenant(), gateway_id) {
            recorder.discard();
            return true;
        }
        route.assigned.is_leased = true;
        let mut delivery =
            Box::new(Delivery::new(self.ticket(route, authorization, Observer::Gateway), recorder, route));
        if self.is_cancelled(&key) {
            delivery.apply(&Report { event: Event::Cancelled.into(), ..Report::default() });
            return true;
        }
        // If this node stops, only the assignment tells the others which engine has stored the response.
        if route.summary.api == Api::Responses {
            route.assigned.publish_now();
        }
        let has_room = tickets.by_tenant.add_within_share(&key.0, 1, MAX_TICKETS / SHARDS);
        if has_room {
            let now = Instant::now();
            tickets.by_key.insert(key, Entry { delivery, reported_at: now, renewed_at: now, idle_limit });
        } else {
            delivery.expire();
        }
        has_room
    }

    /// Applies the reports of a gateway, or passes them to the holders of their requests. This node takes a request that
    /// has no holder, with `idle_limit`. Returns false if it knows none of the requests.
    pub(crate) fn report(
        self: &Arc<Self>,
        tenant: &str,
        reports: impl IntoIterator<Item = Report>,
        idle_limit: Duration,
    ) -> bool {
        let Some(tenant) = self.pools.tenant(tenant) else { return false };
        let mut is_any_known = false;
        let mut for_peers = Vec::new();
        for mut report in reports {
            if !is_id(&report.response_id) {
                report.response_id.clear();
            }
            let known = self.live.gateway_request(&tenant, report.gateway_id);
            if let Some((request, Holder::Nobody)) = &known {
                self.take_request(&tenant, report.gateway_id, request, idle_limit);
            }
            if self.apply_report(&tenant, &report) {
                is_any_known = true;
                continue;
            }
            if let Some((request, holder)) = known {
                self.record_stored_response(&tenant, &request, &report);
                // It has ended here.
                if holder == Holder::ThisNode {
                    continue;
                }
                is_any_known = true;
            }
            for_peers.push(report);
        }
        self.live.forward(&tenant, for_peers);
        is_any_known
    }

    /// True if a gateway has cancelled a request, or has got its engine from any node.
    pub(crate) fn has_stopped_waiting(&self, key: &RequestKey) -> bool {
        let has_engine = |tenant: Arc<Tenant>| tenant.gateway_requests.lock().get(key.1).is_some();
        self.is_cancelled(key) || self.pools.tenant(&key.0).is_some_and(has_engine)
    }

    /// True if a gateway has cancelled a request that had no ticket here.
    fn is_cancelled(&self, key: &RequestKey) -> bool {
        self.open.cancelled.get(key).is_some()
    }

    /// Applies a report to its ticket. Returns false if this node doesn't hold the request.
    pub(super) fn apply_report(&self, tenant: &Tenant, report: &Report) -> bool {
        let key = (Arc::clone(&tenant.name), report.gateway_id);
        let tickets = &mut *self.open.tickets_for(report.gateway_id);
        let Some(entry) = tickets.by_key.get_mut(&key) else {
            if report.event() == Event::Cancelled {
                self.open.cancelled.insert(key, ());
            }
            return false;
        };
        let is_held = !self.is_held_by_peer(tenant, report.gateway_id);
        if is_held {
            entry.reported_at = Instant::now();
            entry.delivery.apply(report);
        } else {
            entry.delivery.leave();
        }
        if !is_held || !matches!(report.event(), Event::Running | Event::FirstToken) {
            tickets.remove(&key);
        }
        is_held
    }

    fn is_held_by_peer(&self, tenant: &Tenant, gateway_id: u64) -> bool {
        matches!(self.live.gateway_request(tenant, gateway_id), Some((_, Holder::Peer)))
    }

    /// Becomes the holder of a request. What the previous holder has observed is unknown, so the request has no record,
    /// and its ticket doesn't judge the engine's times.
    fn take_request(
        self: &Arc<Self>,
        tenant: &Arc<Tenant>,
        gateway_id: u64,
        request: &GatewayRequest,
        idle_limit: Duration,
    ) {
        let Some(replica) = tenant.pools().by_key.get(&request.answering).cloned() else { return };
        self.live.claim(tenant, gateway_id, request);
        let mut route = Route::of_earlier_choice(replica, self.live.handle(tenant, request));
        self.open_request(gateway_id, &mut route, Recorder::without_journal(), None, idle_limit);
    }

    /// Records the response of a request without a ticket here. The next request may arrive before a peer has done that.
    fn record_stored_response(&self, tenant: &Arc<Tenant>, request: &GatewayRequest, report: &Report) {
        if !report.response_id.is_empty()
            && report.event() != Event::Failed
            && let Some(replica) = tenant.pools().by_key.get(&request.answering)
        {
            self.live.handle(tenant, request).record_response_owner(&report.response_id, &replica.engine);
        }
    }
}

/// Ends the requests whose gateways have stopped reporting, and drops the tickets of requests that peers hold.
async fn end_silent_requests(router: Weak<Router>) {
    loop {
        let slept_at = Instant::now();
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let was_frozen = slept_at.elapsed() >= FROZEN_AFTER;
        let Some(router) = router.upgrade() else { return };
        for shard in &router.open.tickets {
            shard.lock().sweep(&router, was_frozen);
        }
    }
}
