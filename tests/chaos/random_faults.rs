//! Random faults of nodes and of the network at the same time: kills, pauses, restarts, lost and rolled back disks, restored
//! backups and wrong clocks, with cut, slow and lossy links. All invariants hold throughout. PREFIXD_CHAOS_SECONDS sets the duration.

use prefixd_harness::cluster::{Cluster, copy_dir};
use prefixd_harness::command_line::prefixd;
use prefixd_harness::network::Network;
use prefixd_harness::options::{seconds, seeded_rng};
use prefixd_harness::proxy::Proxy;
use prefixd_harness::shim::WallClock;
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const NODES: usize = 3;

#[derive(Copy, Clone, Debug)]
enum NodeFault {
    Kill,
    KillLeader,
    KillTwo,
    KillAll,
    Pause,
    Restart,
    LoseDisk,
    /// An older copy of the disk is put back.
    RollBackDisk,
    /// A backup is restored on the disk while the other nodes run.
    RestoreBackup,
    WrongClock,
    None,
}

/// Faults that are drawn; more frequent ones are listed twice.
const NODE_FAULTS: [NodeFault; 14] = [
    NodeFault::Kill,
    NodeFault::KillLeader,
    NodeFault::KillLeader,
    NodeFault::KillTwo,
    NodeFault::KillAll,
    NodeFault::Pause,
    NodeFault::Pause,
    NodeFault::Restart,
    NodeFault::LoseDisk,
    NodeFault::RollBackDisk,
    NodeFault::RestoreBackup,
    NodeFault::WrongClock,
    NodeFault::WrongClock,
    NodeFault::None,
];

#[derive(Copy, Clone, Debug)]
enum NetworkFault {
    None,
    NodeIsolated,
    NodeSendsNothing,
    NodeReceivesNothing,
    Delay,
    SlowNode,
    Losses,
}

const NETWORK_FAULTS: [NetworkFault; 8] = [
    NetworkFault::None,
    NetworkFault::None,
    NetworkFault::NodeIsolated,
    NetworkFault::NodeSendsNothing,
    NetworkFault::NodeReceivesNothing,
    NetworkFault::Delay,
    NetworkFault::SlowNode,
    NetworkFault::Losses,
];

struct Run {
    cluster: Cluster,
    proxy: Proxy,
    traffic: Traffic,
    clocks: Vec<WallClock>,
    rng: StdRng,
}

impl Run {
    async fn sleep(&mut self, min_ms: u64, max_ms: u64) {
        let pause = self.rng.random_range(min_ms..max_ms);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }

    fn begin_network_fault(&mut self, fault: NetworkFault) {
        let node = self.rng.random_range(0..NODES);
        let others = (0..NODES).filter(|other| *other != node);
        match fault {
            NetworkFault::None => {}
            NetworkFault::NodeIsolated => self.proxy.isolate(&[node]),
            NetworkFault::NodeSendsNothing => others.for_each(|other| self.proxy.cut(node, other)),
            NetworkFault::NodeReceivesNothing => others.for_each(|other| self.proxy.cut(other, node)),
            NetworkFault::Delay => {
                let delay = Duration::from_millis(self.rng.random_range(1..40));
                self.proxy.set_all(|faults| faults.delay = delay);
            }
            NetworkFault::SlowNode => self.proxy.set_around(node, |faults| faults.rate = 64 << 10),
            NetworkFault::Losses => self.proxy.set_all(|faults| (faults.loss, faults.reset) = (0.01, 0.001)),
        }
    }

    async fn kill_and_restart(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.traffic.node_down(*node));
        nodes.iter().for_each(|node| self.cluster.nodes[*node].kill());
        self.sleep(0, 3_000).await;
        self.cluster.start_all();
    }

    async fn node_fault(&mut self, fault: NodeFault, leader: usize) {
        let node = self.rng.random_range(0..NODES);
        match fault {
            NodeFault::Kill => self.kill_and_restart(&[node]).await,
            NodeFault::KillLeader => self.kill_and_restart(&[leader]).await,
            NodeFault::KillTwo => self.kill_and_restart(&[node, (node + 1) % NODES]).await,
            NodeFault::KillAll => self.kill_and_restart(&[0, 1, 2]).await,
            NodeFault::Pause => {
                self.traffic.lookups_down(node);
                self.cluster.nodes[node].signal(Signal::STOP);
                self.sleep(300, 5_000).await;
                self.cluster.nodes[node].signal(Signal::CONT);
            }
            NodeFault::Restart => {
                self.traffic.node_down(node);
                self.cluster.nodes[node].stop_cleanly().await;
                self.cluster.nodes[node].start();
            }
            NodeFault::LoseDisk => {
                self.traffic.node_down(node);
                self.cluster.nodes[node].kill();
                self.cluster.nodes[node].delete_data();
                self.cluster.nodes[node].start();
            }
            NodeFault::RollBackDisk => {
                self.traffic.node_down(node);
                self.cluster.nodes[node].kill();
                let (data_dir, copy) = (self.cluster.nodes[node].data_dir.clone(), self.cluster.root().join("copy"));
                copy_dir(&data_dir, &copy);
                self.cluster.nodes[node].start();
                let old_id = self.cluster.wait_voter(node).await.node_id;
                self.cluster.nodes[node].kill();
                self.cluster.nodes[node].delete_data();
                std::fs::rename(&copy, &data_dir).unwrap();
                self.cluster.nodes[node].start();
                self.cluster.wait_rejoined(node, old_id).await;
                std::fs::remove_dir_all(data_dir.join("damaged-1")).unwrap();
            }
            NodeFault::RestoreBackup => {
                self.traffic.node_down(node);
                let file = self.cluster.root().join("backup");
                let (path, admin) = (file.to_str().unwrap(), self.cluster.nodes[leader].node_addr());
                assert!(prefixd(&["ctl", "--admin", &admin, "backup", path]).await.succeeded);
                self.cluster.nodes[node].kill();
                self.cluster.nodes[node].delete_data();
                let (data_dir, name) =
                    (self.cluster.nodes[node].data_dir.clone(), self.cluster.nodes[node].name.clone());
                let data_dir = data_dir.to_str().unwrap();
                assert!(prefixd(&["restore", path, "--data-dir", data_dir, "--node-name", &name]).await.succeeded);
                std::fs::remove_file(&file).unwrap();
                self.cluster.nodes[node].start();
                let is_held_back = |reason: &str| reason.contains("are running as cluster");
                self.cluster
                    .wait_status(node, "the other cluster", |s| !s.ready && is_held_back(&s.unready_reason))
                    .await;
                self.cluster.nodes[node].kill();
                self.cluster.nodes[node].delete_data();
                self.cluster.nodes[node].start();
            }
            NodeFault::WrongClock => {
                let offset = if self.rng.random_bool(0.5) { 3_600 } else { -3_600 };
                self.clocks[node].set_offset(offset);
            }
            NodeFault::None => {}
        }
    }

    /// Ends all faults, and waits until all nodes are voters and acknowledge writes.
    async fn recover(&mut self) {
        self.proxy.heal();
        let healed = Instant::now();
        for node in 0..NODES {
            self.cluster.wait_voter(node).await;
        }
        self.cluster.wait_ready().await;
        self.clocks.iter().for_each(|clock| clock.set_offset(0));
        (0..NODES).for_each(|node| self.traffic.node_up(node));
        self.traffic.wait_writes_since(&[0, 1, 2], healed, &self.cluster).await;
        self.traffic.assert_invariants();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_faults_break_no_invariant() {
    let (seed, rng) = seeded_rng();
    let duration = seconds(60, 3_600);
    let flags = ["--snapshot-log-entries=200", "--keep-log-entries=50", "--sweep-interval=5s", NO_EXPIRY];
    let (mut cluster, proxy) = Cluster::with_proxy(NODES as u32, &flags, seed);
    let clocks = cluster.nodes.iter_mut().map(WallClock::install).collect();
    let cluster_id = cluster.start().await[0].cluster_id.clone();
    let traffic = Traffic::start(&cluster);
    let mut run = Run { cluster, proxy, traffic, clocks, rng };
    let (began, mut counts) = (Instant::now(), BTreeMap::<String, u32>::new());
    while began.elapsed() < duration {
        run.traffic.wait_acknowledged(&[0, 1, 2], 5, &run.cluster).await;
        let leader = run.cluster.leader().await;
        let node_fault = NODE_FAULTS[run.rng.random_range(0..NODE_FAULTS.len())];
        let drawn = NETWORK_FAULTS[run.rng.random_range(0..NETWORK_FAULTS.len())];
        // Without a connection to the others a node may not stop in time, and can't rejoin.
        let needs_network = !matches!(
            node_fault,
            NodeFault::Kill
                | NodeFault::KillLeader
                | NodeFault::KillTwo
                | NodeFault::KillAll
                | NodeFault::Pause
                | NodeFault::WrongClock
                | NodeFault::None
        );
        let network_fault = if needs_network { NetworkFault::None } else { drawn };
        println!("{:.0} s: node {node_fault:?}, network {network_fault:?}", began.elapsed().as_secs_f64());
        run.begin_network_fault(network_fault);
        run.sleep(0, 1_000).await;
        run.node_fault(node_fault, leader).await;
        run.sleep(0, 4_000).await;
        run.recover().await;
        *counts.entry(format!("node {node_fault:?}")).or_default() += 1;
        *counts.entry(format!("network {network_fault:?}")).or_default() += 1;
    }
    let Run { cluster, proxy, traffic, .. } = run;
    let seconds = began.elapsed().as_secs();
    let summary = traffic.finish(&cluster).await;
    let statuses = cluster.wait_ready().await;
    assert!(statuses.iter().all(|status| status.cluster_id == cluster_id), "another cluster: {statuses:?}");
    println!(
        "CHAOS 14 | random faults of nodes and network | {seconds} s, seed {seed} | {counts:?}, {} chunks affected | \
         {summary}",
        proxy.affected()
    );
}
