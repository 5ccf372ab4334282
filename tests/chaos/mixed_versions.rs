//! Nodes of an earlier version are replaced one by one, under streams and reports, and while leaders are killed.
//! A backup of that version is restored.

use crate::operator::fleet::{Clients, ENGINE_KEY, State, start_engine};
use crate::proxy::with_proxies;
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::prefixd;
use prefixd_harness::durations::{Durations, ELECTION_MAX};
use prefixd_harness::traffic::Traffic;
use prefixd_test_support::certs::TestFiles;
use std::process::Command;
use std::time::Instant;

const NODES: [usize; 3] = [0, 1, 2];

/// Starts three nodes of the binary in PREFIXD_PREVIOUS_BINARY.
async fn start_previous(files: &TestFiles) -> Cluster {
    let engines = [start_engine(State::Serving).url(), start_engine(State::Serving).url()];
    let mut cluster = with_proxies(NODES.len(), &engines);
    for node in &mut cluster.nodes {
        node.binary = std::env::var_os("PREFIXD_PREVIOUS_BINARY").expect("see `.ci/nightly upgrade`").into();
        node.flags.push(format!("--engine-key-file={}", files.write("key", ENGINE_KEY)));
        // A restarted node then needs a snapshot from the other version.
        node.flags.extend(["--snapshot-log-entries=50".into(), "--keep-log-entries=0".into()]);
    }
    cluster.start().await;
    cluster
}

async fn make_leader(cluster: &Cluster, node: usize) {
    let leader = &cluster.nodes[node];
    let transfer = async || {
        let output = prefixd(&["ctl", "transfer-leader", "--to", &leader.name, "--admin", &leader.node_addr()]).await;
        if output.succeeded { Ok(()) } else { Err(output.text()) }
    };
    cluster.wait("the next leader", transfer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binary of an earlier version"]
async fn leaders_of_both_versions_are_replaced_at_each_stage_of_an_upgrade() {
    let files = TestFiles::new();
    let mut cluster = start_previous(&files).await;
    let traffic = Traffic::start(&cluster);
    for upgraded in NODES {
        traffic.node_down(upgraded);
        cluster.nodes[upgraded].stop_cleanly().await;
        cluster.nodes[upgraded].binary = prefixd_harness::binary();
        cluster.start().await;
        traffic.node_up(upgraded);
        let mut write_gaps = Durations::default();
        for leader in NODES {
            make_leader(&cluster, leader).await;
            traffic.wait_acknowledged(&NODES, 20, &cluster).await;
            let survivors: Vec<usize> = NODES.into_iter().filter(|node| *node != leader).collect();
            traffic.node_down(leader);
            cluster.nodes[leader].kill();
            let gap = traffic.wait_writes_since(&survivors, Instant::now(), &cluster).await;
            let version = if leader <= upgraded { "new" } else { "old" };
            println!(
                "CHAOS mixed_versions | {} new nodes, {version} leader killed | no writes for {gap:?}",
                upgraded + 1
            );
            write_gaps.push(gap);
            cluster.start().await;
            traffic.node_up(leader);
        }
        write_gaps.assert_within("write gap", &[(100.0, ELECTION_MAX * 4)]);
    }
    println!("CHAOS mixed_versions | leaders killed | {}", traffic.finish(&cluster).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binary of an earlier version"]
async fn a_rolling_upgrade_fails_no_request_and_loses_no_report() {
    for is_handover in [false, true] {
        let files = TestFiles::new();
        let mut cluster = start_previous(&files).await;
        let traffic = Traffic::start(&cluster);
        let clients = Clients::start(&cluster, None);
        for node in NODES {
            traffic.wait_acknowledged(&NODES, 20, &cluster).await;
            cluster.nodes[node].binary = prefixd_harness::binary();
            traffic.node_down(node);
            if is_handover {
                cluster.upgrade(node).await;
            } else {
                let _avoided = clients.avoid(node).await;
                cluster.nodes[node].stop_cleanly().await;
                traffic.wait_acknowledged(&[(node + 1) % NODES.len()], 100, &cluster).await;
                cluster.start().await;
            }
            traffic.node_up(node);
            // Both versions lead in turn.
            for leader in NODES {
                make_leader(&cluster, leader).await;
                traffic.wait_acknowledged(&NODES, 10, &cluster).await;
                clients.assert_served(&cluster).await;
            }
        }
        let streams = clients.assert_served(&cluster).await;
        println!("CHAOS mixed_versions handover={is_handover} streams={streams}: {}", traffic.finish(&cluster).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binary of an earlier version"]
async fn a_backup_of_the_previous_version_is_restored() {
    let files = TestFiles::new();
    let previous = start_previous(&files).await;
    let traffic = Traffic::start(&previous);
    traffic.wait_acknowledged(&NODES, 50, &previous).await;
    let producers = traffic.producers.clone();
    traffic.finish(&previous).await;
    let backup = files.path("backup").display().to_string();
    let source = &previous.nodes[0];
    let saved = Command::new(&source.binary).args(["ctl", "backup", &backup, "--admin", &source.node_addr()]).status();
    assert!(saved.unwrap().success());

    let mut restored = Cluster::new(NODES.len() as u32, &["--bootstrap=never"]);
    let first = &restored.nodes[0];
    let data_dir = first.data_dir.display().to_string();
    let output = prefixd(&["restore", &backup, "--data-dir", &data_dir, "--node-name", &first.name]).await;
    assert!(output.succeeded, "{}", output.text());
    restored.start().await;
    restored.assert_digests_equal().await;
    for producer in producers {
        assert!(producer.assert_all_found(&restored).await > 0);
    }
}
