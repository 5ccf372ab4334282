//! An operator replaces all engines, rotates the keys and upgrades the nodes, while clients keep streaming.

use crate::proxy::{PROXY_PORT, message, with_proxies};
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use futures::future::join_all;
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::ctl_ok;
use prefixd_net::http_stream::StreamingClient;
use prefixd_net::port_runtime::PortRuntime;
use prefixd_simulator::engine::Config;
use prefixd_simulator::model::Profile;
use prefixd_test_simulation::engine::{self, Behavior};
use prefixd_test_support::ports::reserve_addr;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const OLD_KEY: &str = "old-key-0123456789abcdef";
const NEW_KEY: &str = "new-key-0123456789abcdef";
const USERS: usize = 6;
const TURNS: usize = 4;
const TOKENS_PER_SECOND: u32 = 20;
/// Tokens of a turn's answer, and of a stream that outlasts the deadline of a drain.
const SHORT_ANSWER: u32 = 8;
const LONG_ANSWER: u32 = 7 * TOKENS_PER_SECOND;
/// Time in which the cached share must be back within two percentage points.
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);

/// An engine without events. Dropping it closes its connections.
struct Engine {
    url: String,
    _runtime: PortRuntime,
}

impl Engine {
    async fn start() -> Self {
        let addr = reserve_addr();
        let model = "m".into();
        let config = Config { addr, model, profile: Profile::from_rates(1_000_000, 1_000_000, TOKENS_PER_SECOND) };
        let behavior = Behavior { has_events: false, ..Behavior::default() };
        let runtime = PortRuntime::start("engine").unwrap();
        let bind = async move { engine::bind(&config, behavior, Default::default()).await.map(tokio::spawn) };
        runtime.handle().spawn(bind).await.unwrap().unwrap();
        Self { url: format!("http://{addr}"), _runtime: runtime }
    }
}

/// Clients that use all nodes in turn, check no health, and never retry.
struct Clients {
    hosts: Vec<String>,
    key: Mutex<&'static str>,
    /// The cached share of each conversation that has ended.
    shares: Mutex<Vec<f64>>,
    is_done: AtomicBool,
}

impl Clients {
    async fn send(&self, node: usize, key: &str, messages: &[Value], tokens: u32) -> Response {
        let options = json!({"include_usage": true});
        let body = json!({"model": "m", "messages": messages, "max_tokens": tokens, "stream": true, "stream_options": options});
        let request = Request::post("/v1/chat/completions").header("content-type", "application/json");
        let request = request.header("x-api-key", key).body(Body::from(body.to_string())).unwrap();
        let proxy = format!("{}:{PROXY_PORT}", self.hosts[node % self.hosts.len()]).parse().unwrap();
        StreamingClient::default().send(&proxy, request).await.expect("a connection failed")
    }

    /// Reads a whole stream, and returns its usage.
    async fn stream(&self, node: usize, messages: &[Value], tokens: u32) -> Value {
        let key = *self.key.lock().unwrap();
        let (head, body) = self.send(node, key, messages, tokens).await.into_parts();
        let bytes = axum::body::to_bytes(body, usize::MAX).await.expect("a stream was cut");
        let text = String::from_utf8_lossy(&bytes);
        assert!(head.status.is_success() && text.trim_end().ends_with("[DONE]"), "{}: {text}", head.status);
        assert_eq!(head.headers["x-prefixd-attempts"], "1");
        let last = text.lines().rfind(|line| line.contains("prompt_tokens")).unwrap();
        serde_json::from_str::<Value>(&last["data: ".len()..]).unwrap()["usage"].take()
    }

    async fn converse(&self, user: usize) {
        for conversation in (0..).take_while(|_| !self.is_done.load(Relaxed)) {
            let mut messages = vec![message("system", &format!("u{user}c{conversation:03} ").repeat(1_000))];
            let mut prompt_tokens = 0.0;
            let mut cached_tokens = 0.0;
            for turn in 0..TURNS {
                messages.push(message("user", "Go on."));
                let usage = self.stream(user + turn, &messages, SHORT_ANSWER + user as u32).await;
                prompt_tokens += usage["prompt_tokens"].as_f64().unwrap();
                cached_tokens += usage["prompt_tokens_details"]["cached_tokens"].as_f64().unwrap();
                messages.push(message("assistant", "Yes."));
            }
            self.shares.lock().unwrap().push(cached_tokens / prompt_tokens);
        }
    }

    async fn stream_at_length(&self, user: usize) {
        for number in (0..).take_while(|_| !self.is_done.load(Relaxed)) {
            self.stream(user, &[message("user", &format!("{user} {number}"))], LONG_ANSWER + user as u32).await;
        }
    }

    /// The mean cached share of the next conversations that end.
    async fn next_share(&self, cluster: &Cluster) -> f64 {
        self.shares.lock().unwrap().clear();
        let mean = async || {
            let shares = self.shares.lock().unwrap();
            if shares.len() < USERS { Err("too few") } else { Ok(shares.iter().sum::<f64>() / shares.len() as f64) }
        };
        cluster.wait("conversations", mean).await
    }

    async fn assert_recovery(&self, cluster: &Cluster, usual_share: f64, step: &str) {
        let recover = async { while self.next_share(cluster).await < usual_share - 0.02 {} };
        let recovered = tokio::time::timeout(RECOVERY_LIMIT, recover).await;
        assert!(recovered.is_ok(), "after {step}: {:?} instead of {usual_share}", self.shares);
    }

    /// Replaces the keys, and waits until all nodes answer `probe` with a status.
    async fn reload_keys(&self, cluster: &Cluster, keys: &[&str], probe: &str, expected: StatusCode) {
        write_keys(cluster, keys);
        for (at, node) in cluster.nodes.iter().enumerate() {
            node.signal(Signal::HUP);
            let attempt = async || {
                let status = self.send(at, probe, &[message("user", "Hello")], 1).await.status();
                if status == expected { Ok(()) } else { Err(status) }
            };
            cluster.wait("the new keys", attempt).await;
        }
    }
}

fn write_keys(cluster: &Cluster, keys: &[&str]) {
    let lines: String = keys.iter().map(|key| format!("{key} infer:default\n")).collect();
    std::fs::write(cluster.root().join("keys.new"), lines).unwrap();
    std::fs::rename(cluster.root().join("keys.new"), cluster.root().join("keys")).unwrap();
}

/// The operator's steps. Returns the engines that are left.
async fn maintain(cluster: &mut Cluster, clients: &Clients, old_engines: [Engine; 2]) -> Vec<Engine> {
    let nodes = cluster.nodes.len();
    let usual_share = clients.next_share(cluster).await;
    assert!(usual_share > 0.6, "{usual_share}");

    let mut engines = vec![Engine::start().await];
    ctl_ok(cluster, 0, &["engine", "add", &engines[0].url]).await;
    clients.assert_recovery(cluster, usual_share, "the addition").await;

    for (old, node) in old_engines.into_iter().zip(1..) {
        let url = old.url.clone();
        ctl_ok(cluster, node % nodes, &["engine", "drain", &url, "--deadline", "2s", "--wait"]).await;
        drop(old);
        let new = Engine::start().await;
        ctl_ok(cluster, 0, &["engine", "remove", &url]).await;
        ctl_ok(cluster, 0, &["engine", "add", &new.url]).await;
        engines.push(new);
        clients.assert_recovery(cluster, usual_share, "a replacement").await;
    }

    clients.reload_keys(cluster, &[OLD_KEY, NEW_KEY], NEW_KEY, StatusCode::OK).await;
    *clients.key.lock().unwrap() = NEW_KEY;
    clients.assert_recovery(cluster, usual_share, "the new key").await;
    clients.reload_keys(cluster, &[NEW_KEY], OLD_KEY, StatusCode::UNAUTHORIZED).await;

    for node in 0..nodes {
        cluster.upgrade(node).await;
        cluster.wait_ready().await;
        clients.assert_recovery(cluster, usual_share, "an upgrade").await;
    }
    clients.is_done.store(true, Relaxed);
    engines
}

async fn run(nodes: usize) {
    let engines = [Engine::start().await, Engine::start().await];
    let mut cluster = with_proxies(nodes, &engines.each_ref().map(|engine| engine.url.clone()));
    write_keys(&cluster, &[OLD_KEY]);
    let keys = format!("--tenant-token-file={}", cluster.root().join("keys").display());
    for node in &mut cluster.nodes {
        node.flags.push(keys.clone());
    }
    cluster.start().await;
    let hosts = cluster.nodes.iter().map(|node| node.host.clone()).collect();
    let clients = Clients { hosts, key: OLD_KEY.into(), shares: Mutex::default(), is_done: false.into() };
    let conversations = join_all((0..USERS).map(|user| clients.converse(user)));
    let long_streams = join_all((0..USERS).map(|user| clients.stream_at_length(user)));
    tokio::join!(conversations, long_streams, maintain(&mut cluster, &clients, engines));
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_on_one_node() {
    run(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_on_three_nodes() {
    run(3).await;
}
