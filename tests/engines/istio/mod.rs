//! Responses arrive byte for byte behind an Envoy with Istio's settings (`istio.yaml`), where each of them passes
//! through the endpoint picker.

mod exchange;
mod relay;

use crate::endpoints::{self, Endpoints};
use crate::envoy::{self, Envoy, PICKER_PORT};
use exchange::{Exchange, OpenResponse};
use futures::{StreamExt, stream};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::options::seeded_rng;
use prefixd_net::BaseUrl;
use prefixd_net::http_stream::StreamingClient;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use std::collections::BTreeMap;
use std::future::ready;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

const CONCURRENT_REQUESTS: usize = 16;
/// Shortest time between two requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);
/// Time for which Envoy gets no CPU.
const GATEWAY_PAUSE: Duration = Duration::from_secs(1);

/// Number of requests for each result.
type Outcomes = BTreeMap<Result<(), String>, usize>;

#[derive(Copy, Clone)]
enum Pickers {
    Direct(u32),
    /// One node, behind a [`relay`].
    Delayed,
}

/// Envoy, nodes and two engines.
struct Site {
    envoy: Envoy,
    _endpoints: Endpoints,
    cluster: Cluster,
    gateway: BaseUrl,
    is_gate_open: watch::Sender<bool>,
    seed: u64,
}

/// Ordinary requests in the background.
struct Traffic {
    running: DropGuard,
    outcomes: JoinHandle<Outcomes>,
}

impl Site {
    async fn start(pickers: Pickers) -> Self {
        let (seed, _) = seeded_rng();
        let is_gate_open = watch::Sender::new(true);
        let mut engines = [0; 2];
        for port in &mut engines {
            *port = exchange::start_engine(is_gate_open.subscribe());
        }
        let engines_flag = format!("--engines={}", engines.map(|port| format!("127.0.0.1:{port}")).join(","));
        let size = if let Pickers::Direct(size) = pickers { size } else { 1 };
        let mut cluster = Cluster::new(size, &[&engines_flag]);
        for node in &mut cluster.nodes {
            node.flags.push(format!("--endpoint-picker-addr={}:{PICKER_PORT}", node.host));
        }
        start_nodes(&mut cluster).await;
        let port = match pickers {
            Pickers::Direct(_) => PICKER_PORT,
            Pickers::Delayed => relay::start(cluster.nodes[0].host.clone(), PICKER_PORT, seed).await,
        };
        let endpoints = Endpoints::publish(&cluster, port);
        let envoy = Envoy::with_picker(envoy::like_istio(&endpoints), &cluster, &engines).await;
        Self { gateway: envoy.url().parse().unwrap(), envoy, _endpoints: endpoints, cluster, is_gate_open, seed }
    }

    /// Sends requests until [`Self::check`], and at least `min_requests`.
    fn traffic(&self, min_requests: u64) -> Traffic {
        let stop = CancellationToken::new();
        let running = stop.clone().drop_guard();
        let gateway = self.gateway.clone();
        let seed = self.seed;
        let outcomes = tokio::spawn(async move {
            let client = &StreamingClient::default();
            let gateway = &gateway;
            let numbers = stream::iter(0..).take_while(|number| ready(*number < min_requests || !stop.is_cancelled()));
            let calls = tokio_stream::StreamExt::throttle(numbers, REQUEST_INTERVAL).map(|number: u64| async move {
                Exchange::ordinary(seed.wrapping_add(number)).begin(client, gateway).await?.finish().await
            });
            count(calls.buffer_unordered(CONCURRENT_REQUESTS).collect().await)
        });
        Traffic { running, outcomes }
    }

    /// Ends the traffic, and asserts that all its responses were intact.
    async fn check(&self, traffic: Traffic) {
        drop(traffic.running);
        self.assert_intact("ordinary responses", &traffic.outcomes.await.unwrap());
    }

    /// Begins streams that stay open until [`Self::release`].
    async fn hold(&self, streams: u64) -> Vec<OpenResponse> {
        self.is_gate_open.send_replace(false);
        let client = StreamingClient::default();
        let calls = stream::iter(0..streams).map(|seed| Exchange::held(seed).begin(&client, &self.gateway));
        calls.buffer_unordered(CONCURRENT_REQUESTS).map(Result::unwrap).collect().await
    }

    /// Lets the streams end, and asserts that they are intact.
    async fn release(&self, held: Vec<OpenResponse>) {
        self.is_gate_open.send_replace(true);
        let results = futures::future::join_all(held.into_iter().map(OpenResponse::finish)).await;
        self.assert_intact("held streams", &count(results));
    }

    fn assert_intact(&self, what: &str, outcomes: &Outcomes) {
        println!("{what}: {outcomes:?}");
        assert!(outcomes.keys().all(Result::is_ok), "{what} failed\n{}{}", self.envoy.log_tail(), self.cluster.logs());
        self.cluster.assert_no_panic();
    }
}

/// Starts the nodes that don't run, and waits until all pass their readiness probes.
async fn start_nodes(cluster: &mut Cluster) {
    cluster.start().await;
    for node in &cluster.nodes {
        cluster.wait("readiness", async || endpoints::is_ready(&node.host).await.then_some(()).ok_or("unready")).await;
    }
}

fn count(results: Vec<Result<(), String>>) -> Outcomes {
    let mut outcomes = Outcomes::new();
    for result in results {
        *outcomes.entry(result).or_default() += 1;
    }
    outcomes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Envoy: tests/engines/install-envoy.sh"]
async fn delayed_frames_damage_no_response() {
    let site = Site::start(Pickers::Delayed).await;
    site.check(site.traffic(1_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Envoy: tests/engines/install-envoy.sh"]
async fn a_rolling_restart_damages_no_response() {
    let mut site = Site::start(Pickers::Direct(3)).await;
    let traffic = site.traffic(2_000);
    for number in 0..site.cluster.nodes.len() {
        let held = site.hold(30).await;
        let node = &site.cluster.nodes[number];
        node.signal(Signal::TERM);
        let is_closed = async || TcpStream::connect((node.host.as_str(), PICKER_PORT)).await.err().ok_or("it is open");
        site.cluster.wait("the picker's port to close", is_closed).await;
        site.release(held).await;
        assert!(site.cluster.wait("the node's exit", async || node.exit_status().ok_or("it runs")).await.success());
        start_nodes(&mut site.cluster).await;
    }
    site.check(traffic).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Envoy: tests/engines/install-envoy.sh"]
async fn an_upgrade_in_place_damages_no_response() {
    let mut site = Site::start(Pickers::Direct(1)).await;
    let traffic = site.traffic(500);
    let held = site.hold(30).await;
    site.cluster.upgrade(0).await;
    site.check(site.traffic(100)).await;
    site.release(held).await;
    site.cluster
        .wait("the predecessor's exit", async || site.cluster.nodes[0].predecessors()[0].ok_or("it runs"))
        .await;
    site.check(traffic).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Envoy: tests/engines/install-envoy.sh"]
async fn slow_and_cancelled_streams_do_not_affect_others() {
    // Each stream takes two sockets, here and in Envoy.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let site = Site::start(Pickers::Direct(1)).await;
    let mut held = site.hold(4_000).await;
    // 20 MB are more than the sockets and Envoy buffer for a client that doesn't read.
    let unread = Exchange { events: Some(500), words: 2_000, ..Exchange::default() };
    let unread = unread.begin(&StreamingClient::default(), &site.gateway).await.unwrap();
    let traffic = site.traffic(300);
    // A busy Envoy notices all cancellations at once.
    site.envoy.signal(Signal::STOP);
    held.truncate(500);
    tokio::time::sleep(GATEWAY_PAUSE).await;
    site.envoy.signal(Signal::CONT);
    site.check(traffic).await;
    site.release(held).await;
    unread.finish().await.unwrap();
}
