//! Reads and changes the live state of this node on behalf of the others.

use crate::ReadIndex;
use crate::engines::gateway_requests::GatewayRequest;
use crate::engines::registry::PoolRegistry;
use crate::engines::tenant::Tenant;
use crate::identify::Identifier;
use crate::journal::Journal;
use crate::live::wire;
use crate::outbox::{Outbox, encode};
use crate::pick::{Candidate, Choice, Estimate, Request, RequestId, Wait};
use crate::recent::FixedRecent;
use bytes::Bytes;
use parking_lot::Mutex;
use prefixd_net::environment;
use prefixd_net::keys::ClientId;
use prefixd_proto::live::Synced;
use prefixd_routing_protocols::live::update::Kind;
use prefixd_routing_protocols::live::{self, Choose};
use prost::Message;
use std::collections::HashSet;
use std::num::NonZeroU64;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// The parts of a router that have live state.
pub(crate) struct LiveState {
    /// Random id of this process.
    pub(crate) origin: u64,
    pub(crate) index: ReadIndex,
    pub(crate) pools: Arc<PoolRegistry>,
    pub(crate) identifier: Arc<Identifier>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) outbox: Outbox,
    /// When a node last had a predecessor that was still running.
    pub(crate) predecessor_at: Mutex<Option<Instant>>,
    /// The origins of the other processes whose updates arrive.
    pub(crate) peer_origins: Mutex<HashSet<u64>>,
    /// The latest processes whose updates have stopped arriving, and when they did.
    pub(crate) lost_origins: FixedRecent<u64, Instant, 256>,
    pub(crate) apply_reports: OnceLock<ApplyReports>,
}

/// Applies the reports that another node has passed on.
type ApplyReports = Box<dyn Fn(&Arc<Tenant>, Vec<live::Report>) + Send + Sync>;

/// The replicas that a ledger has chosen for a request.
pub(super) struct Decision {
    pub(super) choice: Choice,
    pub(super) estimates: Vec<Estimate>,
    /// The request of an earlier call with the same gateway id, whose choice this is.
    pub(super) repeats: Option<RequestId>,
}

/// Chooses in this node's ledger, unless the gateway has already got a choice for the request.
pub(super) fn decide(
    tenant: &Tenant,
    request: &Request,
    gateway_id: Option<NonZeroU64>,
    candidates: &[Candidate],
) -> Result<Option<Decision>, Wait> {
    let is_cached = tenant.cache_test();
    // The lock is held until the choice is recorded, so that only one of two concurrent calls is the first.
    let mut ledger = tenant.ledger_for(request, candidates);
    if let Some(gateway_id) = gateway_id
        && let Some(first) = tenant.gateway_requests.lock().get(gateway_id.get())
        && let Some(choice) = first.choice(candidates)
    {
        // The owner's late answer may follow the origin's own choice for the same call.
        let repeats = Some(first.id).filter(|first| *first != request.id);
        return Ok(Some(Decision { choice, estimates: Vec::new(), repeats }));
    }
    let Some(choice) = ledger.admit(tenant.now_us(), request, candidates, is_cached)? else { return Ok(None) };
    if let Some(gateway_id) = gateway_id
        && let Some(assignment) = choice.assignment(request, candidates)
    {
        tenant.gateway_requests.lock().insert(gateway_id.get(), GatewayRequest::new(&assignment, None));
    }
    Ok(Some(Decision { choice, estimates: ledger.take_estimates(), repeats: None }))
}

impl LiveState {
    /// False if the node contacts no engine.
    pub(super) fn has_settings(&self) -> bool {
        self.pools.config().may_contact_engines
    }

    /// Encodes this node's live state as updates. The blocks of conversations are omitted, because they are large and a
    /// node can recover them by tokenizing one turn.
    pub(super) async fn snapshot(self: Arc<Self>) -> Vec<Bytes> {
        environment::run_blocking(move || {
            let index = (self.index)();
            let lacks_settings = !self.has_settings();
            let mut updates = vec![encode("", Kind::Router(live::Router { begins_snapshot: true, lacks_settings }))];
            for tenant in self.pools.tenants() {
                let requests: Vec<_> =
                    tenant.gateway_requests.lock().open().map(|(id, one)| (id, one.clone())).collect();
                let held = requests.iter().filter(|(_, one)| one.holder == Some(self.origin));
                let held: HashSet<RequestId> = held.map(|(_, one)| one.id).collect();
                let (mut histories, mut open) = (Vec::new(), Vec::new());
                for ledger in tenant.ledgers.each() {
                    histories.extend(ledger.histories(index.now_us));
                    open.extend(
                        ledger.open_requests(index.now_us, |id| id.origin == self.origin || held.contains(&id)),
                    );
                }
                let histories = histories.iter().map(|(engine, history)| Kind::History(wire::history(engine, history)));
                let open = open.iter().map(|open| Kind::Open(wire::open_request(open)));
                let faults =
                    tenant.inventory.engines().into_iter().filter_map(|engine| engine.fault()).map(Kind::Health);
                updates.extend(histories.chain(open).chain(faults).map(|kind| encode(&tenant.name, kind)));
                let requests = requests.iter().map(|(id, one)| Kind::GatewayRequest(wire::gateway_request(*id, one)));
                updates.extend(requests.map(|kind| encode(&tenant.name, kind)));
            }
            self.for_each_affinity(|tenant, kind| updates.push(encode(tenant, kind)));
            updates.extend(self.journal.comparisons().update().map(|kind| encode("", kind)));
            updates.push(encode("", Kind::Synced(Synced { origin: self.origin, is_index_only: lacks_settings })));
            updates
        })
        .await
        .unwrap_or_default()
    }

    /// Visits the updates that tie conversations and stored responses to engines and clients, each with its tenant.
    pub(super) fn for_each_affinity(&self, mut visit: impl FnMut(&str, Kind)) {
        let now_us = (self.index)().now_us;
        for tenant in self.pools.tenants() {
            for reservation in &tenant.ledgers.reservations() {
                visit(&tenant.name, Kind::Reservation(wire::reservation(now_us, reservation)));
            }
            for (id, client) in tenant.responses.clients() {
                visit(&tenant.name, Kind::StoredResponse(live::StoredResponse { id: id.into(), client: client.0 }));
            }
            for (id, engine) in tenant.responses.owners() {
                // Other engines are asked for their responses.
                if !tenant.inventory.get(&engine).is_some_and(|engine| engine.may_be_contacted()) {
                    let owner = live::ResponseOwner { id: id.into(), engine: engine.to_string() };
                    visit(&tenant.name, Kind::ResponseOwner(owner));
                }
            }
        }
        self.identifier.visit_placements(now_us, |placements| visit("", Kind::Placements(placements)));
    }

    /// Applies an update of another node. `None` if it is invalid, or about something that this node doesn't know.
    pub(super) fn apply(&self, tenant_name: &str, kind: Kind) -> Option<()> {
        let tenant = || self.pools.tenant(tenant_name);
        let now_us = || (self.index)().now_us;
        match kind {
            Kind::Assigned(assignment) => {
                let tenant = tenant()?;
                let live::Assignment { gateway_id, holder, .. } = assignment;
                let assignment = wire::read_assignment(assignment)?;
                if gateway_id != 0 {
                    let claim = GatewayRequest::new(&assignment, Some(holder).filter(|holder| *holder != 0));
                    self.record_claim(&tenant, gateway_id, claim);
                }
                tenant.assign(assignment);
            }
            Kind::GatewayRequest(request) => {
                self.record_claim(&*tenant()?, request.gateway_id, wire::read_gateway_request(request)?);
            }
            Kind::Reports(message) => self.apply_reports.get()?(&tenant()?, message.reports),
            Kind::Open(open) => {
                let open = wire::read_open_request(open)?;
                tenant()?.ledger_of(&open.assignment).restore(now_us(), open);
            }
            Kind::Reservation(reservation) => {
                let tenant = tenant()?;
                let reservation = wire::read_reservation(now_us(), reservation)?;
                let mut ledger = tenant.ledgers.lock([&reservation.replica], reservation.claim.pool);
                ledger.restore_reservation(now_us(), reservation);
            }
            Kind::Progress(progress) => {
                let (id, progress) = wire::read_progress(progress)?;
                tenant()?.update(None, id, &progress);
            }
            Kind::History(history) => {
                let (engine, history) = wire::read_history(history);
                tenant()?.ledgers.of(&engine).merge_history(now_us(), &engine, history);
            }
            Kind::Health(fault) => tenant()?.inventory.get(&fault.engine)?.record_peer_fault(&fault),
            Kind::FailedDelivery(delivery) => {
                let tenant = tenant()?;
                let engine = tenant.inventory.get(&delivery.engine)?;
                tenant.failed_deliveries.record(delivery.fingerprint, &engine, delivery.was_running);
            }
            Kind::Placements(placements) => self.identifier.hear_placements(&placements, now_us()),
            Kind::StoredResponse(response) => _ = tenant()?.responses.assign(&response.id, ClientId(response.client)),
            Kind::ResponseOwner(owner) => tenant()?.responses.remember(&owner.id, &owner.engine.into()),
            Kind::PredecessorRuns(_) => *self.predecessor_at.lock() = Some(Instant::now()),
            Kind::Journal(entries) => self.journal.hear(entries),
            Kind::Waiting(json) => self.journal.hear_waiting(&json)?,
            Kind::Comparison(json) => self.journal.comparisons().hear(&json)?,
            Kind::Tokenizing(gateway_id) => self.identifier.hear_tokenizing(gateway_id),
            Kind::TokenObservation(observation) => self.identifier.accuracy.hear(tenant_name, observation)?,
            Kind::Turn(turn) => self.identifier.hear_turn(&turn)?,
            Kind::Router(_) | Kind::Synced(_) | Kind::Choice(_) | Kind::Heartbeat(_) => return None,
        }
        Some(())
    }

    /// Answers a request for a choice. A node that lacks the state of its peers declines.
    pub(super) fn answer(&self, request: &[u8], is_synced: bool) -> Bytes {
        self.outbox.record_shared_choice();
        let Choose { tenant, request, candidates, gateway_id } = Choose::decode(request).unwrap_or_default();
        let request = request.and_then(wire::read_request).unwrap_or_default();
        let candidates: Vec<_> = candidates.into_iter().map(wire::read_candidate).collect();
        let tenant = self.pools.tenant(&tenant).filter(|_| is_synced);
        let choice = match tenant.map(|tenant| decide(&tenant, &request, NonZeroU64::new(gateway_id), &candidates)) {
            Some(Ok(Some(Decision { choice, estimates, repeats }))) => Some(live::Choice {
                repeats: repeats.map(wire::id),
                estimates: estimates.into_iter().map(wire::estimate).collect(),
                ..wire::choice(choice)
            }),
            Some(Err(wait)) => Some(wire::wait(wait)),
            Some(Ok(None)) | None => None,
        };
        encode("", Kind::Choice(live::Choice { number: request.id.number, ..choice.unwrap_or_default() }))
    }
}
