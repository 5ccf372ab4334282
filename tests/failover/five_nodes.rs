//! Five nodes with mutual TLS, behind proxies: whenever a quorum can talk, it soon accepts writes, and the status names
//! the links that are cut.

use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::Durations;
use prefixd_harness::network::Network;
use prefixd_harness::options::{rounds, seeded_rng};
use prefixd_harness::proxy::Proxy;
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use prefixd_proto::admin::ListMembersRequest;
use prefixd_server::advice::findings;
use rand::seq::SliceRandom;
use std::time::{Duration, Instant};

const NODES: [usize; 5] = [0, 1, 2, 3, 4];
/// Longest time without writes, while a quorum can talk.
const MAX_GAP: Duration = Duration::from_secs(5);
/// The same after all connections have died. Noticing an idle connection takes 4 s of it.
const MAX_GAP_AFTER_DEAD_CONNECTIONS: Duration = Duration::from_secs(8);
/// Length of a stall of the network. The time limit of a connection is shorter.
const STALL: Duration = Duration::from_secs(5);

struct Run {
    cluster: Cluster,
    proxy: Proxy,
    traffic: Traffic,
}

impl Run {
    /// Returns the time from now until these nodes accept writes.
    async fn wait_writes(&self, nodes: &[usize]) -> Duration {
        // A write that was in flight during the fault may still be acknowledged.
        let since = Instant::now() + Duration::from_millis(100);
        self.traffic.wait_writes_since(nodes, since, &self.cluster).await
    }

    /// Waits until the findings of a node about its cluster contain a text, and returns them.
    async fn wait_findings(&self, node: usize, text: &str) -> String {
        let node = &self.cluster.nodes[node];
        let attempt = async || {
            let status = node.status().await.ok_or("no status")?;
            let members = node.admin().list_members(ListMembersRequest::default()).await.map_err(|e| e.to_string())?;
            let findings = findings::of_cluster(&status, members.get_ref());
            let lines: String =
                findings.iter().map(|finding| format!("{}; {}\n", finding.problem, finding.fix)).collect();
            if lines.contains(text) { Ok(lines) } else { Err(lines) }
        };
        self.cluster.wait(text, attempt).await
    }

    fn kill(&self, node: usize) {
        self.traffic.node_down(node);
        self.cluster.nodes[node].kill();
    }

    async fn restart(&mut self, node: usize) {
        self.cluster.start().await;
        self.traffic.node_up(node);
    }

    /// One node is down, and the leader reaches only the hub, which needs the two other nodes for a quorum.
    async fn partial_partition(&mut self, leader: usize, [hub, far, farther, down]: [usize; 4]) -> Duration {
        self.kill(down);
        for (a, b) in [(leader, far), (leader, farther), (far, farther)] {
            self.proxy.cut(a, b);
            self.proxy.cut(b, a);
        }
        let gap = self.wait_writes(&[hub]).await;
        let (first, second) = (far.min(farther), far.max(farther));
        let findings = self.wait_findings(hub, &format!("n{leader} can't call n{first} or n{second}, which are")).await;
        assert!(findings.contains(&format!("continue; check that n{down} runs, and")), "{findings}");
        self.proxy.heal();
        self.restart(down).await;
        gap
    }

    /// The leader dies while the network holds all data.
    async fn stalled_network(&mut self, leader: usize, followers: [usize; 4]) -> Duration {
        self.proxy.set_all(|faults| faults.is_cut = true);
        self.kill(leader);
        let stall = tokio::time::sleep(STALL);
        let (findings, ()) = tokio::join!(self.wait_findings(followers[0], "1 of 5 voters answers"), stall);
        assert!(!findings.contains("start"), "{findings}");
        assert!(findings.contains(&format!("check the network from n{} to", followers[0])), "{findings}");
        self.proxy.heal();
        let gap = self.wait_writes(&followers).await;
        self.restart(leader).await;
        gap
    }

    async fn dead_connections(&self) -> Duration {
        self.proxy.lose_connections();
        self.wait_writes(&NODES).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_that_can_talk_accepts_writes() {
    let _alone = crate::MACHINE.lock().await;
    let (seed, mut rng) = seeded_rng();
    let (mut cluster, proxy) = Cluster::with_proxy(NODES.len() as u32, &[NO_EXPIRY], seed);
    cluster.enable_mutual_tls();
    cluster.start().await;
    let mut run = Run { traffic: Traffic::start(&cluster), cluster, proxy };
    let mut gaps = Durations::default();
    for round in 0..rounds(3, 60) {
        run.traffic.wait_acknowledged(&NODES, 5, &run.cluster).await;
        let leader = run.cluster.leader().await;
        let mut followers = [1, 2, 3, 4].map(|offset| (leader + offset) % NODES.len());
        followers.shuffle(&mut rng);
        let (fault, limit, gap) = match round % 3 {
            0 => ("a partial partition", MAX_GAP, run.partial_partition(leader, followers).await),
            1 => ("a stalled network", MAX_GAP, run.stalled_network(leader, followers).await),
            _ => ("dead connections", MAX_GAP_AFTER_DEAD_CONNECTIONS, run.dead_connections().await),
        };
        println!("{fault}: no writes for {gap:?}");
        assert!(gap <= limit, "{fault} stopped writes for {gap:?}\n{}", run.cluster.logs());
        gaps.push(gap);
    }
    let summary = run.traffic.finish(&run.cluster).await;
    println!("CHAOS five_nodes | seed {seed} | no writes for {} | {summary}", gaps.summary());
}
