//! What the queue does for keys and for agents in a saturated pool. See docs/queue-requests.md.

use super::client::{Client, MODEL, Reply, summarize};
use super::fleet::{Fleet, Routing};
use super::scenario::{Application, ENGINE, Scenario};
use prefixd_routing::pick::Tuning;
use prefixd_simulator::model::Profile;
use prefixd_test_simulation::balancer::Balancing;
use prefixd_test_simulation::simulation;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const WARM_UP: Duration = Duration::from_secs(60);
const MEASURED: Duration = Duration::from_secs(120);

/// Fleets of four engines, and batch jobs that exhaust different resources.
fn saturated_pools() -> Vec<(String, Scenario, Application)> {
    let mut all = Vec::new();
    for (resource, profile, batch, has_events) in [
        ("slots", Profile { slots: 16, ..ENGINE }, Application::questions(500, 300), true),
        ("memory", Profile { cache_tokens: 50_000, ..ENGINE }, Application::questions(1_000, 400), false),
        ("decode time", Profile { slots: 128, ..ENGINE }, Application::questions(500, 300), false),
        ("prefill time", ENGINE, Application::questions(3_000, 50), true),
    ] {
        all.push((
            resource.to_owned(),
            Scenario { nodes: 3, ..Scenario::of_fleet(vec![profile; 4], has_events) },
            batch,
        ));
    }
    all
}

/// Runs traffic through a rival, or through all nodes but the owner, which stops in the middle of the measurement.
fn run<T>(scenario: &Scenario, routing: Routing, traffic: impl AsyncFnOnce(Client) -> T) -> T {
    simulation::run(0, Duration::from_millis(1), async {
        let Fleet { nodes, mut proxies, .. } = Fleet::start(scenario, routing).await;
        let model = if scenario.has_events { MODEL } else { "" };
        if let Some(owner) = nodes.into_iter().find(|node| node.router.live().is_owner("default", model)) {
            proxies.retain(|proxy| *proxy != owner.addr);
            tokio::spawn(async move {
                sleep(WARM_UP + MEASURED / 2).await;
                owner.stop.cancel();
            });
        }
        let now = Instant::now();
        traffic(Client::new(proxies, now..now + WARM_UP + MEASURED)).await
    })
}

fn frontends() -> [(&'static str, Routing); 2] {
    [("proxy", Routing::Prefixd(Tuning::default())), ("Choose", Routing::Choose)]
}

/// Answers per second after the warm-up.
fn throughput(client: &Client, replies: &[Reply]) -> f64 {
    let period = client.period.start + WARM_UP..client.period.end;
    replies.iter().filter(|reply| period.contains(&reply.ended_at)).count() as f64 / MEASURED.as_secs_f64()
}

fn with_key(client: &Client, key: &'static str) -> Client {
    Client { key: Some(key), ..client.clone() }
}

/// A job whose backlog takes longer than the default wait of a gateway. Its requests would otherwise move on to the
/// engines' own queues, which have no shares.
fn batch_job(client: &Client, key: &'static str) -> Client {
    Client { max_wait_ms: Some(u32::MAX), ..with_key(client, key) }
}

#[test]
#[ignore = "takes minutes without optimization"]
fn people_meet_their_targets_beside_a_batch_job() {
    for (resource, scenario, batch) in saturated_pools() {
        let play = |routing| {
            run(&scenario, routing, async |client| {
                let people =
                    Client { period: client.period.start + WARM_UP..client.period.end, ..with_key(&client, "people") };
                let (jobs, questions) = tokio::join!(
                    batch_job(&client, "batch").closed_loop(batch, 0..700),
                    people.open_loop(Application::questions(500, 200), 0.7)
                );
                (summarize(&scenario, &questions), throughput(&client, &jobs) + throughput(&client, &questions))
            })
        };
        let (unprotected, most_answers) = play(Routing::Rival(Balancing::LeastRequests));
        for (frontend, routing) in frontends() {
            let (people, answers) = play(routing);
            let kept = answers / most_answers;
            println!(
                "{resource}, {frontend}: {kept:.2} of the throughput\n    queue: {people}\n    least requests: {unprotected}"
            );
            assert!(people.within_targets >= 0.9 && kept >= 0.9, "{resource}, {frontend}");
        }
    }
}

#[test]
#[ignore = "takes minutes without optimization"]
fn keys_share_a_pool_by_their_weights() {
    for (resource, scenario, batch) in saturated_pools() {
        for (frontend, routing) in frontends() {
            let ratio = run(&scenario, routing, async |client| {
                let (heavy, light) = tokio::join!(
                    batch_job(&client, "3").closed_loop(batch, 0..600),
                    batch_job(&client, "1").closed_loop(batch, 600..1_000)
                );
                throughput(&client, &heavy) / throughput(&client, &light)
            });
            println!("{resource}, {frontend}: weights 3 and 1 get {ratio:.2} to 1");
            assert!((2.4..=3.6).contains(&ratio), "{resource}, {frontend}");
        }
    }
}

/// Plays agents whose conversations overflow the caches of a fleet, and compares the throughput with sticky sessions.
fn assert_protects(fleet: &Scenario, agents: Application, count: u64) {
    let scenario = Scenario { nodes: 3, ..fleet.clone() };
    let play = |routing| {
        run(&scenario, routing, async |client| throughput(&client, &client.clone().closed_loop(agents, 0..count).await))
    };
    let sticky = play(Routing::Rival(Balancing::Sticky));
    let protected = frontends().map(|(frontend, routing)| {
        let protected = play(routing);
        println!("events={}, {frontend}: {protected:.1} answers/s, {sticky:.1} with sticky sessions", fleet.has_events);
        protected
    });
    assert!(protected.iter().all(|protected| *protected >= 1.5 * sticky));
}

fn agents(first: u32, later: u32, answer: u32) -> Application {
    Application { later, turns: 20, pause_s: 3.0, keeps_answers: true, ..Application::questions(first, answer) }
}

#[test]
#[ignore = "takes minutes without optimization"]
fn agents_that_overflow_the_caches_are_protected() {
    for has_events in [true, false] {
        let fleet = Scenario::of_fleet(vec![Profile { cache_tokens: 130_000, ..ENGINE }; 4], has_events);
        assert_protects(&fleet, agents(7_000, 400, 50), 80);
    }
}

/// The fixed time of these steps limits the prefills, and the counters can't separate it from the time of the tokens.
#[test]
#[ignore = "takes minutes without optimization"]
fn caches_are_protected_if_steps_are_small() {
    let fleet = |profile, engines| Scenario::of_fleet(vec![profile; engines], true);
    assert_protects(&fleet(Profile::from_rates(56_000, 6_000, 25), 3), agents(8_000, 400, 8), 35);
    assert_protects(&fleet(Profile::from_rates(8_000, 1_000, 25), 3), agents(1_100, 60, 8), 35);
    assert_protects(
        &fleet(Profile { cache_tokens: 130_000, step_tokens: 128, ..ENGINE }, 4),
        agents(7_000, 400, 50),
        80,
    );
}
