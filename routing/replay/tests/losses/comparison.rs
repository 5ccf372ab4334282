//! Comparisons of policies under load that drifts: how often they are wrong, and how they end.

use super::client::{Client, Outcome, Reply, converse, exponential, summarize};
use super::fleet::start_nodes;
use super::scenario::{Application, ENGINE, Scenario};
use futures::future::join_all;
use prefixd_routing::journal::comparison::{Measure, Report, Row};
use prefixd_routing::pick::Policy;
use prefixd_routing::router::ComparisonCommand;
use prefixd_test_simulation::cluster::Node;
use prefixd_test_simulation::simulation;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::f64::consts::TAU;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const BASELINES: [Policy; 3] = [Policy::RoundRobin, Policy::LeastRequests, Policy::Sticky];
const WARM_UP: Duration = Duration::from_secs(40);
const PERIOD: Duration = Duration::from_secs(40);
const DURATION: Duration = Duration::from_secs(800);
/// Share by which the rate swings around its mean.
const DRIFT: f64 = 0.5;
const MAX_FALSE_SHARE: f64 = 0.1;
const MIN_COVERED_SHARE: f64 = 0.8;

/// Slow engines, which little traffic keeps busy.
fn draw(seed: u64) -> Scenario {
    let mut rng = StdRng::seed_from_u64(seed);
    let engines = rng.random_range(2..=4);
    let mut engine = ENGINE;
    engine.token *= 10.0;
    engine.overhead *= 3.0;
    engine.cache_tokens = rng.random_range(12_000..40_000);
    let application = Application {
        systems: 8,
        system: rng.random_range(0..800),
        later: 60,
        turns: rng.random_range(3..=5),
        pause_s: 2.0,
        keeps_answers: true,
        ..Application::questions(rng.random_range(200..600), 30)
    };
    Scenario {
        seed,
        nodes: if seed.is_multiple_of(4) { 3 } else { 1 },
        applications: vec![application],
        conversations_per_s: rng.random_range(0.06..0.12) * engines as f64,
        ..Scenario::of_fleet(vec![engine; engines], rng.random())
    }
}

/// Begins conversations at a rate that follows a wave. The scenario determines the wave, and `seed` the requests.
async fn send_traffic(scenario: &Scenario, seed: u64, nodes: &[Node]) -> Vec<Reply> {
    let mut wave = StdRng::seed_from_u64(!scenario.seed);
    let phase = wave.random_range(0.0..TAU);
    let cycles = wave.random_range(0.3..2.0);
    let began = Instant::now();
    let client = Client::of_nodes(nodes, began + WARM_UP..began + WARM_UP + DURATION);
    let application = scenario.applications[0];
    let mut rng = StdRng::seed_from_u64(seed);
    let mut conversations = Vec::new();
    while Instant::now() < client.period.end {
        let angle = phase + TAU * cycles * began.elapsed().div_duration_f64(DURATION);
        let rate = scenario.conversations_per_s * (1.0 + DRIFT * angle.sin());
        sleep(Duration::from_secs_f64(exponential(&mut rng) / rate)).await;
        let client = client.clone();
        let mut rng = StdRng::seed_from_u64(rng.random());
        conversations.push(tokio::spawn(async move { converse(application, &client, &mut rng).await }));
    }
    join_all(conversations).await.into_iter().flat_map(Result::unwrap).collect()
}

/// Runs a comparison. Of three nodes, the one that starts it stops soon after, and the others must agree.
fn compare(scenario: &Scenario, baseline: Policy) -> Report {
    simulation::run(scenario.seed, Duration::from_millis(1), async {
        let nodes = start_nodes(scenario, Policy::LowestCost).await;
        let serving = &nodes[nodes.len() / 3..];
        let operate = async {
            sleep(WARM_UP).await;
            let command = ComparisonCommand::Start { baseline, pool: None, duration: DURATION, period: PERIOD };
            nodes[0].router.compare(command).unwrap();
            sleep(Duration::from_secs(1)).await;
            if nodes.len() > 1 {
                nodes[0].stop.cancel();
            }
            sleep(DURATION + PERIOD).await;
        };
        tokio::join!(send_traffic(scenario, scenario.seed, serving), operate);
        let report = serving[0].router.comparison().unwrap();
        assert_eq!(report.seconds_left, 0);
        for node in serving {
            assert_eq!(node.router.comparison().unwrap().periods.len(), report.periods.len());
        }
        report
    })
}

/// What the clients see if one policy routes all the time. They send other requests than in the comparison.
fn run_alone(scenario: &Scenario, policy: Policy) -> Outcome {
    simulation::run(scenario.seed, Duration::from_millis(1), async {
        let nodes = start_nodes(scenario, policy).await;
        summarize(scenario, &send_traffic(scenario, scenario.seed + (1 << 32), &nodes).await)
    })
}

/// For each mean but the errors, whether the interval contains the difference between separate runs.
fn coverage(scenario: &Scenario, report: &Report) -> [bool; 4] {
    let own = run_alone(scenario, Policy::LowestCost);
    let other = run_alone(scenario, report.baseline);
    let differences = [
        (Measure::FirstToken, 1e3 * (own.first_token_s - other.first_token_s)),
        (Measure::BetweenTokens, 1e3 * (own.between_tokens_s - other.between_tokens_s)),
        (Measure::EndToEnd, 1e3 * (own.end_to_end_s - other.end_to_end_s)),
        (Measure::ComputedTokens, own.computed_tokens - other.computed_tokens),
    ];
    differences.map(|(measure, difference)| {
        row(report, measure).difference.is_some_and(|[low, high]| (low..=high).contains(&difference))
    })
}

fn row(report: &Report, measure: Measure) -> &Row {
    report.rows.iter().find(|row| row.measure == measure).unwrap()
}

fn has_finding(report: &Report) -> bool {
    report.harm.is_some() || report.rows.iter().any(|row| row.finding == "better" || row.finding == "worse")
}

#[test]
fn a_comparison_outlasts_its_node_and_finds_the_gain_over_round_robin() {
    let scenario = draw(0);
    let report = compare(&scenario, Policy::RoundRobin);
    assert_eq!(report.periods.len(), 20, "{report:#?}");
    assert_eq!(row(&report, Measure::ComputedTokens).finding, "better", "{report:#?}");
    assert_eq!(row(&report, Measure::CachedShare).finding, "better", "{report:#?}");
    assert!(coverage(&scenario, &report)[3], "{report:#?}");
}

#[test]
fn a_policy_that_overloads_the_engines_ends_the_comparison() {
    let mut scenario = Scenario { conversations_per_s: 0.2, ..draw(0) };
    scenario.engines = vec![scenario.engines[0]; 4];
    for engine in &mut scenario.engines[..2] {
        *engine = engine.with_speed(0.1);
    }
    let report = compare(&scenario, Policy::RoundRobin);
    assert!(report.harm.as_ref().is_some_and(|harm| harm.contains("as long as before")), "{report:#?}");
    assert!(report.conclusion.contains("can't tell yet: both policies need requests"), "{report:#?}");
}

#[test]
#[ignore = "takes minutes"]
fn calibration_a_policy_rarely_differs_from_itself() {
    let seeds = prefixd_test_seeds::seeds(100);
    let total = seeds.clone().count();
    let wrong: Vec<u64> = seeds.filter(|seed| has_finding(&compare(&draw(*seed), Policy::LowestCost))).collect();
    println!("a difference or harm in {} of {total} seeds: {wrong:?}", wrong.len());
    assert!(wrong.len() as f64 <= MAX_FALSE_SHARE * total as f64);
}

#[test]
#[ignore = "takes minutes"]
fn calibration_the_intervals_contain_the_result_of_separate_runs() {
    let seeds = prefixd_test_seeds::seeds(100);
    let total = seeds.clone().count();
    let mut missed = Vec::new();
    let mut findings = 0;
    for seed in seeds {
        let scenario = draw(seed);
        let report = compare(&scenario, BASELINES[seed as usize % BASELINES.len()]);
        findings += usize::from(has_finding(&report));
        if coverage(&scenario, &report).contains(&false) {
            missed.push((seed, report.harm));
        }
    }
    let covered = total - missed.len();
    println!("all intervals hold in {covered} of {total} seeds, and {findings} have a finding; missed: {missed:?}");
    assert!(covered as f64 >= MIN_COVERED_SHARE * total as f64);
}
