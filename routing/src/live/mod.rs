//! State that routers share outside the Raft log: requests in flight, health of engines, and session affinity. Live
//! state needs no quorum, and never changes the replicated state.
//!
//! Every router receives a snapshot followed by updates from every other router (`exchange`, `state`). One node, the
//! *owner*, makes all routing decisions for a model (`peers`), so that concurrent requests account for each other's
//! load. If the owner doesn't respond in time, the node that received the request decides from its local copy. Two
//! owners only reduce routing quality, so ownership needs no consensus.

mod exchange;
#[cfg(test)]
mod fixture_tests;
mod holders;
mod peers;
mod restart;
mod state;
mod wire;

pub(crate) use holders::Holder;
pub use restart::AffinityRevision;
pub(crate) use state::LiveState;

use crate::engines::engine::Engine;
use crate::engines::gateway_requests::GatewayRequest;
use crate::engines::pool::Replica;
use crate::engines::responses::is_id;
use crate::engines::tenant::Tenant;
use crate::metrics::{Chooser, RouterMetrics};
use crate::pick::{Candidate, Choice, Estimate, Progress, Request, RequestId, Wait};
use peers::Peers;
use prefixd_net::keys::ClientId;
use prefixd_routing_protocols::live::update::Kind;
use prefixd_routing_protocols::live::{Assignment, FailedDelivery, ResponseOwner, StoredResponse};
use state::{Decision, decide};
use std::borrow::Cow;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio_util::sync::CancellationToken;

/// Maximum number of candidates per role that are sent to the owner. The local ledger is accurate enough to preselect
/// them.
const SHORTLIST: usize = 64;

/// The live state of one node, and its exchange with the others.
pub struct Live {
    state: Arc<LiveState>,
    peers: Arc<Peers>,
    metrics: Arc<RouterMetrics>,
    requests: AtomicU64,
    /// Cancelled when the state of the peers has arrived, or isn't waited for any longer.
    synced: CancellationToken,
}

/// A choice that has been counted.
pub(crate) struct Chosen {
    pub(crate) choice: Choice,
    pub(crate) estimates: Vec<Estimate>,
    pub(crate) assigned: Assigned,
}

/// A handle to an assigned request, which publishes its progress to all nodes.
#[derive(Clone)]
pub(crate) struct Assigned {
    state: Arc<LiveState>,
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) id: RequestId,
    /// Key of one of its replicas, by which its ledger is found.
    replica: Arc<str>,
    /// True if the request repeats an earlier call of its gateway, and shares that call's entry in the ledger.
    pub(crate) is_repeat: bool,
    /// True if this node has chosen as the model's owner.
    pub(crate) is_own_choice: bool,
    /// True if its ticket repeats [`Progress::Leased`].
    pub(crate) is_leased: bool,
}

impl Assigned {
    /// The most tokens of other prompts for which the request may wait on this replica.
    pub(crate) fn tokens_ahead(&self, replica: &Replica) -> u32 {
        self.tenant.tokens_ahead(replica, self.id)
    }

    /// Records on all nodes that a client has made a stored response.
    pub(crate) fn assign_response(&self, id: &str, client: ClientId) {
        if self.tenant.responses.assign(id, client) {
            let response = StoredResponse { id: id.to_owned(), client: client.0 };
            self.state.outbox.publish(&self.tenant.name, || Kind::StoredResponse(response));
        }
    }

    /// Records which engine has stored the response, and tells the nodes that can't ask it.
    pub(crate) fn record_response_owner(&self, id: &str, engine: &Engine) {
        self.tenant.responses.remember(id, &engine.id);
        if is_id(id) && !engine.may_be_contacted() {
            let owner = ResponseOwner { id: id.to_owned(), engine: engine.id.to_string() };
            self.state.outbox.publish(&self.tenant.name, || Kind::ResponseOwner(owner));
        }
    }

    /// Sends the assignment to the other nodes now, if it has been deferred.
    pub(crate) fn publish_now(&self) {
        self.state.outbox.flush();
    }

    pub(crate) fn update(&self, progress: &Progress) {
        self.tenant.update(Some(&self.replica), self.id, progress);
        self.state.outbox.publish_deferred(&self.tenant.name, || Kind::Progress(wire::progress(self.id, progress)));
    }
}

impl Live {
    pub(crate) fn new(state: LiveState, metrics: Arc<RouterMetrics>) -> Self {
        let (requests, synced) = Default::default();
        let peers = Arc::new(Peers::new(!state.has_settings()));
        Self { state: Arc::new(state), peers, metrics, requests, synced }
    }

    /// Returns a token that is cancelled once this node has the state of all nodes that answer.
    pub fn synced(&self) -> CancellationToken {
        self.synced.clone()
    }

    /// Ids of the other nodes that run a router with settings, and whose state this node receives.
    pub fn peers(&self) -> Vec<u64> {
        self.peers.ids()
    }

    /// True if this node chooses for a registered model. An empty name stands for all other models.
    pub fn is_owner(&self, tenant: &str, model: &str) -> bool {
        self.peers.owner(tenant, model).is_none()
    }

    /// Position of this node among these, in an order that depends on a name and is the same on all nodes.
    pub fn rank(&self, name: &str) -> usize {
        self.peers.rank(name)
    }

    /// Records on all nodes that an engine has failed a request that may have crashed it.
    pub(crate) fn record_failed_delivery(
        &self,
        tenant: &Tenant,
        fingerprint: u64,
        engine: &Arc<Engine>,
        was_running: bool,
    ) {
        tenant.failed_deliveries.record(fingerprint, engine, was_running);
        let delivery = FailedDelivery { fingerprint, engine: engine.id.to_string(), was_running };
        self.state.outbox.publish(&tenant.name, || Kind::FailedDelivery(delivery));
    }

    /// Id for a new request.
    pub(crate) fn next_id(&self) -> RequestId {
        RequestId { origin: self.state.origin, number: self.requests.fetch_add(1, Ordering::Relaxed) }
    }

    /// Spawns the task that sends deferred updates. Call it once, at the first call of Choose.
    pub(crate) fn begin_choose(&self) {
        tokio::spawn(self.state.outbox.clone().defer_updates());
    }

    /// Asks the model's owner to choose the engines for a request, and publishes the assignment to all nodes. An error
    /// means that the request must wait for admission. Requests with the same `gateway_id` are assigned once.
    pub(crate) async fn choose(
        &self,
        tenant: &Arc<Tenant>,
        model: &str,
        request: &Request,
        gateway_id: Option<NonZeroU64>,
        candidates: &[Candidate],
    ) -> Result<Option<Chosen>, Wait> {
        let assign = |decision, chooser| self.assign(tenant, request, gateway_id, candidates, decision, chooser);
        let here = |chooser| {
            let decision = decide(tenant, request, gateway_id, candidates)?;
            Ok(decision.and_then(|decision| assign(decision, chooser)))
        };
        let needs_owner = candidates.len() > 1 || request.claim.may_wait || gateway_id.is_some();
        let Some(owner) = self.peers.owner(&tenant.name, model).filter(|_| needs_owner) else {
            return here(Chooser::Own);
        };
        self.state.outbox.record_shared_choice();
        let positions = (candidates.len() > SHORTLIST).then(|| tenant.shortlist(request, candidates, SHORTLIST));
        let told: Cow<'_, [Candidate]> = match &positions {
            Some(positions) => positions.iter().map(|at| candidates[*at].clone()).collect(),
            None => candidates.into(),
        };
        let position = |at: usize| positions.as_ref().map_or(Some(at), |positions| positions.get(at).copied());
        let answer = owner.ask(wire::choose(&tenant.name, request, gateway_id, &told)).await;
        if let Some(wait) = answer.as_ref().and_then(wire::read_wait) {
            return Err(wait);
        }
        let decision = answer.and_then(|answer| {
            let choice = wire::read_choice(&answer, position)?;
            let estimates = answer.estimates.into_iter().map(wire::read_estimate).collect();
            Some(Decision { choice, estimates, repeats: answer.repeats.map(wire::read_id) })
        });
        match decision.and_then(|decision| assign(decision, Chooser::Peer)) {
            None => here(Chooser::Fallback),
            assigned => Ok(assigned),
        }
    }

    /// Like [`Live::choose`], but never asks another node, and never waits for room.
    pub(crate) fn choose_here(
        &self,
        tenant: &Arc<Tenant>,
        request: &Request,
        candidates: &[Candidate],
    ) -> Option<Chosen> {
        let decision = decide(tenant, request, None, candidates).ok()??;
        self.assign(tenant, request, None, candidates, decision, Chooser::Own)
    }

    fn assign(
        &self,
        tenant: &Arc<Tenant>,
        request: &Request,
        gateway_id: Option<NonZeroU64>,
        candidates: &[Candidate],
        Decision { choice, estimates, repeats }: Decision,
        chooser: Chooser,
    ) -> Option<Chosen> {
        let mut assignment = choice.assignment(request, candidates)?;
        // The first call may have been cancelled before its node confirmed the choice, so a repeated call does that too.
        assignment.request.id = repeats.unwrap_or(request.id);
        let (gateway_id, holder) = gateway_id.map_or((0, 0), |id| (id.get(), self.state.origin));
        if gateway_id != 0 {
            self.state.record_claim(tenant, gateway_id, GatewayRequest::new(&assignment, Some(holder)));
        }
        let message = || Kind::Assigned(Assignment { gateway_id, holder, ..wire::assignment(&assignment) });
        self.state.outbox.publish_deferred(&tenant.name, message);
        let replica = Arc::clone(&assignment.replica);
        tenant.assign(assignment);
        if repeats.is_none() {
            self.metrics.choices(chooser).inc();
        }
        let assigned = Assigned {
            state: Arc::clone(&self.state),
            tenant: Arc::clone(tenant),
            id: repeats.unwrap_or(request.id),
            replica,
            is_repeat: repeats.is_some(),
            is_own_choice: matches!(chooser, Chooser::Own),
            is_leased: false,
        };
        Some(Chosen { choice, estimates, assigned })
    }
}
