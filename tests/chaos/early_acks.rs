//! What the acknowledgment of an eviction means, by default and with `--default-ack queued`, while nodes are killed,
//! paused and stopped.

use futures::future::join_all;
use prefixd_harness::cluster::Cluster;
use prefixd_harness::http::metric;
use prefixd_harness::in_process::{eviction, lookup, update};
use prefixd_harness::options::{rounds, sized};
use prefixd_harness::producer::committed;
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use rustix::process::Signal;
use std::cell::Cell;
use std::time::Duration;
use tonic::Code;
use tonic::transport::Channel;

type Client = InferenceCacheClient<Channel>;

const QUEUED: &str = "--default-ack=queued";
const EARLY_ACKS: &str = "prefixd_ingest_early_acks_total";
const LOST_REMOVALS: &str = "prefixd_ingest_lost_removals_total";
/// Evictions between two reports of a producer.
const EVICTIONS: usize = 10;

/// Reports hashes, and waits for their commit.
async fn report(client: &mut Client, hashes: &[String]) -> bool {
    let updates: Vec<_> = hashes.iter().map(|hash| update(hash, 100)).collect();
    client.report_cache_state(committed(tokio_stream::iter(updates))).await.is_ok()
}

/// Reports a hash to a node, until that node has committed it.
async fn store(cluster: &Cluster, node: usize, hash: &str) {
    let mut client = cluster.nodes[node].client();
    let attempt = async || client.report_cache_state(committed(tokio_stream::once(update(hash, 100)))).await;
    cluster.wait("a report to be acknowledged", attempt).await;
}

async fn is_found(client: &mut Client, hash: &str) -> bool {
    client.lookup_route(lookup(hash)).await.unwrap().into_inner().reason_code == "PREFIX_MATCH"
}

/// What a producer may conclude from its acknowledgments.
#[derive(Default)]
struct Expected {
    /// Hashes that were evicted and then reported again.
    present: Vec<String>,
    /// Evicted hashes that a later acknowledgment covers.
    absent: Vec<String>,
    /// Evicted hashes since the last report. Only a crash of the node or a lost quorum may leave them in the index.
    uncovered: Vec<String>,
}

/// Reports hashes, evicts them one by one and reports the last one again, until a call fails or `is_done` is set.
async fn produce(mut client: Client, name: String, cycles: &Cell<u64>, is_done: &Cell<bool>) -> Expected {
    let mut expected = Expected::default();
    while !is_done.get() {
        let hashes: Vec<_> = (0..EVICTIONS).map(|at| format!("{name}-{}-{at}", cycles.get())).collect();
        let (gone, again) = hashes.split_at(EVICTIONS - 1);
        if !report(&mut client, &hashes).await {
            break;
        }
        for hash in &hashes {
            if client.publish_event(eviction(hash)).await.is_err() {
                return expected;
            }
            if gone.contains(hash) {
                expected.uncovered.push(hash.clone());
            }
        }
        if !report(&mut client, again).await {
            break;
        }
        expected.present.extend_from_slice(again);
        expected.absent.append(&mut expected.uncovered);
        cycles.set(cycles.get() + 1);
    }
    expected
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_default_an_eviction_erases_no_later_report_to_another_node() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let hashes: Vec<_> = (0..EVICTIONS).map(|number| format!("block-{number}")).collect();
    for (number, hash) in hashes.iter().enumerate() {
        store(&cluster, number % 3, hash).await;
        let mut client = cluster.nodes[(number + 1) % 3].client();
        cluster.wait("an eviction to be acknowledged", async || client.publish_event(eviction(hash)).await).await;
        store(&cluster, (number + 2) % 3, hash).await;
    }
    // These reports follow any eviction that a node may still have in its queue.
    for node in 0..3 {
        store(&cluster, node, "last").await;
    }
    let mut client = cluster.nodes[2].client();
    for hash in &hashes {
        assert!(is_found(&mut client, hash).await, "{hash} was erased");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_default_a_crash_undoes_no_acknowledged_eviction() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.start().await;
    let hashes: Vec<_> = (0..EVICTIONS).map(|number| format!("block-{number}")).collect();
    store(&cluster, 0, "kept").await;
    let mut client = cluster.nodes[0].client();
    assert!(report(&mut client, &hashes).await);
    for hash in &hashes {
        client.publish_event(eviction(hash)).await.unwrap();
    }
    cluster.nodes[0].kill();
    cluster.start().await;
    let mut client = cluster.nodes[0].client();
    assert!(is_found(&mut client, "kept").await);
    for hash in &hashes {
        assert!(!is_found(&mut client, hash).await, "the eviction of {hash} was lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_loses_at_most_its_own_last_evictions() {
    // An overloaded machine may need several elections, and a removal is given up at the time limit.
    let mut cluster = Cluster::new(3, &[QUEUED, "--propose-timeout=30s"]);
    for round in 0..rounds(sized(2, 5), 100) {
        cluster.start().await;
        let leader = cluster.leader().await;
        let survivors: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
        let cycles: [Cell<u64>; 3] = Default::default();
        let is_done = Cell::new(false);
        let producers = (0..3).map(|node| {
            let name = format!("{round}-{node}");
            produce(cluster.nodes[node].client(), name, &cycles[node], &is_done)
        });
        let wait_for_cycles = async |node: usize| {
            let wanted = cycles[node].get() + 3;
            let has_progressed = async || (cycles[node].get() >= wanted).then_some(()).ok_or("too few cycles");
            cluster.wait("a producer to make progress", has_progressed).await;
        };
        let fault = async {
            join_all((0..3).map(wait_for_cycles)).await;
            cluster.nodes[leader].kill();
            join_all(survivors.iter().copied().map(wait_for_cycles)).await;
            is_done.set(true);
        };
        let (expected, ()) = tokio::join!(join_all(producers), fault);
        for &node in &survivors {
            assert!(expected[node].uncovered.is_empty(), "a call to n{node} has failed");
            assert!(metric(&cluster.nodes[node], EARLY_ACKS).await > 0.0);
            assert_eq!(metric(&cluster.nodes[node], LOST_REMOVALS).await, 0.0);
        }
        store(&cluster, survivors[0], "last").await;
        let mut client = cluster.nodes[survivors[0]].client();
        for Expected { present, absent, .. } in &expected {
            for hash in present {
                assert!(is_found(&mut client, hash).await, "{hash} was lost, or evicted after its report");
            }
            for hash in absent {
                assert!(!is_found(&mut client, hash).await, "the eviction of {hash} was lost");
            }
        }
    }
    cluster.assert_digests_equal().await;
    cluster.assert_no_panic();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_evictions_are_refused_and_losses_are_counted() {
    let mut cluster = Cluster::new(3, &[QUEUED, "--propose-timeout=3s"]);
    cluster.start().await;
    store(&cluster, 0, "a").await;
    let mut client = cluster.nodes[0].client();
    let acknowledged = Cell::new(0.0);
    let is_quorum_lost = Cell::new(false);
    let evict = async {
        loop {
            match client.publish_event(eviction("a")).await {
                Ok(_) => acknowledged.set(acknowledged.get() + 1.0),
                Err(status) if is_quorum_lost.get() => return status,
                Err(_) => {}
            }
        }
    };
    let fault = async {
        let has_begun = async || (metric(&cluster.nodes[0], EARLY_ACKS).await > 0.0).then_some(()).ok_or("none yet");
        cluster.wait("an early acknowledgment", has_begun).await;
        cluster.nodes[1].kill();
        cluster.nodes[2].kill();
        is_quorum_lost.set(true);
    };
    let (status, ()) = tokio::join!(evict, fault);
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    // Acknowledged removals keep their whole time limit, although the node already refuses new ones.
    let has_given_up = async || {
        let lost = metric(&cluster.nodes[0], LOST_REMOVALS).await;
        if lost > 0.0 { Ok(lost) } else { Err("none is lost yet") }
    };
    let lost = cluster.wait("the acknowledged removals to be given up", has_given_up).await;
    assert!(0.0 < lost && lost <= acknowledged.get(), "{lost} of {} evictions were lost", acknowledged.get());
    assert!(client.publish_event(eviction("a")).await.is_err());
    assert_eq!(metric(&cluster.nodes[0], LOST_REMOVALS).await, lost);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_commits_its_evictions() {
    let mut cluster = Cluster::new(1, &[QUEUED]);
    cluster.start().await;
    store(&cluster, 0, "a").await;
    store(&cluster, 0, "b").await;
    cluster.nodes[0].client().publish_event(eviction("a")).await.unwrap();
    cluster.nodes[0].stop_cleanly().await;
    cluster.start().await;
    let mut client = cluster.nodes[0].client();
    assert!(!is_found(&mut client, "a").await && is_found(&mut client, "b").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eviction_that_timed_out_on_a_paused_node_erases_no_later_report() {
    let mut cluster = Cluster::new(3, &[QUEUED]);
    cluster.start().await;
    let leader = cluster.leader().await;
    let paused = (leader + 1) % 3;
    let mut client = cluster.nodes[paused].client();
    // This also opens the connection.
    assert!(!is_found(&mut client, "early").await);
    cluster.nodes[paused].pause().await;
    for (hash, request) in
        [("early", tonic::Request::new(eviction("early"))), ("commit", committed(eviction("commit")))]
    {
        assert!(tokio::time::timeout(Duration::from_millis(200), client.publish_event(request)).await.is_err());
        store(&cluster, leader, hash).await;
    }
    cluster.nodes[paused].signal(Signal::CONT);
    // On the same connection, this call follows the evictions.
    let attempt = async || report(&mut client, &["last".to_owned()]).await.then_some(()).ok_or("it has failed");
    cluster.wait("a report to the paused node", attempt).await;
    for hash in ["early", "commit"] {
        assert!(is_found(&mut client, hash).await, "{hash} was erased");
    }
}
