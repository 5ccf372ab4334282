//! Nodes without a setting of the router contact no engine, and still share the heartbeats of engines.

use crate::proxy::{PROXY_PORT, chat, message, plain_engine};
use axum::body::Body;
use prefixd_harness::cluster::{Cluster, Node, channel};
use prefixd_harness::command_line::{ctl, ctl_ok};
use prefixd_harness::http::metric;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{
    Ancestors, FindAncestorsRequest, HeartbeatRequest, Orphan, RegisterRequest, ReportRequest,
};
use prefixd_proto::inferencecache::{CacheStateUpdate, LookupPdRouteRequest, RegisteredReplica, ReplicaStats};
use std::io::ErrorKind;
use std::net::TcpListener;
use tonic::transport::Channel;

const GRPC_PORT: u16 = 9090;
/// The load of the engine, as a node exports it.
const RUNNING_REQUESTS: &str = "prefixd_replica_running_requests{model=\"m\",replica=\"e\"}";

/// The producer of one registered engine.
struct Sidecar {
    client: EngineReportsClient<Channel>,
    epoch: u64,
}

impl Sidecar {
    /// Registers the engine, and sends its first report.
    async fn register(node: &Node, address: String) -> Self {
        let mut client = EngineReportsClient::new(channel(&node.host, GRPC_PORT));
        let replica = RegisteredReplica {
            replica_id: "e".into(),
            address,
            block_tokens: 16,
            hash_scheme: "vllm".into(),
            ..Default::default()
        };
        let registration = RegisterRequest {
            tenant_id: "default".into(),
            model_id: "m".into(),
            replica: Some(replica),
            new_cache: true,
            registration_id: 1,
        };
        let epoch = client.register(registration).await.unwrap().into_inner().epoch;
        let update = CacheStateUpdate {
            tenant_id: "default".into(),
            model_id: "m".into(),
            replica_id: "e".into(),
            hash_scheme: "vllm".into(),
            ..Default::default()
        };
        client.report(ReportRequest { epoch, sequence: 1, update: Some(update), ..Default::default() }).await.unwrap();
        Self { client, epoch }
    }

    /// Sends heartbeats with a load until every node exports that load.
    async fn assert_heard(&mut self, cluster: &Cluster, running_requests: u32) {
        let heartbeat = HeartbeatRequest {
            tenant_id: "default".into(),
            model_id: "m".into(),
            replica_id: "e".into(),
            epoch: self.epoch,
            stats: Some(ReplicaStats { running_requests: Some(running_requests), ..Default::default() }),
            ..Default::default()
        };
        for node in &cluster.nodes {
            let is_heard = async || {
                self.client.heartbeat(heartbeat.clone()).await.map_err(|status| status.to_string())?;
                let exported = metric(node, RUNNING_REQUESTS).await;
                if exported == f64::from(running_requests) {
                    Ok(())
                } else {
                    Err(format!("{} has {exported}", node.name))
                }
            };
            cluster.wait("the heartbeat", is_heard).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn has_no_frontend_or_subscriber_and_never_connects_to_an_engine() {
    let engine = TcpListener::bind("127.0.0.1:0").unwrap();
    engine.set_nonblocking(true).unwrap();
    let engine_addr = engine.local_addr().unwrap().to_string();
    let mut cluster = Cluster::new(3, &["--replica-timeout=1h"]);
    cluster.start().await;
    let mut sidecar = Sidecar::register(&cluster.nodes[0], format!("http://{engine_addr}")).await;
    sidecar.assert_heard(&cluster, 3).await;

    let request = LookupPdRouteRequest { tenant_id: "default".into(), model_id: "m".into(), ..Default::default() };
    for (number, node) in cluster.nodes.iter().enumerate() {
        assert!(ctl_ok(&cluster, number, &["engine", "list"]).await.contains(&engine_addr));
        let route = node.client().lookup_pd_route(request.clone()).await.unwrap().into_inner();
        assert_eq!(route.decode_address, engine_addr);
    }
    let ancestors =
        FindAncestorsRequest { tenant_id: "default".into(), orphans: vec![Orphan::default()], ..Default::default() };
    assert_eq!(sidecar.client.find_ancestors(ancestors).await.unwrap().into_inner().ancestors, [Ancestors::default()]);

    // A node that restarts, and one that is upgraded in place, both hear the engine again.
    cluster.nodes[1].kill();
    cluster.start().await;
    cluster.upgrade(2).await;
    sidecar.assert_heard(&cluster, 5).await;

    for (number, node) in cluster.nodes.iter().enumerate() {
        let is_ok = async || {
            let status = ctl_ok(&cluster, number, &["status"]).await;
            if status.starts_with("OK") { Ok(()) } else { Err(status) }
        };
        cluster.wait("the status OK", is_ok).await;
        let threads = node.thread_names();
        assert!(threads.contains("http"), "{threads:?}");
        for name in ["subscribe", "gateway-0"] {
            assert!(!threads.contains(name), "{threads:?}");
        }
    }
    assert_eq!(engine.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_router_among_nodes_without_one_hears_their_heartbeats_and_chooses_itself() {
    let engines = [plain_engine(Body::empty), plain_engine(Body::empty)];
    let mut cluster = Cluster::new(3, &["--replica-timeout=1h"]);
    let router = &mut cluster.nodes[0];
    router.flags.push(format!("--engines={}", engines.join(",")));
    router.flags.push(format!("--proxy-addr={}:{PROXY_PORT}", router.host));
    cluster.start().await;
    Sidecar::register(&cluster.nodes[1], String::new()).await.assert_heard(&cluster, 3).await;

    let router = &cluster.nodes[0];
    assert!(router.thread_names().contains("engines"));
    assert!(chat(&router.host, &[message("user", "Hello")]).await.status().is_success());
    assert_eq!(metric(router, "prefixd_route_choices_total{by=\"this_node\"}").await, 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_without_a_router_does_not_replace_one_that_serves_a_model() {
    let mut cluster = Cluster::new(1, &[&format!("--engines={}", plain_engine(Body::empty))]);
    cluster.start().await;
    let is_listed = async || {
        let list = ctl(&cluster, 0, &["engine", "list", "--json"]).await.json();
        let engine = &list["engines"][0];
        let is_served = engine["model"] == "m" && engine["condition"] == "healthy";
        if is_served { Ok(()) } else { Err(list.to_string()) }
    };
    cluster.wait("a healthy engine", is_listed).await;
    cluster.nodes[0].flags.retain(|flag| !flag.starts_with("--engines"));
    let successor = cluster.nodes[0].command().status().unwrap();
    assert!(!successor.success());
    cluster.wait_log("has no setting of the router", 1).await;
    assert_eq!(cluster.nodes[0].log_count("handing over the node"), 0);
}
