//! Requests wait through Choose while nodes and gateways die, clients leave, and messages are late or lost.
//!
//! The invariants are that a request gets one engine, and that no load or place in the queue outlives its request.

use axum::body::Body;
use axum::http::Request;
use futures::future::join_all;
use prefixd_net::http_stream::StreamingClient;
use prefixd_proto::gateway::ChooseRequest;
use prefixd_routing::router::AdmissionConfig;
use prefixd_simulator::engine::Config;
use prefixd_simulator::model::{Profile, RACE};
use prefixd_test_seeds::{scaled, seeds};
use prefixd_test_simulation::cluster::{Cluster, Node};
use prefixd_test_simulation::engine::{Behavior, random_text};
use prefixd_test_simulation::{gateway, simulation};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const MODEL: &str = "m";
const REQUESTS: usize = 150;
const SECOND: Duration = Duration::from_secs(1);
const KEPT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 254, 0, 0)), 8000);
const KILLED: SocketAddr = SocketAddr::new(KEPT.ip(), 8001);
/// Time after which the nodes end a request whose last report is lost.
const EXPIRY: Duration = Duration::from_secs(21);

/// Sends a stream, and returns true if it is answered.
async fn send(gateway: SocketAddr, number: usize) -> bool {
    let messages = [json!({"role": "user", "content": random_text(&mut StdRng::seed_from_u64(number as u64), 200)})];
    let body = json!({"model": MODEL, "messages": messages, "stream": true, "min_tokens": 300});
    let request = Request::post("/v1/chat/completions").header("content-type", "application/json");
    let request = request.header("x-request-id", number).header("x-api-key", ["a", "b"][number % 2]);
    let request = request.body(Body::from(body.to_string())).unwrap();
    let Ok(response) = StreamingClient::default().send(&gateway.into(), request).await else { return false };
    response.status().is_success() && axum::body::to_bytes(response.into_body(), usize::MAX).await.is_ok()
}

fn open_tokens(node: &Node) -> f64 {
    node.router.work().values().map(|work| work.tracked_tokens).sum()
}

fn waiting_requests(node: &Node) -> u64 {
    let rows = node.router.journal().summary(SECOND).waits;
    rows.iter().filter(|row| row.cause.is_in_prefixd()).map(|row| row.waiting_requests).sum()
}

async fn start_nodes(has_events: bool) -> Vec<Node> {
    let cluster = Cluster::default();
    let engines = ["10.0.0.0:8000", "10.0.0.1:8000"];
    for addr in engines {
        let profile = Profile { slots: 8, block_tokens: 64, ..RACE };
        let config = Config { addr: addr.parse().unwrap(), model: MODEL.to_owned(), profile };
        cluster.start_engine(config, Behavior { has_events, stream_interval: 128, ..Behavior::default() });
    }
    let queue = AdmissionConfig { is_enabled: true, timeout: Duration::from_mins(9), ..AdmissionConfig::default() };
    let nodes = cluster.start_nodes(3, &engines.join(",").parse().unwrap(), &queue).await;
    sleep(3 * SECOND).await;
    nodes
}

/// Sends the same calls to all nodes at once. Nobody reports their requests, so they expire.
async fn check_repeated_calls(nodes: &[Node]) {
    for request_id in 1..=4 {
        let request = ChooseRequest {
            tenant_id: "default".to_owned(),
            model: MODEL.to_owned(),
            request_id,
            token_ids: vec![request_id as u32; 8],
            ..ChooseRequest::default()
        };
        let calls = nodes.iter().map(|node| node.choose.choose(request.clone(), false, Instant::now() + SECOND));
        let answers = join_all(calls).await;
        let engines: BTreeSet<_> = answers.into_iter().map(|answer| answer.response.engine.unwrap().url).collect();
        assert_eq!(engines.len(), 1, "request {request_id} got {engines:?}");
    }
}

/// Cuts random nodes off from their peers, for less and for more than the time in which others take their requests.
async fn cut_links(nodes: &[Node], rng: &mut StdRng) {
    for _ in 0..rng.random_range(1..4) {
        let node = &nodes[rng.random_range(0..nodes.len())];
        node.is_isolated.send_replace(true);
        sleep(SECOND.mul_f64(10.0 * rng.random::<f64>().powi(2))).await;
        node.is_isolated.send_replace(false);
        sleep(SECOND.mul_f64(rng.random())).await;
    }
}

async fn play(rng: &mut StdRng, is_owner_late: bool, loses_messages: bool) {
    let mut nodes = start_nodes(rng.random()).await;
    if !is_owner_late {
        check_repeated_calls(&nodes).await;
    }
    let lost_share = if loses_messages { 0.1 } else { 0.0 };
    gateway::start(KEPT, &nodes, lost_share);
    let kill_gateway = gateway::start(KILLED, &nodes, lost_share);
    let mut requests = Vec::new();
    for number in 0..REQUESTS {
        let (start, patience) =
            (SECOND.mul_f64(rng.random_range(0.0..12.0)), SECOND.mul_f64(rng.random_range(0.0..30.0)));
        requests.push(tokio::spawn(async move {
            sleep(start).await;
            match number % 5 {
                0 => send(KILLED, number).await,
                1 => timeout(patience, send(KEPT, number)).await.unwrap_or(false),
                _ => send(KEPT, number).await,
            }
        }));
    }
    sleep(14 * SECOND).await;
    assert!(waiting_requests(&nodes[0]) > 20, "only {} requests wait", waiting_requests(&nodes[0]));
    kill_gateway.cancel();
    if loses_messages {
        cut_links(&nodes, rng).await;
    }
    for _ in 0..rng.random_range(0..3) {
        sleep(SECOND.mul_f64(rng.random_range(0.0..8.0))).await;
        nodes.swap_remove(rng.random_range(0..nodes.len())).stop.cancel();
    }

    let answered = join_all(requests).await;
    let mut deliveries = [0; REQUESTS];
    for sent in simulation::trace().iter().filter(|sent| sent.server.ip() != KEPT.ip()) {
        let number = sent.id.as_ref().and_then(|id| id.to_str().ok()?.parse::<usize>().ok());
        if let Some(number) = number.filter(|_| sent.path == "/v1/chat/completions") {
            deliveries[number] += 1;
        }
    }
    for (number, (is_answered, deliveries)) in answered.into_iter().zip(deliveries).enumerate() {
        let is_lost = !is_answered.unwrap() && number % 5 > 1;
        assert!(deliveries <= 1 && !is_lost, "request {number} was sent {deliveries} times, lost: {is_lost}");
    }
    // The requests of the killed gateway have expired by now, so only reports can have ended the others.
    sleep(if loses_messages { EXPIRY } else { 3 * SECOND }).await;
    assert!(nodes.iter().all(|node| open_tokens(node) == 0.0), "{:?}", Vec::from_iter(nodes.iter().map(open_tokens)));
    sleep(10 * SECOND).await;
    assert!(nodes.iter().all(|node| waiting_requests(node) == 0));
}

#[test]
fn all_invariants_hold() {
    for seed in seeds(scaled(40)) {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        // The longest delay exceeds the time for which a node waits for the owner.
        let max_delay = Duration::from_millis([1, 20, 80][seed as usize % 3]);
        simulation::run(seed, max_delay, play(&mut rng, seed % 3 == 2, seed % 2 == 1));
    }
}
