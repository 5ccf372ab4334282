//! Plays a scenario in virtual time. Each conversation has its own random numbers, so prefixd and its rivals get the
//! same traffic.

use super::client::{Client, Outcome, Reply, converse, summarize};
use super::conditions::{DirectJob, Rush};
use super::fleet::{Fleet, Routing};
use super::scenario::{Application, DURATION_S, Scenario};
use futures::future::join_all;
use prefixd_test_simulation::engine::{Control, Fault};
use prefixd_test_simulation::simulation;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Times since the beginning of the traffic. Requests in the warm-up aren't measured, and a rush begins at its end.
const WARM_UP: Duration = Duration::from_secs(36);
const CALM: Duration = Duration::from_secs(116);
const DURATION: Duration = Duration::from_secs(DURATION_S as u64);
/// Metrics that are late from time to time alternate between these two periods.
const PUNCTUAL_METRICS: Duration = Duration::from_secs(15);
const LATE_METRICS: Duration = Duration::from_secs(10);
/// Time for which a client that doesn't read keeps its connection.
const UNREAD_TIME: Duration = Duration::from_secs(60);
/// Time for the nodes to record the last requests, and for the simulation to check the records.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// The keys of the applications, and of the rush.
const KEYS: [&str; 2] = ["first", "second"];
const RUSH_KEY: &str = "rush";
/// The first seeds of the users of the jobs.
const RUSH_USERS: u64 = 1 << 20;
const DIRECT_USERS: u64 = 2 << 20;

/// The result of a scenario.
pub struct Played {
    pub whole: Outcome,
    /// The requests that were sent well after the last request of the rush, if there was a rush.
    pub after_rush: Option<Outcome>,
    /// See [`simulation::take_violations`].
    pub violations: Vec<String>,
}

pub fn play(scenario: &Scenario, routing: Routing) -> Played {
    simulation::run(scenario.seed, Duration::from_millis(1), async {
        let fleet = Fleet::start(scenario, routing).await;
        let began = Instant::now();
        let period = began + WARM_UP..began + DURATION;
        let client = Client { is_streamed: scenario.is_streamed, ..Client::new(fleet.proxies.clone(), period) };
        start_disturbances(scenario, &fleet, &client);
        let (mut replies, rush) = tokio::join!(send_steadily(scenario, &client), send_rush(scenario, &client));
        replies.extend(rush);
        sleep(SETTLING_TIME).await;

        let whole = summarize(scenario, &replies);
        replies.retain(|reply| reply.sent_at >= began + CALM);
        let after_rush = scenario.conditions.rush.map(|_| summarize(scenario, &replies));
        Played { whole, after_rush, violations: simulation::take_violations() }
    })
}

/// Begins the conversations of the applications at random times.
async fn send_steadily(scenario: &Scenario, client: &Client) -> Vec<Reply> {
    let began = Instant::now();
    let applications: Vec<(Application, &str)> = scenario.applications.iter().copied().zip(KEYS).collect();
    let mut rng = StdRng::seed_from_u64(!scenario.seed);
    let mut conversations = Vec::new();
    for _ in 0..(scenario.conversations_per_s * DURATION_S) as usize {
        let (application, key) = *applications.choose(&mut rng).unwrap();
        let mut rng = StdRng::seed_from_u64(rng.random());
        let client = Client { key: scenario.conditions.has_keys.then_some(key), ..client.clone() };
        conversations.push(tokio::spawn(async move {
            sleep_until(began + Duration::from_secs_f64(rng.random_range(0.0..DURATION_S))).await;
            converse(application, &client, &mut rng).await
        }));
    }
    join_all(conversations).await.into_iter().flat_map(Result::unwrap).collect()
}

async fn send_rush(scenario: &Scenario, client: &Client) -> Vec<Reply> {
    let Some(Rush { job, sending_time }) = scenario.conditions.rush else { return Vec::new() };
    sleep(WARM_UP).await;
    let began = Instant::now();
    let key = scenario.conditions.has_keys.then_some(RUSH_KEY);
    let client = Client { key, period: began..began + sending_time, ..client.clone() };
    client.closed_loop(job.application, RUSH_USERS..RUSH_USERS + job.users).await
}

/// Starts the faults, and the clients that aren't measured.
fn start_disturbances(scenario: &Scenario, fleet: &Fleet, client: &Client) {
    let conditions = scenario.conditions;
    if let Some(seconds) = conditions.gap_interval_s {
        tokio::spawn(lose_events(fleet.engines.clone(), Duration::from_secs(seconds)));
    }
    if conditions.has_late_metrics {
        tokio::spawn(delay_metrics(Arc::clone(&fleet.engines[0])));
    }
    if let Some(DirectJob { job, addresses }) = conditions.other_clients {
        let direct = Client::new(fleet.addresses[..addresses].to_vec(), client.period.clone());
        tokio::spawn(direct.closed_loop(job.application, DIRECT_USERS..DIRECT_USERS + job.users));
    }
    if let Some(rate) = conditions.unread_per_s {
        let client = Client { key: conditions.has_keys.then_some(KEYS[0]), ..client.clone() };
        tokio::spawn(client.send_without_reading(rate, UNREAD_TIME));
    }
}

async fn lose_events(engines: Vec<Arc<Control>>, interval: Duration) {
    loop {
        sleep(interval).await;
        for engine in &engines {
            engine.lose_events();
        }
    }
}

async fn delay_metrics(engine: Arc<Control>) {
    loop {
        sleep(PUNCTUAL_METRICS).await;
        engine.set_fault(Some(Fault::LateMetrics));
        sleep(LATE_METRICS).await;
        engine.set_fault(None);
    }
}
