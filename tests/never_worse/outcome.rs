//! What the clients and the engines of a round saw, and the rules by which prefixd is compared with round-robin.

use super::fleet::Engine;
use super::frozen_prefill::FrozenPrefill;
use super::plan::Plan;
use super::setup::{ENGINES, SOURCE, Setup};
use prefixd_test_simulation::engine::{Counters, Fault};
use std::fmt;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Engines that one request may crash, with all its repetitions.
const MAX_CRASHES: usize = 2;
/// Share of all answers that the busiest engine may have beyond an even share. Conversations stay on their engines, so
/// the shares are never as even as those of round-robin.
const SHARE_MARGIN: f64 = 0.25;

/// A request in flight.
pub type Call = JoinHandle<Result<(), String>>;

/// What the clients and the engines of one fleet saw.
pub struct Outcome {
    /// What each failed request got instead of an answer.
    pub failures: Vec<String>,
    /// The counters of each engine.
    engines: Vec<Counters>,
    /// True if a request needed the exception for a [`FrozenPrefill`].
    pub has_waited_for_frozen_prefill: bool,
}

impl Outcome {
    /// Waits for the responses until the deadline, and reads the counters of the engines. Only the requests on a
    /// `frozen` prefill engine get more time.
    pub async fn collect(
        calls: Vec<Call>,
        fleet: &[Engine],
        deadline: Instant,
        frozen: Option<&FrozenPrefill>,
    ) -> Self {
        let mut failures = Vec::new();
        let mut delayed = Vec::new();
        for (number, mut call) in calls.into_iter().enumerate() {
            let result = result_by(deadline, &mut call).await;
            if !call.is_finished()
                && let Some(frozen) = frozen
                && let Some(step) = frozen.step_of(number)
            {
                delayed.push((number, call, frozen, step));
                continue;
            }
            call.abort();
            if let Err(failure) = result {
                failures.push(format!("request {number}: {failure}"));
            }
        }
        let has_waited_for_frozen_prefill = !delayed.is_empty();
        for (number, mut call, frozen, step) in delayed {
            let result = result_by(deadline + frozen.max_wait(), &mut call).await;
            call.abort();
            if let Err(failure) = frozen.check_retry(step).and(result) {
                failures.push(format!("request {number}: {failure}"));
            }
        }
        let mut engines = Vec::new();
        for engine in fleet {
            let mut counters = engine.control.counters();
            // The work of an engine that never continues is lost with any router.
            if engine.control.fault().is_some_and(Fault::stops_work) {
                counters.cancelled = 0;
                counters.cancelled_tokens = 0;
            }
            engines.push(counters);
        }
        Self { failures, engines, has_waited_for_frozen_prefill }
    }

    /// Counts the leases again, since the proxy frees some blocks only after its response.
    pub fn count_leases(&mut self, fleet: &[Engine]) {
        for (counters, engine) in self.engines.iter_mut().zip(fleet) {
            counters.open_leases = engine.control.counters().open_leases;
        }
    }

    /// Returns the sum of a counter over all engines.
    fn total(&self, counter: fn(&Counters) -> usize) -> usize {
        self.engines.iter().map(counter).sum()
    }

    /// Returns the share of all answers that came from the engine with the most.
    fn busiest_share(&self) -> f64 {
        let most = self.engines.iter().map(|engine| engine.answered).max().unwrap();
        most as f64 / self.total(|engine| engine.answered).max(1) as f64
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let answered: Vec<usize> = self.engines.iter().map(|engine| engine.answered).collect();
        write!(
            formatter,
            "failed={} answered={answered:?} refused={} cancelled={} cancelled_tokens={} crashes={} transfers={}/{}",
            self.failures.len(),
            self.total(|engine| engine.refused),
            self.total(|engine| engine.cancelled),
            self.total(|engine| engine.cancelled_tokens),
            self.total(|engine| engine.crashes),
            self.total(|engine| engine.transfers_completed),
            self.total(|engine| engine.transfers_begun),
        )
    }
}

/// Waits for the result of a call until the deadline.
async fn result_by(deadline: Instant, call: &mut Call) -> Result<(), String> {
    match tokio::time::timeout_at(deadline, call).await {
        Ok(result) => result.unwrap(),
        Err(_) => Err("no complete response in time".to_owned()),
    }
}

/// Returns a description of each way in which the outcome with the proxy is worse than that of round-robin.
pub fn compare(plan: &Plan, with: &Outcome, without: &Outcome) -> Vec<String> {
    let allowed_failures = if plan.has_only_retried_refusals() { 0 } else { without.failures.len() };
    let mut problems = compare_service(plan, with, without, allowed_failures);
    if !plan.has_leaving_clients() {
        // The proxy also retries the requests that are queued behind a hung transfer. They must lose no work.
        if !plan.has_fault(Fault::SilentSideChannel) {
            problems.extend(compare_total("cancelled requests", with, without, |engine| engine.cancelled));
        }
        problems.extend(compare_total("tokens of cancelled work", with, without, |engine| engine.cancelled_tokens));
    }
    let crashes = with.total(|engine| engine.crashes);
    if crashes > MAX_CRASHES {
        problems.push(format!("one request crashed {crashes} engines"));
    }
    problems
}

/// The rules that hold for the proxy and for `Choose`: failures, refusals and the spread of the load.
pub fn compare_service(plan: &Plan, with: &Outcome, without: &Outcome, allowed_failures: usize) -> Vec<String> {
    let mut problems = Vec::new();
    if with.failures.len() > allowed_failures {
        let examples: Vec<&String> = with.failures.iter().take(5).collect();
        problems.push(format!("{} failures instead of {allowed_failures}: {examples:?}", with.failures.len()));
    }

    // Retries hide from the clients that a failing engine attracts requests.
    problems.extend(compare_total("refusals by engines", with, without, |engine| engine.refused));

    // Round-robin also loads impaired engines. A router may leave their share to the others.
    let even_share = 1.0 / ENGINES.saturating_sub(plan.impaired_engines).max(1) as f64;
    let limit = without.busiest_share().max(even_share) + SHARE_MARGIN;
    if with.busiest_share() > limit {
        problems.push(format!(
            "the busiest engine has a share of {:.2} instead of {:.2}, and the limit is {limit:.2}",
            with.busiest_share(),
            without.busiest_share(),
        ));
    }
    problems
}

fn compare_total(name: &str, with: &Outcome, without: &Outcome, counter: fn(&Counters) -> usize) -> Option<String> {
    let (total, limit) = (with.total(counter), without.total(counter));
    (total > limit).then(|| format!("{total} {name} instead of {limit}"))
}

/// Returns a description if a round with a connector had no transfers, or has left blocks on a prefill engine.
///
/// Only the response of a prefill names its blocks. If a client leaves while that response is on the network, nobody can
/// free them before their lease expires. Each of the `abandoned_prefills` may therefore leave one lease.
pub fn check_transfers(plan: &Plan, outcome: &Outcome, abandoned_prefills: usize) -> Option<String> {
    let has_nothing_to_pull = plan.setup == Setup::HostTiers && outcome.engines[SOURCE].crashes > 0;
    if plan.setup == Setup::Plain || has_nothing_to_pull {
        return None;
    }
    let has_faulty_source = plan.changes.iter().any(|change| change.engine == SOURCE);
    let begun = outcome.total(|engine| engine.transfers_begun);
    if begun == 0 {
        // The proxy doesn't pull from an engine whose long prefill blocks its health checks.
        let may_lack_source = plan.setup == Setup::HostTiers && plan.engines[SOURCE].behavior.has_blocking_prefill;
        return (!may_lack_source).then(|| "no transfer was tried".to_owned());
    }
    // Every engine with a host tier can be the source of a pull, also one that has just stopped.
    let were_all_sources_stopped = outcome.total(|engine| engine.pulls_while_stopped) == begun;
    let may_fail_transfers = has_faulty_source || were_all_sources_stopped;
    if outcome.total(|engine| engine.transfers_completed) == 0 && !may_fail_transfers {
        return Some("no transfer was completed".to_owned());
    }
    let has_stopped_engine = plan.has_fault(Fault::Stall) || plan.has_fault(Fault::Frozen);
    let may_lose_leases = has_faulty_source || has_stopped_engine || outcome.total(|engine| engine.crashes) > 0;
    let open_leases = outcome.total(|engine| engine.open_leases);
    (open_leases > abandoned_prefills && !may_lose_leases)
        .then(|| format!("the blocks of {open_leases} prefills weren't freed"))
}
