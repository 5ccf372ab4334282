//! The simple ways to choose an engine, with which the cost function is compared.

use crate::pick::input::{Candidate, Request};
use hashbrown::HashMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Number of sessions in each of the two generations of [`Sessions`].
const GENERATION_SESSIONS: usize = 1 << 16;

/// A way to choose among the engines that can serve a request.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// The engine with the lowest cost.
    #[default]
    LowestCost,
    /// The engine that was chosen least recently.
    RoundRobin,
    /// The engine with the fewest requests in flight.
    LeastRequests,
    /// A conversation or an adapter stays on the engine that had the fewest requests when it first appeared.
    Sticky,
}

/// The engines of the sessions under [`Policy::Sticky`].
#[derive(Debug, Default)]
pub(super) struct Sessions {
    /// The engines of the recent sessions, and of the sessions before them.
    homes: HashMap<u64, Arc<str>>,
    former_homes: HashMap<u64, Arc<str>>,
}

impl Sessions {
    /// True if the session of a request is on a candidate.
    pub(super) fn is_home(&self, request: &Request, candidate: &Candidate) -> bool {
        let session = session(request);
        self.homes.get(&session).or_else(|| self.former_homes.get(&session)) == Some(&candidate.engine)
    }

    /// Records the engine of a request.
    pub(super) fn record(&mut self, request: &Request, engine: &Arc<str>) {
        if self.homes.len() >= GENERATION_SESSIONS {
            self.former_homes = std::mem::take(&mut self.homes);
        }
        self.homes.insert(session(request), Arc::clone(engine));
    }
}

fn session(request: &Request) -> u64 {
    if request.adapter.is_empty() { request.conversation } else { xxh3_64(request.adapter.as_bytes()) }
}
