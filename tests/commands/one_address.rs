//! `--server` and `PREFIXD_SERVER` select the cluster in every command.

use super::*;
use prefixd_harness::command_line::{prefixd, prefixd_with};
use prefixd_test_support::certs::{TestCa, TestFiles};
use tokio::net::{TcpListener, TcpStream};

const EXPLAIN: &[&str] = &["lookup", "--explain", "--blocks", "0a"];

#[tokio::test(flavor = "multi_thread")]
async fn every_command_uses_the_first_node_that_answers() {
    let server = Server::start_with(&[("node_name", "selected")]).await;
    let servers = format!("{},{}", ports::reserve_addr(), server.bound.grpc);
    // (command, part of its output)
    let rows: [(&[&str], &str); 7] = [
        (&["ctl", "status"], "selected leads"),
        (&["top", "--once"], "selected"),
        (EXPLAIN, "gate: empty_index"),
        (&["doctor"], "selected leads"),
        (&["report", "--replica", "r", "--blocks", "0a"], "acknowledged"),
        (&["lookup", "--blocks", "0a", "--block-tokens", "64"], "PREFIX_MATCH"),
        (&["lookup", "--blocks", "0b"], "--explain"),
    ];
    for (command, part) in rows {
        let output = prefixd_with(&[("PREFIXD_SERVER", &servers)], command).await;
        assert!(output.succeeded && output.stdout.contains(part), "{command:?}: {}", output.text());
    }
    let closed = ports::reserve_addr().to_string();
    let by_flag = prefixd_with(&[("PREFIXD_SERVER", &closed)], &["ctl", "--server", &servers, "member", "list"]).await;
    assert!(by_flag.succeeded, "{}", by_flag.text());
    for command in [&["ctl", "status"][..], &["top", "--once"], EXPLAIN] {
        let output = prefixd_with(&[("PREFIXD_SERVER", &closed)], command).await;
        output.assert_refused(&[&closed, "take the gRPC address"]);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_need_the_ca_of_the_grpc_port_but_no_token() {
    let files = TestFiles::new();
    let ca = TestCa::new();
    let ca_file = files.write("ca", &ca.pem());
    let (cert, key) = files.pair("node", &ca.issue(&["localhost"]));
    let tokens = files.write("tokens", "secret acme\n");
    let server =
        Server::start_with(&[("tls_cert_file", &cert), ("tls_key_file", &key), ("tenant_token_file", &tokens)]).await;
    let address = format!("localhost:{}", server.bound.grpc.port());
    for command in [&["ctl", "status"][..], &["top", "--once"], EXPLAIN] {
        let line = [command, &["--server", &address]].concat();
        prefixd(&line).await.assert_refused(&["PREFIXD_CLIENT_TLS_CA"]);
        let output = prefixd_with(&[("PREFIXD_CLIENT_TLS_CA", &ca_file)], &line).await;
        assert!(output.succeeded, "{command:?}: {}", output.text());
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_search_for_a_port_sends_no_token() {
    let files = TestFiles::new();
    let token_file = files.write("token", "secret");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let first_call = tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let mut connection = h2::server::handshake(socket).await.unwrap();
        let (request, _) = connection.accept().await.unwrap().unwrap();
        request.headers().clone()
    });
    let output =
        prefixd_with(&[("PREFIXD_CLIENT_TOKEN_FILE", &token_file)], &["ctl", "--server", &address, "status"]).await;
    output.assert_refused(&[&address, "take the gRPC address"]);
    assert!(!first_call.await.unwrap().contains_key("authorization"));
}

/// Forwards the connections of a listener to an address.
fn forward(listener: TcpListener, to: SocketAddr) {
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut node = TcpStream::connect(to).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut node).await });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_forward_never_leads_to_another_cluster() {
    let remote = Server::start().await;
    let local = Server::start().await;
    // On the forwarding host, the number of the remote node port belongs to another cluster.
    let grpc = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let forwarded = grpc.local_addr().unwrap().to_string();
    forward(grpc, remote.bound.grpc);
    forward(TcpListener::bind(("127.0.0.2", remote.bound.node.port())).await.unwrap(), local.bound.node);

    prefixd(&["ctl", "--server", &forwarded, "status"])
        .await
        .assert_refused(&["doesn't belong to the cluster", "--admin"]);
    prefixd(&["top", "--server", &forwarded, "--once"]).await.assert_refused(&["is forwarded", "--internal"]);
    let direct = prefixd(&["ctl", "--server", &forwarded, "--admin", &remote.bound.node.to_string(), "status"]).await;
    assert!(direct.succeeded, "{}", direct.text());
    remote.stop().await;
    local.stop().await;
}

#[tokio::test]
async fn the_short_help_of_serve_shows_the_grpc_port() {
    let help = prefixd(&["serve", "-h"]).await.stdout;
    assert!(help.contains("--grpc-addr <HOST:PORT>"), "{help}");
}
