//! Scenarios with one fault in a healthy cluster. They check how soon a leader is replaced, and that slowness neither
//! keeps changing the leader nor prevents an election. See [`crate::election`].

use crate::config::BootstrapMode;
use crate::simulation::bootstrap_scenarios::run_seeds;
use crate::simulation::checker::{self, Operation};
use crate::simulation::clients::{self, CLIENTS};
use crate::simulation::executor;
use crate::simulation::membership_changes;
use crate::simulation::node::{Node, timing};
use crate::simulation::process::{crash, start};
use crate::simulation::run::same_peers;
use crate::simulation::tests::seeds;
use crate::simulation::world::{Conditions, Invariant, Link, World};
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;

/// Seeds of each scenario.
const SEEDS: u64 = 100;
/// Interval at which a scenario checks its condition.
pub(super) const POLL: Duration = Duration::from_millis(5);
/// Longest time until a slow cluster commits again.
const SLOW_LIMIT: Duration = Duration::from_secs(60);

/// Runs a scenario on clusters of three and five nodes. The scenario gets the leader.
fn play<F>(scenario: impl Fn(Arc<World>, Arc<Node>) -> F + Copy + Send + Sync + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    let hosts = |seed: u64| same_peers(if seed.is_multiple_of(3) { 5 } else { 3 }, BootstrapMode::Peers);
    run_seeds(seeds(SEEDS), hosts, move |world| async move {
        let leader = start_cluster(&world).await;
        scenario(world, leader).await;
    });
}

/// Starts all nodes on a healthy network, and returns their leader.
pub(super) async fn start_cluster(world: &Arc<World>) -> Arc<Node> {
    world.set_conditions(Conditions { late_raft_calls: 0.0, ..Conditions::default() });
    world.hosts.disks().into_iter().for_each(|id| start(world, id));
    executor::spawn(checker::run(world.clone(), CLIENTS));
    membership_changes::wait_until_complete(world).await;
    executor::sleep(executor::random_duration(Duration::from_secs(1), Duration::from_secs(2))).await;
    world.leader().unwrap()
}

fn term(node: &Node) -> u64 {
    node.raft().metrics().borrow_watched().current_term
}

pub(super) fn followers(world: &World, leader: &Node) -> Vec<u64> {
    world.hosts.disks().into_iter().filter(|id| *id != leader.id).collect()
}

/// The time that the round trips and log writes of a failover can take in this world.
pub(super) fn latencies(world: &World) -> Duration {
    (world.parameters.delay * 4 + world.parameters.sync * 2) * 8
}

/// Checks that another node than `old` leads within `limit`, in addition to the latencies.
async fn expect_new_leader(world: &World, old: u64, limit: Duration) {
    let limit = limit + latencies(world);
    let elected = async {
        while !world.nodes().iter().any(|node| node.id != old && node.is_leader()) {
            executor::sleep(POLL).await;
        }
    };
    let is_elected = executor::timeout(limit, elected).await.is_some();
    world.check(Invariant::Failover, is_elected, || format!("node {old} has no successor after {limit:?}"));
}

/// Checks that a node commits an update within [`SLOW_LIMIT`].
async fn expect_commit(world: &Arc<World>, id: u64) {
    let committed = async {
        while !clients::send(world.clone(), world.node(id).unwrap(), 0, Operation::Add(vec![0])).await {
            executor::sleep(POLL).await;
        }
    };
    let is_committed = executor::timeout(SLOW_LIMIT, committed).await.is_some();
    world.check(Invariant::Failover, is_committed, || format!("node {id} commits nothing"));
}

/// Checks that no election succeeds or fails for ten seconds.
async fn expect_no_election(world: &World) {
    let highest_term = || world.nodes().iter().map(|node| term(node)).max();
    let before = highest_term();
    executor::sleep(Duration::from_secs(10)).await;
    let after = highest_term();
    world.check(Invariant::Failover, after == before, || format!("the term rose from {before:?} to {after:?}"));
}

#[test]
fn a_dead_leader_is_replaced_without_a_timeout() {
    play(|world, leader| async move {
        crash(&world, leader.id);
        expect_new_leader(&world, leader.id, timing().heartbeat * 2).await;
    });
}

#[test]
fn a_leader_is_replaced_after_one_timeout_if_either_direction_fails() {
    play(|world, leader| async move {
        let drop_calls = |link: &mut Link| link.drops_calls = true;
        let is_inward = executor::random_bool(0.5);
        let is_outward = !is_inward || executor::random_bool(0.5);
        for id in followers(&world, &leader) {
            if is_inward {
                world.change_link(id, leader.id, drop_calls);
            }
            if is_outward {
                world.change_link(leader.id, id, drop_calls);
            }
        }
        // The leader may append an entry while its successor stands, which then needs two more terms.
        let retries = if is_outward { Duration::ZERO } else { timing().election_max + latencies(&world) * 3 };
        expect_new_leader(&world, leader.id, timing().election_min + timing().heartbeat * 2 + retries).await;
        expect_commit(&world, followers(&world, &leader)[0]).await;
        expect_no_election(&world).await;
    });
}

#[test]
fn a_leader_with_a_stalled_disk_hands_over() {
    play(|world, leader| async move {
        leader.disk.stall(Duration::from_secs(600));
        let follower = followers(&world, &leader)[0];
        executor::spawn(clients::run(world.clone(), 1));
        expect_commit(&world, follower).await;
        expect_new_leader(&world, leader.id, timing().election_max * 3).await;
        expect_commit(&world, follower).await;
    });
}

#[test]
fn a_leader_that_reaches_only_a_minority_is_replaced() {
    play(|world, leader| async move {
        // Of five nodes, one still follows the leader, and one is down. The others need that follower for a quorum.
        let [_, down, cut_off @ ..] = &followers(&world, &leader)[..] else { return };
        if cut_off.is_empty() {
            return;
        }
        crash(&world, *down);
        for id in cut_off {
            world.change_link(*id, leader.id, |link| link.drops_calls = true);
            world.change_link(leader.id, *id, |link| link.drops_calls = true);
        }
        expect_new_leader(&world, leader.id, timing().election_max * 2 + latencies(&world)).await;
    });
}

#[test]
fn one_follower_can_not_depose_the_leader() {
    play(|world, leader| async move {
        let follower = followers(&world, &leader)[0];
        world.change_link(follower, leader.id, |link| link.drops_calls = true);
        world.change_link(leader.id, follower, |link| link.drops_calls = executor::random_bool(0.5));
        expect_no_election(&world).await;
        world.heal_links();
        expect_no_election(&world).await;
    });
}

#[test]
fn slow_disks_keep_their_leader_and_replace_a_dead_one() {
    play(|world, leader| async move {
        let sync_time = executor::random_duration(timing().election_min / 2, timing().election_max * 3 / 2);
        world.disks().iter().for_each(|disk| disk.slow_down(sync_time));
        let follower = followers(&world, &leader)[0];
        expect_commit(&world, follower).await;
        expect_no_election(&world).await;
        crash(&world, leader.id);
        expect_commit(&world, follower).await;
    });
}

#[test]
fn a_candidate_waits_for_the_vote_of_a_slow_disk() {
    play(|world, leader| async move {
        let first_term = term(&leader);
        // Of voters with equal logs, the one with the highest id stands.
        let mut voters = followers(&world, &leader);
        let candidate = voters.pop().unwrap();
        voters.iter().for_each(|id| world.disk(*id).slow_down(timing().election_min * 3 / 2));
        crash(&world, leader.id);
        expect_commit(&world, candidate).await;
        let terms = term(&world.node(candidate).unwrap()) - first_term;
        world.check(Invariant::Failover, terms <= 2, || format!("the election took {terms} terms"));
    });
}

#[test]
fn a_slow_network_elects_a_leader_and_keeps_it_within_the_lease() {
    play(|world, leader| async move {
        // Raft needs a round trip within the shortest election timeout.
        let extra_delay = executor::random_duration(timing().election_min / 8, timing().election_min / 2);
        world.change_all_links(|link| link.extra_delay = extra_delay);
        crash(&world, leader.id);
        expect_commit(&world, followers(&world, &leader)[0]).await;
        // openraft has one heartbeat in flight, so a lease must last until the answer to the next heartbeat.
        let round_trip = (extra_delay + world.parameters.delay * 2) * 2;
        if round_trip * 2 + timing().heartbeat < timing().election_max {
            expect_no_election(&world).await;
        }
    });
}

#[test]
fn a_leader_that_restarts_alone_neither_leads_nor_raises_its_term() {
    play(|world, leader| async move {
        world.hosts.disks().into_iter().for_each(|id| crash(&world, id));
        let old_term = world.disk(leader.id).log(|log| log.vote).unwrap().term;
        start(&world, leader.id);
        while world.node(leader.id).is_none() {
            executor::sleep(POLL).await;
        }
        executor::sleep(timing().election_min).await;
        let restarted = world.node(leader.id).unwrap();
        world.check(Invariant::Failover, !restarted.is_leader(), || "the leader has resumed its term".to_owned());
        let new_term = term(&restarted);
        world.check(Invariant::Failover, new_term == old_term, || format!("the term rose to {new_term}"));
    });
}
