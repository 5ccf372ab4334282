//! The proxies of whole processes: a rolling restart under load, engines without events, and many open streams.

use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use axum::routing::post;
use futures::future::join_all;
use futures::{StreamExt, stream};
use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::http::metric;
use prefixd_net::http_stream::StreamingClient;
use prefixd_simulator::engine::{self, Config};
use prefixd_simulator::model::Profile;
use prefixd_test_support::ports::reserve_addr;
use prefixd_test_support::stub_engine::StubEngine;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

pub(crate) const PROXY_PORT: u16 = 8000;
const NODES: usize = 3;

/// Nodes with proxies in front of engines. None is started.
pub(crate) fn with_proxies(nodes: usize, engines: &[String]) -> Cluster {
    let mut cluster = Cluster::new(nodes as u32, &[&format!("--engines={}", engines.join(","))]);
    cluster.nodes.iter_mut().for_each(|node| node.flags.push(format!("--proxy-addr={}:{PROXY_PORT}", node.host)));
    cluster
}

async fn start(nodes: usize, engines: &[String]) -> Cluster {
    let mut cluster = with_proxies(nodes, engines);
    cluster.start().await;
    cluster
}

pub(crate) async fn chat(host: &str, messages: &[Value]) -> Response {
    let body = json!({"model": "m", "messages": messages, "max_tokens": 40}).to_string();
    let request = Request::post("/v1/chat/completions").header("content-type", "application/json");
    let proxy = format!("{host}:{PROXY_PORT}").parse().unwrap();
    StreamingClient::default().send(&proxy, request.body(Body::from(body)).unwrap()).await.unwrap()
}

/// Starts an engine without events that answers chats with the given bodies, and returns its address.
pub(crate) fn plain_engine(answer: fn() -> Body) -> String {
    let engine = StubEngine::with_model("m");
    engine.set_page("/kv_event_sources", "{}");
    engine.route("/v1/chat/completions", post(async move |_: bytes::Bytes| answer()));
    engine.address.to_string()
}

pub(crate) fn message(role: &str, content: &str) -> Value {
    json!({"role": role, "content": content})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_request_and_keeps_the_hits() {
    let addresses = [(); 4].map(|()| reserve_addr());
    for addr in addresses {
        let config = Config { addr, model: "m".into(), profile: Profile::from_rates(1_000_000, 1_000_000, 200) };
        tokio::spawn(engine::bind(&config).await.unwrap());
    }
    let mut cluster = start(NODES, &addresses.map(|address| address.to_string())).await;
    let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.host.clone()).collect();
    // The node that a load balancer would avoid; `NODES` before the first restart, and one more after the last.
    let restarting = AtomicUsize::new(NODES);
    let converse = async |user: usize| {
        let (mut messages, mut before, mut possible, mut cached) = (Vec::new(), 0.0, 0.0, 0.0);
        for turn in 0.. {
            let avoided = restarting.load(Relaxed);
            if avoided > NODES {
                break;
            }
            if turn % 8 == 0 {
                (messages, before) = (vec![message("system", &format!("{user}-{turn} ").repeat(1_000))], 0.0);
            }
            messages.push(message("user", &format!("{turn} ").repeat(50)));
            let node = (turn + user..).map(|at| at % NODES).find(|at| *at != avoided).unwrap();
            let (head, body) = chat(&hosts[node], &messages).await.into_parts();
            let answer: Value = serde_json::from_slice(&axum::body::to_bytes(body, usize::MAX).await.unwrap()).unwrap();
            assert!(head.status.is_success(), "{answer}");
            messages.push(answer["choices"][0]["message"].clone());
            let tokens = answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_f64().unwrap();
            if avoided < NODES {
                (possible, cached) = (possible + before, cached + tokens.min(before));
            }
            before = answer["usage"]["prompt_tokens"].as_f64().unwrap();
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        (possible, cached)
    };
    let restart = async {
        for (at, host) in hosts.iter().enumerate() {
            let is_exact =
                async |node: &Node| metric(node, "prefixd_route_requests_total{reason=\"cached_prefix\"}").await > 0.0;
            let attempt = async || {
                join_all(cluster.nodes.iter().map(is_exact)).await.iter().all(|is| *is).then_some(()).ok_or("none")
            };
            cluster.wait("hits through all nodes", attempt).await;
            restarting.store(at, Relaxed);
            cluster.nodes[at].stop_cleanly().await;
            cluster.nodes[at].start();
            let url = format!("http://{host}:8080/readyz");
            cluster.wait("the node to be ready", async || tokio::task::block_in_place(|| ureq::get(&url).call())).await;
            restarting.store(NODES, Relaxed);
        }
        restarting.store(NODES + 1, Relaxed);
    };
    let (users, ()) = tokio::join!(join_all((0..8).map(converse)), restart);
    let (possible, cached) = users.iter().fold((0.0, 0.0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    println!("CHAOS proxy_rolling_restart cached={cached} possible={possible}");
    assert!(cached >= 0.95 * possible && possible > 0.0, "{cached} of {possible} tokens\n{}", cluster.logs());
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engines_without_events_keep_their_conversations() {
    let cluster = start(1, &[(); 3].map(|()| plain_engine(Body::empty))).await;
    let node = &cluster.nodes[0];
    for conversation in 0..6 {
        let mut messages = vec![message("user", &format!("{conversation} ").repeat(2_000))];
        let first = chat(&node.host, &messages).await;
        messages.extend([message("assistant", "Yes."), message("user", "Why?")]);
        let next = chat(&node.host, &messages).await;
        assert_eq!(next.headers()["x-prefixd-engine"], first.headers()["x-prefixd-engine"]);
        assert_eq!(next.headers()["x-prefixd-reason"], "conversation");
    }
    cluster.wait_log("its cache can only be estimated", 3).await;
    cluster.wait_log("--kv-events-config", 1).await;
    assert_eq!(node.log_count("--kv-events-config"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_thousand_streams_and_stalled_readers_take_little_memory() {
    const STREAMS: u64 = 2_000;
    const MAX_BYTES_PER_STREAM: u64 = 150 << 10;
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    static ANSWERS: AtomicUsize = AtomicUsize::new(0);
    // One answer in a hundred never pauses. No client reads any.
    let answer = || {
        let pieces = if ANSWERS.fetch_add(1, Relaxed).is_multiple_of(100) { usize::MAX } else { 1 };
        let piece =
            Ok::<_, std::convert::Infallible>(bytes::Bytes::from(vec![b'x'; if pieces == 1 { 100 } else { 1 << 20 }]));
        Body::from_stream(stream::repeat(piece).take(pieces).chain(stream::pending()))
    };
    let cluster = start(1, &[plain_engine(answer)]).await;
    let (node, messages) = (&cluster.nodes[0], [message("user", "Hello")]);
    let before = node.resident_bytes();
    let open: Vec<_> =
        stream::iter(0..STREAMS).map(|_| chat(&node.host, &messages)).buffer_unordered(50).collect().await;
    assert!(open.iter().all(|response| response.status().is_success()));
    let per_stream = node.resident_bytes().saturating_sub(before) / STREAMS;
    println!("CHAOS proxy_streams streams={STREAMS} bytes_per_stream={per_stream}");
    assert!(per_stream < MAX_BYTES_PER_STREAM, "{per_stream} bytes for each stream");
    drop(open);
    let is_idle = async || {
        Some(metric(node, "prefixd_proxy_requests_in_flight").await).filter(|count| *count == 0.0).ok_or("not yet")
    };
    cluster.wait("the end of all streams", is_idle).await;
}
