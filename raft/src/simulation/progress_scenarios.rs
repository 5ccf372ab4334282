//! Scenarios that check progress: a write commits during each partition in which Raft can elect a leader, and soon after
//! a fault of any length.

use crate::config::BootstrapMode;
use crate::member::quorum;
use crate::simulation::checker::Operation;
use crate::simulation::clients::{self, CLIENTS};
use crate::simulation::executor::{self, pick};
use crate::simulation::failover_scenarios::{POLL, latencies};
use crate::simulation::faults;
use crate::simulation::hosts::{self, Host};
use crate::simulation::process::{self, Process, crash, timing};
use crate::simulation::run::{run, start_cluster};
use crate::simulation::tests::{play, seeds};
use crate::simulation::world::{
    Conditions, Invariant, RunOptions, change_all_links, check, disconnect, heal_links, world,
};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use prefixd_test_seeds::{Size, scaled, size};
use rand::seq::SliceRandom;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Longest time without writes, in multiples of `election_max`. A leader without a quorum is silent for two of them.
const PROGRESS_TIMEOUTS: u32 = 4;
/// The same if no probe is answered. A voter that has seen a longer log then waits two more before each election.
const PROGRESS_TIMEOUTS_WITHOUT_PROBES: u32 = 20;

/// The working links of a cluster. Node 0 leads when the other links are cut.
#[derive(Clone, Debug)]
struct Graph {
    nodes: usize,
    /// Each link has the lower node first.
    links: BTreeSet<(usize, usize)>,
}

impl Graph {
    /// All graphs with this number of nodes.
    fn all(nodes: usize) -> Vec<Self> {
        let mut graphs = vec![Self { nodes, links: BTreeSet::new() }];
        for link in pairs(nodes) {
            for mut graph in graphs.clone() {
                graph.links.insert(link);
                graphs.push(graph);
            }
        }
        graphs
    }

    /// The node itself, and the nodes that it has a link to.
    fn reached_by(&self, node: usize) -> Vec<usize> {
        (0..self.nodes).filter(|other| *other == node || self.links.contains(&link(node, *other))).collect()
    }

    fn has_quorum(&self) -> bool {
        (0..self.nodes).any(|node| self.reached_by(node).len() >= quorum(self.nodes))
    }

    /// True if swapping two followers gives a graph that sorts before this graph.
    fn has_earlier_twin(&self) -> bool {
        for (first, second) in pairs(self.nodes).filter(|(first, _)| *first != 0) {
            let mut renamed = Vec::from_iter(0..self.nodes);
            renamed.swap(first, second);
            let links: BTreeSet<_> = self.links.iter().map(|(a, b)| link(renamed[*a], renamed[*b])).collect();
            if links < self.links {
                return true;
            }
        }
        false
    }
}

fn link(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

fn pairs(nodes: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..nodes).flat_map(|second| (0..second).map(move |first| (first, second)))
}

/// The graphs in which a node reaches a quorum. Only the full size includes those that differ by the order of followers.
static GRAPHS: LazyLock<Vec<Graph>> = LazyLock::new(|| {
    let mut graphs: Vec<Graph> = (3..=5).flat_map(Graph::all).filter(Graph::has_quorum).collect();
    if size() != Size::Full {
        graphs.retain(|graph| !graph.has_earlier_twin());
    }
    graphs
});

/// Two consecutive seeds play a graph, quiet and busy.
fn graph_of(seed: u64) -> &'static Graph {
    &GRAPHS[usize::try_from(seed / 2).unwrap() % GRAPHS.len()]
}

fn is_busy(seed: u64) -> bool {
    !seed.is_multiple_of(2)
}

/// Starts clients. The first client is left to [`commits_within`].
fn start_clients() {
    clients::start(1..CLIENTS);
}

/// True if a node reaches a quorum in which no log is longer than its own. `hosts` has the host of each node of the
/// graph.
fn can_elect(graph: &Graph, hosts: &[Rc<Host>]) -> bool {
    let last_log = |node: usize| hosts[node].member().unwrap().raft().unwrap().data_metrics().borrow_watched().last_log;
    (0..graph.nodes).any(|candidate| {
        let voters = graph.reached_by(candidate).into_iter().filter(|voter| last_log(*voter) <= last_log(candidate));
        voters.count() >= quorum(graph.nodes)
    })
}

/// True if a leader commits an update within `limit`. A quiet cluster stays quiet until a quorum has answered a leader.
async fn commits_within(limit: Duration) -> bool {
    let began = Instant::now();
    let has_quorum = |process: &Rc<Process>| {
        let acknowledged_at = process.raft().unwrap().metrics().borrow_watched().last_quorum_acked;
        acknowledged_at.is_some_and(|at| at.elapsed() < began.elapsed())
    };
    let committed = async {
        loop {
            if let Some(leader) = process::members().into_iter().find(has_quorum)
                && clients::send(&leader, 0, Operation::Add(vec![0])).await
            {
                return;
            }
            sleep(POLL).await;
        }
    };
    timeout(limit + latencies(), committed).await.is_ok()
}

/// Plays the graph of a seed, and requires a write within `timeouts` times `election_max`.
async fn play_graph(seed: u64, ignored_method: Option<&'static str>, timeouts: u32) {
    let graph = graph_of(seed);
    hosts::configure_alike(graph.nodes as u64, BootstrapMode::Peers);
    let leader = start_cluster().await.host.clone();
    world().conditions.set(Conditions { ignored_method, ..Conditions::default() });
    if is_busy(seed) {
        start_clients();
        sleep(timing().election_min).await;
    }
    let mut hosts = hosts::other_than(&leader);
    executor::random(|rng| hosts.shuffle(rng));
    hosts.insert(0, leader);
    for (a, b) in pairs(graph.nodes).filter(|pair| !graph.links.contains(pair)) {
        disconnect(&hosts[a], &hosts[b]);
    }
    let was_electable = async {
        // The logs change until the old leader's lease has ended.
        sleep(timing().election_max).await;
        can_elect(graph, &hosts)
    };
    let limit = timing().election_max * timeouts;
    let (was_electable, has_committed) = futures::join!(was_electable, commits_within(limit));
    let must_commit = was_electable || can_elect(graph, &hosts);
    check(Invariant::Progress, has_committed || !must_commit, || {
        let numbers: Vec<u64> = hosts.iter().map(|host| host.number).collect();
        format!("no write in {limit:?} with hosts {numbers:?} in {graph:?}")
    });
}

fn play_graphs(ignored_method: Option<&'static str>, timeouts: u32) {
    let seeds = prefixd_test_seeds::seeds(scaled(GRAPHS.len() as u64 * 2));
    play(seeds, |seed| run(RunOptions::new(seed), play_graph(seed, ignored_method, timeouts)));
}

#[test]
fn a_write_commits_in_each_partition_that_can_elect_a_leader() {
    play_graphs(None, PROGRESS_TIMEOUTS);
}

#[test]
fn a_write_commits_in_each_partition_without_probes() {
    play_graphs(Some("/Probe"), PROGRESS_TIMEOUTS_WITHOUT_PROBES);
}

/// A fault that stops all writes.
#[derive(Copy, Clone, Debug)]
enum Outage {
    /// The network delivers all messages at the end, and the leader dies meanwhile.
    StalledNetwork,
    CutLinks,
    StalledDisks,
    CrashedFollowers,
    /// The faults of the main scenario, for as long as they last there.
    RandomFaults,
}

const OUTAGES: [Outage; 5] =
    [Outage::StalledNetwork, Outage::CutLinks, Outage::StalledDisks, Outage::CrashedFollowers, Outage::RandomFaults];
/// Lengths of the outages, in multiples of `election_max`.
const OUTAGE_TIMEOUTS: [u32; 3] = [2, 8, 50];

/// Causes an outage. When it returns, all nodes run and all links work.
async fn cause(leader: &Host, outage: Outage, length: Duration) {
    match outage {
        Outage::StalledNetwork => {
            change_all_links(|link| link.stalled_until = executor::elapsed() + length);
            crash(leader);
        }
        Outage::CutLinks => change_all_links(|link| link.is_cut = true),
        Outage::StalledDisks => {
            for host in hosts::in_use() {
                host.disk.stall(length);
            }
        }
        Outage::CrashedFollowers => {
            for follower in hosts::other_than(leader) {
                crash(&follower);
            }
        }
        Outage::RandomFaults => {
            faults::run().await;
            // Disks may still be stalled or full, and nodes may still have to restart.
            return sleep(faults::LONGEST_FAULT).await;
        }
    }
    sleep(length).await;
    heal_links();
    process::start_all();
}

async fn play_outage(outage: Outage, length: Duration) {
    hosts::configure_alike(pick(&[3, 5]), BootstrapMode::Peers);
    let leader = start_cluster().await.host.clone();
    start_clients();
    cause(&leader, outage, length).await;
    let limit = timing().election_max * PROGRESS_TIMEOUTS;
    let has_committed = commits_within(limit).await;
    check(Invariant::Progress, has_committed, || format!("no write after {outage:?} for {length:?}"));

    // The outage must not have lengthened the time limit for the next leader.
    let Some(next) = process::leader() else { return };
    for follower in hosts::other_than(&next.host) {
        disconnect(&next.host, &follower);
    }
    let has_committed = commits_within(limit).await;
    check(Invariant::Progress, has_committed, || format!("a slow failover after {outage:?} for {length:?}"));
}

#[test]
fn a_write_commits_soon_after_an_outage_of_any_length() {
    play(seeds(300), |seed| {
        let outage = OUTAGES[seed as usize % OUTAGES.len()];
        let length = timing().election_max * OUTAGE_TIMEOUTS[seed as usize % OUTAGE_TIMEOUTS.len()];
        run(RunOptions::new(seed), play_outage(outage, length))
    });
}
