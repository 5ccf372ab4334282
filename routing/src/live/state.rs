//! Reads and changes the live state of this node on behalf of the others.

use crate::ReadIndex;
use crate::engines::registry::PoolRegistry;
use crate::engines::tenant::Tenant;
use crate::identify::Identifier;
use crate::journal::Journal;
use crate::live::wire;
use crate::outbox::{Outbox, encode};
use crate::pick::{Candidate, Choice, Estimate, Progress, Request, RequestId, Wait};
use bytes::Bytes;
use parking_lot::Mutex;
use prefixd_net::environment;
use prefixd_net::keys::ClientId;
use prefixd_proto::live::Synced;
use prefixd_routing_protocols::live::update::Kind;
use prefixd_routing_protocols::live::{self, Choose};
use prost::Message;
use std::num::NonZeroU64;
use std::sync::Arc;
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
}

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
    // The lock is held until the choice is recorded, so that only one of two concurrent calls is the first.
    let mut repeats = gateway_id.map(|id| (id, tenant.repeats.lock()));
    if let Some((gateway_id, repeats)) = &repeats
        && let Some((first, choice)) = repeats.find(*gateway_id, candidates)
    {
        // The owner's late answer may follow the origin's own choice for the same call.
        let repeats = Some(first).filter(|first| *first != request.id);
        return Ok(Some(Decision { choice, estimates: Vec::new(), repeats }));
    }
    let Some((choice, estimates)) = tenant.admit(request, candidates)? else { return Ok(None) };
    if let Some((gateway_id, repeats)) = &mut repeats
        && let Some(assignment) = choice.assignment(request, candidates)
    {
        repeats.record(*gateway_id, &assignment);
    }
    Ok(Some(Decision { choice, estimates, repeats: None }))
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
                let ledger = tenant.ledger.lock();
                let histories = ledger.histories(index.now_us);
                let open = ledger.open_requests(index.now_us, self.origin);
                drop(ledger);
                let histories = histories.iter().map(|(engine, history)| Kind::History(wire::history(engine, history)));
                let open = open.iter().map(|open| Kind::Open(wire::open_request(open)));
                let faults =
                    tenant.inventory.engines().into_iter().filter_map(|engine| engine.fault()).map(Kind::Health);
                updates.extend(histories.chain(open).chain(faults).map(|kind| encode(&tenant.name, kind)));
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
            let reservations: Vec<_> = tenant.ledger.lock().reservations().cloned().collect();
            for reservation in &reservations {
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
    pub(super) fn apply(&self, tenant: &str, kind: Kind) -> Option<()> {
        let tenant = || self.pools.tenant(tenant);
        let now_us = || (self.index)().now_us;
        match kind {
            Kind::Assigned(assignment) => {
                let tenant = tenant()?;
                let gateway_id = NonZeroU64::new(assignment.gateway_id);
                let assignment = wire::read_assignment(assignment)?;
                if let Some(gateway_id) = gateway_id {
                    tenant.repeats.lock().record(gateway_id, &assignment);
                }
                tenant.assign(assignment);
            }
            Kind::Open(open) => tenant()?.ledger.lock().restore(now_us(), wire::read_open_request(open)?),
            Kind::Reservation(reservation) => {
                tenant()?.ledger.lock().restore_reservation(now_us(), wire::read_reservation(now_us(), reservation)?)
            }
            Kind::Progress(progress) => {
                let (id, progress) = wire::read_progress(progress)?;
                let tenant = tenant()?;
                if id.origin == self.origin && !matches!(progress, Progress::Tokenized(_)) {
                    tenant.repeats.lock().record_takeover(id);
                }
                tenant.update(id, &progress);
            }
            Kind::History(history) => {
                let (engine, history) = wire::read_history(history);
                tenant()?.ledger.lock().merge_history(now_us(), &engine, history);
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

    /// Records that nothing more will be heard of the requests of a process.
    pub(super) fn lose_origin(&self, origin: u64) {
        let now_us = (self.index)().now_us;
        for tenant in self.pools.tenants() {
            tenant.ledger.lock().lose_origin(now_us, origin);
        }
    }
}
