//! Error messages of commands and clients that are sent to the wrong port.

use super::*;
use clap::Parser;
use prefixd::commands::{Cli, Command};
use prefixd_client::{Client, ClientConfig};

/// Error message of `prefixd ctl` for this address.
async fn ctl_error(addr: SocketAddr, command: &[&str]) -> String {
    let admin = addr.to_string();
    let cli = Cli::try_parse_from([&["prefixd", "ctl", "--admin", &admin], command].concat()).unwrap();
    let Command::Ctl(args) = cli.command else { panic!("not ctl") };
    prefixd::commands::ctl::run(&args).await.unwrap_err().to_string()
}

/// Error message of a client for this address.
async fn client_error(addr: SocketAddr) -> String {
    let mut config = ClientConfig::new([addr.to_string()]);
    config.read_deadline = Duration::from_millis(500);
    Client::new(config).unwrap().lookup(lookup("p")).await.unwrap_err().to_string()
}

#[tokio::test]
async fn suggests_the_right_port() {
    let server = Server::start().await;
    let BoundAddrs { grpc, http, internal, node, .. } = server.bound;
    for addr in [http, internal, node] {
        let error = client_error(addr).await;
        assert!(error.contains("is this the gRPC port (--grpc-addr, 9090 by default)"), "{addr}: {error}");
    }
    for addr in [http, internal, grpc] {
        for command in [&["status"][..], &["member", "list"], &["sweep"], &["policy", "get"], &["digest"]] {
            let error = ctl_error(addr, command).await;
            assert!(
                error.contains("is this the node port (--node-addr, 9091 by default)"),
                "{addr} {command:?}: {error}"
            );
        }
    }
    let error = ctl_error(node, &["member", "add", "n9", &grpc.to_string()]).await;
    let start = format!("{node} answered FailedPrecondition: no node answers at {grpc}: it does not know this call");
    assert!(error.starts_with(&start) && error.contains("by default)? Start it with an empty disk"), "{error}");
    let unreachable = ports::reserve_addr();
    let error = ctl_error(node, &["member", "add", "n9", &unreachable.to_string()]).await;
    let start =
        format!("no node answers at {unreachable}: it can't be reached: Connection refused (os error 111). Start it");
    assert!(error.contains(&start) && !error.contains("tonic"), "{error}");
    let error = ctl_error(unreachable, &["status"]).await;
    let start = format!("{unreachable} can't be reached: Connection refused (os error 111)\nIs a node running there?");
    assert!(error.starts_with(&start), "{error}");
    server.stop().await;
}

#[test]
fn rejects_invalid_names_and_addresses() {
    for line in [
        &["--admin", "", "status"][..],
        &["--admin", "n0", "status"],
        &["--admin", "n0:0", "status"],
        &["member", "remove", ""],
        &["member", "remove", "n\n0"],
        &["member", "add", "n9", "n9"],
        &["member", "add", "n9", "n\t9:9091"],
        &["member", "promote", "n 9"],
        &["transfer-leader", "--to", ""],
    ] {
        assert!(Cli::try_parse_from([&["prefixd", "ctl"], line].concat()).is_err(), "{line:?}");
    }
}
