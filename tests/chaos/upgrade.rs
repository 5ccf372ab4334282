//! A new process takes over a running node: no request fails, and conversations keep their engines.

use crate::proxy::{chat, message, plain_engine, with_proxies};
use crate::proxy_without_disk::{single_node, wait_routed_by};
use axum::body::{Body, to_bytes};
use axum::http::HeaderMap;
use futures::future::join_all;
use futures::{StreamExt, stream};
use prefixd_harness::cluster::{Cluster, Node, WAIT_LIMIT};
use prefixd_harness::http::{has_policies_for, metric, policies_for, push_policies};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::convert::Infallible;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixDatagram};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const SECRET: &str = "confidential";

/// Ready nodes in front of three engines without events.
async fn start(nodes: usize, answer: fn() -> Body) -> Cluster {
    let mut engines = [(); 3].map(|()| plain_engine(answer));
    // A successor must have resolved this name before it serves.
    engines[0] = engines[0].replace("127.0.0.1", "localhost");
    let mut cluster = with_proxies(nodes, &engines);
    start_and_link(&mut cluster).await;
    cluster
}

/// Starts all nodes, and waits until each is ready for clients and has the live state of the others.
async fn start_and_link(cluster: &mut Cluster) {
    cluster.start().await;
    let peers = cluster.nodes.len() as f64 - 1.0;
    for node in &cluster.nodes {
        let url = format!("http://{}:8080/readyz", node.host);
        cluster.wait("/readyz", async || tokio::task::block_in_place(|| ureq::get(&url).call())).await;
        let is_linked = async || (metric(node, "prefixd_live_peers").await == peers).then_some(()).ok_or("not yet");
        cluster.wait("the live state of all peers", is_linked).await;
    }
}

/// The answers of engines whose first answer ends when `end` is notified.
struct LongStream {
    has_begun: AtomicBool,
    end: Notify,
}

impl LongStream {
    const fn new() -> Self {
        Self { has_begun: AtomicBool::new(false), end: Notify::const_new() }
    }

    fn answer(&'static self) -> Body {
        if self.has_begun.swap(true, Relaxed) {
            return Body::empty();
        }
        let last = stream::once(self.end.notified()).map(|()| "last");
        Body::from_stream(stream::iter(["first "]).chain(last).map(Ok::<_, Infallible>))
    }

    async fn open(&self, node: &Node) -> Body {
        chat(&node.host, &[message("user", "Hello")]).await.into_body()
    }

    async fn assert_ends(&self, body: Body) {
        self.end.notify_one();
        assert_eq!(to_bytes(body, usize::MAX).await.unwrap(), "first last");
    }
}

struct Conversation {
    messages: Vec<Value>,
    first_headers: HeaderMap,
}

impl Conversation {
    async fn begin(host: &str, topic: &str) -> Self {
        let messages = vec![message("user", &format!("{topic} {SECRET} ").repeat(500))];
        let response = chat(host, &messages).await;
        assert!(response.status().is_success(), "{response:?}");
        Self { messages, first_headers: response.headers().clone() }
    }

    async fn assert_stays(&mut self, host: &str) {
        self.messages.extend([message("assistant", "Yes."), message("user", "Why?")]);
        let response = chat(host, &self.messages).await;
        assert!(response.status().is_success(), "{response:?}");
        assert_eq!(
            response.headers()["x-prefixd-reason"],
            "conversation",
            "{:?}, then {response:?}",
            self.first_headers
        );
        assert_eq!(response.headers()["x-prefixd-engine"], self.first_headers["x-prefixd-engine"]);
    }
}

/// Users who begin and continue conversations, each request on a new connection.
struct Load {
    users: JoinSet<()>,
    stop: CancellationToken,
}

impl Load {
    fn start(cluster: &Cluster) -> Self {
        let mut load = Self { users: JoinSet::new(), stop: CancellationToken::new() };
        for (user, node) in cluster.nodes.iter().cycle().take(3).enumerate() {
            let host = node.host.clone();
            let stop = load.stop.clone();
            load.users.spawn(async move {
                let mut all = Vec::new();
                while all.is_empty() || !stop.is_cancelled() {
                    all.push(Conversation::begin(&host, &format!("{user}-{}", all.len())).await);
                    tokio::time::sleep(Duration::from_millis(30)).await;
                }
                for conversation in &mut all {
                    conversation.assert_stays(&host).await;
                }
            });
        }
        load
    }

    async fn assert_unharmed(mut self, cluster: &Cluster) {
        self.stop.cancel();
        while let Some(user) = self.users.join_next().await {
            assert!(user.is_ok(), "{user:?}\n{}", cluster.logs());
        }
        cluster.assert_no_panic();
    }
}

async fn wait_predecessors_exit(cluster: &Cluster) {
    let attempt = async || {
        let statuses: Option<Vec<_>> = cluster.nodes.iter().flat_map(Node::predecessors).collect();
        statuses.ok_or("one still runs")
    };
    let statuses = cluster.wait("the predecessors to exit", attempt).await;
    assert!(statuses.iter().all(|status| status.success()), "{statuses:?}\n{}", cluster.logs());
}

/// Asserts that `/readyz` succeeds on an open connection, and returns the response.
async fn assert_ready_on(connection: &mut TcpStream) -> String {
    connection.write_all(b"GET /readyz HTTP/1.1\r\nhost: prefixd\r\n\r\n").await.unwrap();
    let mut response = String::new();
    while !response.ends_with("\r\n\r\nready\n") {
        response.push(connection.read_u8().await.expect(&response).into());
    }
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn successors_take_over_while_streams_and_idle_connections_go_on() {
    static STREAM: LongStream = LongStream::new();
    let mut cluster = start(1, || STREAM.answer()).await;
    let host = cluster.nodes[0].host.clone();
    let body = STREAM.open(&cluster.nodes[0]).await;
    push_policies(&host, &policies_for("before")).await.unwrap();
    let mut idle = TcpStream::connect((host.as_str(), 8000)).await.unwrap();
    assert_ready_on(&mut idle).await;
    let load = Load::start(&cluster);

    cluster.upgrade(0).await;
    assert!(has_policies_for(&cluster.nodes[0], "before").await);
    push_policies(&host, &policies_for("between")).await.unwrap();
    assert!(assert_ready_on(&mut idle).await.contains("connection: close"));
    cluster.upgrade(0).await;
    assert!(has_policies_for(&cluster.nodes[0], "between").await);

    load.assert_unharmed(&cluster).await;
    STREAM.assert_ends(body).await;
    wait_predecessors_exit(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_outlasts_the_stop_timeout_and_a_second_upgrade() {
    static STREAM: LongStream = LongStream::new();
    let mut cluster = with_proxies(1, &[plain_engine(|| STREAM.answer())]);
    cluster.nodes[0].flags.push("--stop-timeout=100ms".into());
    start_and_link(&mut cluster).await;
    let body = STREAM.open(&cluster.nodes[0]).await;
    for count in 1..=2 {
        cluster.upgrade(0).await;
        cluster.wait_log("waiting for the remaining responses", count).await;
    }
    STREAM.assert_ends(body).await;
    wait_predecessors_exit(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_right_after_sigterm_refuses_no_connection() {
    static STREAM: LongStream = LongStream::new();
    let mut cluster = start(1, || STREAM.answer()).await;
    let body = STREAM.open(&cluster.nodes[0]).await;
    let load = Load::start(&cluster);
    cluster.nodes[0].signal(Signal::TERM);
    cluster.upgrade(0).await;
    load.assert_unharmed(&cluster).await;
    STREAM.assert_ends(body).await;
    wait_predecessors_exit(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_successor_does_not_wait_for_the_streams() {
    static STREAM: LongStream = LongStream::new();
    let mut cluster = start(1, || STREAM.answer()).await;
    let host = cluster.nodes[0].host.clone();
    let body = STREAM.open(&cluster.nodes[0]).await;
    let mut conversation = Conversation::begin(&host, "late").await;
    cluster.nodes[0].signal(Signal::TERM);
    cluster
        .wait("the port to close", async || TcpStream::connect((host.as_str(), 8000)).await.err().ok_or("open"))
        .await;
    cluster.upgrade(0).await;
    conversation.assert_stays(&host).await;
    STREAM.assert_ends(body).await;
    wait_predecessors_exit(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_successors_and_other_nodes_leave_the_service_running() {
    static STREAM: LongStream = LongStream::new();
    let mut cluster = start(1, || STREAM.answer()).await;
    let body = STREAM.open(&cluster.nodes[0]).await;
    let load = Load::start(&cluster);
    let node = &cluster.nodes[0];
    let assert_fails = async |flag: &str, value: &str, words: &str| {
        let usual = node.command();
        let mut arguments: Vec<_> = usual.get_args().map(|word| word.to_str().unwrap()).collect();
        if let Some(at) = arguments.iter().position(|word| word.starts_with(flag))
            && arguments.remove(at) == flag
        {
            arguments.remove(at);
        }
        let mut command = tokio::process::Command::new(usual.get_program());
        let output = command.args(arguments).args([flag, value]).kill_on_drop(true).output();
        let output = tokio::time::timeout(WAIT_LIMIT, output).await.unwrap().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output.status.success() && text.contains(words), "{flag}: {text}");
    };
    assert_fails("--stop-timeout", "soon", "--stop-timeout").await;
    assert_fails("--data-dir", cluster.root().join("other").to_str().unwrap(), "Address already in use").await;
    assert_fails("--proxy-addr", &format!("{}:8001", node.host), "stop the node first").await;
    assert_eq!(node.log_count("handing over"), 0);

    let dangling = cluster.root().join("link");
    std::os::unix::fs::symlink("missing/log", &dangling).unwrap();
    // The access log is opened after the data directory.
    assert_fails("--access-log", dangling.to_str().unwrap(), "--access-log").await;
    cluster.wait_log("took the data directory back", 1).await;
    // Opening a pipe without a reader blocks, so this successor never becomes ready.
    let pipe = cluster.root().join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    let mut killed = node.command().arg("--access-log").arg(pipe).spawn().unwrap();
    cluster.wait_log("handing over", 2).await;
    killed.kill().unwrap();
    killed.wait().unwrap();
    cluster.wait_log("took the data directory back", 2).await;
    assert_fails("--engines", &format!("{}:9", node.host), "has no healthy engine").await;
    cluster.wait_log("took the data directory back", 3).await;
    push_policies(&node.host, &policies_for("after")).await.unwrap();

    cluster.upgrade(0).await;
    assert!(has_policies_for(&cluster.nodes[0], "after").await);
    load.assert_unharmed(&cluster).await;
    STREAM.assert_ends(body).await;
    wait_predecessors_exit(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_a_cluster_are_upgraded_in_place() {
    let mut cluster = start(3, Body::empty).await;
    let load = Load::start(&cluster);
    for node in 0..3 {
        cluster.upgrade(node).await;
    }
    load.assert_unharmed(&cluster).await;
    wait_predecessors_exit(&cluster).await;
    cluster.assert_digests_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversations_outlast_a_restart_of_all_nodes() {
    let mut cluster = start(3, Body::empty).await;
    let hosts: Vec<_> = cluster.nodes.iter().map(|node| node.host.clone()).collect();
    let file = cluster.nodes[0].data_dir.join("affinity");
    let mut first = Conversation::begin(&hosts[0], "first").await;
    let has_engine = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).contains("127.0.0.1");
    let saved = cluster.wait("the file", async || fs::read(&file).ok().filter(has_engine).ok_or("not yet")).await;
    assert!(!String::from_utf8_lossy(&saved).contains(SECRET));
    cluster.kill_all();
    // One node has no quorum.
    cluster.nodes[0].start();
    cluster.wait("the proxy port", async || TcpStream::connect((hosts[0].as_str(), 8000)).await).await;
    first.assert_stays(&hosts[0]).await;
    start_and_link(&mut cluster).await;

    let mut second = Conversation::begin(&hosts[0], "second").await;
    join_all(cluster.nodes.iter().map(Node::stop_cleanly)).await;
    fs::write(&file, &saved[..saved.len() - 1]).unwrap();
    start_and_link(&mut cluster).await;
    first.assert_stays(&hosts[1]).await;
    second.assert_stays(&hosts[2]).await;
    cluster.wait_log("ignoring unreadable session affinity", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversations_are_restored_from_all_chunks_of_the_saved_affinity() {
    let mut cluster = start(1, Body::empty).await;
    let host = cluster.nodes[0].host.clone();
    let mut conversations = Vec::new();
    for topic in 0..1_000 {
        conversations.push(Conversation::begin(&host, &topic.to_string()).await);
    }
    cluster.nodes[0].stop_cleanly().await;
    let saved = fs::read(cluster.nodes[0].data_dir.join("affinity")).unwrap();
    let chunks = saved.windows(4).filter(|bytes| bytes == b"PFAF").count();
    assert!(chunks > 1, "{} bytes in one chunk", saved.len());

    start_and_link(&mut cluster).await;
    for conversation in &mut conversations {
        conversation.assert_stays(&host).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_successor_routes_by_conversation_until_it_has_the_events() {
    let mut cluster = single_node().await;
    cluster.start().await;
    wait_routed_by(&cluster, "cached_prefix").await;
    let host = cluster.nodes[0].host.clone();
    let mut conversation = Conversation::begin(&host, "events").await;
    cluster.upgrade(0).await;
    conversation.assert_stays(&host).await;
    wait_routed_by(&cluster, "cached_prefix").await;
}

/// Kills a process that is no child of the test.
struct KillOnDrop(Pid);

impl KillOnDrop {
    /// True if no thread of the process has an open file, whether or not the process was reaped.
    fn has_exited(&self) -> bool {
        let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", self.0.as_raw_nonzero())) else { return true };
        let mut files = threads.flatten().flat_map(|thread| std::fs::read_dir(thread.path().join("fd"))).flatten();
        files.next().is_none()
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        _ = kill_process(self.0, Signal::KILL);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigusr2_starts_a_successor_that_notifies_systemd() {
    let mut cluster = with_proxies(1, &[plain_engine(Body::empty)]);
    let path = cluster.root().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    let notification = async || {
        let mut bytes = Vec::with_capacity(256);
        tokio::time::timeout(WAIT_LIMIT, systemd.recv_buf(&mut bytes)).await.unwrap().unwrap();
        String::from_utf8(bytes).unwrap()
    };
    let ready_process = async || {
        let text = notification().await;
        let pid = text.strip_prefix("MAINPID=").and_then(|rest| rest.strip_suffix("\nREADY=1\n")).expect(&text);
        Pid::from_raw(pid.parse().unwrap()).unwrap()
    };
    cluster.nodes[0].env.push(("NOTIFY_SOCKET".into(), path.display().to_string()));
    cluster.start_all();
    let first = ready_process().await;
    let load = Load::start(&cluster);

    kill_process(first, Signal::USR2).unwrap();
    let second = KillOnDrop(ready_process().await);
    let status = cluster.wait("the first process to exit", async || cluster.nodes[0].exit_status().ok_or("runs")).await;
    assert!(status.success());
    load.assert_unharmed(&cluster).await;

    kill_process(second.0, Signal::TERM).unwrap();
    assert_eq!(notification().await, "STOPPING=1\nEXTEND_TIMEOUT_USEC=130000000\n");
    // The process isn't a child of this one, and the next cluster gets the same addresses.
    cluster.wait("the second process to exit", async || second.has_exited().then_some(()).ok_or("runs")).await;
}
