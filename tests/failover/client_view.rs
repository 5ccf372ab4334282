//! What a gateway and a producer see while a node is unwell. Both use the client library with all nodes.
//!
//! The producer registers an engine and reports one new chain after the other, as a sidecar does. The gateway looks up
//! the newest chain that was acknowledged at least two seconds ago.

use prefixd_client::{Client, ClientConfig};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::durations::Durations;
use prefixd_harness::network::Network;
use prefixd_harness::options::{rounds, seeded_rng, sized};
use prefixd_harness::producer::Producer;
use prefixd_harness::proxy::Proxy;
use prefixd_harness::shim::FsyncStall;
use prefixd_harness::traffic::{NO_EXPIRY, Traffic};
use prefixd_proto::engine::{RegisterRequest, ReportRequest, report_response};
use prefixd_proto::inferencecache::RegisteredReplica;
use rustix::process::Signal;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const NODES: usize = 3;
const ALL: [usize; NODES] = [0, 1, 2];
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
const LOOKUP_INTERVAL: Duration = Duration::from_millis(10);
/// Age of a report from which the gateway expects a hint.
const REPORT_AGE: Duration = Duration::from_secs(2);
/// A report that takes longer counts as a stall of the producer.
const STALL: Duration = Duration::from_secs(1);
/// Longest stall during the fault of one node, and during faults of several nodes.
const MAX_STALL: Duration = Duration::from_secs(3);
const MAX_STALL_OF_SEVERAL: Duration = Duration::from_secs(15);
/// Share of the lookups that must have a hint during the fault of one node.
const MIN_HINT_PERCENT: f64 = 99.0;
/// Duration of a sync on a slow disk.
const SLOW_SYNC: Duration = Duration::from_millis(500);
/// Bytes a second that reach a node with an empty disk, so that the node stays behind for a while.
const CATCH_UP_RATE: u64 = 8 << 10;

#[derive(Copy, Clone, Debug)]
enum Fault {
    LeaderCannotBeCalled,
    LeaderCannotCall,
    LeaderFrozen,
    LeaderDiskStalled,
    LeaderIsolated,
    LeaderKilled,
    LeaderRestartedAtOnce,
    LeaderWithEmptyDisk,
    FollowerIsolated,
    FollowerWithEmptyDisk,
    FollowerFrozen,
    /// The leader and one follower reach each other in neither direction, but both reach the third node.
    OneLinkCut,
    SlowDisksAndLeaderKilled,
    FollowerBehindAndLeaderKilled,
    FollowerWithEmptyDiskAndLeaderRestarted,
}

/// Effect of a fault on the leadership.
#[derive(Copy, Clone, PartialEq)]
enum Leader {
    Stays,
    IsReplaced,
    /// There is an election, which the same node may win.
    IsElected,
}

/// Number of nodes that a fault affects. The limits for hints and for the number of stalls apply to one node.
#[derive(Copy, Clone, PartialEq)]
enum Affects {
    One,
    Several,
}

/// Cases of every run.
const CASES: [(Fault, Leader, Affects); 7] = [
    (Fault::LeaderCannotBeCalled, Leader::IsReplaced, Affects::One),
    (Fault::FollowerIsolated, Leader::Stays, Affects::One),
    (Fault::LeaderCannotCall, Leader::IsReplaced, Affects::One),
    (Fault::FollowerWithEmptyDisk, Leader::Stays, Affects::One),
    (Fault::LeaderFrozen, Leader::IsReplaced, Affects::One),
    (Fault::LeaderDiskStalled, Leader::IsReplaced, Affects::One),
    (Fault::SlowDisksAndLeaderKilled, Leader::IsReplaced, Affects::Several),
];

/// Further cases of a run at full size.
const FULL_SIZE_CASES: [(Fault, Leader, Affects); 8] = [
    (Fault::FollowerFrozen, Leader::Stays, Affects::One),
    (Fault::LeaderKilled, Leader::IsReplaced, Affects::One),
    (Fault::OneLinkCut, Leader::Stays, Affects::One),
    (Fault::LeaderIsolated, Leader::IsReplaced, Affects::One),
    (Fault::LeaderRestartedAtOnce, Leader::IsElected, Affects::One),
    (Fault::LeaderWithEmptyDisk, Leader::IsReplaced, Affects::One),
    (Fault::FollowerBehindAndLeaderKilled, Leader::IsReplaced, Affects::Several),
    (Fault::FollowerWithEmptyDiskAndLeaderRestarted, Leader::IsElected, Affects::Several),
];

/// An acknowledged report. Its position among the reports is the number of its chain.
struct Report {
    began: Instant,
    acknowledged: Instant,
}

struct Lookup {
    began: Instant,
    /// Start of the report of the chain that was looked up.
    reported: Instant,
    has_hint: bool,
}

/// The calls of the producer and the gateway so far.
#[derive(Default)]
struct Calls {
    reports: Vec<Report>,
    lookups: Vec<Lookup>,
}

fn client(cluster: &Cluster) -> Client {
    let endpoints = cluster.nodes.iter().map(|node| format!("{}:9090", node.host));
    Client::new(ClientConfig::new(endpoints)).unwrap()
}

/// Registers the replica of `chains`, and returns its epoch.
async fn register(cluster: &Cluster, chains: &Producer) -> u64 {
    let update = chains.update(0);
    let replica = RegisteredReplica {
        replica_id: update.replica_id,
        hash_scheme: update.hash_scheme,
        block_tokens: update.prefixes[0].block_token_counts[0].try_into().unwrap(),
        ..Default::default()
    };
    let request = RegisterRequest {
        tenant_id: update.tenant_id,
        model_id: update.model_id,
        replica: Some(replica),
        new_cache: true,
        registration_id: 1,
    };
    let client = client(cluster);
    cluster.wait("the registration", async || client.register(request.clone()).await).await.message.epoch
}

async fn produce(client: Client, chains: Producer, epoch: u64, calls: Arc<Mutex<Calls>>) {
    for chain in 0..u64::MAX {
        let update = Some(chains.update(chain));
        let request = ReportRequest { epoch, sequence: chain + 1, update, ..Default::default() };
        let began = Instant::now();
        let response = loop {
            match client.report_changes(request.clone()).await {
                Ok(response) => break response.message,
                Err(error) => assert!(error.is_transient(), "a report was refused: {error}"),
            }
        };
        assert_eq!(response.result(), report_response::Result::Accepted);
        calls.lock().unwrap().reports.push(Report { began, acknowledged: Instant::now() });
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Returns the newest chain that is at least [`REPORT_AGE`] old, and the start of its report.
fn newest_due_chain(calls: &Mutex<Calls>) -> Option<(u64, Instant)> {
    let calls = calls.lock().unwrap();
    let chain = calls.reports.iter().rposition(|report| report.acknowledged.elapsed() >= REPORT_AGE)?;
    Some((chain as u64, calls.reports[chain].began))
}

async fn look_up(client: Client, chains: Producer, calls: Arc<Mutex<Calls>>) {
    loop {
        tokio::time::sleep(LOOKUP_INTERVAL).await;
        let Some((chain, reported)) = newest_due_chain(&calls) else { continue };
        let began = Instant::now();
        let response = client.lookup(chains.lookup(chain)).await;
        let scores = response.map(|response| response.message.replica_scores).unwrap_or_default();
        let has_hint = scores.iter().any(|score| score.matched_tokens > 0);
        calls.lock().unwrap().lookups.push(Lookup { began, reported, has_hint });
    }
}

struct Run {
    cluster: Cluster,
    proxy: Proxy,
    disks: Vec<FsyncStall>,
    traffic: Traffic,
    calls: Arc<Mutex<Calls>>,
}

impl Run {
    fn kill(&self, node: usize) {
        self.traffic.node_down(node);
        self.cluster.nodes[node].kill();
    }

    fn restart(&mut self, node: usize) {
        self.kill(node);
        self.cluster.nodes[node].start();
    }

    fn restart_with_empty_disk(&mut self, node: usize) {
        self.kill(node);
        self.cluster.nodes[node].delete_data();
        for other in ALL {
            self.proxy.set(other, node, |link| link.rate = CATCH_UP_RATE);
        }
        self.cluster.nodes[node].start();
    }

    async fn freeze(&self, node: usize) {
        self.traffic.node_down(node);
        self.cluster.nodes[node].pause().await;
    }

    async fn inject(&mut self, fault: Fault, leader: usize, follower: usize) {
        match fault {
            Fault::LeaderCannotBeCalled => {
                for other in ALL {
                    self.proxy.set(other, leader, |link| link.holds_calls = true);
                }
            }
            Fault::LeaderCannotCall => {
                for other in ALL {
                    self.proxy.set(leader, other, |link| link.holds_calls = true);
                }
            }
            Fault::LeaderFrozen => self.freeze(leader).await,
            Fault::LeaderDiskStalled => self.disks[leader].begin(),
            Fault::LeaderIsolated => self.proxy.isolate(&[leader]),
            Fault::LeaderKilled => self.kill(leader),
            Fault::LeaderRestartedAtOnce => self.restart(leader),
            Fault::LeaderWithEmptyDisk => self.restart_with_empty_disk(leader),
            Fault::FollowerIsolated => self.proxy.isolate(&[follower]),
            Fault::FollowerWithEmptyDisk => self.restart_with_empty_disk(follower),
            Fault::FollowerFrozen => self.freeze(follower).await,
            Fault::OneLinkCut => {
                self.proxy.cut(leader, follower);
                self.proxy.cut(follower, leader);
            }
            Fault::SlowDisksAndLeaderKilled => {
                self.disks.iter().for_each(|disk| disk.slow_down(SLOW_SYNC));
                let write = self.traffic.wait_writes_since(&[leader], Instant::now(), &self.cluster).await;
                assert!(write >= SLOW_SYNC, "a write on slow disks took only {write:?}");
                self.kill(leader);
            }
            Fault::FollowerBehindAndLeaderKilled => {
                self.proxy.isolate(&[follower]);
                self.traffic.wait_acknowledged(&[leader], 100, &self.cluster).await;
                self.kill(leader);
                self.proxy.heal();
            }
            Fault::FollowerWithEmptyDiskAndLeaderRestarted => {
                self.restart_with_empty_disk(follower);
                self.restart(leader);
            }
        }
    }

    /// Ends all faults, and waits until all nodes are voters and the producer's call in flight has ended.
    async fn recover(&mut self) {
        self.proxy.heal();
        self.disks.iter().for_each(FsyncStall::end);
        self.cluster.nodes.iter().for_each(|node| node.signal(Signal::CONT));
        self.cluster.start_all();
        for node in ALL {
            self.cluster.wait_voter(node).await;
        }
        self.cluster.wait_ready().await;
        ALL.into_iter().for_each(|node| self.traffic.node_up(node));
        let recovered = Instant::now();
        self.traffic.wait_writes_since(&ALL, recovered, &self.cluster).await;
        let attempt = async || {
            let has_reported = self.calls.lock().unwrap().reports.last().is_some_and(|last| last.began > recovered);
            if has_reported { Ok(()) } else { Err("the producer is stalled") }
        };
        self.cluster.wait("a report after the fault", attempt).await;
        self.traffic.assert_invariants();
    }

    /// Waits for `count` lookups of chains that were reported after `since`.
    async fn wait_lookups(&self, since: Instant, count: usize) {
        let attempt = async || {
            let found = self.calls.lock().unwrap().lookups.iter().filter(|lookup| lookup.reported > since).count();
            if found >= count { Ok(()) } else { Err(format!("{found} of {count}")) }
        };
        self.cluster.wait("lookups of new chains", attempt).await;
    }

    async fn play(&mut self, fault: Fault, effect: Leader, affects: Affects) {
        let leader = self.cluster.leader().await;
        let follower = (leader + 1) % NODES;
        let observer = (leader + 2) % NODES;
        let before = self.cluster.wait_status(leader, "its term", |_| true).await;
        let began = Instant::now();
        self.inject(fault, leader, follower).await;
        let injected = Instant::now();
        if effect != Leader::Stays {
            let is_new_leader = |id: u64| effect == Leader::IsElected || id != before.node_id;
            let what = format!("a new leader after {fault:?}");
            self.cluster
                .wait_status(observer, &what, |status| {
                    status.term > before.term && status.leader.is_some_and(is_new_leader)
                })
                .await;
        }
        self.wait_lookups(injected, sized(120, 1_000)).await;
        self.recover().await;
        if effect == Leader::Stays {
            let after = self.cluster.wait_status(observer, "its term", |_| true).await;
            assert_eq!(after.term, before.term, "{fault:?} caused an election\n{}", self.cluster.logs());
        }
        self.check_calls(fault, affects, began);
    }

    /// Prints and checks what the clients have seen since a fault began.
    fn check_calls(&self, fault: Fault, affects: Affects, since: Instant) {
        let calls = self.calls.lock().unwrap();
        let lookups: Vec<&Lookup> = calls.lookups.iter().filter(|lookup| lookup.began > since).collect();
        let hints = lookups.iter().filter(|lookup| lookup.has_hint).count();
        let hint_percent = 100.0 * hints as f64 / lookups.len() as f64;
        let reports = calls.reports.iter().filter(|report| report.acknowledged > since);
        let durations: Vec<Duration> = reports.map(|report| report.acknowledged - report.began).collect();
        let stalls = durations.iter().filter(|duration| **duration > STALL).count();
        let durations = Durations::from_iter(durations);
        println!(
            "CHAOS clients | {fault:?} | hints in {hint_percent:.1}% of {} lookups; {stalls} stalls; reports {}",
            lookups.len(),
            durations.summary()
        );

        let max_stall = if affects == Affects::One { MAX_STALL } else { MAX_STALL_OF_SEVERAL };
        durations.assert_within(&format!("reports during {fault:?}"), &[(100.0, max_stall)]);
        if affects == Affects::One {
            assert!(
                hint_percent >= MIN_HINT_PERCENT,
                "{fault:?}: {hint_percent:.1}% of hints\n{}",
                self.cluster.logs()
            );
            assert!(stalls <= 1, "{fault:?}: {stalls} stalls\n{}", self.cluster.logs());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unwell_node_costs_hardly_a_hint_and_one_short_stall() {
    let _alone = crate::MACHINE.lock().await;
    let (seed, _) = seeded_rng();
    let (mut cluster, proxy) = Cluster::with_proxy(NODES as u32, &[NO_EXPIRY], seed);
    let disks = cluster.nodes.iter_mut().map(|node| FsyncStall::install(node, "log.frames")).collect();
    cluster.start().await;
    let traffic = Traffic::start(&cluster);

    // The producers of the traffic have the lower numbers.
    let chains = Producer::new(NODES);
    let epoch = register(&cluster, &chains).await;
    let calls = Arc::<Mutex<Calls>>::default();
    let started = Instant::now();
    let mut clients = JoinSet::new();
    clients.spawn(produce(client(&cluster), chains.clone(), epoch, calls.clone()));
    clients.spawn(look_up(client(&cluster), chains, calls.clone()));
    let mut run = Run { cluster, proxy, disks, traffic, calls };
    run.wait_lookups(started, 1).await;

    let cases = sized(CASES.to_vec(), [&FULL_SIZE_CASES[..], &CASES[..]].concat());
    let total = rounds(1, 3);
    for _ in 0..total {
        for (fault, effect, affects) in &cases {
            run.play(*fault, *effect, *affects).await;
        }
    }
    assert!(clients.try_join_next().is_none(), "a client has failed");
    clients.shutdown().await;
    println!("CHAOS clients | {total} rounds, seed {seed} | {}", run.traffic.finish(&run.cluster).await);
}
