//! Nodes that can't be reached, refuse the caller, have no quorum or a wrong clock.

use super::deployment::{assert_names, doctor, serve_engine_pages};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, prefixd};
use prefixd_harness::findings::has_finding;
use prefixd_harness::shim::WallClock;
use prefixd_net::{ALPN_GRPC, FlagFile, Identity, server_config};
use prefixd_test_support::certs::{TestCa, TestFiles};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Runs the command for one node.
async fn examine(cluster: &Cluster, node: usize, flags: &[&str]) -> prefixd_harness::command_line::Output {
    let server = format!("{}:9090", cluster.nodes[node].host);
    prefixd(&[&["doctor", "--server", &server, "--tenant", "acme"], flags].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn names_each_reason_why_a_node_refuses_the_connection() {
    let files = TestFiles::new();
    let ca = TestCa::new();
    let (ca_file, other_ca) = (files.write("ca", &ca.pem()), files.write("other-ca", &TestCa::new().pem()));
    // Each node is a cluster of its own.
    let mut cluster = Cluster::with_peer_lists(&[vec![0], vec![1], vec![2], vec![3]], &[]);
    let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.host.clone()).collect();
    for (number, name) in [hosts[0].as_str(), "other-name"].into_iter().enumerate() {
        let (cert, key) = files.pair(name, &ca.issue(&[name]));
        cluster.nodes[number].flags = vec![format!("--tls-cert-file={cert}"), format!("--tls-key-file={key}")];
    }
    let tokens = files.write("tokens", "right acme\nwrong other\n");
    cluster.nodes[2].flags = vec![format!("--tenant-token-file={tokens}")];
    let [wrong, unknown] = ["wrong", "unknown"].map(|token| files.write(token, token));
    for node in &mut cluster.nodes[..3] {
        node.start();
    }
    for number in 0..3 {
        cluster.wait_status(number, "being ready", |status| status.ready).await;
    }
    // (node, flags, parts of the diagnosis)
    let rows: [(usize, &[&str], &[&str]); 8] = [
        (0, &[], &["uses TLS, but this command doesn't", "--tls-ca"]),
        (0, &["--tls-ca", &other_ca], &["invalid peer certificate", "the CA that has signed"]),
        (1, &["--tls-ca", &ca_file], &["not valid for", "issue a certificate for this name"]),
        (2, &["--tls-ca", &ca_file], &["does not speak TLS", "Omit --tls-ca"]),
        (2, &[], &["Unauthenticated", "Pass the tenant's token with --token-file"]),
        (2, &["--token-file", &unknown], &["Unauthenticated", "don't recognize this token"]),
        (2, &["--token-file", &wrong], &["PermissionDenied", "Use the token of the tenant \"acme\""]),
        (3, &[], &["Connection refused", "Start the node with `prefixd serve`"]),
    ];
    for (node, flags, parts) in rows {
        assert_names(&examine(&cluster, node, flags).await, "nodes", parts);
    }
    // The same nodes with the right files: an empty index is no fault.
    let right = files.write("right", "right");
    for (node, flags) in [(0, ["--tls-ca", &ca_file]), (2, ["--token-file", &right])] {
        let output = examine(&cluster, node, &flags).await;
        assert!(output.succeeded && output.stdout.contains("lookups    ok"), "{}", output.text());
    }
}

/// Nodes don't start with an expired certificate, but it can expire while they run.
#[tokio::test(flavor = "multi_thread")]
async fn names_an_expired_certificate() {
    let (files, ca) = (TestFiles::new(), TestCa::new());
    let ca_file = files.write("ca", &ca.pem());
    let (cert, key) = files.pair("expired", &ca.issue_until(&["localhost"], 2020));
    let read = |flag, path: String| FlagFile { flag, path: path.into() }.read().unwrap();
    let identity = Identity::parse(&read("cert", cert), &read("key", key)).unwrap();
    let acceptor = TlsAcceptor::from(server_config(identity, None, ALPN_GRPC).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("localhost:{}", listener.local_addr().unwrap().port());
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            // The client ends the handshake.
            _ = acceptor.accept(connection).await;
        }
    });
    let output = prefixd(&["doctor", "--server", &server, "--tls-ca", &ca_file]).await;
    assert_names(&output, "nodes", &["expired", "Renew the certificate"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn names_a_lost_quorum() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    assert!(doctor(&cluster, &[]).await.succeeded);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let is_named = async || {
        let output = doctor(&cluster, &[]).await;
        if output.stdout.contains("See no_quorum") { Ok(output) } else { Err(output.text()) }
    };
    let output = cluster.wait("the diagnosis of the lost quorum", is_named).await;
    assert_names(&output, "status", &["start n1 or n2"]);

    let no_node_port = format!("{}:1", cluster.nodes[0].host);
    let output = doctor(&cluster, &["--admin", &no_node_port]).await;
    assert!(!output.succeeded && output.stdout.contains("the findings are unknown"), "{}", output.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_healthy_node_shows_the_finding_of_another_node() {
    let files = TestFiles::new();
    let mut cluster = Cluster::new(3, &["--reload-interval=20ms"]);
    cluster.nodes[2].flags.push(format!("--tenant-token-file={}", files.write("tokens", "leaked lookup:acme")));
    cluster.start().await;
    files.write("tokens", "new lokup:acme");
    cluster.wait_status(2, "the typo", |status| has_finding(status, "file_rejected")).await;
    let overview = ureq::get(format!("http://{}:8081/overview", cluster.nodes[0].host)).call();
    for shown in [examine(&cluster, 0, &[]).await.stdout, ctl(&cluster, 0, &["status", "--cluster"]).await.stdout] {
        assert!(shown.contains("file_rejected") && shown.contains("(reported by n2)"), "{shown}");
    }
    assert!(overview.unwrap().body_mut().read_to_string().unwrap().contains(r#""nodes":["n2"]"#));
}

#[tokio::test(flavor = "multi_thread")]
async fn warns_of_a_wrong_clock() {
    let mut cluster = Cluster::new(1, &[]);
    let clock = WallClock::install(&mut cluster.nodes[0]);
    clock.set_offset(3_600);
    cluster.start().await;
    let output = doctor(&cluster, &[]).await;
    assert!(output.stdout.contains("clocks     warning: the clocks of"), "{}", output.text());
    assert!(output.stdout.contains("differ by 36") && output.stdout.contains("NTP"), "{}", output.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn prints_json_for_scripts() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    let engine = serve_engine_pages("m", json!({}), "");
    let output = doctor(&cluster, &["--engine", &engine, "--json"]).await;
    let result: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!((output.succeeded, &result["hits_possible"]), (false, &json!(false)));
    let last = result["checks"].as_array().unwrap().last().unwrap();
    assert_eq!((&last["name"], &last["result"]), (&json!("engines"), &json!("failed")));
    assert!(last["cure"].as_str().unwrap().contains("enable_kv_cache_events"), "{last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn finds_the_other_ports_and_the_engines_without_events() {
    let engine = serve_engine_pages("m", json!({}), "");
    let mut cluster = Cluster::new(1, &["--engines", &engine]);
    let host = cluster.nodes[0].host.clone();
    for flag in ["--proxy-addr", "--route-addr", "--endpoint-picker-addr"] {
        cluster.nodes[0].flags.push(format!("{flag}={host}:0"));
    }
    cluster.start().await;
    let output = prefixd(&["doctor", "--server", &format!("{host}:9090")]).await;
    for part in
        ["status     ok", "clocks     ok", "enable_kv_cache_events", "picker     ok", "route      ok", "serves m"]
    {
        assert!(output.succeeded && output.stdout.contains(part), "{part}:\n{}", output.text());
    }
}
