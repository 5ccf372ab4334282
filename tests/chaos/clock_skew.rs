//! Wall clocks that are an hour wrong, on a follower and on the leader, while entries expire; and a cluster that was
//! off for an hour. Entries never expire early, they do expire, digests stay equal, and the skew metric shows whose
//! clock is wrong. Once wrong clocks are corrected, reports with the right time are found.

use prefixd_harness::cluster::{Cluster, Node, channel};
use prefixd_harness::durations::Durations;
use prefixd_harness::http::{metric, push_policies};
use prefixd_harness::in_process::{eviction, lookup, update};
use prefixd_harness::options::{is_long, rounds, seeded_rng, sized};
use prefixd_harness::producer::{MAX_LISTED_ERRORS, Producer, committed};
use prefixd_harness::shim::WallClock;
use prefixd_harness::traffic::Traffic;
use prefixd_proto::admin::SweepRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::inferencecache::CacheStateUpdate;
use serde_json::json;
use std::time::{Duration, Instant, UNIX_EPOCH};

const NODES: usize = 3;
const HOUR_S: i64 = 3_600;
/// Lifetime of the entries of [`SHORT_LIVED`].
const SHORT_TTL: Duration = Duration::from_secs(3);
/// Number of a producer, and so of a tenant, that the traffic doesn't use.
const SHORT_LIVED: usize = 7;

/// Waits until the metric of every node shows the offset of its clock.
async fn wait_skews(cluster: &Cluster, offsets_s: &[i64]) {
    let attempt = async || {
        let mut skews = Vec::new();
        for node in &cluster.nodes {
            skews.push(metric(node, "prefixd_clock_skew_seconds").await);
        }
        // A busy machine may add a few seconds.
        let is_close = skews.iter().zip(offsets_s).all(|(skew, offset)| (skew - *offset as f64).abs() < 5.0);
        if is_close { Ok(()) } else { Err(format!("{skews:?}")) }
    };
    cluster.wait(&format!("the clock skews {offsets_s:?}"), attempt).await;
}

/// Reports a chain that expires after [`SHORT_TTL`]. Asserts that it does, and not early. Returns how long it was
/// found.
async fn measure_lifetime(cluster: &Cluster, first_chain: u64) -> Duration {
    for chain in first_chain..first_chain + 20 {
        let producer = Producer::new(SHORT_LIVED);
        let reported = Instant::now();
        if producer.report(&cluster.nodes[0].client(), chain).await.is_err() {
            continue;
        }
        // On a busy machine the other nodes may apply the report only after its lifetime. Then the next chain is tried.
        let mut was_everywhere = false;
        let attempt = async || {
            let asked = Instant::now();
            let missing = producer.mismatches(cluster).await;
            was_everywhere |= missing.is_empty();
            if was_everywhere && !missing.is_empty() {
                // A leader may let cluster time run 1% fast.
                let minimum = SHORT_TTL.mul_f64(0.98);
                assert!(reported.elapsed() >= minimum, "expired after {:?}: {missing:?}", reported.elapsed());
            }
            match missing.len() == NODES && (was_everywhere || reported.elapsed() > SHORT_TTL * 2) {
                true => Ok(asked - reported),
                false => Err(format!("missing: {missing:?}")),
            }
        };
        let lifetime = cluster.wait("the chain to expire on all nodes", attempt).await;
        if was_everywhere {
            return lifetime;
        }
    }
    panic!("no chain was ever found on all nodes\n{}", cluster.logs());
}

/// Sets one node's clock wrong and right again. Returns the lifetime of an entry meanwhile.
async fn skew_clock(
    cluster: &Cluster,
    traffic: &Traffic,
    clocks: &[WallClock],
    node: usize,
    offset_s: i64,
    chain: u64,
) -> Duration {
    let before = cluster.nodes[node].status().await.unwrap().cluster_time_us;
    let began = Instant::now();
    clocks[node].set_offset(offset_s);
    let mut offsets = [0; NODES];
    offsets[node] = offset_s;
    wait_skews(cluster, &offsets).await;
    traffic.wait_acknowledged(&[0, 1, 2], 10, cluster).await;
    let lifetime = measure_lifetime(cluster, chain).await;
    let passed = cluster.nodes[node].status().await.unwrap().cluster_time_us - before;
    let limit = began.elapsed().mul_f64(1.02) + Duration::from_secs(2);
    assert!(Duration::from_micros(passed) < limit, "cluster time moved {passed} us in {:?}", began.elapsed());
    clocks[node].set_offset(0);
    wait_skews(cluster, &[0; NODES]).await;
    lifetime
}

/// Keeps all nodes off for an hour, by their clocks, and asserts that everything has expired when they are back.
async fn turn_off_for_an_hour(cluster: &mut Cluster, producers: &[Producer], clocks: &[WallClock]) {
    cluster.kill_all();
    clocks.iter().for_each(|clock| clock.set_offset(HOUR_S));
    cluster.start().await;
    for producer in producers {
        // Entries expire with the first timestamp of the new leader. That needs no traffic, since it audits and sweeps.
        let expected = NODES * producer.known_chains().min(MAX_LISTED_ERRORS);
        let attempt = async || {
            let mismatches = producer.mismatches(cluster).await;
            let expired = mismatches.iter().filter(|mismatch| mismatch.contains("matches 0 tokens")).count();
            if expired == expected { Ok(()) } else { Err(format!("{expired} of {expected} have expired")) }
        };
        cluster.wait("all chains to expire", attempt).await;
    }
    let leader = cluster.leader().await;
    let mut admin = AdminClient::new(channel(&cluster.nodes[leader].host, 9091));
    admin.sweep(SweepRequest {}).await.unwrap();
    cluster.wait_status(leader, "an empty index", |status| status.entries == 0).await;
    wait_skews(cluster, &[0; NODES]).await;
    cluster.assert_digests_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_clocks_never_expire_entries_early() {
    let (seed, _) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &["--sweep-interval=1s"]);
    let clocks: Vec<WallClock> = cluster.nodes.iter_mut().map(WallClock::install).collect();
    cluster.start().await;
    let policies = json!({"version": 7, "policies": [
        {"namespace": format!("tenant-{SHORT_LIVED}"), "evictionTTL": SHORT_TTL.as_nanos() as u64}
    ]});
    push_policies(&cluster.nodes[0].host, &policies).await.unwrap();
    let (mut lifetimes, total, mut summary, mut chain) =
        (Durations::default(), rounds(sized(1, 2), 10), String::new(), 0);
    for round in 0..total {
        let traffic = Traffic::start(&cluster);
        traffic.wait_acknowledged(&[0, 1, 2], 20, &cluster).await;
        let leader = cluster.leader().await;
        let follower = (leader + 1) % NODES;
        // All four in a round of a long run, two of them in a default round.
        let skews = [(follower, HOUR_S), (leader, -HOUR_S), (leader, HOUR_S), (follower, -HOUR_S)];
        let (first, count) = if is_long() { (0, 4) } else { (2 * (round as usize % 2), 2) };
        for (node, offset_s) in skews.into_iter().skip(first).take(count) {
            chain += 20;
            lifetimes.push(skew_clock(&cluster, &traffic, &clocks, node, offset_s, chain).await);
        }
        // The leader dies while a survivor's clock is an hour ahead. If that one leads, cluster time must not jump.
        let leader = cluster.leader().await;
        let survivors = [(leader + 1) % NODES, (leader + 2) % NODES];
        clocks[survivors[0]].set_offset(HOUR_S);
        traffic.node_down(leader);
        let killed = Instant::now();
        cluster.nodes[leader].kill();
        traffic.wait_writes_since(&survivors, killed, &cluster).await;
        cluster.start().await;
        traffic.node_up(leader);
        clocks[survivors[0]].set_offset(0);
        wait_skews(&cluster, &[0; NODES]).await;
        let producers = traffic.producers.clone();
        summary = traffic.finish(&cluster).await;
        turn_off_for_an_hour(&mut cluster, &producers, &clocks).await;
        // Cluster time never decreases, so the next round needs a new cluster.
        cluster.kill_all();
        cluster.nodes.iter().for_each(Node::delete_data);
        clocks.iter().for_each(|clock| clock.set_offset(0));
        cluster.start().await;
        push_policies(&cluster.nodes[0].host, &policies).await.unwrap();
    }
    println!(
        "CHAOS 13 | clocks of followers and leaders wrong by +-1 h; all nodes off for an hour | {total} rounds, seed \
         {seed} | entries with a lifetime of 3 s were found for {}; after an hour off all had expired | {summary}",
        lifetimes.summary()
    );
}

/// Reports a hash with the true time of `age` ago.
async fn report_with_age(cluster: &Cluster, hash: &str, age: Duration) {
    let report = async || {
        let timestamp_us = (UNIX_EPOCH.elapsed().unwrap() - age).as_micros() as i64;
        let update = CacheStateUpdate { timestamp_us, ..update(hash, 100) };
        cluster.nodes[0].client().report_cache_state(tokio_stream::once(update)).await
    };
    cluster.wait("a report", report).await;
}

async fn is_found(cluster: &Cluster, hash: &str) -> bool {
    cluster.nodes[0].client().lookup_route(lookup(hash)).await.unwrap().get_ref().reason_code == "PREFIX_MATCH"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_are_found_evicted_and_expired_after_all_clocks_were_wrong() {
    let ttl = Duration::from_secs(600);
    for (nodes, offset_s) in [(3, 2 * HOUR_S), (1, 2 * HOUR_S), (3, -2 * HOUR_S)] {
        let mut cluster = Cluster::new(nodes, &["--default-ttl=600s"]);
        let clocks = Vec::from_iter(cluster.nodes.iter_mut().map(WallClock::install));
        clocks.iter().for_each(|clock| clock.set_offset(offset_s));
        cluster.start().await;
        report_with_age(&cluster, "first", Duration::ZERO).await;
        clocks.iter().for_each(|clock| clock.set_offset(0));
        wait_skews(&cluster, &[-offset_s; NODES]).await;

        report_with_age(&cluster, "new", Duration::ZERO).await;
        assert!(is_found(&cluster, "new").await, "{nodes} clocks were off by {offset_s} s");
        cluster.nodes[0].client().publish_event(committed(eviction("new"))).await.unwrap();
        assert!(!is_found(&cluster, "new").await);

        // The election advances a cluster time that is behind.
        cluster.kill_all();
        cluster.start().await;
        report_with_age(&cluster, "middle-aged", ttl / 2).await;
        report_with_age(&cluster, "expired", ttl * 2).await;
        assert!(!is_found(&cluster, "expired").await);
        report_with_age(&cluster, "expiring", ttl - SHORT_TTL).await;
        let has_expired = async || if is_found(&cluster, "expiring").await { Err("it is found") } else { Ok(()) };
        cluster.wait("the entry to expire", has_expired).await;
        assert!(is_found(&cluster, "middle-aged").await);
        cluster.assert_digests_equal().await;
    }
}
