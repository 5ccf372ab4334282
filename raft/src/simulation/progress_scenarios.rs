//! Scenarios that check progress: a write commits during each partition in which Raft can elect a leader, and soon after
//! a fault of any length.

use crate::config::BootstrapMode;
use crate::member::quorum;
use crate::simulation::bootstrap_scenarios::run_seeds;
use crate::simulation::checker::Operation;
use crate::simulation::clients::{self, CLIENTS};
use crate::simulation::executor;
use crate::simulation::failover_scenarios::{POLL, followers, latencies, start_cluster};
use crate::simulation::faults;
use crate::simulation::node::{Node, timing};
use crate::simulation::process::{crash, start};
use crate::simulation::run::same_peers;
use crate::simulation::tests::seeds;
use crate::simulation::world::{Conditions, Invariant, World};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use prefixd_test_seeds::{Size, scaled, size};
use rand::seq::SliceRandom;
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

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
fn start_clients(world: &Arc<World>) {
    for client in 1..CLIENTS {
        executor::spawn(clients::run(world.clone(), client));
    }
}

/// True if a node reaches a quorum in which no log is longer than its own. `ids` has the id of each node of the graph.
fn can_elect(world: &World, graph: &Graph, ids: &[u64]) -> bool {
    let last_log = |node: usize| world.node(ids[node]).unwrap().raft().data_metrics().borrow_watched().last_log;
    (0..graph.nodes).any(|candidate| {
        let voters = graph.reached_by(candidate).into_iter().filter(|voter| last_log(*voter) <= last_log(candidate));
        voters.count() >= quorum(graph.nodes)
    })
}

/// True if a leader commits an update within `limit`. A quiet cluster stays quiet until a quorum has answered a leader.
async fn commits_within(world: &Arc<World>, limit: Duration) -> bool {
    let began = executor::now();
    let has_quorum = |node: &Arc<Node>| {
        let acknowledged_at = node.raft().metrics().borrow_watched().last_quorum_acked;
        acknowledged_at.is_some_and(|at| at.elapsed() < executor::now() - began)
    };
    let committed = async {
        loop {
            if let Some(leader) = world.nodes().into_iter().find(has_quorum)
                && clients::send(world.clone(), leader, 0, Operation::Add(vec![0])).await
            {
                return;
            }
            executor::sleep(POLL).await;
        }
    };
    executor::timeout(limit + latencies(world), committed).await.is_some()
}

/// Plays the graphs, and requires a write within `timeouts` times `election_max`.
fn play_graphs(answers_probes: bool, timeouts: u32) {
    let seeds = prefixd_test_seeds::seeds(scaled(GRAPHS.len() as u64 * 2));
    let hosts = |seed| same_peers(graph_of(seed).nodes as u64, BootstrapMode::Peers);
    run_seeds(seeds, hosts, move |world| async move {
        let graph = graph_of(world.options.seed);
        let leader = start_cluster(&world).await;
        world.set_conditions(Conditions { answers_probes, ..world.conditions() });
        if is_busy(world.options.seed) {
            start_clients(&world);
            executor::sleep(timing().election_min).await;
        }
        let mut ids = followers(&world, &leader);
        executor::random(|rng| ids.shuffle(rng));
        ids.insert(0, leader.id);
        for (a, b) in pairs(graph.nodes).filter(|pair| !graph.links.contains(pair)) {
            world.change_link(ids[a], ids[b], |link| link.is_cut = true);
            world.change_link(ids[b], ids[a], |link| link.is_cut = true);
        }

        let was_electable = async {
            // The logs change until the old leader's lease has ended.
            executor::sleep(timing().election_max).await;
            can_elect(&world, graph, &ids)
        };
        let limit = timing().election_max * timeouts;
        let (was_electable, has_committed) = futures::join!(was_electable, commits_within(&world, limit));
        let must_commit = was_electable || can_elect(&world, graph, &ids);
        world.check(Invariant::Progress, has_committed || !must_commit, || {
            format!("no write in {limit:?} with nodes {ids:?} in {graph:?}")
        });
    });
}

#[test]
fn a_write_commits_in_each_partition_that_can_elect_a_leader() {
    play_graphs(true, PROGRESS_TIMEOUTS);
}

#[test]
fn a_write_commits_in_each_partition_without_probes() {
    play_graphs(false, PROGRESS_TIMEOUTS_WITHOUT_PROBES);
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
async fn cause(world: &Arc<World>, leader: &Node, outage: Outage, length: Duration) {
    let end = executor::now() + length;
    match outage {
        Outage::StalledNetwork => {
            world.change_all_links(|link| link.stalled_until = end);
            crash(world, leader.id);
        }
        Outage::CutLinks => world.change_all_links(|link| link.is_cut = true),
        Outage::StalledDisks => world.disks().iter().for_each(|disk| disk.stall(length)),
        Outage::CrashedFollowers => followers(world, leader).into_iter().for_each(|id| crash(world, id)),
        Outage::RandomFaults => {
            faults::run(world).await;
            // Disks stay stalled for up to 4 s, and nodes may still have to restart.
            return executor::sleep(Duration::from_secs(4)).await;
        }
    }
    executor::sleep_until(end).await;
    world.heal_links();
    world.hosts.disks().into_iter().for_each(|id| start(world, id));
}

#[test]
fn a_write_commits_soon_after_an_outage_of_any_length() {
    let hosts = |seed: u64| same_peers(if seed.is_multiple_of(2) { 5 } else { 3 }, BootstrapMode::Peers);
    run_seeds(seeds(600), hosts, |world| async move {
        let seed = usize::try_from(world.options.seed).unwrap();
        let outage = OUTAGES[seed % OUTAGES.len()];
        let length = timing().election_max * OUTAGE_TIMEOUTS[seed % OUTAGE_TIMEOUTS.len()];
        let limit = timing().election_max * PROGRESS_TIMEOUTS;
        let leader = start_cluster(&world).await;
        start_clients(&world);
        cause(&world, &leader, outage, length).await;
        let has_committed = commits_within(&world, limit).await;
        world.check(Invariant::Progress, has_committed, || format!("no write after {outage:?} for {length:?}"));

        // The outage must not have lengthened the time limit for the next leader.
        let Some(next) = world.leader() else { return };
        for id in followers(&world, &next) {
            world.change_link(next.id, id, |link| link.is_cut = true);
            world.change_link(id, next.id, |link| link.is_cut = true);
        }
        let has_committed = commits_within(&world, limit).await;
        world.check(Invariant::Progress, has_committed, || format!("a slow failover after {outage:?} for {length:?}"));
    });
}
