//! Sends the requests and applies the faults of a round, in real or in virtual time.

use super::fleet::Engine;
use super::frozen_prefill::FrozenPrefill;
use super::outcome::{Call, Outcome};
use super::plan::{Plan, REQUEST_INTERVAL};
use super::requests::Request;
use prefixd_net::BaseUrl;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

/// Time after the last request of a round at which the clients give up. Only a stalled engine takes that long.
pub const PATIENCE: Duration = Duration::from_secs(45);
/// Time from a failure to the client's repetition of the request.
pub const REPEAT_DELAY: Duration = Duration::from_secs(1);

/// Plays a round, and returns the outcomes with prefixd and with round-robin. `next_proxy` gets the number of each
/// request, does what the operator does at that time, and returns the node for the request.
pub async fn play(
    plan: &Plan,
    routed_fleet: &[Engine],
    plain_fleet: &[Engine],
    mut next_proxy: impl AsyncFnMut(usize) -> BaseUrl,
) -> (Outcome, Outcome) {
    let mut routed_calls = Vec::new();
    let mut plain_calls = Vec::new();
    let mut pace = tokio::time::interval(REQUEST_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for (at, request) in plan.requests.iter().enumerate() {
        pace.tick().await;
        apply_changes(plan, at, [routed_fleet, plain_fleet]);
        routed_calls.push(call(at, vec![next_proxy(at).await], request.clone()));
        let mut engines: Vec<BaseUrl> =
            plan.round_robin_engines(at).map(|engine| plain_fleet[engine].addr.into()).collect();
        let count = engines.len();
        engines.rotate_left(at % count);
        plain_calls.push(call(at, engines, request.clone()));
    }

    let deadline = Instant::now() + PATIENCE;
    let frozen = FrozenPrefill::find(plan, routed_fleet);
    tokio::join!(
        Outcome::collect(routed_calls, routed_fleet, deadline, frozen.as_ref()),
        Outcome::collect(plain_calls, plain_fleet, deadline, None)
    )
}

/// Begins and ends the faults that are due before a request.
pub fn apply_changes(plan: &Plan, request: usize, fleets: [&[Engine]; 2]) {
    for change in plan.changes.iter().filter(|change| change.before_request == request) {
        for fleet in fleets {
            fleet[change.engine].control.set_fault(change.fault);
        }
    }
}

/// Sends a request to the first server, and each repetition to the next one. Their ids are `NUMBER.ATTEMPT`.
fn call(number: usize, servers: Vec<BaseUrl>, request: Request) -> Call {
    let patience = request.leaves_after.unwrap_or(Duration::MAX);
    let send = async move {
        let mut result = request.send(&servers[0], &format!("{number}.0")).await;
        for attempt in 1..request.attempts {
            if result.is_err() {
                tokio::time::sleep(REPEAT_DELAY).await;
                result = request.send(&servers[attempt % servers.len()], &format!("{number}.{attempt}")).await;
            }
        }
        result
    };
    tokio::spawn(async move { tokio::time::timeout(patience, send).await.unwrap_or(Ok(())) })
}
