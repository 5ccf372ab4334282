//! Keeps the retry of an unanswered request off its engine.
//!
//! A client that gives up sends its request again, often through another gateway and before the first gateway's report
//! arrives. The engine that has the conversation would get it again, since one request is too little evidence of a
//! stall, and a stalled engine gets trials.

use crate::engines::engine::Engine;
use crate::engines::health::MAX_SILENCE;
use crate::engines::pool::Replica;
use crate::recent::FixedRecent;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Time after the last report of a request for which an equal request is taken for its retry.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
const MAX_REQUESTS: usize = 1_024;

/// The engine that has received a request, and its data-parallel rank if it has several.
pub(crate) struct Receiver {
    pub(crate) engine: Arc<Engine>,
    pub(crate) rank: Option<u32>,
}

#[derive(Clone)]
struct SilentRequest {
    engine: Weak<Engine>,
    rank: Option<u32>,
    reported_at: Instant,
}

/// The requests that gateways have waited for in vain, by their fingerprints.
#[derive(Default)]
pub(crate) struct SilentRequests(FixedRecent<u64, SilentRequest, MAX_REQUESTS>);

impl Receiver {
    /// True if a replica may be as silent: it is that rank, or its engine shows no progress on any rank.
    pub(crate) fn includes(&self, replica: &Replica) -> bool {
        let has_working_rank = || self.engine.progress_at(None).is_some_and(|at| at.elapsed() < MAX_SILENCE);
        replica.engine.id == self.engine.id && (replica.rank == self.rank || !has_working_rank())
    }
}

impl SilentRequests {
    /// Records a request that its gateway has waited for until now, unless its receiver has recently made progress.
    /// `due_at` is the time from which the request should have caused some.
    pub(crate) fn record(&self, fingerprint: u64, receiver: &Receiver, due_at: Instant) {
        let Receiver { engine, rank } = receiver;
        let now = Instant::now();
        let silent_since = engine.progress_at(*rank).map_or(due_at, |at| at.max(due_at));
        if now >= silent_since + MAX_SILENCE {
            self.0.insert(fingerprint, SilentRequest { engine: Arc::downgrade(engine), rank: *rank, reported_at: now });
        }
    }

    /// The receiver that has left an equal request unanswered, and has made no progress since.
    pub(crate) fn receiver_of(&self, fingerprint: u64) -> Option<Receiver> {
        let SilentRequest { engine, rank, reported_at } = self.0.get(&fingerprint)?;
        let engine = engine.upgrade()?;
        let is_silent = reported_at.elapsed() < RETRY_PERIOD && engine.progress_at(rank) < Some(reported_at);
        is_silent.then_some(Receiver { engine, rank })
    }
}
