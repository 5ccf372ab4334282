//! Agrees with the other nodes on the [holders](crate::engines::gateway_requests) of the gateways' requests, and passes
//! reports to them.
//!
//! Each node that answers a call claims its request, and so does a node that gets a report after the holder has stopped.

use crate::engines::gateway_requests::GatewayRequest;
use crate::engines::tenant::Tenant;
use crate::live::state::LiveState;
use crate::live::{Assigned, Live, wire};
use crate::pick::RequestId;
use prefixd_routing_protocols::live::update::Kind;
use prefixd_routing_protocols::live::{Report, Reports};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Time in which a running gateway reports each of its requests to some node.
const TAKEOVER_TIME: Duration = Duration::from_secs(8);

/// Who applies the reports of a request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    ThisNode,
    Peer,
    /// Its holder has stopped, or can't be reached.
    Nobody,
}

impl LiveState {
    fn holder_of(&self, request: &GatewayRequest) -> Holder {
        match request.holder {
            Some(origin) if origin == self.origin => Holder::ThisNode,
            Some(origin) if self.peer_origins.lock().contains(&origin) => Holder::Peer,
            _ => Holder::Nobody,
        }
    }

    /// Records a claim, unless the request has a better holder.
    pub(super) fn record_claim(&self, tenant: &Tenant, gateway_id: u64, claim: GatewayRequest) {
        let mut requests = tenant.gateway_requests.lock();
        let is_accepted = requests.get(gateway_id).is_none_or(|known| match self.holder_of(known) {
            Holder::Nobody => true,
            // The claim may be part of a snapshot, whose sender counts as running only after its end.
            _ if known.id == claim.id && claim.takeovers > known.takeovers => true,
            _ if known.id == claim.id => self.holder_of(&claim) != Holder::Nobody && claim.rank() > known.rank(),
            // Two nodes have chosen without the owner. Each holds its own choice.
            holder => holder == Holder::Peer || claim.holder == known.holder,
        });
        if is_accepted {
            requests.insert(gateway_id, claim);
        }
    }

    /// Records that nothing more will be heard from a process. The requests of its gateways go on at their engines, so
    /// they count as load until their next reports are due, which give them new holders.
    pub(super) fn lose_origin(self: &Arc<Self>, origin: u64) {
        self.peer_origins.lock().remove(&origin);
        self.lost_origins.insert(origin, Instant::now());
        self.release(|id| id.origin == origin, |_| true);
        let state = Arc::downgrade(self);
        // The runtime may be shutting down.
        let Ok(runtime) = Handle::try_current() else { return };
        runtime.spawn(async move {
            tokio::time::sleep(TAKEOVER_TIME).await;
            let Some(state) = state.upgrade() else { return };
            let is_lost =
                |origin| state.lost_origins.get(&origin).is_some() && !state.peer_origins.lock().contains(&origin);
            let is_kept = |request: &GatewayRequest| match state.holder_of(request) {
                Holder::Nobody => request
                    .holder
                    .and_then(|holder| state.lost_origins.get(&holder))
                    .is_some_and(|at| at.elapsed() < TAKEOVER_TIME),
                Holder::ThisNode | Holder::Peer => true,
            };
            state.release(|id| is_lost(id.origin), is_kept);
        });
    }

    /// Stops tracking the requests of gateways that aren't kept, and the other requests that are lost.
    fn release(&self, is_lost: impl Fn(RequestId) -> bool, is_kept: impl Fn(&GatewayRequest) -> bool) {
        let now_us = (self.index)().now_us;
        for tenant in self.pools.tenants() {
            for mut ledger in tenant.ledgers.each().filter(|ledger| ledger.usage().requests > 0) {
                let requests = tenant.gateway_requests.lock();
                let kept: HashMap<RequestId, bool> = requests.open().map(|(_, one)| (one.id, is_kept(one))).collect();
                ledger.stop_tracking(now_us, |id| match kept.get(&id) {
                    Some(is_kept) => !is_kept,
                    None => is_lost(id),
                });
            }
        }
    }
}

impl Live {
    /// Looks up the request of a gateway, and its holder.
    pub(crate) fn gateway_request(&self, tenant: &Tenant, gateway_id: u64) -> Option<(GatewayRequest, Holder)> {
        let request = tenant.gateway_requests.lock().get(gateway_id)?.clone();
        let holder = self.state.holder_of(&request);
        Some((request, holder))
    }

    /// Returns a handle to the request of a gateway, whoever holds it.
    pub(crate) fn handle(&self, tenant: &Arc<Tenant>, request: &GatewayRequest) -> Assigned {
        let (state, tenant) = (Arc::clone(&self.state), Arc::clone(tenant));
        Assigned {
            state,
            tenant,
            id: request.id,
            replica: Arc::clone(&request.answering),
            is_repeat: true,
            is_own_choice: false,
            is_leased: false,
        }
    }

    /// Makes this node the holder of a request that has none.
    pub(crate) fn claim(&self, tenant: &Tenant, gateway_id: u64, request: &GatewayRequest) {
        let takeovers = request.takeovers.saturating_add(request.holder.is_some().into());
        let claim = GatewayRequest { holder: Some(self.state.origin), takeovers, ..request.clone() };
        self.state.outbox.publish(&tenant.name, || Kind::GatewayRequest(wire::gateway_request(gateway_id, &claim)));
        self.state.record_claim(tenant, gateway_id, claim);
    }

    /// Sends reports to all other nodes, since their holders may not be known here yet.
    pub(crate) fn forward(&self, tenant: &Tenant, reports: Vec<Report>) {
        if !reports.is_empty() && tenant.gateway_requests.lock().may_forward(reports.len()) {
            self.state.outbox.publish(&tenant.name, || Kind::Reports(Reports { reports }));
        }
    }

    /// Sets the function that gets the reports which other nodes pass on, with their tenant.
    pub(crate) fn on_reports(&self, apply: impl Fn(&Arc<Tenant>, Vec<Report>) + Send + Sync + 'static) {
        self.state.apply_reports.get_or_init(|| Box::new(apply));
    }
}
