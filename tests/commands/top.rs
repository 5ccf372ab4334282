//! `prefixd top`.

use super::*;
use clap::Parser;
use prefixd::commands::{Cli, Command};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{prefixd, prefixd_with};
use prefixd_server::overview::Overview;
use prefixd_test_support::certs::{TestCa, TestFiles};

#[tokio::test(flavor = "multi_thread")]
async fn top_asks_the_internal_port() {
    let server = Server::start().await;
    let closed = ports::reserve_addr();
    // The public port has no overview.
    for (address, code) in [(server.bound.internal, 0), (server.bound.http, 1), (closed, 1)] {
        let line = ["prefixd", "top", "--once", "--internal", &address.to_string()];
        let Command::Top(args) = Cli::try_parse_from(line).unwrap().command else { panic!("not top") };
        let exit_code = prefixd::commands::run(Command::Top(args)).await;
        assert_eq!(format!("{exit_code:?}"), format!("{:?}", std::process::ExitCode::from(code)), "{address}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn top_trusts_the_ca_of_the_other_clients() {
    let files = TestFiles::new();
    let ca = TestCa::new();
    let ca_file = files.write("ca", &ca.pem());
    let other_ca_file = files.write("other-ca", &TestCa::new().pem());
    let (cert, key) = files.pair("node", &ca.issue(&["localhost"]));
    let server = Server::start_with(&[("internal_tls_cert_file", &cert), ("internal_tls_key_file", &key)]).await;
    let address = format!("localhost:{}", server.bound.internal.port());
    let top = ["top", "--once", "--internal", &address];

    let output = prefixd_with(&[("PREFIXD_CLIENT_TLS_CA", &ca_file)], &top).await;
    assert!(output.succeeded, "{}", output.text());
    prefixd_with(&[("PREFIXD_CLIENT_TLS_CA", &other_ca_file)], &top).await.assert_refused(&["certificate"]);
    prefixd(&top).await.assert_refused(&["--tls-ca"]);

    // The gRPC port, which names the internal port, has no TLS.
    let servers = format!("localhost:{}", server.bound.grpc.port());
    let top = ["top", "--once", "--server", &servers];
    let output = prefixd_with(&[("PREFIXD_CLIENT_TLS_CA", &ca_file)], &top).await;
    assert!(output.succeeded, "{}", output.text());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn top_sends_no_plain_request_after_a_failed_handshake() {
    let files = TestFiles::new();
    let ca_file = files.write("ca", &TestCa::new().pem());
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let closes_first_connection = tokio::task::spawn_blocking(move || {
        drop(listener.accept().unwrap());
        listener
    });
    prefixd(&["top", "--once", "--internal", &address, "--tls-ca", &ca_file]).await.assert_refused(&["can't connect"]);
    let listener = closes_first_connection.await.unwrap();
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "top has connected again");
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_ca_top_sends_its_token_without_tls_only_to_a_loopback_address() {
    let files = TestFiles::new();
    let ca_file = files.write("ca", &TestCa::new().pem());
    let token_file = files.write("token", "secret\n");
    let policy_token_file = files.write("policy-token", "other\n");
    let server =
        Server::start_with(&[("controller_token_file", &token_file), ("policy_token_file", &policy_token_file)]).await;
    // Linux connects 0.0.0.0 to this machine, although it is not a loopback address.
    for (host, is_answered) in [("127.0.0.1", true), ("0.0.0.0", false)] {
        let address = format!("{host}:{}", server.bound.internal.port());
        let top = ["top", "--once", "--internal", &address, "--token-file", &token_file];
        let output = prefixd_with(&[("PREFIXD_CLIENT_TLS_CA", &ca_file)], &top).await;
        assert_eq!(output.succeeded, is_answered, "{host}: {}", output.text());
        assert_eq!(output.text().contains("only with TLS"), !is_answered, "{host}: {}", output.text());
    }
    server.stop().await;
}

/// Waits until the overview of a node meets a condition.
async fn wait_overview(cluster: &Cluster, node: usize, what: &str, meets: impl Fn(&Overview) -> bool) -> Overview {
    let address: SocketAddr = format!("{}:8081", cluster.nodes[node].host).parse().unwrap();
    let attempt = async || {
        let (_, body) = get(address, "/overview").await;
        match serde_json::from_str::<Overview>(&body) {
            Ok(overview) if meets(&overview) => Ok(overview),
            _ => Err(body),
        }
    };
    cluster.wait(what, attempt).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_overview_of_every_node_covers_the_nodes_that_answer() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let reports = tokio_stream::iter([update("known", 100)]);
    cluster.nodes[0].client().report_cache_state(reports).await.unwrap();
    for (node, hash) in [(0, "known"), (2, "unknown"), (2, "unknown")] {
        cluster.nodes[node].client().lookup_route(lookup(hash)).await.unwrap();
    }
    for node in 0..3 {
        let overview = wait_overview(&cluster, node, "all lookups", |overview| overview.traffic.lookups == 3).await;
        assert_eq!(overview.traffic.reason_codes.iter().map(|row| row.count).sum::<u64>(), 3);
        let index = overview.index_summary;
        assert_eq!(index.entries, 1);
        assert!(index.rates.reports_per_s > 0.0 && index.rates.lookup_p99_us.is_some(), "{index:?}");
    }

    cluster.nodes[2].pause().await;
    let lacks_only_n2 =
        |overview: &Overview| overview.nodes.iter().all(|node| node.usage.is_none() == (node.name == "n2"));
    let overview = wait_overview(&cluster, 1, "an overview without n2", lacks_only_n2).await;
    assert_eq!((overview.nodes.len(), overview.traffic.lookups), (3, 1));
}
