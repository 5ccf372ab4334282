//! Limits that keep retries from multiplying harm: a budget for each client, and a record of the requests that crash
//! engines.

use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::recent::FixedRecent;
use parking_lot::Mutex;
use prefixd_net::keys::ClientId;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tower::retry::budget::TpsBudget;

/// The retry budget: a share of the requests within the window, and a fixed rate in addition.
const RETRY_WINDOW: Duration = Duration::from_secs(10);
const RETRY_SHARE: f32 = 0.2;
const MIN_RETRIES_PER_SECOND: u32 = 10;
/// Maximum number of clients with a budget. The least recently active one starts again with a full budget.
const MAX_CLIENTS: usize = 10_000;
/// Engines that one request may crash in the same way.
pub(crate) const MAX_CRASHES: usize = 2;
/// Time after a failed delivery within which the end of its engine is attributed to it.
const CRASH_WINDOW: Duration = Duration::from_secs(10);
/// Time for which a crash is remembered.
const CRASH_MEMORY: Duration = Duration::from_secs(300);
/// Maximum number of requests with failed deliveries, and of deliveries per request. Entries without a crash expire
/// within seconds.
const MAX_REQUESTS: usize = 100_000;
const MAX_DELIVERIES: usize = 16;

/// The retries that the clients of a tenant may still cause.
#[derive(Default)]
pub(crate) struct RetryBudgets(FixedRecent<ClientId, Arc<TpsBudget>, MAX_CLIENTS>);

impl RetryBudgets {
    /// The budget of the client with this id.
    pub(crate) fn of(&self, client: ClientId) -> Arc<TpsBudget> {
        if let Some(budget) = self.0.get(&client) {
            return budget;
        }
        let budget = Arc::new(TpsBudget::new(RETRY_WINDOW, MIN_RETRIES_PER_SECOND, RETRY_SHARE));
        self.0.insert(client, Arc::clone(&budget));
        budget
    }
}

/// Deliveries that ended with an internal error or a broken connection, by the fingerprint of their request.
#[derive(Default)]
pub(crate) struct FailedDeliveries(Mutex<HashMap<u64, Vec<Delivery>>>);

struct Delivery {
    engine: Arc<Engine>,
    failed_at: Instant,
    /// `None` unless the engine has gone down since.
    crash: Option<Crash>,
    was_running: bool,
}

/// How an engine went down. A request usually has the same effect on each engine, so each kind is counted separately.
#[derive(Copy, Clone)]
enum Crash {
    Exit,
    Hang,
}

/// The state of the engines that have failed a request.
#[derive(Default)]
pub(crate) struct Suspects {
    /// Number of engines that went down in the same way. An engine that was already running the request counts half.
    pub(crate) crashes: usize,
    /// Engines that have just failed the request, and aren't known to be down.
    pub(crate) unconfirmed: Vec<Arc<Engine>>,
}

impl FailedDeliveries {
    /// Records that an engine has just failed a request. `was_running` is true if the engine had worked on the request
    /// for a while, which makes another cause more likely, such as a restart.
    pub(crate) fn record(&self, fingerprint: u64, engine: &Arc<Engine>, was_running: bool) {
        let mut all = self.0.lock();
        if all.len() >= MAX_REQUESTS && !all.contains_key(&fingerprint) {
            return;
        }
        let deliveries = all.entry(fingerprint).or_default();
        deliveries.retain_mut(|earlier| earlier.crash().is_some() || earlier.engine.id != engine.id);
        // The copies of a request that were on one engine together have crashed it once.
        let is_same_crash =
            |earlier: &Delivery| earlier.engine.id == engine.id && earlier.failed_at.elapsed() < CRASH_WINDOW;
        if deliveries.len() < MAX_DELIVERIES && !deliveries.iter().any(is_same_crash) {
            deliveries.push(Delivery {
                engine: Arc::clone(engine),
                failed_at: Instant::now(),
                crash: None,
                was_running,
            });
        }
    }

    /// The engines that have failed a request.
    pub(crate) fn suspects(&self, fingerprint: u64) -> Suspects {
        let mut suspects = Suspects::default();
        let mut exit_halves = 0;
        let mut hang_halves = 0;
        for delivery in self.0.lock().get_mut(&fingerprint).into_iter().flatten() {
            let halves = if delivery.was_running { 1 } else { 2 };
            match delivery.crash() {
                Some(Crash::Exit) => exit_halves += halves,
                Some(Crash::Hang) => hang_halves += halves,
                None => suspects.unconfirmed.push(Arc::clone(&delivery.engine)),
            }
        }
        suspects.crashes = exit_halves.max(hang_halves) / 2;
        suspects
    }

    /// Forgets the deliveries whose engines have survived, and old crashes.
    pub(super) fn expire(&self) {
        self.0.lock().retain(|_, deliveries| {
            deliveries.retain_mut(|delivery| {
                let limit = if delivery.crash().is_some() { CRASH_MEMORY } else { CRASH_WINDOW };
                delivery.failed_at.elapsed() < limit
            });
            !deliveries.is_empty()
        });
    }
}

impl Delivery {
    fn crash(&mut self) -> Option<Crash> {
        let health = self.engine.health();
        if self.crash.is_none() && health.was_down_since(self.failed_at) {
            let hangs = matches!(health.condition(), Condition::Hanging | Condition::NoProgress);
            self.crash = Some(if hangs { Crash::Hang } else { Crash::Exit });
        }
        self.crash
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use tower::retry::budget::Budget;

    const REQUEST: u64 = 0;

    fn engine(port: u16) -> Arc<Engine> {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        Arc::new(Engine::new(address, &address.into()))
    }

    /// The numbers of crashes and of unconfirmed suspects.
    fn counts(failed: &FailedDeliveries) -> (usize, usize) {
        let suspects = failed.suspects(REQUEST);
        (suspects.crashes, suspects.unconfirmed.len())
    }

    fn pass(failed: &FailedDeliveries, time: Duration) {
        for delivery in failed.0.lock().values_mut().flatten() {
            delivery.failed_at -= time;
        }
        failed.expire();
    }

    #[test]
    fn a_client_may_retry_a_hundred_times_and_a_fifth_of_its_requests() {
        let budgets = RetryBudgets::default();
        for (client, requests, expected) in [(ClientId(1), 300, 160), (ClientId(2), 0, 100)] {
            for _ in 0..requests {
                budgets.of(client).deposit();
            }
            let retries = (0..1_000).filter(|_| budgets.of(client).withdraw()).count();
            assert_eq!(retries, expected);
        }
    }

    #[test]
    fn copies_of_a_request_crash_an_engine_once_until_it_restarts() {
        let failed = FailedDeliveries::default();
        let engine = engine(1);
        for crashes in 1..=2 {
            for _ in 0..3 {
                failed.record(REQUEST, &engine, false);
                engine.health().record_down(Instant::now());
            }
            assert_eq!(counts(&failed), (crashes, 0));
            pass(&failed, CRASH_WINDOW);
        }
    }

    #[test]
    fn a_crash_is_remembered_longer_than_a_failure() {
        let failed = FailedDeliveries::default();
        let crashing = engine(1);
        failed.record(REQUEST, &crashing, false);
        failed.record(REQUEST, &engine(2), false);
        assert_eq!(counts(&failed), (0, 2));
        crashing.health().record_down(Instant::now());
        for (time, expected) in [(Duration::ZERO, (1, 1)), (CRASH_WINDOW, (1, 0)), (CRASH_MEMORY, (0, 0))] {
            pass(&failed, time);
            assert_eq!(counts(&failed), expected, "{time:?}");
        }
        assert!(failed.0.lock().is_empty());
    }

    #[test]
    fn an_exit_and_a_hang_are_not_attributed_to_the_same_request() {
        let failed = FailedDeliveries::default();
        let ends = [(1, Condition::Unreachable, 1), (2, Condition::Hanging, 1), (3, Condition::Hanging, MAX_CRASHES)];
        for (port, found, crashes) in ends {
            let engine = engine(port);
            failed.record(REQUEST, &engine, false);
            for _ in 0..2 {
                engine.health().record_probe(found, Instant::now());
            }
            assert_eq!(counts(&failed), (crashes, 0));
        }
    }

    #[test]
    fn the_numbers_of_requests_and_deliveries_are_bounded() {
        let failed = FailedDeliveries::default();
        failed.0.lock().extend((0..MAX_REQUESTS as u64).map(|request| (request, Vec::new())));
        failed.record(u64::MAX, &engine(1), false);
        assert_eq!(failed.0.lock().len(), MAX_REQUESTS);
        for port in 1..100 {
            failed.record(REQUEST, &engine(port), false);
        }
        assert_eq!(counts(&failed), (0, MAX_DELIVERIES));
    }

    #[test]
    fn the_end_of_an_engine_counts_half_against_a_running_request() {
        let failed = FailedDeliveries::default();
        for (port, crashes) in [(1, 0), (2, 1), (3, 1), (4, MAX_CRASHES)] {
            let engine = engine(port);
            failed.record(REQUEST, &engine, true);
            engine.health().record_down(Instant::now());
            assert_eq!(counts(&failed), (crashes, 0));
        }
    }
}
