//! A node promises only what it has synced. The tests intercept the system calls of the executable.

use crate::{CHAINS, OBSERVATION, assert_complete_and_writable, filled_cluster};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use prefixd_harness::cluster::{Cluster, Node, channel, hex};
use prefixd_harness::command_line::{Output, prefixd_with};
use prefixd_harness::in_process::{eviction, lookup, update};
use prefixd_harness::options::seeded_rng;
use prefixd_harness::producer::Producer;
use prefixd_harness::shim::{FsyncError, FsyncStall, Loss, UnsyncedWrites};
use prefixd_proto::admin::ClearRequest;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{RegisterRequest, RemovedPrefixes, ReportRequest};
use prefixd_proto::inferencecache::{CacheEvent, CacheStateUpdate, RegisteredReplica, cache_event};
use prefixd_proto::node::node_client::NodeClient;
use prefixd_proto::node::{Ballot, LogPos, PeerHeader, VoteRequest};
use tokio::time::timeout;

/// Starts three nodes whose logs can be stalled.
async fn cluster_with_stalls() -> (Cluster, Vec<FsyncStall>) {
    let mut cluster = Cluster::new(3, &[]);
    let stalls = cluster.nodes.iter_mut().map(|node| FsyncStall::install(node, "log.frames")).collect();
    cluster.start().await;
    (cluster, stalls)
}

fn registration(replica_id: &str) -> RegisterRequest {
    let replica = RegisteredReplica { replica_id: replica_id.into(), hash_scheme: "vllm".into(), ..Default::default() };
    RegisterRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica: Some(replica),
        registration_id: 1,
        ..Default::default()
    }
}

/// Prepares each kind of write that must wait for a quorum. A write is sent when its future is polled, and returns true
/// if it was acknowledged.
async fn prepare_writes<'a>(cluster: &Cluster, node: &'a Node) -> Vec<(&'static str, BoxFuture<'a, bool>)> {
    let engines = || EngineReportsClient::new(channel(&node.host, 9090));
    let registered = cluster.wait("a registration", async || engines().register(registration(&node.name)).await).await;
    let removal = ReportRequest {
        epoch: registered.get_ref().epoch,
        sequence: 1,
        removed: vec![RemovedPrefixes { prefix_hashes: vec!["evicted".into()], ..Default::default() }],
        update: Some(CacheStateUpdate { replica_id: node.name.clone(), prefixes: Vec::new(), ..update("", 0) }),
        ..Default::default()
    };
    let report = |hash| async move { node.client().report_cache_state(tokio_stream::once(update(hash, 100))).await };
    cluster.wait("a report", async || report("known").await).await;
    let publish = |event| async move { node.client().publish_event(event).await.is_ok() };
    let reset = CacheEvent { r#type: cache_event::Type::AllCleared.into(), ..eviction("") };
    let clear = ClearRequest { confirmed: true, ..Default::default() };
    vec![
        ("a report", report("unsynced").map(|result| result.is_ok()).boxed()),
        ("a repeated report", report("known").map(|result| result.is_ok()).boxed()),
        ("an eviction", publish(tonic::Request::new(eviction("evicted"))).boxed()),
        ("the reset of a cache", publish(tonic::Request::new(reset)).boxed()),
        ("a registration", async move { engines().register(registration("new")).await.is_ok() }.boxed()),
        ("an eviction of a registered engine", async move { engines().report(removal).await.is_ok() }.boxed()),
        ("an operator's command", async move { node.admin().clear(clear).await.is_ok() }.boxed()),
    ]
}

#[tokio::test]
async fn no_write_is_acknowledged_before_a_quorum_has_synced_it() {
    // Only the disk of the leader works, or only that of one follower.
    for distance_from_leader in [0, 1] {
        let (cluster, stalls) = cluster_with_stalls().await;
        let mut writes = Vec::new();
        for node in &cluster.nodes {
            writes.extend(prepare_writes(&cluster, node).await);
        }
        let working = (cluster.leader().await + distance_from_leader) % 3;
        stalls[(working + 1) % 3].begin();
        stalls[(working + 2) % 3].begin();
        let checks = writes.into_iter().map(|(kind, write)| async move {
            assert_ne!(timeout(OBSERVATION, write).await, Ok(true), "{kind} was acknowledged");
        });
        join_all(checks).await;
        for node in &cluster.nodes {
            let answer = node.client().lookup_route(lookup("unsynced")).await.unwrap().into_inner();
            assert_ne!(answer.reason_code, "PREFIX_MATCH", "{} has applied an uncommitted report", node.name);
        }
    }
}

#[tokio::test]
async fn no_vote_is_granted_before_it_is_synced() {
    let (cluster, stalls) = cluster_with_stalls().await;
    let voter = (cluster.leader().await + 1) % 3;
    let statuses = cluster.wait_ready().await;
    let candidate = statuses[(voter + 1) % 3].node_id;
    cluster.nodes[(voter + 1) % 3].kill();
    cluster.nodes[(voter + 2) % 3].kill();
    let header = PeerHeader {
        cluster_id: statuses[voter].cluster_id.clone().into(),
        from: candidate,
        to: statuses[voter].node_id,
        feature_level: 1,
        feature_max: 1,
    };
    let grants_vote = async |term| {
        let request = VoteRequest {
            header: Some(header.clone()),
            vote: Some(Ballot { term, voted_for: Some(candidate), committed: false }),
            last: Some(LogPos { term: term - 1, index: 1_000 }),
            pre_vote: false,
            leadership_transfer: true,
        };
        NodeClient::new(channel(&cluster.nodes[voter].host, 9091)).vote(request).await.unwrap().get_ref().granted
    };
    assert!(grants_vote(100).await);
    stalls[voter].begin();
    assert_ne!(timeout(OBSERVATION, grants_vote(200)).await, Ok(true));
}

/// The node is alone, so no peer can replace what its disk has lost.
#[tokio::test]
async fn the_identity_the_log_and_the_snapshots_survive_a_power_loss() {
    let (_, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(1, &["--snapshot-log-entries=20", "--keep-log-entries=1"]);
    let disk = UnsyncedWrites::install(&mut cluster.nodes[0]);
    let node_id = cluster.start().await[0].node_id;
    let producer = Producer::new(0);
    for needs_snapshot in [false, true] {
        let fill = async || {
            let next_chain = producer.known_chains() as u64;
            producer.report_all(&cluster, 0, next_chain..next_chain + CHAINS).await;
            let status = cluster.wait_voter(0).await;
            if needs_snapshot && status.purged_index == 0 { Err("the log is complete") } else { Ok(()) }
        };
        cluster.wait("enough reports", fill).await;
        cluster.kill_all();
        disk.drop_writes(Loss::All, &mut rng);
        assert_eq!(cluster.start().await[0].node_id, node_id);
        // A new leader has applied its whole log once it acknowledges a write.
        Producer::new(1).report_all(&cluster, 0, 0..1).await;
        producer.assert_all_found(&cluster).await;
    }
}

#[tokio::test]
async fn a_failed_sync_is_not_repeated() {
    for file in ["log.frames", "log.mark"] {
        let mut cluster = Cluster::new(1, &[]);
        let error = FsyncError::install(&mut cluster.nodes[0], file);
        cluster.start().await;
        let node = &cluster.nodes[0];
        error.arm();
        let report = Producer::new(0).report(&node.client(), 0).await;
        // The witness is synced in the background.
        assert!(report.is_err() || file == "log.mark");
        node.wait_failure().await;
        assert!(error.has_happened() && node.log().contains("the log store failed"), "{}", node.log());
    }
}

/// Runs a command on the data directory of a stopped node, and then drops all writes that it hasn't synced.
pub(crate) async fn run_before_power_loss(node: &mut Node, args: &[&str]) -> Output {
    let (_, mut rng) = seeded_rng();
    let disk = UnsyncedWrites::install(node);
    let env = std::mem::take(&mut node.env);
    let variables: Vec<_> = env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let output = prefixd_with(&variables, &[args, &["--data-dir", node.data_dir.to_str().unwrap()]].concat()).await;
    assert!(output.succeeded, "{}", output.text());
    disk.drop_writes(Loss::All, &mut rng);
    output
}

#[tokio::test]
async fn a_recovery_survives_a_power_loss() {
    let (mut cluster, producer) = filled_cluster(3).await;
    cluster.nodes[0].stop_cleanly().await;
    cluster.kill_all();
    let peers = cluster.nodes[0].peers.join(",");
    let args = ["recover", "--peers", &peers, "--lost=n1,n2", "--yes", "--json"];
    let recovered = run_before_power_loss(&mut cluster.nodes[0], &args).await.json();
    cluster.nodes[0].start();
    assert_eq!(recovered["cluster_id"], hex(&cluster.wait_ready().await[0].cluster_id));
    assert_complete_and_writable(&cluster, &producer, 0).await;
}

#[tokio::test]
async fn no_cluster_is_created_before_the_promises_are_synced() {
    let mut cluster = Cluster::new(3, &[]);
    for node in &mut cluster.nodes {
        FsyncStall::install(node, "promise.tmp").begin();
    }
    cluster.start_all();
    let find_file = |name: &str| cluster.nodes.iter().position(|node| node.data_dir.join(name).exists());
    cluster.wait("a promise", async || find_file("promise.tmp").ok_or("none is being written")).await;
    assert!(timeout(OBSERVATION, cluster.any_leader()).await.is_err());
    assert_eq!(find_file("promise"), None);
}
