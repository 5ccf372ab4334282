//! Recognizes the calls of Choose that repeat an earlier call, by the id that the gateway has given their request.
//!
//! A gateway may ask several nodes, and reports the progress only to the node whose answer it has used. All calls
//! therefore get the engine of the first call, and share its entry in the ledger.

use crate::pick::{Assignment, Candidate, Choice, RequestId};
use hashbrown::HashMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// An entry is kept for at least this time, unless [`MAX_ENTRIES`] newer ones follow. That outlasts a client's deadline.
const RETENTION: Duration = Duration::from_secs(10);
const MAX_ENTRIES: usize = 16_384;

/// The recent requests of a tenant's gateways.
#[derive(Default)]
pub(crate) struct Repeats {
    /// By the gateway's id.
    first_calls: Generations<FirstCall>,
    /// The numbers of this node's requests whose progress another node publishes.
    taken_over: Generations<()>,
}

struct FirstCall {
    id: RequestId,
    answering: Arc<str>,
    prefill: Option<Arc<str>>,
}

impl Repeats {
    /// Remembers the replicas of a request.
    pub(crate) fn record(&mut self, gateway_id: NonZeroU64, assignment: &Assignment) {
        let answering = Arc::clone(assignment.decoder.as_ref().unwrap_or(&assignment.replica));
        let prefill = assignment.decoder.is_some().then(|| Arc::clone(&assignment.replica));
        self.first_calls.insert(gateway_id.get(), FirstCall { id: assignment.request.id, answering, prefill });
    }

    /// Returns the request and the choice of an earlier call; `None` if there is none, or its replicas are no candidates.
    pub(crate) fn find(&self, gateway_id: NonZeroU64, candidates: &[Candidate]) -> Option<(RequestId, Choice)> {
        let first = self.first_calls.get(gateway_id.get())?;
        let position = |replica: &Arc<str>| candidates.iter().position(|candidate| candidate.replica == *replica);
        let prefill = match &first.prefill {
            Some(replica) => Some(position(replica)?),
            None => None,
        };
        let choice = Choice { replica: position(&first.answering)?, prefill, uncached: 0, pulls: false, waited_us: 0 };
        Some((first.id, choice))
    }

    /// Records that another node publishes the progress of a request of this node.
    pub(crate) fn record_takeover(&mut self, id: RequestId) {
        self.taken_over.insert(id.number, ());
    }

    /// True after [`Repeats::record_takeover`].
    pub(crate) fn is_taken_over(&self, id: RequestId) -> bool {
        self.taken_over.get(id.number).is_some()
    }
}

/// A map that forgets its older half at once.
struct Generations<V> {
    current: HashMap<u64, V>,
    previous: HashMap<u64, V>,
    since: Instant,
}

impl<V> Default for Generations<V> {
    fn default() -> Self {
        Self { current: HashMap::new(), previous: HashMap::new(), since: Instant::now() }
    }
}

impl<V> Generations<V> {
    fn insert(&mut self, key: u64, value: V) {
        if self.current.len() >= MAX_ENTRIES || self.since.elapsed() >= RETENTION {
            let previous = if self.has_expired() { HashMap::new() } else { std::mem::take(&mut self.current) };
            *self = Self { previous, ..Self::default() };
        }
        self.current.insert(key, value);
    }

    fn get(&self, key: u64) -> Option<&V> {
        self.current.get(&key).or_else(|| self.previous.get(&key)).filter(|_| !self.has_expired())
    }

    fn has_expired(&self) -> bool {
        self.since.elapsed() >= 2 * RETENTION
    }
}
