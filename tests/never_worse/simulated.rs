//! Rounds in virtual time, which a seed reproduces. They add three nodes, drains, slow networks and clients
//! that leave, and check what the nodes have recorded and still hold. See docs/contributing/reliability.md.

use super::fleet::{self, Engine};
use super::outcome::{check_transfers, compare};
use super::plan::Plan;
use super::round;
use super::setup::{DRAIN_REQUEST, ENGINES};
use prefixd_harness::options::{is_long, length, sized};
use prefixd_net::environment;
use prefixd_routing::admin::Caller;
use prefixd_routing::router::AdmissionConfig;
use prefixd_test_seeds::{is_single_seed, scaled, seeds};
use prefixd_test_simulation::cluster::{Cluster, Node};
use prefixd_test_simulation::simulation::{self, SentRequest};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Once;
use std::time::Duration;

const DRAIN_DEADLINE: Duration = Duration::from_secs(1);
/// Time from the last response until nothing may be left allocated.
const SETTLING_TIME: Duration = Duration::from_secs(8);
/// Each seed that is a multiple of this number is played twice.
const REPEAT_EVERY: u64 = 10;

thread_local! {
    /// Set by a panic in any task of this thread's simulation.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// What a simulated round adds to its plan.
#[derive(Debug)]
struct Conditions {
    nodes: u8,
    /// Longest time of a message on the network.
    max_delay: Duration,
    /// A node that gets no requests, but may be the owner, stops before the request with this number.
    node_stops_at: Option<usize>,
}

/// Everything that a round has shown.
#[derive(PartialEq)]
struct Report {
    problems: Vec<String>,
    outcomes: String,
    trace: Vec<SentRequest>,
    /// The access log of the first node.
    records: Vec<String>,
    has_waited_for_frozen_prefill: bool,
}

#[test]
fn the_proxy_is_never_worse_than_round_robin() {
    let seeds = seeds(if is_long() { length(21, 3_000).into() } else { sized(scaled(21), 1_000) });
    let mut failed_seeds = Vec::new();
    let mut frozen_prefill_rounds = 0;
    for seed in seeds.clone() {
        let mut report = play(seed);
        if report.has_waited_for_frozen_prefill {
            frozen_prefill_rounds += 1;
        }
        if seed.is_multiple_of(REPEAT_EVERY) && play(seed) != report {
            report.problems.push("a second run differs".to_owned());
        }
        if is_single_seed() {
            for request in report.trace.iter().filter(|request| request.id.is_some()) {
                println!("{request:?}");
            }
            println!("{}", report.records.join("\n"));
        }
        if !report.problems.is_empty() {
            println!("seed {seed}: {}\n{}", report.problems.join("; "), report.outcomes);
            failed_seeds.push(seed);
        }
    }
    println!(
        "CHAOS never_worse seeds={seeds:?} frozen_prefill_rounds={frozen_prefill_rounds} problems={}",
        failed_seeds.len()
    );
    assert!(failed_seeds.is_empty(), "set PREFIXD_SEEDS=1 and PREFIXD_SEED to one of {failed_seeds:?}");
}

#[test]
fn a_long_prompt_on_a_frozen_prefill_engine_is_retried_within_the_documented_time() {
    // With the second seed, the network delays the short prompts that the node times.
    for seed in [1_606_099_177, 148_844_811] {
        let report = play(seed);
        assert!(report.has_waited_for_frozen_prefill, "seed {seed} no longer has this situation:\n{}", report.outcomes);
        assert!(report.problems.is_empty(), "seed {seed}: {:?}\n{}", report.problems, report.outcomes);
    }
}

#[test]
fn an_engine_that_fails_quickly_attracts_no_requests_while_the_others_are_full() {
    check_round(3_260_414_267, "full_engines@0 status_4xx@3(400)");
    check_round(3_260_414_505, "status_5xx@0(500) full_engines@5");
}

#[test]
fn a_request_survives_a_crashed_and_a_frozen_prefill_engine() {
    check_round(3_260_414_364, "prefill_crash@4 frozen@7");
}

#[test]
fn the_queue_behind_a_long_prefill_is_not_taken_for_a_limit_of_slots() {
    check_round(3_260_414_260, "hanging_reads@4 long_prefill@0");
}

/// Plays a round, which must have these behaviors and no problem.
fn check_round(seed: u64, behaviors: &str) {
    let report = play(seed);
    assert!(report.outcomes.contains(behaviors), "the seed no longer has this situation:\n{}", report.outcomes);
    assert!(report.problems.is_empty(), "{:?}\n{}", report.problems, report.outcomes);
}

fn play(seed: u64) -> Report {
    notice_panics();
    let mut plan = Plan::draw(seed);
    let conditions = draw_conditions(&mut plan, &mut StdRng::seed_from_u64(!seed));
    let mut report = simulation::run(seed, conditions.max_delay, simulate(&plan, &conditions));
    if HAS_PANICKED.take() {
        report.problems.push("a task has panicked".to_owned());
    }
    report
}

/// A runtime hides the panics of its tasks.
fn notice_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            print(panic);
        }));
    });
}

fn draw_conditions(plan: &mut Plan, rng: &mut StdRng) -> Conditions {
    if rng.random_bool(0.3) {
        plan.description += " leaving_clients";
        for request in plan.requests.iter_mut().filter(|request| request.attempts == 1) {
            if rng.random_bool(0.15) {
                request.leaves_after = Some(Duration::from_millis(rng.random_range(1..1_000)));
            }
        }
    }
    if plan.drained_engine.is_none() && plan.impaired_engines < 2 && rng.random_bool(0.3) {
        let engine = rng.random_range(..ENGINES);
        plan.description += &format!(" drain@{engine}");
        plan.drained_engine = Some(engine);
        plan.impaired_engines += 1;
    }
    if rng.random_bool(0.3) {
        plan.description += " small_caches";
        for engine in &mut plan.engines {
            engine.profile.cache_tokens /= 4;
        }
    }
    if rng.random_bool(0.3) {
        plan.description += " priorities";
        for engine in &mut plan.engines {
            engine.profile.has_priorities = true;
        }
    }
    let nodes = *[1, 3].choose(rng).unwrap();
    Conditions {
        nodes,
        max_delay: Duration::from_millis(*[1, 5, 40].choose(rng).unwrap()),
        node_stops_at: (nodes > 1 && rng.random_bool(0.3)).then(|| rng.random_range(..plan.requests.len())),
    }
}

async fn simulate(plan: &Plan, conditions: &Conditions) -> Report {
    let cluster = Cluster::default();
    let routed_fleet = fleet::simulate(&plan.engines, &cluster, 0);
    let plain_fleet = fleet::simulate(&plan.plain_engines(), &Cluster::default(), 1);
    let admission =
        AdmissionConfig { timeout: Duration::from_secs(300), is_enabled: true, ..AdmissionConfig::default() };
    let pools = fleet::engines_flag(&routed_fleet, plan.setup).parse().unwrap();
    let mut nodes = cluster.start_nodes(conditions.nodes, &pools, &admission).await;
    let stopping = conditions.node_stops_at.map(|at| (at, nodes.remove(at % 3)));

    let mut drain_ends = Duration::MAX;
    let next_proxy = async |at: usize| {
        if let Some((_, node)) = stopping.as_ref().filter(|(stops_at, _)| *stops_at == at) {
            node.stop.cancel();
        }
        if let Some(engine) = plan.drained_engine.filter(|_| at == DRAIN_REQUEST) {
            let seconds = DRAIN_DEADLINE.as_secs();
            let arguments = json!({"engine": routed_fleet[engine].addr, "deadline_seconds": seconds, "force": true});
            nodes[0].admin.run(None, "drain", arguments.to_string().as_bytes(), Caller::Operator).await.unwrap();
            drain_ends = environment::unix_time() + DRAIN_DEADLINE;
        }
        nodes[at % nodes.len()].addr.into()
    };
    let (mut with, without) = round::play(plan, &routed_fleet, &plain_fleet, next_proxy).await;
    tokio::time::sleep(SETTLING_TIME).await;
    with.count_leases(&routed_fleet);

    let trace = simulation::trace();
    let mut problems = compare(plan, &with, &without);
    problems.extend(check_transfers(plan, &with, abandoned_prefills(&nodes[0], &routed_fleet, &trace)));
    problems.extend(check_records(&nodes, &trace));
    problems.extend(check_allocations(&nodes));
    problems.extend(simulation::take_violations());
    problems.extend(check_drain(plan, &routed_fleet, &trace, drain_ends));
    let outcomes =
        format!("    {} {conditions:?}\n    prefixd:     {with}\n    round-robin: {without}", plan.description);
    let records = nodes[0].router.journal().latest(usize::MAX);
    let records = records.iter().rev().map(|record| serde_json::to_string(record).unwrap()).collect();
    Report { problems, outcomes, trace, records, has_waited_for_frozen_prefill: with.has_waited_for_frozen_prefill }
}

/// The id of the client's request to which a request belongs, without the suffix of a release.
fn client_id(request: &SentRequest) -> Option<&str> {
    request.id.as_ref()?.to_str().ok()?.split('-').next()
}

/// Checks that each node knows exactly one record of each request, with a status unless the client has left.
fn check_records(nodes: &[Node], trace: &[SentRequest]) -> Option<String> {
    let received = trace.iter().filter(|request| nodes.iter().any(|node| node.addr == request.server));
    let expected: BTreeMap<&str, usize> = received.filter_map(client_id).map(|id| (id, 1)).collect();
    for node in nodes {
        let records = node.router.journal().latest(usize::MAX);
        let mut counts = BTreeMap::new();
        for record in &records {
            *counts.entry(record.id.as_str()).or_default() += 1;
            if record.status.is_none() && record.error.as_deref() != Some("client_closed") {
                return Some(format!("request {} was neither answered nor refused", record.id));
            }
        }
        if counts != expected {
            return Some(format!("{} has {} records of {} requests", node.addr, records.len(), expected.len()));
        }
    }
    None
}

/// Counts the clients that left while a prefill engine had their request.
fn abandoned_prefills(node: &Node, fleet: &[Engine], trace: &[SentRequest]) -> usize {
    let mut count = 0;
    for record in node.router.journal().latest(usize::MAX) {
        // The exact id omits the release of an earlier attempt, which may follow the last step.
        let steps = trace.iter().filter(|request| request.id.as_ref().is_some_and(|id| *id == record.id));
        let last_engine = steps.rev().find_map(|step| fleet.iter().position(|engine| engine.addr == step.server));
        if record.status.is_none() && last_engine.is_some_and(|engine| engine >= ENGINES) {
            count += 1;
        }
    }
    count
}

fn check_allocations(nodes: &[Node]) -> Vec<String> {
    let allocations = nodes.iter().flat_map(|node| node.proxy.allocations());
    allocations
        .filter(|(_, amount)| amount.abs() > 0.5)
        .map(|(name, amount)| format!("{amount} {name} are left"))
        .collect()
}

/// Checks that a drained engine gets no request after the deadline, except for the later steps of a delivered request.
fn check_drain(plan: &Plan, fleet: &[Engine], trace: &[SentRequest], drain_ends: Duration) -> Option<String> {
    let drained = fleet[plan.drained_engine?].addr;
    let prefill_engines = if plan.setup.has_roles() { &fleet[ENGINES..] } else { &[] };
    let mut delivered = BTreeSet::new();
    for request in trace {
        let Some(id) = client_id(request) else { continue };
        if request.time > drain_ends {
            if request.server == drained && !delivered.contains(id) {
                return Some(format!("the drained engine got request {id} {:?} late", request.time - drain_ends));
            }
        } else if request.server == drained || prefill_engines.iter().any(|engine| engine.addr == request.server) {
            delivered.insert(id);
        }
    }
    None
}
