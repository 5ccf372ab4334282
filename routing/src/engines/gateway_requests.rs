//! The recent requests of a tenant's gateways on all nodes, by the ids that the gateways have given them.
//!
//! A gateway may repeat a call on any node, and all calls get the choice of the first. It may also report to any node.
//! One process, the request's *holder*, applies the reports, and ends the request if they stop.

use crate::pick::{Assignment, Candidate, Choice, RequestId};
use hashbrown::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a request is remembered after its end, or if no node has confirmed its choice. That outlasts a
/// client's deadline.
const AFTER_END: Duration = Duration::from_secs(10);
/// The same for a request that has left the ledger without an end, because its holder has stopped.
const WITHOUT_HOLDER: Duration = Duration::from_secs(300);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Further requests aren't remembered.
const MAX_REQUESTS: usize = 250_000;
/// Maximum number of reports that are passed to other nodes in one [`SWEEP_INTERVAL`].
const MAX_FORWARDED: usize = 50_000;

/// A request and its choice.
#[derive(Clone)]
pub(crate) struct GatewayRequest {
    pub(crate) id: RequestId,
    /// Keys of the replica that generates the answer, and of a separate prefill replica.
    pub(crate) answering: Arc<str>,
    pub(crate) prefill: Option<Arc<str>>,
    pub(crate) uncached: u32,
    /// Origin of its holder; `None` if no process has claimed it.
    pub(crate) holder: Option<u64>,
    /// How often a process has taken it from a holder that seemed to have stopped.
    pub(crate) takeovers: u32,
}

impl GatewayRequest {
    pub(crate) fn new(assignment: &Assignment, holder: Option<u64>) -> Self {
        Self {
            id: assignment.request.id,
            answering: Arc::clone(assignment.decoder.as_ref().unwrap_or(&assignment.replica)),
            prefill: assignment.decoder.is_some().then(|| Arc::clone(&assignment.replica)),
            uncached: assignment.uncached,
            holder,
            takeovers: 0,
        }
    }

    /// The choice among other candidates; `None` if its replicas aren't among them.
    pub(crate) fn choice(&self, candidates: &[Candidate]) -> Option<Choice> {
        let position = |replica: &Arc<str>| candidates.iter().position(|candidate| candidate.replica == *replica);
        let prefill = match &self.prefill {
            Some(replica) => Some(position(replica)?),
            None => None,
        };
        Some(Choice {
            replica: position(&self.answering)?,
            prefill,
            uncached: self.uncached,
            pulls: false,
            waited_us: 0,
        })
    }

    /// Of two running processes that claim the request, the one with the higher rank holds it.
    pub(crate) fn rank(&self) -> (u32, bool, Option<u64>) {
        (self.takeovers, self.holder == Some(self.id.origin), self.holder)
    }
}

/// The requests by their gateways' ids.
pub(crate) struct GatewayRequests {
    entries: HashMap<u64, Entry>,
    swept_at: Instant,
    forwarded: usize,
}

struct Entry {
    request: GatewayRequest,
    has_ended: bool,
    expires_at: Instant,
}

impl Default for GatewayRequests {
    fn default() -> Self {
        Self { entries: HashMap::new(), swept_at: Instant::now(), forwarded: 0 }
    }
}

impl GatewayRequests {
    pub(crate) fn get(&self, gateway_id: u64) -> Option<&GatewayRequest> {
        Some(&self.entries.get(&gateway_id)?.request)
    }

    pub(crate) fn insert(&mut self, gateway_id: u64, request: GatewayRequest) {
        if self.entries.len() < MAX_REQUESTS || self.entries.contains_key(&gateway_id) {
            let expires_at = Instant::now() + if request.holder.is_some() { WITHOUT_HOLDER } else { AFTER_END };
            self.entries.insert(gateway_id, Entry { request, has_ended: false, expires_at });
        }
    }

    /// The requests that aren't known to have ended.
    pub(crate) fn open(&self) -> impl Iterator<Item = (u64, &GatewayRequest)> {
        self.entries.iter().filter(|(_, entry)| !entry.has_ended).map(|(id, entry)| (*id, &entry.request))
    }

    /// Counts reports that are to be passed on. Returns false if there have been too many.
    pub(crate) fn may_forward(&mut self, count: usize) -> bool {
        self.forwarded += count;
        self.forwarded <= MAX_FORWARDED
    }

    pub(super) fn is_sweep_due(&self) -> bool {
        self.swept_at.elapsed() >= SWEEP_INTERVAL
    }

    /// Forgets old requests. `has_ended` is [`crate::pick::Ledger::has_ended`].
    pub(super) fn sweep(&mut self, has_ended: impl Fn(RequestId) -> Option<bool>) {
        let now = Instant::now();
        self.swept_at = now;
        self.forwarded = 0;
        self.entries.retain(|_, entry| {
            if !entry.has_ended {
                match has_ended(entry.request.id) {
                    Some(true) => (entry.has_ended, entry.expires_at) = (true, now + AFTER_END),
                    Some(false) => entry.expires_at = now + entry.request.holder.map_or(AFTER_END, |_| WITHOUT_HOLDER),
                    None => {}
                }
            }
            now < entry.expires_at
        });
    }
}
