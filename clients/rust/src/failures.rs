//! Decides which engines are to blame for failed requests, and which of them a request avoids. It does no IO.
//!
//! An engine that fails at once has no load, and would attract all requests. The rules are in
//! `docs/choose-reference.md`.

use crate::names::{Names, allowed_engines};
use prefixd_api::gateway::{ChooseRequest, Engine};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a failure counts against its engine.
const MEMORY: Duration = Duration::from_secs(10);
/// Most blamed failures that are kept for one engine.
const MAX_BLAMES: usize = 8;
/// The status of an attempt without a response.
pub(crate) const NO_RESPONSE: u16 = 0;
const UNREACHABLE_STATUSES: [u16; 4] = [NO_RESPONSE, 502, 503, 504];

/// Identifies an engine. Models share an engine if their keys are equal.
#[derive(Clone, PartialEq, Eq, Hash)]
struct EngineKey {
    tenant: String,
    replica_id: String,
    url: String,
}

/// A failed attempt.
struct Failure {
    engine: EngineKey,
    status: u16,
    failed_at: Instant,
    is_blamed: bool,
}

/// The failures of one engine.
struct History {
    failed_at: Instant,
    /// Times of the failures for which the engine is blamed, the latest first.
    blamed_at: Vec<Instant>,
}

/// The recent failures of all engines.
#[derive(Default)]
pub(crate) struct Failures {
    engines: Mutex<HashMap<EngineKey, History>>,
}

impl Failures {
    /// Records a failure, with or without blame.
    fn record(&self, failure: &Failure) {
        let mut engines = self.lock();
        let new = History { failed_at: failure.failed_at, blamed_at: Vec::new() };
        let history = engines.entry(failure.engine.clone()).or_insert(new);
        history.failed_at = history.failed_at.max(failure.failed_at);
        if failure.is_blamed {
            history.blamed_at.push(failure.failed_at);
            history.blamed_at.sort_unstable_by_key(|at| Reverse(*at));
            history.blamed_at.truncate(MAX_BLAMES);
        }
    }

    /// Withdraws the blame for a failure. The failures of other requests still count.
    fn withdraw(&self, failure: &Failure) {
        if let Some(history) = self.lock().get_mut(&failure.engine)
            && let Some(position) = history.blamed_at.iter().position(|at| *at == failure.failed_at)
        {
            history.blamed_at.remove(position);
        }
    }

    /// Returns the engines of a tenant that have failed recently: the blamed ones first, and among equals the latest
    /// failure first.
    fn recent(&self, tenant: &str, needs_blame: bool, now: Instant) -> Vec<Engine> {
        let mut engines = self.lock();
        engines.retain(|_, history| now < history.failed_at + MEMORY);
        let mut ranked = Vec::new();
        for (key, history) in engines.iter().filter(|(key, _)| key.tenant == tenant) {
            let blamed_at = history.blamed_at.first().copied().filter(|at| now < *at + MEMORY);
            if blamed_at.is_some() || !needs_blame {
                let engine = Engine { replica_id: key.replica_id.clone(), url: key.url.clone(), ..Default::default() };
                ranked.push((Reverse((blamed_at, history.failed_at)), engine));
            }
        }
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, engine)| engine).collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<EngineKey, History>> {
        self.engines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The failed attempts of one request.
pub(crate) struct RequestFailures {
    shared: Arc<Failures>,
    failures: Vec<Failure>,
}

impl RequestFailures {
    pub(crate) fn new(shared: Arc<Failures>) -> Self {
        Self { shared, failures: Vec::new() }
    }

    /// Returns the replica ids of the engines that have failed the request.
    pub(crate) fn engines(&self) -> impl Iterator<Item = &String> {
        self.failures.iter().map(|failure| &failure.engine.replica_id)
    }

    /// Records a failed attempt. If two engines answer with the same error, the request is at fault.
    pub(crate) fn record(&mut self, tenant: &str, engine: Engine, status: u16, now: Instant) {
        let mut is_alike = false;
        for earlier in self.failures.iter_mut().filter(|earlier| earlier.status == status && status != NO_RESPONSE) {
            is_alike = true;
            if std::mem::take(&mut earlier.is_blamed) {
                self.shared.withdraw(earlier);
            }
        }
        let engine = EngineKey { tenant: tenant.to_owned(), replica_id: engine.replica_id, url: engine.url };
        let mut failure = Failure { engine, status, failed_at: now, is_blamed: false };
        if status == NO_RESPONSE || status >= 500 {
            failure.is_blamed = !is_alike && (UNREACHABLE_STATUSES.contains(&status) || self.failures.is_empty());
            self.shared.record(&failure);
        }
        self.failures.push(failure);
    }

    /// Records that an engine has served the request, so that the earlier engines are at fault for their 5xx.
    pub(crate) fn record_success(&mut self) {
        for failure in self.failures.iter_mut().filter(|failure| failure.status >= 500 && !failure.is_blamed) {
            failure.is_blamed = true;
            self.shared.record(failure);
        }
    }

    /// Returns the engines that the next attempt avoids: at most half of the engines that the request may use.
    pub(crate) fn avoided(&self, known: &[Engine], request: &ChooseRequest, now: Instant) -> Vec<String> {
        // A retry also avoids the engines without blame. Otherwise two dead engines could excuse each other forever.
        let mut suspects = self.shared.recent(&request.tenant_id, self.failures.is_empty(), now);
        if suspects.is_empty() {
            return Vec::new();
        }
        let (mut listed, mut unlisted) = allowed_engines(known, &request.allowed_engines);
        let excluded = Names::new(&request.excluded_engines);
        listed.retain(|engine| !excluded.excludes(engine));
        unlisted.retain(|engine| !excluded.excludes(engine));
        let places: HashSet<_> = listed.iter().map(|engine| (&engine.replica_id, &engine.url)).collect();
        // The nodes have replica ids of their own for these engines.
        let unlisted_names = Names::new(unlisted.iter().map(|engine| &engine.replica_id));
        suspects.retain(|engine| places.contains(&(&engine.replica_id, &engine.url)) || unlisted_names.allows(engine));
        suspects.retain(|engine| self.engines().all(|tried| *tried != engine.replica_id));
        suspects.into_iter().map(|engine| engine.replica_id).take((listed.len() + unlisted.len()) / 2).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_expires_and_concerns_one_tenant() {
        let failures = Arc::new(Failures::default());
        let (engine, start) = (Engine { replica_id: "e0".into(), ..Default::default() }, Instant::now());
        RequestFailures::new(Arc::clone(&failures)).record("a", engine.clone(), NO_RESPONSE, start);
        assert_eq!(failures.recent("a", true, start + MEMORY / 2), std::slice::from_ref(&engine));
        assert!(failures.recent("b", false, start).is_empty());

        // A later failure without blame doesn't prolong the blame.
        let mut bad_request = RequestFailures::new(Arc::clone(&failures));
        bad_request.record("a", engine, 500, start + MEMORY / 2);
        bad_request.record("a", Engine::default(), 500, start + MEMORY / 2);
        assert!(failures.recent("a", true, start + MEMORY).is_empty());
        assert!(failures.recent("a", false, start + 2 * MEMORY).is_empty());
        assert!(failures.lock().is_empty());
    }
}
