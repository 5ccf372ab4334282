//! A small container on a host with hundreds of cores.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::shim::variables_for_cores;
use prefixd_test_support::ports::reserve_addr;
use tokio::net::TcpListener;
use tokio::process::Command;

const CORES: usize = 192;

/// Counts the entries of a folder in `/proc/PID`.
fn count(process_id: u32, folder: &str) -> usize {
    std::fs::read_dir(format!("/proc/{process_id}/{folder}")).unwrap().count()
}

#[tokio::test]
async fn a_node_with_a_router_needs_little_more_than_on_two_cores() {
    let mut resident_mib = Vec::new();
    for cores in [2, CORES] {
        let engines = format!("--engines={}", reserve_addr());
        let mut cluster = Cluster::new(1, &[&engines, "--proxy-addr=127.0.0.1:0"]);
        cluster.nodes[0].env.extend(variables_for_cores(cores));
        cluster.start().await;
        let files = count(cluster.nodes[0].process_id().unwrap(), "fd");
        assert!(files < 200, "{files} open files on {cores} cores");
        resident_mib.push(cluster.nodes[0].resident_bytes() >> 20);
    }
    assert!(resident_mib[1] < resident_mib[0] + 32, "{resident_mib:?}");
}

#[tokio::test]
async fn a_sidecar_has_few_threads() {
    let engine = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut command = Command::new(prefixd_harness::binary());
    command.arg("sidecar").arg(format!("--engine=http://{}", engine.local_addr().unwrap()));
    command.arg(format!("--server={}", reserve_addr()));
    let mut sidecar = command.envs(variables_for_cores(CORES)).kill_on_drop(true).spawn().unwrap();
    tokio::select! {
        _first_call = engine.accept() => {}
        status = sidecar.wait() => panic!("the sidecar ended with {status:?}"),
    }
    let threads = count(sidecar.id().unwrap(), "task");
    assert!(threads < 16, "{threads} threads");
}
