//! Keeps the retry of an unanswered request off its engine.
//!
//! A client that gives up sends its request again, often through another gateway and before the first gateway's report
//! arrives. The engine that has the conversation would get it again, since one request is too little evidence of a
//! stall, and a stalled engine gets trials.

use crate::engines::engine::Engine;
use crate::engines::health::MAX_SILENCE;
use crate::recent::FixedRecent;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Time after the last report of a request for which an equal request is taken for its retry.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
const MAX_REQUESTS: usize = 1_024;

/// The engine of each request that a gateway has waited for in vain, and the time of the gateway's report. The key is
/// the request's fingerprint.
#[derive(Default)]
pub(crate) struct SilentRequests(FixedRecent<u64, (Weak<Engine>, Instant), MAX_REQUESTS>);

impl SilentRequests {
    /// Records a request that its gateway has waited for until now, unless the engine has recently made progress.
    /// `due_at` is the time from which the request should have caused some.
    pub(crate) fn record(&self, fingerprint: u64, engine: &Arc<Engine>, due_at: Instant) {
        let now = Instant::now();
        let silent_since = engine.health().progress_at().map_or(due_at, |at| at.max(due_at));
        if now >= silent_since + MAX_SILENCE {
            self.0.insert(fingerprint, (Arc::downgrade(engine), now));
        }
    }

    /// The engine that has left an equal request unanswered, and has made no progress since.
    pub(crate) fn engine_of(&self, fingerprint: u64) -> Option<Arc<Engine>> {
        let (engine, reported_at) = self.0.get(&fingerprint)?;
        let is_silent = |engine: &Arc<Engine>| engine.health().progress_at() < Some(reported_at);
        engine.upgrade().filter(|engine| reported_at.elapsed() < RETRY_PERIOD && is_silent(engine))
    }
}
