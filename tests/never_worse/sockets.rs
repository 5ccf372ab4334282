//! Rounds with a real process and real connections.

use super::fleet::{self, Engine};
use super::outcome::{check_transfers, compare};
use super::plan::Plan;
use super::round;
use super::setup::DRAIN_REQUEST;
use futures::{StreamExt, stream};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::ctl_ok;
use prefixd_harness::options::{rounds, seeded_rng, sized};
use prefixd_net::BaseUrl;
use rand::RngExt;

/// Port of the proxy, on the node's own loopback address.
const PROXY_PORT: u16 = 8000;
/// Rounds that run at the same time. A round mostly waits.
const CONCURRENT_ROUNDS: usize = 8;

// On a busy machine each thread gets only a small share of the CPU, and two threads would fall behind the requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 16)]
#[ignore = "needs a machine that keeps up with the requests in real time"]
async fn the_proxy_is_never_worse_than_round_robin() {
    let (seed, mut rng) = seeded_rng();
    let plans: Vec<Plan> = (0..rounds(sized(1, 4), 40)).map(|_| Plan::draw(rng.random())).collect();
    let count = plans.len();
    let rounds = stream::iter(plans).enumerate().map(|(number, plan)| play(number, plan));
    let problems: Vec<String> = rounds.buffer_unordered(CONCURRENT_ROUNDS).concat().await;
    println!("CHAOS never_worse seed={seed} rounds={count} problems={}", problems.len());
    assert!(problems.is_empty(), "PREFIXD_SEED={seed}\n{}", problems.join("\n"));
}

/// Plays a round, and returns a description of each way in which prefixd was worse.
async fn play(number: usize, plan: Plan) -> Vec<String> {
    let routed_fleet = fleet::start(&plan.engines).await;
    let plain_fleet = fleet::start(&plan.plain_engines()).await;
    let cluster = start_node(&routed_fleet, &plan).await;
    let proxy: BaseUrl = format!("{}:{PROXY_PORT}", cluster.nodes[0].host).parse().unwrap();

    let next_proxy = async |at: usize| {
        if let Some(engine) = plan.drained_engine.filter(|_| at == DRAIN_REQUEST) {
            let url = format!("http://{}", routed_fleet[engine].addr);
            // With the default deadline, few conversations would move before the round ends.
            ctl_ok(&cluster, 0, &["engine", "drain", &url, "--deadline", "1s", "--force"]).await;
        }
        proxy.clone()
    };
    let (with, without) = round::play(&plan, &routed_fleet, &plain_fleet, next_proxy).await;
    let round = format!("round {number} ({})", plan.description);
    println!("{round}\n    prefixd:     {with}\n    round-robin: {without}");
    cluster.assert_no_panic();
    let mut problems = compare(&plan, &with, &without);
    problems.extend(check_transfers(&plan, &with, 0));
    if !problems.is_empty() {
        println!("{}", cluster.logs());
    }
    problems.iter().map(|problem| format!("{round}: {problem}")).collect()
}

/// Starts a node as the README does. Requests begin as soon as it is ready.
async fn start_node(fleet: &[Engine], plan: &Plan) -> Cluster {
    let mut cluster = Cluster::new(1, &[&format!("--engines={}", fleet::engines_flag(fleet, plan.setup))]);
    let node = &mut cluster.nodes[0];
    node.flags.push(format!("--proxy-addr={}:{PROXY_PORT}", node.host));
    cluster.start().await;
    cluster
}
