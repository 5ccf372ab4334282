//! The memory of a node and a sidecar on a kernel whose transparent huge pages are set to `always`.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::shim::variables_for_huge_pages;
use prefixd_proto::inferencecache::{CacheStateUpdate, PrefixEntry};
use prefixd_test_support::ports::reserve_addr;
use tokio::net::TcpListener;
use tokio::process::Command;

const BLOCKS_PER_CHAIN: u64 = 10_000;
const MIB: u64 = 1 << 20;

fn chain(number: u64) -> CacheStateUpdate {
    let blocks = number * BLOCKS_PER_CHAIN..(number + 1) * BLOCKS_PER_CHAIN;
    let entry = PrefixEntry {
        block_hashes: blocks.map(|block| block.to_be_bytes().to_vec().into()).collect(),
        block_token_counts: vec![16; BLOCKS_PER_CHAIN as usize],
        ..Default::default()
    };
    CacheStateUpdate {
        replica_id: "replica".into(),
        model_id: "model".into(),
        tenant_id: "tenant".into(),
        hash_scheme: "vllm".into(),
        prefixes: vec![entry],
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_index_takes_little_more_than_its_size() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.nodes[0].env.extend(variables_for_huge_pages());
    cluster.start().await;
    let node = &cluster.nodes[0];
    let mut client = node.client();
    let mut next_chain = 0;
    let mut resident_bytes = Vec::new();
    // The first step also fills the caches of the log.
    for index_bytes in [32 * MIB, 96 * MIB] {
        while node.status().await.unwrap().index_bytes < index_bytes {
            client.report_cache_state(tokio_stream::iter([chain(next_chain)])).await.unwrap();
            next_chain += 1;
        }
        resident_bytes.push(node.resident_bytes());
    }
    let growth_mib = resident_bytes[1].saturating_sub(resident_bytes[0]) / MIB;
    assert!(growth_mib < 2 * 64, "64 MiB of index took {growth_mib} MiB");
}

/// The kernel takes an hour to fill released ranges of the heap, so this test checks the advice that prevents it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_heap_of_a_node_uses_no_huge_pages() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.nodes[0].env.extend(variables_for_huge_pages());
    cluster.start().await;
    let smaps = std::fs::read_to_string(format!("/proc/{}/smaps", cluster.nodes[0].process_id().unwrap())).unwrap();
    let sizes_kib =
        smaps.lines().filter_map(|line| line.strip_prefix("Size:")?.strip_suffix("kB")?.trim().parse::<u64>().ok());
    let flags = smaps.lines().filter_map(|line| line.strip_prefix("VmFlags:"));
    // The heap is the largest mapping. proc_pid_smaps(5) lists the flags.
    let (_, heap_flags) = sizes_kib.zip(flags).max().unwrap();
    assert!(!heap_flags.contains(" hg"), "the heap may use huge pages: {heap_flags}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_may_use_huge_pages_unless_the_allocators_variable_forbids_it() {
    for (variable, is_enabled) in [(None, 1), (Some(("MIMALLOC_ALLOW_THP".into(), "0".into())), 0)] {
        let mut cluster = Cluster::new(1, &[]);
        cluster.nodes[0].env.extend(variable);
        cluster.start().await;
        let process_id = cluster.nodes[0].process_id().unwrap();
        let status = std::fs::read_to_string(format!("/proc/{process_id}/status")).unwrap();
        assert!(status.contains(&format!("THP_enabled:\t{is_enabled}")), "{status}");
    }
}

/// With huge pages, the allocator would keep 2 MiB for each small block that is still in use.
#[tokio::test]
async fn a_sidecar_uses_no_huge_pages() {
    let engine = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut command = Command::new(prefixd_harness::binary());
    command.arg("sidecar").arg(format!("--engine=http://{}", engine.local_addr().unwrap()));
    command.arg(format!("--server={}", reserve_addr()));
    let mut sidecar = command.kill_on_drop(true).spawn().unwrap();
    tokio::select! {
        _first_call = engine.accept() => {}
        status = sidecar.wait() => panic!("the sidecar ended with {status:?}"),
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", sidecar.id().unwrap())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}
