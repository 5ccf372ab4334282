//! The proxy is never worse than round-robin, whatever the engines do.
//!
//! Each round has two equal fleets of simulated engines, which get the same requests and faults at the same time. A new
//! node is in front of one fleet, and the clients call the engines of the other in turn. `plan` has the behaviors that
//! rounds are drawn from, and `setup` has their roles and connectors.

mod fleet;
mod plan;
mod requests;
mod setup;

use fleet::Engine;
use futures::{StreamExt, stream};
use plan::{BEHAVIORS, NamedBehavior, Plan, REQUEST_INTERVAL};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::ctl_ok;
use prefixd_harness::options::{rounds, seeded_rng, sized};
use prefixd_net::BaseUrl;
use prefixd_simulator::engine::{Counters, Fault};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use requests::Request;
use setup::{DRAIN_REQUEST, ENGINES, SOURCE, Setup};
use std::fmt;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

/// Port of the proxy, on the node's own loopback address.
const PROXY_PORT: u16 = 8000;
/// Rounds that run at the same time. A round mostly waits.
const CONCURRENT_ROUNDS: usize = 8;
/// Time after the last request of a round at which the clients give up. Only a stalled engine takes that long.
const PATIENCE: Duration = Duration::from_secs(45);
/// Time from a failure to the client's repetition of the request.
const REPEAT_DELAY: Duration = Duration::from_secs(1);
/// Engines that one request may crash, with all its repetitions.
const MAX_CRASHES: usize = 2;
/// Share of all answers that the busiest engine may have beyond an even share. Conversations stay on their engines, so
/// the shares are never as even as those of round-robin.
const SHARE_MARGIN: f64 = 0.25;

// On a busy machine each thread gets only a small share of the CPU, and two threads would fall behind the requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 16)]
async fn the_proxy_is_never_worse_than_round_robin() {
    let (seed, mut rng) = seeded_rng("never_worse");
    let plans = draw_plans(&mut rng);
    let count = plans.len();
    let rounds = stream::iter(plans).enumerate().map(|(number, plan)| play(number, plan));
    let problems: Vec<String> = rounds.buffer_unordered(CONCURRENT_ROUNDS).concat().await;
    println!("CHAOS never_worse seed={seed} rounds={count} problems={}", problems.len());
    assert!(problems.is_empty(), "PREFIXD_CHAOS_SEED={seed}\n{}", problems.join("\n"));
}

/// Draws all rounds. The behaviors take turns, and in about half of the rounds a random other one is added.
///
/// PREFIXD_CHAOS_BEHAVIORS and PREFIXD_CHAOS_SETUPS limit the behaviors and the setups to lists of names.
fn draw_plans(rng: &mut StdRng) -> Vec<Plan> {
    let mut behaviors: Vec<&NamedBehavior> = BEHAVIORS.iter().collect();
    if let Ok(names) = std::env::var("PREFIXD_CHAOS_BEHAVIORS") {
        behaviors.retain(|behavior| names.split(',').any(|name| name == behavior.name));
        assert!(!behaviors.is_empty(), "no such behaviors: {names}");
    }
    let mut setups = Setup::CHOICES.to_vec();
    if let Ok(names) = std::env::var("PREFIXD_CHAOS_SETUPS") {
        setups.retain(|setup| names.split(',').any(|name| name == format!("{setup:?}")));
        assert!(!setups.is_empty(), "no such setups: {names}");
        behaviors.retain(|behavior| behavior.setup.is_none_or(|setup| setups.contains(&setup)));
    }
    behaviors.shuffle(rng);
    let each_once = behaviors.len() as u32;
    let count = rounds(sized(4, each_once), 15 * each_once) as usize;

    let mut plans = Vec::new();
    for first in behaviors.iter().cycle().take(count) {
        let mut chosen = vec![*first];
        if rng.random_bool(0.5) {
            let mut others = behaviors.clone();
            others.retain(|other| other.name != first.name && other.setup.is_none());
            chosen.extend(others.choose(rng));
        }
        let setup = first.setup.unwrap_or(*setups.choose(rng).unwrap());
        plans.push(Plan::draw(rng.random(), setup, &chosen));
    }
    // The longest rounds begin first, so that the others run meanwhile.
    plans.sort_by_key(|plan| !plan.has_fault(Fault::Stall) && !plan.has_fault(Fault::SilentSideChannel));
    plans
}

/// Plays a round, and returns a description of each way in which prefixd was worse.
async fn play(number: usize, plan: Plan) -> Vec<String> {
    let routed_fleet = fleet::start(&plan.engines).await;
    let plain_fleet = fleet::start(&plan.engines).await;
    let cluster = start_node(&routed_fleet, &plan).await;
    let proxy: BaseUrl = format!("{}:{PROXY_PORT}", cluster.nodes[0].host).parse().unwrap();

    let mut routed_calls = Vec::new();
    let mut plain_calls = Vec::new();
    let mut pace = tokio::time::interval(REQUEST_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for (at, request) in plan.requests.iter().enumerate() {
        pace.tick().await;
        for change in &plan.changes {
            if change.before_request == at {
                routed_fleet[change.engine].control.set_fault(change.fault);
                plain_fleet[change.engine].control.set_fault(change.fault);
            }
        }
        if plan.setup == Setup::HostTiers && at == DRAIN_REQUEST {
            let url = format!("http://{}", routed_fleet[SOURCE].addr);
            // With the default deadline, few conversations would move before the round ends.
            ctl_ok(&cluster, 0, &["engine", "drain", &url, "--deadline", "1s"]).await;
        }
        routed_calls.push(call(vec![proxy.clone()], request.clone()));
        let mut engines: Vec<BaseUrl> = plain_fleet.iter().map(|engine| engine.addr.into()).collect();
        let count = plan.setup.round_robin_engines(at);
        engines.truncate(count);
        engines.rotate_left(at % count);
        plain_calls.push(call(engines, request.clone()));
    }

    let deadline = Instant::now() + PATIENCE;
    let (with, without) = tokio::join!(
        Outcome::collect(routed_calls, &routed_fleet, deadline),
        Outcome::collect(plain_calls, &plain_fleet, deadline),
    );
    let round = format!("round {number} ({})", plan.description);
    println!("{round}\n    prefixd:     {with}\n    round-robin: {without}");
    cluster.assert_no_panic();
    let mut problems = compare(&plan, &with, &without);
    problems.extend(check_transfers(&plan, &with));
    if !problems.is_empty() {
        println!("{}", cluster.logs());
    }
    problems.iter().map(|problem| format!("{round}: {problem}")).collect()
}

/// Starts a node as the README does. Requests begin as soon as it is ready.
async fn start_node(fleet: &[Engine], plan: &Plan) -> Cluster {
    let engines: Vec<String> =
        fleet.iter().enumerate().map(|(number, engine)| plan.setup.entry(number, engine.addr)).collect();
    let mut cluster = Cluster::new(1, &[&format!("--engines={}", engines.join(","))]);
    let node = &mut cluster.nodes[0];
    node.flags.push(format!("--proxy-addr={}:{PROXY_PORT}", node.host));
    if plan.is_shortest_first {
        node.flags.push("--shortest-first=*".to_owned());
    }
    cluster.start().await;
    cluster
}

/// A request in flight.
type Call = JoinHandle<Result<(), String>>;

/// Sends a request to the first server, and each repetition to the next one.
fn call(servers: Vec<BaseUrl>, request: Request) -> Call {
    tokio::spawn(async move {
        let mut result = request.send(&servers[0]).await;
        for attempt in 1..request.attempts {
            if result.is_err() {
                tokio::time::sleep(REPEAT_DELAY).await;
                result = request.send(&servers[attempt % servers.len()]).await;
            }
        }
        result
    })
}

/// What the clients and the engines of one fleet saw.
struct Outcome {
    /// What each failed request got instead of an answer.
    failures: Vec<String>,
    /// The counters of each engine.
    engines: Vec<Counters>,
}

impl Outcome {
    /// Waits for the responses until the deadline, and reads the counters of the engines.
    async fn collect(calls: Vec<Call>, fleet: &[Engine], deadline: Instant) -> Self {
        let mut failures = Vec::new();
        for (number, mut call) in calls.into_iter().enumerate() {
            let result = match tokio::time::timeout_at(deadline, &mut call).await {
                Ok(result) => result.unwrap(),
                Err(_) => Err("no complete response in time".to_owned()),
            };
            call.abort();
            if let Err(failure) = result {
                failures.push(format!("request {number}: {failure}"));
            }
        }
        let mut engines = Vec::new();
        for engine in fleet {
            let mut counters = engine.control.counters();
            // The work of an engine that never continues is lost with any router.
            if engine.control.fault() == Some(Fault::Stall) {
                counters.cancelled = 0;
                counters.cancelled_tokens = 0;
            }
            engines.push(counters);
        }
        Self { failures, engines }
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

/// Returns a description of each way in which the outcome with prefixd is worse than that of round-robin.
fn compare(plan: &Plan, with: &Outcome, without: &Outcome) -> Vec<String> {
    let mut problems = Vec::new();
    if with.failures.len() > without.failures.len() {
        let examples: Vec<&String> = with.failures.iter().take(5).collect();
        problems.push(format!("{} failures instead of {}: {examples:#?}", with.failures.len(), without.failures.len()));
    }

    let mut compare_total = |name: &str, counter: fn(&Counters) -> usize| {
        if with.total(counter) > without.total(counter) {
            problems.push(format!("{} {name} instead of {}", with.total(counter), without.total(counter)));
        }
    };
    // Retries hide from the clients that a failing engine attracts requests.
    compare_total("refusals by engines", |engine| engine.refused);
    compare_total("cancelled requests", |engine| engine.cancelled);
    compare_total("tokens of cancelled work", |engine| engine.cancelled_tokens);

    let crashes = with.total(|engine| engine.crashes);
    if crashes > MAX_CRASHES {
        problems.push(format!("one request crashed {crashes} engines"));
    }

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

/// Returns a description if a round with a connector had no transfers, or has left blocks on a prefill engine.
fn check_transfers(plan: &Plan, outcome: &Outcome) -> Option<String> {
    if plan.setup == Setup::Plain {
        return None;
    }
    let has_faulty_source = plan.changes.iter().any(|change| change.engine == SOURCE);
    if outcome.total(|engine| engine.transfers_begun) == 0 {
        return Some("no transfer was tried".to_owned());
    }
    if outcome.total(|engine| engine.transfers_completed) == 0 && !has_faulty_source {
        return Some("no transfer was completed".to_owned());
    }
    let may_lose_leases =
        has_faulty_source || plan.has_fault(Fault::Stall) || outcome.total(|engine| engine.crashes) > 0;
    let open_leases = outcome.total(|engine| engine.open_leases);
    (open_leases > 0 && !may_lose_leases).then(|| format!("the blocks of {open_leases} prefills weren't freed"))
}
