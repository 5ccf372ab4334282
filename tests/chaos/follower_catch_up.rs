//! A follower that was down until the log entries that it needs were purged: it catches up by a snapshot, under load,
//! and the leader is hardly slowed down.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::Durations;
use prefixd_harness::options::{is_long, rounds, seeded_rng, sized};
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use prefixd_proto::inferencecache::{CacheStateUpdate, PrefixEntry};
use std::time::Instant;

const NODES: usize = 3;
const BLOCKS_PER_UPDATE: u64 = 500;
const UPDATES_PER_CALL: u64 = 10;
/// Limit of the growth of the leader's memory.
const MAX_GROWTH_BYTES: u64 = 64 << 20;

/// Reports entries, so that a snapshot has some size.
async fn fill_index(cluster: &Cluster, entries: u64) {
    let mut client = cluster.nodes[0].client();
    for first in (0..entries / BLOCKS_PER_UPDATE).step_by(UPDATES_PER_CALL as usize) {
        let updates = (first..first + UPDATES_PER_CALL).map(|chain| CacheStateUpdate {
            replica_id: "replica".into(),
            model_id: "model".into(),
            tenant_id: "fill".into(),
            hash_scheme: "vllm".into(),
            prefixes: vec![PrefixEntry {
                block_hashes: (0..BLOCKS_PER_UPDATE).map(|block| format!("fill/{chain}/{block}").into()).collect(),
                block_token_counts: vec![16; BLOCKS_PER_UPDATE as usize],
                ..Default::default()
            }],
            ..Default::default()
        });
        let updates: Vec<_> = updates.collect();
        // A busy machine may cost the cluster its leader for a moment.
        let attempt = async || client.report_cache_state(tokio_stream::iter(updates.clone())).await;
        cluster.wait("a report to be acknowledged", attempt).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catches_up_by_snapshot_after_the_log_was_purged() {
    let (seed, _) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &["--snapshot-log-entries=100", "--keep-log-entries=20", NO_EXPIRY]);
    cluster.start().await;
    fill_index(&cluster, if is_long() { 200_000 } else { 20_000 }).await;
    let traffic = Traffic::start(&cluster);
    // A long run compares percentiles, which need the samples of all rounds.
    let total = rounds(if is_long() { 20 } else { sized(1, 2) }, 20);
    let (mut until_ready, mut max_growth) = (Durations::default(), 0);
    // Writes on the leader while the follower is down, and while it catches up.
    let (mut writes_before, mut writes_during) = (Durations::default(), Durations::default());
    for _ in 0..total {
        traffic.wait_acknowledged(&[0, 1, 2], 20, &cluster).await;
        let leader = cluster.leader().await;
        let follower = (leader + 1) % NODES;
        traffic.node_down(follower);
        let last_index = cluster.nodes[follower].status().await.unwrap().last_log_index;
        let killed = Instant::now();
        cluster.nodes[follower].kill();
        let purged = |s: &prefixd_proto::admin::StatusResponse| s.purged_index > last_index + 20;
        cluster.wait_status(leader, "a log purged beyond the follower's last entry", purged).await;
        let started = Instant::now();
        writes_before.extend(traffic.producers[leader].call_durations(killed, started).all());
        let memory_before = cluster.nodes[leader].resident_bytes();
        let mut memory = memory_before;
        cluster.nodes[follower].start();
        let attempt = async || {
            memory = memory.max(cluster.nodes[leader].resident_bytes());
            let status = cluster.nodes[follower].status().await;
            let is_current = status.as_ref().is_some_and(|s| s.ready && s.applied_index > last_index);
            if is_current { Ok(status.unwrap()) } else { Err(format!("{status:?}")) }
        };
        let status = cluster.wait("the follower to catch up", attempt).await;
        assert!(status.snapshot_index > last_index, "it caught up without a snapshot: {status:?}");
        until_ready.push(started.elapsed());
        traffic.node_up(follower);
        traffic.wait_acknowledged(&[leader], 10, &cluster).await;
        writes_during.extend(traffic.producers[leader].call_durations(started, Instant::now()).all());
        max_growth = max_growth.max(memory - memory_before);
        cluster.assert_digests_equal().await;
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 8 | follower catches up by a snapshot under load | {total} rounds, seed {seed} | ready after {}; the \
         leader's writes: before {}; meanwhile {}; its memory grew by at most {:.1} MiB | {summary}",
        until_ready.summary(),
        writes_before.summary(),
        writes_during.summary(),
        max_growth as f64 / f64::from(1 << 20)
    );
    assert!(max_growth <= MAX_GROWTH_BYTES, "the leader's memory grew by {max_growth} bytes");
    if is_long() {
        let (before, during) = (writes_before.percentile(99.0), writes_during.percentile(99.0));
        assert!(during <= before * 2, "p99 of the leader's writes rose from {before:?} to {during:?}");
    }
}
