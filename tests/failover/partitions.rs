//! Network partitions: the leader alone, a follower alone, one direction only, and links that come and go. A node
//! without a quorum acknowledges nothing, all nodes answer lookups, and everything recovers when the network does.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::{Durations, ELECTION_MAX};
use prefixd_harness::namespaces::{NamespaceNetwork, enter_namespaces};
use prefixd_harness::network::Network;
use prefixd_harness::options::{rounds, seeded_rng, sized};
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use rand::RngExt;
use rand::rngs::StdRng;
use std::time::{Duration, Instant};

const NODES: usize = 3;

#[derive(Copy, Clone, Debug, PartialEq)]
enum Partition {
    LeaderIsolated,
    FollowerIsolated,
    /// The others receive nothing from the leader.
    LeaderSendsNothing,
    /// The leader receives nothing, but the others receive its heartbeats.
    LeaderReceivesNothing,
    /// Random nodes are cut off for a moment each.
    Flapping,
}

const PARTITIONS: [Partition; 5] = [
    Partition::LeaderIsolated,
    Partition::FollowerIsolated,
    Partition::LeaderSendsNothing,
    Partition::LeaderReceivesNothing,
    Partition::Flapping,
];

fn others(node: usize) -> Vec<usize> {
    (0..NODES).filter(|other| *other != node).collect()
}

/// Cuts random nodes off for 0.2 to 1.5 s each, in both directions or in one.
async fn flap(network: &impl Network, rng: &mut StdRng) {
    for _ in 0..rng.random_range(4..8) {
        let node = rng.random_range(0..NODES);
        match rng.random_range(0..3) {
            0 => others(node).into_iter().for_each(|other| network.cut(node, other)),
            1 => others(node).into_iter().for_each(|other| network.cut(other, node)),
            _ => network.isolate(&[node]),
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(200..1_500))).await;
        network.heal();
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..500))).await;
    }
}

/// Waits until the network has held or lost something since `before`.
async fn wait_affected(network: &impl Network, before: u64, cluster: &Cluster) {
    let attempt = async || if network.affected() > before { Ok(()) } else { Err("everything was delivered") };
    cluster.wait("an effect of the partition", attempt).await;
}

/// One partition. Returns when it was healed, and how long the other nodes had no writes.
async fn partition(
    kind: Partition,
    cluster: &Cluster,
    network: &impl Network,
    traffic: &Traffic,
    rng: &mut StdRng,
) -> (Instant, Option<Duration>) {
    let leader = cluster.leader().await;
    let node = if kind == Partition::FollowerIsolated { (leader + 1) % NODES } else { leader };
    let affected = network.affected();
    match kind {
        Partition::LeaderIsolated | Partition::FollowerIsolated => network.isolate(&[node]),
        Partition::LeaderSendsNothing => others(node).into_iter().for_each(|other| network.cut(node, other)),
        Partition::LeaderReceivesNothing => others(node).into_iter().for_each(|other| network.cut(other, node)),
        Partition::Flapping => {
            flap(network, rng).await;
            assert!(network.affected() > affected, "nothing was held or lost");
            return (Instant::now(), None);
        }
    }
    // Packets that were in flight when the last link was cut may still lead to acknowledgements.
    let isolated = Instant::now() + Duration::from_millis(100);
    let without_writes = traffic.wait_writes_since(&others(node), isolated, cluster).await;
    traffic.wait_acknowledged(&others(node), 10, cluster).await;
    wait_affected(network, affected, cluster).await;
    tokio::time::sleep(Duration::from_millis(rng.random_range(0..3_000))).await;
    let healed = Instant::now();
    let acknowledged = traffic.producers[node].acknowledged_within(isolated, healed);
    assert_eq!(acknowledged, 0, "{kind:?}: n{node} acknowledged calls without a quorum\n{}", cluster.logs());
    network.heal();
    (healed, Some(without_writes))
}

/// Runs all kinds of partitions, one after the other.
async fn run_partitions(how: &str, mut cluster: Cluster, network: &impl Network, seed: u64, mut rng: StdRng) {
    cluster.nodes.iter_mut().for_each(|node| node.flags.push(NO_EXPIRY.to_owned()));
    cluster.start().await;
    let traffic = Traffic::start(&cluster);
    let (mut until_write, mut until_ready, total) =
        (Durations::default(), Durations::default(), rounds(sized(2, 5), 100));
    let mut without_writes = Durations::default();
    for round in 0..total {
        let kind = PARTITIONS[round as usize % PARTITIONS.len()];
        let carried = network.carried_bytes();
        traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
        assert!(network.carried_bytes() > carried, "the nodes don't use this network");
        let (healed, gap) = partition(kind, &cluster, network, &traffic, &mut rng).await;
        without_writes.extend(gap);
        let write = traffic.wait_writes_since(&[0, 1, 2], healed, &cluster).await;
        cluster.wait_ready().await;
        println!("{kind:?}: no writes for {gap:?}, writes on all nodes {write:?} after it was healed");
        until_write.push(write);
        until_ready.push(healed.elapsed());
        traffic.assert_invariants();
    }
    let affected = network.affected();
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 5 | {how} | {total} rounds, seed {seed} | nothing acknowledged without a quorum; healed to a write on \
         every node {}; to all ready {}; no writes during a partition for {}; {affected} chunks or packets affected; \
         {summary}",
        until_write.summary(),
        until_ready.summary(),
        without_writes.summary()
    );
    without_writes.assert_within("partition to a write on the others", &[(90.0, ELECTION_MAX)]);
    until_write.assert_within("healed to a write on every node", &[(100.0, ELECTION_MAX * 3)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_from_partitions_that_delay_packets() {
    let _alone = crate::MACHINE.lock().await;
    let (seed, rng) = seeded_rng();
    let (cluster, proxy) = Cluster::with_proxy(NODES as u32, &[], seed);
    run_partitions("partitions by the proxy", cluster, &proxy, seed, rng).await;
}

#[test]
fn recovers_from_partitions_that_lose_packets() {
    let _alone = crate::MACHINE.blocking_lock();
    if !enter_namespaces("partitions::recovers_from_partitions_that_lose_packets") {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let network = NamespaceNetwork::build().expect("ip and bridge (package iproute2) connect the namespaces");
        let (seed, rng) = seeded_rng();
        run_partitions("packets lost between namespaces", network.cluster(), &network, seed, rng).await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_and_lossy_links_only_cost_time() {
    let _alone = crate::MACHINE.lock().await;
    let (seed, mut rng) = seeded_rng();
    let (mut cluster, proxy) = Cluster::with_proxy(NODES as u32, &[NO_EXPIRY], seed);
    cluster.start().await;
    let traffic = Traffic::start(&cluster);
    let (total, mut delayed_writes) = (rounds(sized(1, 2), 20), Durations::default());
    for _ in 0..total {
        traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
        let delay = Duration::from_millis(rng.random_range(5..60));
        proxy.set_all(|faults| faults.delay = delay);
        let began = Instant::now();
        traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
        let writes = traffic.producers[0].call_durations(began, Instant::now());
        assert!(writes.max() >= delay, "a delay of {delay:?} had no effect: {writes:?}");
        delayed_writes.push(writes.percentile(50.0));
        proxy.set_around(rng.random_range(0..NODES), |faults| faults.rate = 64 << 10);
        traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
        proxy.heal();
        let affected = proxy.affected();
        proxy.set_all(|faults| (faults.loss, faults.reset) = (0.02, 0.002));
        traffic.wait_acknowledged(&[0, 1, 2], 20, &cluster).await;
        while proxy.affected() == affected {
            traffic.wait_acknowledged(&[0, 1, 2], 5, &cluster).await;
        }
        proxy.heal();
        cluster.wait_ready().await;
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 5 | delay, slow links, losses and resets | {total} rounds, seed {seed} | median write with a delay {} \
         | {summary}",
        delayed_writes.summary()
    );
}
