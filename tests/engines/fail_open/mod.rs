//! Routing through prefixd is never worse than routing without it. An Envoy that doesn't ask the nodes is in front of
//! the same simulated engines as one that does, or as the nodes' proxies. Both get the same requests at the same time, while
//! nodes, sidecars and engines fail at random.

mod requests;
mod site;

use prefixd_harness::options::{rounds, seeded_rng};
use rand::seq::SliceRandom;
use requests::{Outcome, Requests};
use site::{Fault, Frontend, Site};
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Requests of one step, and the time between two of them.
const STEP_REQUESTS: usize = 100;
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);
/// Longer than any request takes on a busy machine, and the shorter wait of steps in which an engine or a proxy may be frozen.
const TIMEOUT: Duration = Duration::from_secs(60);
const FROZEN_TIMEOUT: Duration = Duration::from_secs(8);
/// Faults that overlap. Each lasts for as many steps.
const CONCURRENT_FAULTS: usize = 2;
/// Consecutive steps in which a working engine may get no request. Its last load report counts for five seconds, and
/// the prompts that a failed sidecar never reported for three.
const MAX_IDLE_STEPS: usize = 2;
/// The first faults of a run, during which all nodes work. If the nodes were away whenever an engine failed, both Envoys
/// would choose at random, and chance would decide the comparison of the totals.
const OPENING_FAULTS: [Fault; 2] = [Fault::EngineOfOtherModel; 2];

/// Outcomes of the same requests with and without prefixd.
#[derive(Default)]
struct Step {
    with: Vec<Outcome>,
    without: Vec<Outcome>,
}

fn failures(outcomes: &[Outcome]) -> Vec<&str> {
    outcomes.iter().filter_map(|outcome| outcome.failure.as_deref()).collect()
}

/// Sends the requests of a step, and makes a change after the first tenth of them.
async fn play(
    site: &mut Site,
    requests: &mut Requests,
    timeout: Duration,
    change: impl AsyncFnOnce(&mut Site),
) -> Step {
    let mut calls: Vec<[JoinHandle<Outcome>; 2]> = Vec::new();
    let mut change = Some(change);
    let mut pace = tokio::time::interval(REQUEST_INTERVAL);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for number in 0..STEP_REQUESTS {
        if let Some(change) = change.take_if(|_| number == STEP_REQUESTS / 10) {
            // Without retries, chance would decide which gateway has a request on an engine that restarts.
            while site.is_like_istio() && !calls.iter().flatten().all(JoinHandle::is_finished) {
                pace.tick().await;
            }
            change(site).await;
        }
        pace.tick().await;
        let request = requests.next(site.has_other_model(), change.is_none() && site.all_engines_work());
        calls.push(site.gateways(number).map(|gateways| request.send(gateways, timeout)));
    }
    let mut step = Step::default();
    for [with, without] in calls {
        step.with.push(with.await.unwrap());
        step.without.push(without.await.unwrap());
    }
    step
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Envoy: tests/engines/install-envoy.sh"]
async fn no_more_requests_fail_with_the_picker_than_without() {
    compare(Frontend::Picker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Envoy: tests/engines/install-envoy.sh"]
async fn no_more_requests_fail_with_the_proxy_than_without() {
    compare(Frontend::Proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Envoy: tests/engines/install-envoy.sh"]
async fn no_more_requests_fail_with_the_settings_of_istio() {
    compare(Frontend::Istio).await;
}

async fn compare(frontend: Frontend) {
    let (seed, mut rng) = seeded_rng();
    let (mut site, mut requests) = (Site::start(frontend, seed).await, Requests::new(seed));
    let (began, mut active, mut idle_steps) = (Instant::now(), VecDeque::<(Fault, usize)>::new(), HashMap::new());
    let (mut steps, mut failed_with, mut failed_without) = (0, 0, 0);
    for round in 0..rounds(1, 20) {
        let mut faults = frontend.faults();
        faults.shuffle(&mut rng);
        if round == 0 {
            faults.splice(0..0, OPENING_FAULTS);
        }
        for fault in faults {
            let may_hang = active
                .iter()
                .map(|(old, _)| *old)
                .chain([fault])
                .any(|one| one == Fault::EngineFrozen || one == Fault::NodeFrozen && frontend == Frontend::Proxy);
            let timeout = if may_hang { FROZEN_TIMEOUT } else { TIMEOUT };
            let change = async |site: &mut Site| {
                while let Some((old, target)) = active.front().copied()
                    && (active.len() >= CONCURRENT_FAULTS || Fault::conflicts(old, fault))
                {
                    site.end(old, target).await;
                    active.pop_front();
                }
                active.push_back((fault, site.begin(fault, &mut rng).await));
            };
            let Step { with, without } = play(&mut site, &mut requests, timeout, change).await;
            let (ours, theirs) = (failures(&with), failures(&without));
            let at = format!("step {steps}, {active:?}");
            println!("{at}: {} requests failed with prefixd, {} without", ours.len(), theirs.len());
            // Where both choose at random, their counts differ by chance: this allows four standard deviations.
            let limit = theirs.len() as f64 + 4.0 * (2.0 * theirs.len() as f64).sqrt();
            assert!(ours.len() as f64 <= limit, "{at}: {ours:?}\n{}", site.logs());

            let mut idle = site.working_engines();
            idle.retain(|engine| with.iter().all(|outcome| outcome.engine != *engine));
            idle_steps.retain(|engine, _| idle.contains(engine));
            for engine in idle {
                let count = idle_steps.entry(engine.clone()).and_modify(|count| *count += 1).or_insert(1);
                assert!(*count <= MAX_IDLE_STEPS, "{at}: {engine} was idle\n{}", site.logs());
            }
            (steps, failed_with, failed_without) = (steps + 1, failed_with + ours.len(), failed_without + theirs.len());
        }
    }
    println!(
        "CHAOS fail_open front={frontend:?} seed={seed} seconds={} faults={steps} requests={} failed_with={failed_with} \
         failed_without={failed_without}",
        began.elapsed().as_secs(),
        steps * STEP_REQUESTS,
    );
    assert!(failed_with <= failed_without && failed_without > 0);
    site.cluster.assert_no_panic();
}
