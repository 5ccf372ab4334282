//! Exit codes and error messages of commands.

use super::*;
use clap::Parser;
use prefixd::commands::{Cli, Command, run};
use std::io::Write;
use std::process::ExitCode;

fn parse(line: &[&str]) -> Result<Command, clap::Error> {
    Cli::try_parse_from([&["prefixd"], line].concat()).map(|cli| cli.command)
}

#[tokio::test(flavor = "multi_thread")]
async fn exits_with_2_for_a_missing_file_and_with_1_for_an_unreachable_node() {
    let unreachable = ports::reserve_addr().to_string();
    let args = ["--tenant", "t", "--model", "m", "--blocks", "0a", "--timeout", "300ms", "--server", &unreachable];
    let report = [&["report", "--replica", "r"], &args[..]].concat();
    let lookup = [&["lookup"], &args[..]].concat();
    let bench = vec!["bench", "lookup", "--timeout", "300ms", "--server", &unreachable];
    let ctl = vec!["ctl", "--admin", &unreachable, "status"];
    let doctor = vec!["doctor", "--timeout", "300ms", "--server", &unreachable];
    for line in [ctl, doctor, report, lookup, bench] {
        let missing = [&line[..], &["--tls-ca", "/no/such/file.pem"]].concat();
        for (line, code) in [(missing, 2), (line, 1)] {
            let exit_code = run(parse(&line).unwrap()).await;
            assert_eq!(format!("{exit_code:?}"), format!("{:?}", ExitCode::from(code)), "{line:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_fails_on_a_miss_only_if_a_match_is_required() {
    let server = Server::start().await;
    let address = server.bound.grpc.to_string();
    for (command, code) in [
        ("report --replica r --blocks 0a", 0),
        ("lookup --blocks 0a --require-match", 0),
        ("lookup --blocks 0b", 0),
        ("lookup --blocks 0b --require-match", 1),
    ] {
        let line = format!("{command} --block-tokens 64 --server {address}");
        let words: Vec<_> = line.split(' ').collect();
        let exit_code = run(parse(&words).unwrap()).await;
        assert_eq!(format!("{exit_code:?}"), format!("{:?}", ExitCode::from(code)), "{line}");
    }
    server.stop().await;
}

#[tokio::test]
async fn ctl_reports_a_node_without_a_cluster_before_the_timeout() {
    let unreachable_peers = ("peers", "prefixd=127.0.0.1:1,other=127.0.0.1:2");
    let server = Server::start_unready(&[unreachable_peers, ("node_name", "prefixd")]).await;
    let node = server.bound.node.to_string();
    let mut file = tempfile::Builder::new().suffix(".json").tempfile().unwrap();
    file.write_all(br#"{"version":7,"policies":[]}"#).unwrap();
    let set = ["policy", "set", file.path().to_str().unwrap()];
    for command in [&["transfer-leader"][..], &["member", "remove", "n9"], &["sweep"], &set] {
        let Command::Ctl(args) = parse(&[&["ctl", "--admin", &node, "--timeout", "2s"], command].concat()).unwrap()
        else {
            panic!("not ctl")
        };
        let error = prefixd::commands::ctl::run(&args).await.unwrap_err().to_string();
        assert!(error.contains("belongs to no cluster yet") && !error.contains("--timeout"), "{command:?}: {error}");
    }
    server.stop().await;
}

#[test]
fn every_duration_accepts_a_unit() {
    let lines = [
        "ctl status --timeout 5s",
        "ctl status --timeout 5",
        "lookup --timeout 1m --ttft-ms 0.1s",
        "report --timeout 2000ms",
        "bench lookup --duration 1m --warmup 500ms",
        "dev --stop-timeout 1m",
    ];
    for line in lines {
        let words: Vec<_> = line.split(' ').collect();
        assert!(parse(&words).is_ok(), "{line}");
    }
    let error = parse(&["ctl", "status", "--timeout", "2h"]).unwrap_err().to_string();
    assert!(error.contains("expected a duration from 1ms to 1h"), "{error}");
}

#[test]
fn an_empty_variable_counts_as_unset() {
    let unreachable = ports::reserve_addr().to_string();
    let mut sidecar = std::process::Command::new(prefixd_harness::binary());
    sidecar.args(["sidecar", "--check", "--timeout=100ms", "--engine", &unreachable, "--server", &unreachable]);
    sidecar.envs(["PREFIXD_MODEL", "PREFIXD_EVENTS", "PREFIXD_ADDRESS", "PREFIXD_LOG_LEVEL"].map(|name| (name, "")));
    let output = sidecar.output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stderr));
}
