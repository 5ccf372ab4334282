//! A follower that is cut off reports its true staleness, and refuses writes long before their time limit.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::ctl;
use prefixd_harness::http::metric;
use prefixd_harness::in_process::{lookup, update};
use prefixd_harness::network::Network;
use prefixd_harness::options::seeded_rng;
use prefixd_harness::retry::retry_unprocessed;
use prefixd_proto::inferencecache::StreamMetricsRequest;
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use std::time::{Duration, Instant};
use tonic::Code;
use tonic::transport::Endpoint;

async fn stale_ms(cluster: &Cluster, node: usize) -> u128 {
    let response = cluster.nodes[node].client().lookup_route(lookup("a")).await.unwrap();
    response.metadata().get("x-prefixd-stale-ms").unwrap().to_str().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_off_follower_is_stale_and_refuses_writes_until_it_is_back() {
    let (seed, _) = seeded_rng();
    let (mut cluster, network) = Cluster::with_proxy(3, &["--propose-timeout=20s"], seed);
    cluster.start().await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut client = cluster.nodes[follower].client();

    network.isolate(&[follower]);
    let isolated_at = Instant::now();
    let error = client.report_cache_state(tokio_stream::once(update("a", 100))).await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    assert!(error.message().contains("no quorum answers it"), "{error}");
    let isolated_ms = isolated_at.elapsed().as_millis();
    // The header is rounded down.
    assert!(stale_ms(&cluster, follower).await + 1 >= isolated_ms);

    network.heal();
    let report = async || client.report_cache_state(tokio_stream::once(update("b", 100))).await;
    cluster.wait("a report to be acknowledged", report).await;
    let is_current = async || {
        let stale_ms = stale_ms(&cluster, follower).await;
        if stale_ms < 1_000 { Ok(()) } else { Err(format!("it is {stale_ms} ms stale")) }
    };
    cluster.wait("the follower to be current", is_current).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_without_its_peers_refuses_writes() {
    let mut cluster = Cluster::new(3, &["--propose-timeout=1s"]);
    cluster.nodes[0].start();
    let is_refused = async || {
        let mut client = cluster.nodes[0].client();
        let report = client.report_cache_state(tokio_stream::once(update("a", 100)));
        // A write that isn't refused fails with the same message, but only after its timeout.
        match tokio::time::timeout(Duration::from_millis(500), report).await {
            Ok(Err(error)) if error.message().contains("belongs to no cluster yet") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    };
    cluster.wait("a refusal", is_refused).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_stays_ready_and_asks_stubs_to_reconnect() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let node = &cluster.nodes[0];
    let endpoint = Endpoint::from_shared(format!("http://{}:9090", node.host)).unwrap();
    let mut stub = InferenceCacheClient::new(endpoint.user_agent("grpc-test").unwrap().connect_lazy());
    // The stream keeps the first connection open.
    let _metrics = stub.stream_metrics(StreamMetricsRequest::default()).await.unwrap();
    cluster.nodes[1..].iter().for_each(|peer| peer.kill());

    let has_reconnected = async || {
        retry_unprocessed(&stub, |mut stub| async move { stub.lookup_route(lookup("a")).await }).await.unwrap();
        assert!(node.status().await.unwrap().ready);
        let connections = metric(node, "prefixd_grpc_connections").await;
        if connections >= 2.0 { Ok(()) } else { Err(connections) }
    };
    cluster.wait("a second connection", has_reconnected).await;
    cluster.wait_log("because this node refuses writes", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_a_stale_node_warns_of_its_age() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let warning = async |cluster: &Cluster| {
        let output = ctl(cluster, 0, &["backup", "--force", cluster.root().join("backup").to_str().unwrap()]).await;
        assert!(output.succeeded, "{}", output.text());
        output.stderr
    };
    assert_eq!(warning(&cluster).await, "");

    cluster.nodes[1..].iter().for_each(|peer| peer.kill());
    cluster.wait_status(0, "being stale", |status| status.stale_ms >= 5_000).await;
    assert!(warning(&cluster).await.contains("n0 is stale, so this backup is up to"));

    cluster.nodes[0].stop_cleanly().await;
    cluster.nodes[0].start();
    cluster.wait_voter(0).await;
    assert!(warning(&cluster).await.contains("of unknown age"));
}
