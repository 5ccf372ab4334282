//! SIGSTOP to the leader. When it continues, the others may have elected another one: it must neither acknowledge what
//! they don't have, nor lead in a later term.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::{Durations, ELECTION_MAX};
use prefixd_harness::options::{is_long, rounds, seeded_rng, sized};
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use rand::RngExt;
use rustix::process::Signal;
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// Limit of the median time without writes on the other nodes: `--election-min` and an election.
const MAX_MEDIAN_WRITE_GAP: Duration = Duration::from_millis(1_500);
/// Range of the pauses in ms, by default round; only the second is sure to cause an election. In a long run it is 0.5 to
/// 20 s.
const DEFAULT_PAUSES_MS: [(u64, u64); 3] = [(500, 900), (4_000, 6_000), (1_000, 2_500)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_leader_continues_without_stale_acknowledgements() {
    let _alone = crate::MACHINE.lock().await;
    let (seed, mut rng) = seeded_rng();
    let mut cluster = Cluster::new(NODES as u32, &[NO_EXPIRY]);
    cluster.start().await;
    let traffic = Traffic::start(&cluster);
    let (mut until_write, mut write_gaps, mut replaced) = (Durations::default(), Durations::default(), 0);
    let total = rounds(sized(2, 3), 50);
    for round in 0..total {
        traffic.wait_acknowledged(&[0, 1, 2], 10, &cluster).await;
        let leader = cluster.leader().await;
        let term = cluster.nodes[leader].status().await.unwrap().term;
        let others: Vec<usize> = (0..NODES).filter(|node| *node != leader).collect();
        let default = DEFAULT_PAUSES_MS[round as usize % DEFAULT_PAUSES_MS.len()];
        let (shortest, longest) = if is_long() { (500, 20_000) } else { default };
        let pause = Duration::from_millis(rng.random_range(shortest..longest));
        // Lookups wait while the process is paused. Its producer has a call in flight all the time.
        traffic.lookups_down(leader);
        cluster.nodes[leader].pause().await;
        let paused = Instant::now();
        tokio::time::sleep(pause).await;
        let continued = Instant::now();
        cluster.nodes[leader].signal(Signal::CONT);
        let acknowledged = traffic.producers[leader].acknowledged_within(paused, continued);
        assert_eq!(acknowledged, 0, "a paused process acknowledged calls");
        until_write.push(traffic.wait_writes_since(&[0, 1, 2], continued, &cluster).await);
        let statuses = cluster.wait_ready().await;
        traffic.lookups_up(leader);
        if pause > ELECTION_MAX {
            write_gaps.push(traffic.longest_write_gap(&others, paused));
        }
        replaced += u32::from(statuses.iter().all(|status| status.term > term));
        traffic.assert_invariants();
    }
    let summary = traffic.finish(&cluster).await;
    println!(
        "CHAOS 6 | leader paused for 0.5 to 20 s | {total} rounds, seed {seed} | replaced {replaced} times; from \
         SIGCONT to a write on every node {}; write gap on the others in pauses over 2 s {} | {summary}",
        until_write.summary(),
        write_gaps.summary()
    );
    assert!(replaced > 0, "no pause was long enough for an election");
    let write_gap = write_gaps.percentile(50.0);
    assert!(write_gap <= MAX_MEDIAN_WRITE_GAP, "the median write gap is {write_gap:?}");
    until_write.assert_within("SIGCONT to a write on every node", &[(100.0, ELECTION_MAX * 3)]);
}
