//! The whole sidecar between an engine's sockets and a node, both of which are simple ones.

use crate::engine::{BLOCK, publish_events, reserve_socket_addrs, serve_http};
use crate::fake_node::{Cluster, Replica};
use clap::Parser;
use prefixd_client::flags::Target;
use prefixd_index::fingerprint;
use prefixd_proto::engine::{HeartbeatRequest, RegisterRequest};
use prefixd_sidecar::engine_http::EngineApi;
use prefixd_sidecar::{Cluster as _, EngineSettings};
use prefixd_test_support::certs::TestFiles;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    target: Target,
}

/// A running sidecar.
struct Sidecar {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Sidecar {
    /// Starts to report the engine at a URL as the replica `engine` of the tenant `acme`.
    fn start(url: &str, server: SocketAddr) -> Self {
        Self::start_with(url, server, None)
    }

    fn start_with(url: &str, server: SocketAddr, state_dir: Option<&Path>) -> Self {
        let state_dir = state_dir.map(Path::to_owned);
        let defaults = EngineSettings::new(EngineApi::new(url, None).unwrap());
        let settings = EngineSettings { replica_id: "engine".into(), tenant: "acme".into(), state_dir, ..defaults };
        Self::run(settings, server)
    }

    fn run(settings: EngineSettings, server: SocketAddr) -> Self {
        let target = Command::parse_from(["sidecar", "--server", &server.to_string()]).target;
        let cluster = prefixd_sidecar::RemoteCluster::new(target).unwrap();
        let (stop, stopped) = oneshot::channel();
        let task =
            tokio::spawn(prefixd_sidecar::run(vec![settings], cluster, None, Box::pin(async { _ = stopped.await })));
        Self { stop, task }
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.task.await.unwrap();
    }
}

/// Waits until the condition holds for the replica.
async fn wait_for(what: &str, cluster: &Cluster, condition: impl Fn(&Replica) -> bool) -> Replica {
    wait_for_replica("engine", what, cluster, condition).await
}

async fn wait_for_replica(id: &str, what: &str, cluster: &Cluster, condition: impl Fn(&Replica) -> bool) -> Replica {
    let wait = async {
        loop {
            if let Some(replica) = cluster.replica(id).filter(|replica| condition(replica)) {
                return replica;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let outcome = tokio::time::timeout(TIMEOUT, wait).await;
    outcome.unwrap_or_else(|_| panic!("{what}: {:?}", cluster.replica(id)))
}

fn hashes(prompts: &[&[u32]]) -> BTreeSet<u64> {
    prompts.iter().flat_map(|prompt| fingerprint::chain(prompt, BLOCK)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_index_follows_the_engine() {
    let sockets = reserve_socket_addrs();
    let sockets = [sockets[0].as_str(), sockets[1].as_str()];
    let url = serve_http(sockets, true);
    let (cluster, server) = Cluster::start().await;
    let mut engine = publish_events(sockets).await;
    let (first, second): (Vec<u32>, Vec<u32>) = ((0..12).collect(), (50..58).collect());
    // Before the sidecar starts, so that only a replay has it.
    engine.store(None, &[1, 2, 3], &first).await;

    let sidecar = Sidecar::start(&url, server);
    let replica = wait_for("replayed events", &cluster, |replica| replica.hashes == hashes(&[&first])).await;
    assert_eq!((replica.registration.tenant_id.as_str(), replica.registration.model_id.as_str()), ("acme", "model"));
    let registered = replica.registration.replica.unwrap();
    assert_eq!((registered.engine.as_str(), registered.engine_version.as_str()), ("vllm", "0.32.0"));
    assert_eq!(
        (registered.block_tokens, registered.adapters, registered.address),
        (4, vec!["sql".to_owned()], url.clone())
    );

    engine.store(None, &[4, 5], &second).await;
    engine.remove(&[3]).await;
    wait_for("live events", &cluster, |replica| replica.hashes == hashes(&[&first[..8], &second])).await;

    // What changes while the cluster is away arrives later.
    cluster.0.lock().unwrap().is_down = true;
    engine.remove(&[5, 2]).await;
    engine.store(None, &[6], &first[8..]).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.0.lock().unwrap().is_down = false;
    let after = hashes(&[&first[..4], &second[..4], &first[8..]]);
    wait_for("events during an outage", &cluster, |replica| replica.hashes == after).await;

    // A new process has an empty cache, and counts from 0 again.
    for prompt in [&first[4..], &second] {
        drop(engine);
        engine = publish_events(sockets).await;
        engine.store(None, &[1, 2], prompt).await;
        wait_for("restart of the engine", &cluster, |replica| replica.hashes == hashes(&[prompt])).await;
    }

    sidecar.stop().await;
    assert!(cluster.replica("engine").unwrap().is_leaving);
    engine.store(None, &[3, 4, 5], &first).await;
    let sidecar = Sidecar::start(&url, server);
    let replica =
        wait_for("restart of the sidecar", &cluster, |replica| replica.hashes == hashes(&[&first, &second])).await;
    assert!(!replica.is_leaving);

    drop(engine);
    wait_for("end of the engine", &cluster, |replica| replica.is_leaving).await;
    sidecar.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_that_chooses_its_ports_is_found_again_after_a_restart() {
    let http = StubEngine::start();
    http.set_page("/v1/models", json!({"data": [{"id": "model", "owned_by": "vllm"}]}));
    let (cluster, server) = Cluster::start().await;
    let mut sidecar = None;
    for token in [1, 2] {
        let [events, replay] = reserve_socket_addrs();
        let mut engine = publish_events([&events, &replay]).await;
        let prompt = [token; BLOCK];
        engine.store(None, &[1], &prompt).await;
        let source = json!({"enable_kv_cache_events": true, "endpoint": events, "replay_endpoint": replay});
        http.set_page("/kv_event_sources", json!({"0": source}));
        sidecar.get_or_insert_with(|| Sidecar::start(&http.url(), server));
        let found = wait_for("events at new ports", &cluster, |replica| replica.hashes == hashes(&[&prompt]));
        tokio::time::timeout(Duration::from_secs(20), found).await.expect("sooner than the periodic discovery");
    }
    sidecar.unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_lost_events_only_what_is_certain_is_reported() {
    let sockets = reserve_socket_addrs();
    let sockets = [sockets[0].as_str(), sockets[1].as_str()];
    let url = serve_http(sockets, false);
    let (cluster, server) = Cluster::start().await;
    let mut engine = publish_events(sockets).await;
    let sidecar = Sidecar::start(&url, server);
    wait_for("registration", &cluster, |replica| replica.reports > 0).await;
    let (first, second): (Vec<u32>, Vec<u32>) = ((0..12).collect(), (50..58).collect());
    // The socket may not know its subscriber yet, and then drops what is sent.
    while cluster.replica("engine").unwrap().hashes.is_empty() {
        engine.store(None, &[1, 2], &first[..8]).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    engine.store(None, &[4, 5], &second).await;
    wait_for("events", &cluster, |replica| replica.hashes == hashes(&[&first[..8], &second])).await;

    // The lost message may have removed any block. But a block is stored only after those before it.
    engine.lose();
    engine.store(Some(2), &[3], &first[8..]).await;
    wait_for("lost events", &cluster, |replica| replica.hashes == hashes(&[&first])).await;
    sidecar.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_report_does_not_block_later_ones() {
    let sockets = reserve_socket_addrs();
    let sockets = [sockets[0].as_str(), sockets[1].as_str()];
    let url = serve_http(sockets, true);
    let (cluster, server) = Cluster::start().await;
    cluster.0.lock().unwrap().invalid_sequence = Some(1);
    let mut engine = publish_events(sockets).await;
    let sidecar = Sidecar::start(&url, server);
    wait_for("the invalid report", &cluster, |_| cluster.0.lock().unwrap().invalid_sequence.is_none()).await;
    engine.store(None, &[1], &[1, 2, 3, 4]).await;
    wait_for("the report after the invalid one", &cluster, |replica| replica.reports > 0).await;
    sidecar.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_sidecar_continues_with_the_blocks_that_it_saved() {
    let sockets = reserve_socket_addrs();
    let sockets = [sockets[0].as_str(), sockets[1].as_str()];
    let (url, dir) = (serve_http(sockets, true), tempfile::tempdir().unwrap());
    let (cluster, server) = Cluster::start().await;
    let mut engine = publish_events(sockets).await;
    let (first, second): (Vec<u32>, Vec<u32>) = ((0..12).collect(), (50..58).collect());
    engine.store(None, &[1, 2], &first[..8]).await;
    engine.store(None, &[4, 5], &second).await;
    let run_until = async |what, expected: BTreeSet<u64>| {
        let sidecar = Sidecar::start_with(&url, server, Some(dir.path()));
        wait_for(what, &cluster, |replica| !replica.is_leaving && replica.hashes == expected).await;
        sidecar.stop().await;
    };
    run_until("the first sidecar", hashes(&[&first[..8], &second])).await;

    engine.keep_only_last();
    engine.remove(&[5]).await;
    engine.store(Some(2), &[3], &first[8..]).await;
    run_until("the saved blocks and the later events", hashes(&[&first, &second[..4]])).await;

    // The saved blocks are of another process, whose names mean something else.
    drop(engine);
    let mut engine = publish_events(sockets).await;
    (0..10).for_each(|_| engine.lose());
    engine.store(Some(3), &[9], &second[..4]).await;
    engine.keep_only_last();
    engine.store(None, &[1], &second[4..]).await;
    run_until("only the new process", hashes(&[&second[4..]])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_continues_with_the_blocks_that_it_saved_under_its_earlier_id() {
    let sockets = reserve_socket_addrs();
    let sockets = [sockets[0].as_str(), sockets[1].as_str()];
    let url = serve_http(sockets, true);
    let dir = tempfile::tempdir().unwrap();
    let (cluster, server) = Cluster::start().await;
    let mut engine = publish_events(sockets).await;
    let prompt: Vec<u32> = (0..12).collect();
    engine.store(None, &[1, 2], &prompt[..8]).await;
    engine.store(Some(2), &[3], &prompt[8..]).await;
    let sidecar = Sidecar::start_with(&url, server, Some(dir.path()));
    wait_for("the first sidecar", &cluster, |replica| replica.hashes == hashes(&[&prompt])).await;
    sidecar.stop().await;

    engine.keep_only_last();
    let settings = EngineSettings {
        replica_id: "renamed".into(),
        earlier_replica_id: Some("engine".into()),
        tenant: "acme".into(),
        state_dir: Some(dir.path().to_owned()),
        ..EngineSettings::new(EngineApi::new(&url, None).unwrap())
    };
    let sidecar = Sidecar::run(settings, server);
    wait_for_replica("renamed", "the saved blocks", &cluster, |replica| replica.hashes == hashes(&[&prompt])).await;
    sidecar.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_sidecar_asks_the_nodes_for_unknown_parents() {
    let sockets = reserve_socket_addrs();
    let sockets = [sockets[0].as_str(), sockets[1].as_str()];
    let url = serve_http(sockets, true);
    let (cluster, server) = Cluster::start().await;
    let (mut engine, prompt): (_, Vec<u32>) = (publish_events(sockets).await, (0..16).collect());
    cluster.0.lock().unwrap().ancestors = fingerprint::chain(&prompt[..8], BLOCK).collect();
    engine.store(Some(2), &[3, 4], &prompt[8..]).await;
    let sidecar = Sidecar::start(&url, server);
    wait_for("the whole prompt", &cluster, |replica| replica.hashes == hashes(&[&prompt])).await;
    sidecar.stop().await;
}

#[tokio::test]
async fn the_credentials_are_read_again_after_each_refusal() {
    let (cluster, server) = Cluster::start().await;
    let files = TestFiles::new();
    let token_file = files.write("token", "first");
    let flags = ["sidecar", "--server", &server.to_string(), "--token-file", &token_file, "--timeout", "1m"];
    let remote = prefixd_sidecar::RemoteCluster::new(Command::parse_from(flags).target).unwrap();
    let registration = RegisterRequest { replica: Some(Default::default()), ..Default::default() };
    for token in ["second", "third"] {
        cluster.0.lock().unwrap().token = Some(token.into());
        // An invalid file doesn't prevent the next reload.
        for content in ["", token] {
            files.write("token", content);
            assert!(remote.register(registration.clone()).await.is_err());
        }
        remote.register(registration.clone()).await.unwrap();
        assert!(remote.heartbeat(HeartbeatRequest::default()).await.is_some());
    }
}
