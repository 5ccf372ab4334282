//! Rolling restart: one node after the other is stopped, hands over leadership, and comes back. Clients that know all
//! nodes see no failed lookup.

use prefixd_client::{Client, ClientConfig};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::{Durations, ELECTION_MAX};
use prefixd_harness::options::{rounds, seeded_rng, sized};
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use prefixd_proto::inferencecache::{CacheStateUpdate, LookupRouteRequest, PrefixEntry};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tonic::Status;
use tonic::transport::Channel;

const NODES: usize = 3;

/// Looks up through the client library until `stop`. Returns the number of answers, and the errors.
async fn look_up(endpoints: Vec<String>, stop: Arc<AtomicBool>) -> (u64, Vec<String>) {
    let client = Client::new(ClientConfig::new(endpoints)).unwrap();
    let (mut answered, mut errors) = (0, Vec::new());
    while !stop.load(Ordering::SeqCst) {
        let request = LookupRouteRequest {
            model_id: "model".into(),
            tenant_id: "tenant-0".into(),
            hash_scheme: "vllm".into(),
            prefix_hash: b"hash".as_slice().into(),
            ..Default::default()
        };
        match client.lookup(request).await {
            Ok(_) => answered += 1,
            Err(error) => errors.push(error.to_string()),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    (answered, errors)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_lookup_and_hardly_delays_writes() {
    let _alone = crate::MACHINE.lock().await;
    let (seed, _) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &["--snapshot-log-entries=400", "--keep-log-entries=100", NO_EXPIRY]);
    cluster.start().await;
    let traffic = Traffic::start(&cluster);
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| format!("{}:9090", node.host)).collect();
    let stop = Arc::<AtomicBool>::default();
    let clients: Vec<_> = (0..2).map(|_| tokio::spawn(look_up(endpoints.clone(), stop.clone()))).collect();
    let (mut gaps, mut leader_gaps, mut stops) = (Durations::default(), Durations::default(), Durations::default());
    let total = rounds(sized(1, 2), 20);
    for _ in 0..total {
        // From the highest number down, as a StatefulSet does it.
        for node in (0..NODES).rev() {
            traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
            let was_leader = cluster.leader().await == node;
            let others: Vec<usize> = (0..NODES).filter(|other| *other != node).collect();
            traffic.node_down(node);
            let asked = Instant::now();
            cluster.nodes[node].stop_cleanly().await;
            stops.push(asked.elapsed());
            traffic.wait_writes_since(&others, asked, &cluster).await;
            traffic.wait_acknowledged(&others, 5, &cluster).await;
            let gap = traffic.longest_write_gap(&others, asked);
            gaps.push(gap);
            if was_leader {
                leader_gaps.push(gap);
            }
            cluster.start().await;
            traffic.node_up(node);
        }
    }
    stop.store(true, Ordering::SeqCst);
    let mut answered = 0;
    for client in clients {
        let (count, errors) = client.await.unwrap();
        assert!(errors.is_empty(), "{} lookups failed: {errors:?}\n{}", errors.len(), cluster.logs());
        answered += count;
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 9 | rolling restart | {total} rounds of {NODES} nodes, seed {seed} | none of {answered} lookups \
         failed; write gap on the others {}; where the leader stopped {}; time to stop {} | {summary}",
        gaps.summary(),
        leader_gaps.summary(),
        stops.summary()
    );
    gaps.assert_within("write gap", &[(100.0, ELECTION_MAX)]);
}

/// Reports to one node, one block a call, until a call fails. Returns the number of acknowledgements, and the error.
async fn report_until_closed(mut client: InferenceCacheClient<Channel>, reporter: u64) -> (u64, Status) {
    for number in 0u64.. {
        let hash = [reporter.to_be_bytes(), number.to_be_bytes()].concat();
        let update = CacheStateUpdate {
            replica_id: "engine".into(),
            model_id: "model".into(),
            tenant_id: "tenant-0".into(),
            hash_scheme: "vllm".into(),
            prefixes: vec![PrefixEntry { prefix_hash: hash.into(), token_count: 64, ..Default::default() }],
            ..Default::default()
        };
        if let Err(error) = client.report_cache_state(tokio_stream::iter([update])).await {
            return (number, error);
        }
    }
    unreachable!("the node is stopped before")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_answers_the_reports_that_it_received() {
    let _alone = crate::MACHINE.lock().await;
    let mut cluster = Cluster::new(NODES as u32, &[]);
    cluster.start().await;
    for node in 0..NODES {
        let reporters: Vec<_> =
            (0..8).map(|i| tokio::spawn(report_until_closed(cluster.nodes[node].client(), i))).collect();
        let has_reports = async || {
            let entries = cluster.nodes[node].status().await.map_or(0, |status| status.entries);
            if entries > 50 { Ok(()) } else { Err(format!("{entries} entries")) }
        };
        cluster.wait("reports", has_reports).await;
        cluster.nodes[node].stop_cleanly().await;
        for reporter in reporters {
            let (acknowledged, error) = reporter.await.unwrap();
            // The connection was closed, so a client uses another node. No report was rejected.
            assert!(!error.message().contains("stopping"), "after {acknowledged} reports: {error:?}");
        }
        cluster.start().await;
    }
    cluster.assert_no_panic();
}
