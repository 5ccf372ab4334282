//! An autoscaler follows `prefixd_pool_needed_engines` through a tenfold rise and fall of the load.
//!
//! The rule and its defaults are those of Kubernetes' HorizontalPodAutoscaler with an average value of 1.

use super::client::{Client, summarize};
use super::fleet::start_nodes;
use super::scenario::{Application, ENGINE, Scenario};
use prefixd_routing::admin::Caller;
use prefixd_routing::pick::Policy;
use prefixd_simulator::model::Profile;
use prefixd_test_simulation::cluster::Node;
use prefixd_test_simulation::simulation;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const MAX_ENGINES: usize = 16;
const TICK: Duration = Duration::from_secs(15);
const TOLERANCE: f64 = 0.1;
/// In ticks: the start of an engine, the window before the fleet shrinks, and the end of a phase that must be stable.
const START_TICKS: usize = 8;
const STABILIZATION_TICKS: usize = 20;
const SETTLED_TICKS: usize = 20;
/// The load relative to the peak, and its ticks.
const PHASES: [(f64, u32); 3] = [(0.1, 20), (1.0, 120), (0.1, 60)];

/// The recommendations and the sizes of the fleet in all ticks so far.
struct Autoscaler {
    recommended: Vec<usize>,
    sizes: Vec<usize>,
}

impl Autoscaler {
    /// Applies the metric, and returns the number of engines that have finished their start.
    fn tick(&mut self, needed: f64) -> usize {
        let size = *self.sizes.last().unwrap();
        let is_close = (needed / size as f64 - 1.0).abs() <= TOLERANCE;
        let wanted = if is_close { size } else { (needed.ceil() as usize).clamp(1, MAX_ENGINES) };
        self.recommended.push(wanted);
        let stabilized = *self.recommended.iter().rev().take(STABILIZATION_TICKS).max().unwrap();
        let growth_limit = (2 * size).max(size + 4);
        self.sizes.push(if wanted > size { wanted.min(growth_limit) } else { stabilized.min(size) });
        *self.sizes.iter().rev().take(START_TICKS + 1).min().unwrap()
    }
}

async fn resize(node: &Node, before: usize, after: usize) {
    let operation = if after > before { "add" } else { "remove" };
    for host in before.min(after)..before.max(after) {
        let arguments = json!({"engine": format!("http://10.0.0.{host}:8000")}).to_string();
        node.admin.run(None, operation, arguments.as_bytes(), Caller::Operator).await.unwrap();
    }
}

/// Returns the sizes of the fleet in each phase.
async fn follow_load(profile: Profile, application: Application, peak_rate: f64) -> Vec<Vec<usize>> {
    let nodes = start_nodes(&Scenario::of_fleet(vec![profile; MAX_ENGINES], false), Policy::LowestCost).await;
    let mut autoscaler = Autoscaler { recommended: Vec::new(), sizes: vec![1] };
    let mut running = 1;
    resize(&nodes[0], MAX_ENGINES, running).await;
    let mut phases = Vec::new();
    for (phase, (load, ticks)) in PHASES.into_iter().enumerate() {
        let end = Instant::now() + TICK * ticks;
        let client = Client::of_nodes(&nodes, end..end);
        // In the last phase, as few as eight conversations are live. With random arrivals, their real demand would vary
        // by a third, and a fleet that follows it would seem to oscillate.
        if phase == PHASES.len() - 1 {
            tokio::spawn(client.regular_loop(application, load * peak_rate));
        } else {
            tokio::spawn(client.open_loop(application, load * peak_rate));
        }
        let first = autoscaler.sizes.len();
        for _ in 0..ticks {
            sleep(TICK).await;
            let ready = autoscaler.tick(nodes[0].router.demands().iter().map(|demand| demand.needed).sum());
            resize(&nodes[0], running, ready).await;
            running = ready;
        }
        phases.push(autoscaler.sizes[first..].to_vec());
    }
    phases
}

fn meets_targets(profile: Profile, engines: usize, application: Application, rate: f64) -> bool {
    let scenario = Scenario::of_fleet(vec![profile; engines], false);
    simulation::run(0, Duration::from_millis(1), async {
        let nodes = start_nodes(&scenario, Policy::LowestCost).await;
        let period = Instant::now() + Duration::from_mins(3)..Instant::now() + Duration::from_mins(8);
        summarize(&scenario, &Client::of_nodes(&nodes, period).open_loop(application, rate).await).within_targets >= 0.9
    })
}

#[test]
#[ignore = "takes minutes"]
fn an_autoscaler_settles_near_the_smallest_sufficient_fleet() {
    let questions = Application::questions(3_000, 50);
    let agents = Application { later: 100, turns: 20, pause_s: 4.0, keeps_answers: true, ..questions };
    for (bound, profile, application, peak_rate) in [
        ("prefill", ENGINE, Application::questions(4_000, 100), 7.0),
        ("decode", Profile { kv_read: 0.4, ..ENGINE }, Application::questions(300, 1_000), 7.0),
        ("cache", Profile { cache_tokens: 60_000, ..ENGINE }, agents, 0.7),
    ] {
        let phases = simulation::run(0, Duration::from_millis(1), follow_load(profile, application, peak_rate));
        for ((load, _), sizes) in PHASES.iter().zip(phases).skip(1) {
            let settled = &sizes[sizes.len() - SETTLED_TICKS..];
            let is_enough = |engines| meets_targets(profile, engines, application, load * peak_rate);
            let mut smallest = settled[0];
            while smallest < MAX_ENGINES && !is_enough(smallest) {
                smallest += 1;
            }
            while smallest > 1 && is_enough(smallest - 1) {
                smallest -= 1;
            }
            let each_minute: Vec<_> = sizes.iter().step_by(4).collect();
            println!("{bound} at load {load}: {smallest} engines suffice, and the autoscaler has {each_minute:?}");
            assert!(settled.iter().all(|size| size.abs_diff(smallest) <= (smallest / 4).max(1)), "{bound}");
            assert!(settled.is_sorted() || settled.iter().rev().is_sorted(), "{bound} oscillates");
        }
    }
}
