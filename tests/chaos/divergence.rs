//! One node misses an eviction, as after a bug in applying the log. All nodes stay ready and name that node, until its
//! index is right again.

use prefixd_harness::cluster::{Cluster, Node};
use prefixd_harness::command_line::ctl_ok;
use prefixd_harness::findings::{findings_text, has_finding};
use prefixd_harness::http::metric;
use prefixd_harness::in_process::{eviction, update};
use prefixd_harness::producer::committed;
use rustix::process::Signal;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The hashes are palindromes, so the byte order in which the index stores them doesn't matter.
const HASH: &str = "q7#ZZ#7q";
const WRONG_HASH: &str = "q7#YY#7q";

/// Replaces every copy of a hash in the writable memory of a node.
async fn replace_in_memory(node: &Node, old: &str, new: &str) {
    node.pause().await;
    let process = format!("/proc/{}", node.process_id().unwrap());
    let memory = File::options().read(true).write(true).open(format!("{process}/mem")).unwrap();
    let mut page = vec![0; page_bytes()];
    for address in resident_pages(&process, page.len() as u64) {
        memory.read_exact_at(&mut page, address).unwrap();
        for (offset, _) in (0..).zip(page.windows(old.len())).filter(|(_, bytes)| *bytes == old.as_bytes()) {
            memory.write_all_at(new.as_bytes(), address + offset).unwrap();
        }
    }
    node.signal(Signal::CONT);
}

fn page_bytes() -> usize {
    let output = std::process::Command::new("getconf").arg("PAGESIZE").output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().parse().unwrap()
}

/// Addresses of the writable pages that are in RAM. See proc_pid_pagemap(5).
fn resident_pages(process: &str, page_bytes: u64) -> Vec<u64> {
    let pagemap = File::open(format!("{process}/pagemap")).unwrap();
    let mut addresses = Vec::new();
    for line in std::fs::read_to_string(format!("{process}/maps")).unwrap().lines() {
        let Some((range, _)) = line.split_once(" rw-p ") else { continue };
        let (start, end) = range.split_once('-').unwrap();
        let [first, end] = [start, end].map(|address| u64::from_str_radix(address, 16).unwrap() / page_bytes);
        let mut entries = vec![0; (end - first) as usize * 8];
        pagemap.read_exact_at(&mut entries, first * 8).unwrap();
        for (page, entry) in (first..).zip(entries.as_chunks().0) {
            if u64::from_ne_bytes(*entry) >> 63 == 1 {
                addresses.push(page * page_bytes);
            }
        }
    }
    addresses
}

/// Starts three nodes that hold one entry.
async fn start() -> Cluster {
    let mut cluster = Cluster::new(3, &["--audit-interval=1s"]);
    cluster.start().await;
    let report = async || cluster.nodes[0].client().report_cache_state(tokio_stream::once(update(HASH, 100))).await;
    cluster.wait("a report", report).await;
    cluster.assert_digests_equal().await;
    cluster
}

async fn evict(cluster: &Cluster, node: usize) {
    let publish = async || cluster.nodes[node].client().publish_event(committed(eviction(HASH))).await;
    cluster.wait("an eviction", publish).await;
}

/// Makes a node keep the entry that the others evict.
async fn diverge(cluster: &Cluster, node: usize) {
    replace_in_memory(&cluster.nodes[node], HASH, WRONG_HASH).await;
    evict(cluster, node).await;
    replace_in_memory(&cluster.nodes[node], WRONG_HASH, HASH).await;
    assert_eq!(cluster.nodes[node].status().await.unwrap().entries, 1);
}

async fn make_leader(cluster: &Cluster, node: usize) {
    if cluster.leader().await != node {
        ctl_ok(cluster, node, &["transfer-leader", "--to", &cluster.nodes[node].name]).await;
    }
}

/// Waits until all nodes are ready after further audits, and name the `diverged` node or none.
async fn wait_verdict(cluster: &Cluster, diverged: Option<usize>) {
    let later_index = cluster.wait_ready().await[0].applied_index + 4;
    for (i, node) in cluster.nodes.iter().enumerate() {
        let verdict = cluster.wait_status(i, "the result of the audits", |status| {
            let is_expected = match diverged {
                Some(diverged) => findings_text(status).contains(&format!("the index of n{diverged} has diverged")),
                None => !has_finding(status, "digest_mismatch"),
            };
            is_expected && status.ready && status.applied_index >= later_index
        });
        verdict.await;
        assert_eq!(metric(node, "prefixd_diverged").await > 0.0, diverged == Some(i), "n{i}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_leader_resigns_and_is_named_until_it_restarts() {
    let mut cluster = start().await;
    make_leader(&cluster, 0).await;
    diverge(&cluster, 0).await;
    wait_verdict(&cluster, Some(0)).await;
    cluster.wait("another leader", async || (cluster.leader().await != 0).then_some(()).ok_or("n0 leads")).await;

    cluster.nodes[0].stop_cleanly().await;
    cluster.start().await;
    wait_verdict(&cluster, None).await;

    // An empty node replays the audits at which the digests differed.
    cluster.nodes[1].kill();
    cluster.nodes[1].delete_data();
    cluster.start().await;
    wait_verdict(&cluster, None).await;
    cluster.assert_digests_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_follower_is_named_until_the_next_equal_audit() {
    let cluster = start().await;
    make_leader(&cluster, 0).await;
    diverge(&cluster, 2).await;
    wait_verdict(&cluster, Some(2)).await;
    cluster.wait_log("diverged", 3).await;

    evict(&cluster, 0).await;
    wait_verdict(&cluster, None).await;
}
