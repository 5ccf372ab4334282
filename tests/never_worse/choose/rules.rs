//! The rules by which a round through `Choose` is compared with round-robin.

use super::gateway::Attempt;
use super::script::{GATEWAYS, Script};
use super::site::Withdrawal;
use crate::outcome::{Outcome, compare_service};
use std::collections::BTreeMap;

/// Requests of a gateway whose spread is checked after its bad request. They take 5 s, and a client avoids an engine for
/// 10 s.
const SPREAD_REQUESTS: usize = 10;
/// Most of these requests that may go to one engine. At least four engines must stay in use, so an even share is at most
/// three. The rest allows for the other gateway, which may load the same engines.
const MAX_ON_ONE_ENGINE: usize = 7;

/// Returns a description of each way in which prefixd was worse. `attempts` are those of its gateways, oldest
/// first.
pub fn check(
    script: &Script,
    with: &Outcome,
    without: &Outcome,
    attempts: &[Attempt],
    withdrawals: &[Withdrawal],
) -> Vec<String> {
    let allowed_failures = without.failures.len();
    let mut problems = compare_service(&script.plan, with, without, allowed_failures);
    problems.extend(withdrawals.iter().filter_map(|withdrawal| check_withdrawal(withdrawal, attempts)));
    problems.extend(script.bad_requests.clone().filter_map(|request| check_spread_after(request, attempts)));

    // Two faulty engines fail about half of the requests.
    let expected_failures = script.bad_requests.len()..=script.plan.requests.len() * 3 / 4;
    if !expected_failures.contains(&allowed_failures) {
        problems.push(format!("the comparison is void, because {allowed_failures} requests failed under round-robin"));
    }
    problems
}

/// Round-robin sends nothing to an address that its Service no longer lists.
fn check_withdrawal(withdrawal: &Withdrawal, attempts: &[Attempt]) -> Option<String> {
    let is_forbidden =
        |attempt: &&Attempt| attempt.asked_at >= withdrawal.since && withdrawal.addrs.contains(&attempt.engine);
    let forbidden: Vec<&Attempt> = attempts.iter().filter(is_forbidden).collect();
    let delay = forbidden.first()?.asked_at - withdrawal.since;
    Some(format!("{} prompts went to {}, the first after {delay:.1?}", forbidden.len(), withdrawal.reason))
}

/// The shares of a whole round would hide a few seconds in which each gateway uses only one engine.
fn check_spread_after(bad_request: usize, attempts: &[Attempt]) -> Option<String> {
    let end = attempts.iter().rposition(|attempt| attempt.request == bad_request)?;
    let mut engines = BTreeMap::new();
    for attempt in attempts[end + 1..].iter().filter(|attempt| attempt.request % GATEWAYS == bad_request % GATEWAYS) {
        // The last attempt of a request has the engine that carried its load.
        engines.insert(attempt.request, attempt.engine);
    }
    let engines: Vec<_> = engines.into_values().take(SPREAD_REQUESTS).collect();
    let most = engines.iter().map(|engine| engines.iter().filter(|other| *other == engine).count()).max()?;
    (most > MAX_ON_ONE_ENGINE)
        .then(|| format!("after a bad request, a gateway sent {most} of {SPREAD_REQUESTS} requests to one engine"))
}
