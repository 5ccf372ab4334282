//! Plays one round through `Choose`, and prints its result.

use super::client;
use super::gateway::{self, Attempt, Balancer, Gateway, Rotation, Service};
use super::rules;
use super::script::{GATEWAYS, REQUEST_INTERVAL, Script};
use super::sidecar::endpoints;
use super::site::{Site, addrs};
use crate::fleet::{self, Engine};
use crate::outcome::Outcome;
use crate::plan::Plan;
use crate::requests::Request;
use crate::round::apply_changes;
use prefixd_client::{Client, ClientConfig};
use prefixd_harness::cluster::Cluster;
use prefixd_test_seeds::is_single_seed;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

/// Time after the last request by which every client has long given up.
const LAST_CLIENT_TIME: Duration = Duration::from_secs(300);

/// A fleet and its gateways.
struct Side<'r> {
    fleet: &'r [Engine],
    gateways: Vec<Arc<Gateway>>,
}

/// Plays the round of a seed, and returns a description of each way in which prefixd was worse.
pub async fn play(seed: u64) -> Vec<String> {
    let script = Script::draw(seed);
    let plan = &script.plan;
    let routed_fleet = fleet::start(&plan.engines).await;
    let plain_fleet = fleet::start(&plan.engines).await;
    let service = Service::new(addrs(&plain_fleet));
    let mut site = Site::start(&script, &routed_fleet, &plain_fleet).await;
    let mut routed = Side { fleet: &routed_fleet, gateways: Vec::new() };
    let mut plain = Side { fleet: &plain_fleet, gateways: Vec::new() };
    for _ in 0..GATEWAYS {
        let client = connect(&site.cluster, &plan.requests[0]).await;
        routed.gateways.push(Arc::new(Gateway::new(Balancer::Prefixd(client))));
        plain.gateways.push(Arc::new(Gateway::new(Balancer::RoundRobin(Rotation::new(service.clone())))));
    }

    let began = Instant::now();
    let ((with, without), ()) = tokio::join!(send_requests(plan, &routed, &plain), site.operate(&service));
    site.assert_no_panic();
    let attempts = routed.attempts();
    let problems = rules::check(&script, &with, &without, &attempts, &site.withdrawals);

    if is_single_seed() {
        println!("{}{}", routed.trace(began), site.logs());
    }
    let fallbacks = attempts.iter().filter(|attempt| attempt.is_fallback).count();
    let problem_lines: String = problems.iter().map(|problem| format!("\n    seed {seed} FAILED: {problem}")).collect();
    println!(
        "seed {seed} ({}) took {:.0?}\n    prefixd:     {with} attempts={} fallbacks={fallbacks}\n    round-robin: \
         {without} attempts={}{problem_lines}",
        script.description(),
        began.elapsed(),
        attempts.len(),
        plain.attempts().len(),
    );
    problems
}

/// Returns a client that has learned the engines for a request, as a gateway does when it starts.
async fn connect(cluster: &Cluster, request: &Request) -> Client {
    let client = Client::new(ClientConfig::new(endpoints(cluster))).unwrap();
    let attempt = async || {
        let chosen = gateway::choose(&client, request).await;
        chosen.engine().map(drop).ok_or_else(|| chosen.reason().to_owned())
    };
    cluster.wait("the first choice", attempt).await;
    client
}

/// Sends the requests and applies the faults of a plan, and returns the outcomes with prefixd and with round-robin.
async fn send_requests(plan: &Plan, routed: &Side<'_>, plain: &Side<'_>) -> (Outcome, Outcome) {
    let mut routed_calls = Vec::new();
    let mut plain_calls = Vec::new();
    let mut pace = tokio::time::interval(REQUEST_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for (number, request) in plan.requests.iter().enumerate() {
        pace.tick().await;
        apply_changes(plan, number, [routed.fleet, plain.fleet]);
        routed_calls.push(client::call(&routed.gateways[number % GATEWAYS], number, request.clone()));
        plain_calls.push(client::call(&plain.gateways[number % GATEWAYS], number, request.clone()));
    }
    let deadline = Instant::now() + LAST_CLIENT_TIME;
    tokio::join!(
        Outcome::collect(routed_calls, routed.fleet, deadline, None),
        Outcome::collect(plain_calls, plain.fleet, deadline, None)
    )
}

impl Side<'_> {
    /// Returns the attempts of all gateways, oldest first.
    fn attempts(&self) -> Vec<Attempt> {
        let mut attempts: Vec<Attempt> = self.gateways.iter().flat_map(|gateway| gateway.attempts()).collect();
        attempts.sort_by_key(|attempt| attempt.asked_at);
        attempts
    }

    /// Returns a line for each attempt.
    fn trace(&self, began: Instant) -> String {
        let line = |Attempt { request, asked_at, engine, is_fallback }| {
            let number = self.fleet.iter().position(|one| one.addr == engine).unwrap();
            let source = if is_fallback { ", by the fallback" } else { "" };
            format!("{:6.2} s: request {request} to engine {number}{source}\n", (asked_at - began).as_secs_f64())
        };
        self.attempts().into_iter().map(line).collect()
    }
}
