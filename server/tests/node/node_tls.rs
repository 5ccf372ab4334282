//! Mutual TLS on the node port.

use super::*;
use crate::tls::{client_tls, connect};
use prefixd_proto::admin::StatusRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_server::startup::listeners::Listeners;
use prefixd_server::startup::run::RunningNode;
use prefixd_test_support::certs::{TestCa, TestCertificate, TestFiles};

/// Node of a cluster that uses TLS on its node port.
struct Member {
    running: RunningNode,
    bound: BoundAddrs,
    files: TestFiles,
}

impl Member {
    async fn start(name: &str, peers: &str, addr: &str, ca: &TestCa, own: &TestCertificate) -> Self {
        let files = TestFiles::new();
        let (cert, key) = files.pair("node", own);
        let ca = files.write("ca.crt", &ca.pem());
        let data_dir = files.path("data");
        let mut args = ServeArgs::default();
        for (flag, text) in [
            ("grpc_addr", "127.0.0.1:0"),
            ("http_addr", "127.0.0.1:0"),
            ("internal_addr", "127.0.0.1:0"),
            ("node_addr", addr),
            ("node_name", name),
            ("peers", peers),
            ("data_dir", data_dir.to_str().unwrap()),
            ("node_tls_cert_file", &cert),
            ("node_tls_key_file", &key),
            ("node_tls_ca_file", &ca),
            ("reload_interval", "20ms"),
        ] {
            args.overrides.flags.insert(flag.into(), text.into());
        }
        let config = Config::resolve(&args, None).unwrap();
        let ports = Listeners::bind(&config).unwrap();
        let bound = ports.bound.clone();
        Self { running: RunningNode::start(&config, ports, None).await.unwrap(), bound, files }
    }

    fn is_ready(&self) -> bool {
        self.running.node.status().ready
    }
}

/// Calls Status on the node port with this client certificate. Returns the name of the node.
pub(super) async fn node_name(addr: SocketAddr, ca: &TestCa, own: Option<&TestCertificate>) -> Result<String, String> {
    let channel = connect(addr, None, client_tls(&TestFiles::new(), &ca.pem(), own)).await?;
    let status = AdminClient::new(channel).status(StatusRequest {}).await;
    status.map(|status| status.into_inner().node_name).map_err(|status| status.to_string())
}

/// Writes twice through each node, and checks that a lookup on that node reflects each acknowledgment.
async fn read_own_writes(members: &[Member]) {
    for member in members {
        let url = format!("http://{}", member.bound.grpc);
        let mut client = InferenceCacheClient::new(Endpoint::from_shared(url).unwrap().connect().await.unwrap());
        for _ in 0..2 {
            let ack = client.report_cache_state(tokio_stream::iter([update("p", 100)])).await;
            assert!(ack.unwrap().into_inner().accepted, "writes are forwarded over mutual TLS");
            assert_eq!(client.lookup_route(lookup("p")).await.unwrap().into_inner().reason_code, "PREFIX_MATCH");
            client.publish_event(eviction("p")).await.unwrap();
            assert_ne!(client.lookup_route(lookup("p")).await.unwrap().into_inner().reason_code, "PREFIX_MATCH");
        }
    }
}

#[tokio::test]
async fn three_nodes_form_a_cluster_over_mutual_tls_and_reject_other_clients() {
    let (ca, gateways) = (TestCa::new(), TestCa::new());
    let addrs: [String; 3] = std::array::from_fn(|_| ports::reserve_addr().to_string());
    let peers = addrs.iter().enumerate().map(|(i, addr)| format!("n{i}={addr}")).collect::<Vec<_>>().join(",");
    let mut members = Vec::new();
    for (i, addr) in addrs.iter().enumerate() {
        members.push(Member::start(&format!("n{i}"), &peers, addr, &ca, &ca.issue(&["127.0.0.1"])).await);
    }
    wait_until("all nodes are ready", async || members.iter().all(Member::is_ready)).await;
    read_own_writes(&members).await;
    let node_port = members[0].bound.node;
    assert_eq!(node_name(node_port, &ca, Some(&ca.issue(&["operator"]))).await.unwrap(), "n0");
    for (what, own) in [
        ("no certificate", None),
        ("of another CA", Some(gateways.issue(&["127.0.0.1"]))),
        ("expired", Some(ca.issue_until(&["operator"], 2001))),
    ] {
        let result = node_name(node_port, &ca, own.as_ref()).await;
        assert!(result.is_err(), "{what}: {result:?}");
    }
    let in_clear = Endpoint::from_shared(format!("http://{node_port}")).unwrap().connect_lazy();
    assert!(AdminClient::new(in_clear).status(StatusRequest {}).await.is_err());

    // Replace the CA and the certificates of all nodes while the cluster is running.
    let expiry = "prefixd_tls_certificate_expiry_timestamp_seconds{port=\"node\"}";
    let mut ca = ca;
    for (year, unix_seconds) in [(2100, 4_102_444_800.0), (2200, 7_258_118_400.0)] {
        ca = TestCa::new();
        for member in &members {
            member.files.write("ca.crt", &ca.pem());
            member.files.pair("node", &ca.issue_until(&["127.0.0.1"], year));
        }
        for member in &members {
            wait_until("the new certificate is in force", async || {
                metric_value(&get(member.bound.http, "/metrics").await.1, expiry) == Some(unix_seconds)
            })
            .await;
        }
    }
    members.pop().unwrap().running.stop(TIMEOUT).await.unwrap();
    wait_until_free(&addrs[2]).await;
    // With an empty data directory, so that all other nodes open new connections to it.
    members.push(Member::start("n2", &peers, &addrs[2], &ca, &ca.issue(&["127.0.0.1"])).await);
    wait_until("the restarted node is ready", async || members.iter().all(Member::is_ready)).await;
    let before = members[0].running.node.applied_index();
    let channel = Endpoint::from_shared(format!("http://{}", members[1].bound.grpc)).unwrap().connect().await.unwrap();
    let ack = InferenceCacheClient::new(channel).report_cache_state(tokio_stream::iter([update("q", 100)])).await;
    assert!(ack.unwrap().into_inner().accepted);
    wait_until("all nodes have applied the update", async || {
        members.iter().all(|m| m.running.node.applied_index() > before)
    })
    .await;
    for member in members {
        member.running.stop(TIMEOUT).await.unwrap();
    }
}

/// Starts two nodes, the second with this certificate. Returns true if they form a cluster.
async fn form_a_cluster(ca: &TestCa, other_ca: &TestCa, second: &TestCertificate) -> bool {
    let addrs: [String; 2] = std::array::from_fn(|_| ports::reserve_addr().to_string());
    let peers = format!("n0={},n1={}", addrs[0], addrs[1]);
    let first = Member::start("n0", &peers, &addrs[0], ca, &ca.issue(&["127.0.0.1"])).await;
    let second = Member::start("n1", &peers, &addrs[1], other_ca, second).await;
    let end = Instant::now() + Duration::from_secs(3);
    while Instant::now() < end && !(first.is_ready() && second.is_ready()) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let together = first.is_ready() && second.is_ready();
    for member in [first, second] {
        member.running.stop(TIMEOUT).await.unwrap();
    }
    together
}

#[tokio::test]
async fn rejects_a_peer_with_a_wrong_name_or_a_wrong_ca() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    assert!(!form_a_cluster(&ca, &ca, &ca.issue(&["elsewhere.example"])).await, "the certificate has another name");
    assert!(!form_a_cluster(&ca, &other, &other.issue(&["127.0.0.1"])).await, "the certificate is from another CA");
}
