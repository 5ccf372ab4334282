//! Scenarios in which a cluster is created: processes die, disks are lost, links are cut, and calls between the nodes are lost or
//! late. Two clusters must never come out of it, see [`crate::membership::bootstrap_decision`].

use crate::config::BootstrapMode;
use crate::member::quorum;
use crate::recovery::assessment::{PeerLiveness, RecoveryAssessment};
use crate::simulation::executor;
use crate::simulation::process::{crash, crash_for, lose_disk, start};
use crate::simulation::recoveries::assess_node;
use crate::simulation::run::{run, same_peers};
use crate::simulation::tests::{for_each, seeds};
use crate::simulation::world::{Conditions, EventCounts, Invariant, RunOptions, World};
use rand::RngExt;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Seeds of each scenario.
const SEEDS: u64 = 200;
/// Duration of the faults.
const FAULTS: Duration = Duration::from_secs(10);
/// Longest time until all nodes are voters, from the end of the faults.
const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// Longest time until a node reports a lost quorum.
const REPORT_LIMIT: Duration = Duration::from_secs(10);

const FAULTY: Conditions = Conditions {
    loss: 0.025,
    late_raft_calls: 0.008,
    late_bootstrap_calls: 0.1,
    latest_bootstrap_call: Duration::from_secs(3),
    bootstrap_call_timeout: Duration::from_millis(400),
    deaths_at_writes: 0.05,
    checks_old_disks: false,
    answers_probes: true,
};
/// Nearly every call is late, and its caller waits for the answer.
const VERY_LATE: Conditions = Conditions {
    late_bootstrap_calls: 1.0,
    latest_bootstrap_call: Duration::from_millis(600),
    bootstrap_call_timeout: Duration::from_millis(3_500),
    ..FAULTY
};

/// Runs a scenario for many seeds and returns the event counts of all. Panics if an invariant is violated.
pub(super) fn run_seeds<F>(
    seeds: Range<u64>,
    hosts: impl Fn(u64) -> Vec<(Vec<u64>, BootstrapMode)> + Sync,
    scenario: impl Fn(Arc<World>) -> F + Copy + Send + Sync + 'static,
) -> EventCounts
where
    F: Future<Output = ()> + Send + 'static,
{
    let (counts, violations) = (Mutex::new(EventCounts::default()), Mutex::new(Vec::new()));
    let run_one = |seed| {
        let hosts = hosts(seed);
        run(RunOptions::new(seed), move |_| hosts, scenario)
    };
    for_each(seeds.clone(), run_one, |outcome| {
        counts.lock().unwrap().add(&outcome.counts);
        let mut violations = violations.lock().unwrap();
        violations.extend(outcome.violation.map(|(invariant, message)| (outcome.seed, invariant, message)));
        violations.len() >= 10
    });
    let (counts, violations) = (counts.into_inner().unwrap(), violations.into_inner().unwrap());
    println!("{seeds:?}: {:#?}", counts.0);
    assert!(violations.is_empty(), "repeat one with PREFIXD_SEEDS=1 PREFIXD_SEED=seed: {violations:#?}");
    counts
}

/// Causes a random fault; returns true if it was the loss of a disk.
async fn random_fault(world: &Arc<World>, may_lose_disk: bool) -> bool {
    let longest = Duration::from_millis(if executor::random_bool(0.5) { 70 } else { 1_700 });
    executor::sleep(executor::random_duration(Duration::ZERO, longest)).await;
    let hosts = world.hosts.numbers();
    let random_host = || hosts[executor::random(|rng| rng.random_range(0..hosts.len()))];
    let (host, other) = (random_host(), random_host());
    let disk = world.hosts.disk_of(host).unwrap();
    match executor::random(|rng| rng.random_range(0..10)) {
        0..=2 => crash_for(world, disk, Duration::from_secs(1)),
        3 => crash(world, disk),
        4 | 5 if may_lose_disk => {
            start(world, lose_disk(world, disk));
            return true;
        }
        6 | 7 => {
            world.change_link(host, other, |link| link.is_cut = true);
            world.change_link(other, host, |link| link.is_cut = true);
        }
        8 => world.heal_links(),
        _ => start(world, disk),
    }
    false
}

/// Starts the nodes one by one while random faults happen, of which at most `disk_losses` are losses of disks.
async fn start_with_faults(world: &Arc<World>, disk_losses: u32) {
    world.set_conditions(FAULTY);
    for host in world.hosts.numbers() {
        let (world, delay) = (world.clone(), executor::random_duration(Duration::ZERO, Duration::from_secs(2)));
        executor::spawn(async move {
            executor::sleep(delay).await;
            start(&world, world.hosts.disk_of(host).unwrap());
        });
    }
    let mut left = executor::random(|rng| rng.random_range(0..=disk_losses));
    while executor::elapsed() < FAULTS {
        left -= u32::from(random_fault(world, left > 0).await);
        assess_recoveries(world);
    }
}

/// Ends all faults and waits until all nodes are voters of one cluster, or too many of its disks are lost and all other nodes
/// say so.
async fn recover(world: &Arc<World>) {
    world.set_conditions(Conditions::default());
    world.heal_links();
    let end = executor::now() + RECOVERY_LIMIT;
    let mut lost_since = None;
    loop {
        world.hosts.disks().into_iter().for_each(|id| start(world, id));
        if world.checker.lock().unwrap().are_all_voters(&world.hosts.disks()) {
            return world.count("all nodes are voters", 0, (0, 0));
        }
        if is_quorum_lost(world) && *lost_since.get_or_insert(executor::now()) + REPORT_LIMIT < executor::now() {
            break;
        }
        if executor::now() > end {
            return world.fail(Invariant::Recovery, describe(world));
        }
        executor::sleep(Duration::from_millis(200)).await;
    }
    world.count("quorum lost", 0, (0, 0));
    assess_recoveries(world);
    // Earlier messages don't count.
    world.needs_operator.lock().unwrap().clear();
    let is_reported = |id: &u64| {
        let waiting_for = world.process(*id).map(|process| process.waiting_for()).unwrap_or_default();
        world.disk(*id).cluster_id().is_some()
            || waiting_for.contains("prefixd ctl recover")
            || world.needs_operator.lock().unwrap().contains(id)
    };
    // A node that misses an answer, because the call was late, reports something else until it has asked again.
    let all_report = async {
        while !world.hosts.disks().iter().all(is_reported) {
            executor::sleep(Duration::from_millis(200)).await;
        }
    };
    let reported = executor::timeout(REPORT_LIMIT, all_report).await;
    world.check(Invariant::Recovery, reported.is_some(), || describe(world));
}

/// Checks that no running node would accept `prefixd ctl recover` unless the quorum is lost.
fn assess_recoveries(world: &World) {
    for node in world.nodes() {
        if let RecoveryAssessment::Lost(why) = assess_node(world, &node, PeerLiveness::Unknown) {
            world.count("recovery allowed", node.id, (0, 0));
            world.check(Invariant::Recovery, is_quorum_lost(world), || format!("{why}: {}", describe(world)));
        }
    }
}

/// True if so many disks of the cluster are lost that it can't go on.
fn is_quorum_lost(world: &World) -> bool {
    if world.clusters().is_empty() {
        return false;
    }
    let disks: BTreeSet<u64> = world.hosts.disks().into_iter().collect();
    let voter_sets = world.checker.lock().unwrap().voter_sets();
    let has_majority = voter_sets.iter().all(|voters| voters.intersection(&disks).count() >= quorum(voters.len()));
    let knows_members = |id: &u64| {
        let disk = world.disk(*id);
        disk.log(|log| log.last().is_some()) || disk.membership.lock().unwrap().promise.is_some()
    };
    !has_majority || !disks.iter().any(knows_members)
}

pub(super) fn describe(world: &World) -> String {
    let mut text = format!("voters {:x?}", world.checker.lock().unwrap().voter_sets());
    for id in world.hosts.disks() {
        let waiting_for = world.process(id).map(|process| process.waiting_for());
        let members = world.node(id).map(|node| node.members());
        text +=
            &format!("\n{:?}, waits for {waiting_for:?}, knows {members:?}", world.disk(id).membership.lock().unwrap());
    }
    text
}

fn count_clusters(world: &World) {
    world.count(if world.clusters().is_empty() { "no cluster" } else { "one cluster" }, 0, (0, 0));
}

/// Hosts 1 to 3 and hosts 2 to 4.
const TWO_LISTS: [[u64; 3]; 2] = [[1, 2, 3], [2, 3, 4]];

#[test]
fn nodes_with_one_peer_list_create_one_cluster() {
    let seeds = seeds(SEEDS);
    let hosts = |seed| same_peers([1, 2, 3, 3, 3, 3, 4, 5][usize::try_from(seed % 8).unwrap()], BootstrapMode::Peers);
    let counts = run_seeds(seeds.clone(), hosts, |world| async move {
        start_with_faults(&world, 3).await;
        recover(&world).await;
    });
    let (complete, lost) = (counts.of("all nodes are voters"), counts.of("quorum lost"));
    assert!(seeds.end - seeds.start < 100 || (complete > lost && lost > 0), "{complete} complete, {lost} lost");
    assert!(seeds.end - seeds.start < 100 || counts.of("recovery allowed") > 0);
    assert_eq!(counts.of("process ended for its operator to act") + counts.of("refused as a member"), 0);
}

/// Every call is late, and disks are lost while the cluster is being created, so that questions, promises and their
/// withdrawals arrive in any order.
#[test]
fn late_calls_and_lost_disks_never_create_two_clusters() {
    let hosts = |seed| same_peers(if seed % 4 == 0 { 2 } else { 3 }, BootstrapMode::Peers);
    run_seeds(seeds(SEEDS), hosts, |world| async move {
        world.set_conditions(VERY_LATE);
        let longest = executor::random_duration(Duration::from_millis(200), Duration::from_secs(5));
        while executor::elapsed() < FAULTS * 3 {
            world.hosts.disks().into_iter().for_each(|id| start(&world, id));
            executor::sleep(executor::random_duration(Duration::ZERO, longest)).await;
            let disks = world.hosts.disks();
            lose_disk(&world, disks[executor::random(|rng| rng.random_range(0..disks.len()))]);
        }
        recover(&world).await;
    });
}

#[test]
fn nodes_with_overlapping_peer_lists_never_create_two_clusters() {
    let hosts = |seed: u64| {
        let lists = [0, usize::from(seed & 1 != 0), usize::from(seed & 2 != 0), 1];
        lists.map(|list| (TWO_LISTS[list].to_vec(), BootstrapMode::Peers)).to_vec()
    };
    run_seeds(seeds(SEEDS), hosts, |world| async move {
        start_with_faults(&world, 2).await;
        world.set_conditions(Conditions::default());
        executor::sleep(FAULTS).await;
        count_clusters(&world);
    });
}

#[test]
fn peer_lists_that_change_between_restarts_never_create_two_clusters() {
    let hosts = |_| [0, 0, 0, 1].map(|list| (TWO_LISTS[list].to_vec(), BootstrapMode::Peers)).to_vec();
    run_seeds(seeds(SEEDS), hosts, |world| async move {
        world.set_conditions(FAULTY);
        for _ in 0..12 {
            random_fault(&world, false).await;
            let (host, list) = executor::random(|rng| (rng.random_range(1..=4), rng.random_range(0..2)));
            let list = if TWO_LISTS[list].contains(&host) { list } else { 1 - list };
            let disk = world.hosts.disk_of(host).unwrap();
            crash(&world, disk);
            world.hosts.change(host, |host| host.peers = TWO_LISTS[list].to_vec());
            start(&world, disk);
        }
        count_clusters(&world);
    });
}

#[test]
fn nodes_that_must_not_create_a_cluster_only_join_one() {
    let seeds = seeds(SEEDS);
    let counts = run_seeds(
        seeds.clone(),
        |_| same_peers(3, BootstrapMode::Never),
        |world| async move {
            start_with_faults(&world, 1).await;
        },
    );
    assert_eq!(counts.of("cluster adopted"), 0);
    let counts = run_seeds(
        seeds.clone(),
        |_| same_peers(3, BootstrapMode::Peers),
        |world| async move {
            recover(&world).await;
            (1..=3).for_each(|host| world.hosts.change(host, |host| host.bootstrap = BootstrapMode::Never));
            lose_disk(&world, executor::random(|rng| rng.random_range(1..=3)));
            recover(&world).await;
        },
    );
    assert_eq!(counts.of("all nodes are voters"), 2 * (seeds.end - seeds.start));
}

#[test]
fn a_single_node_creates_one_cluster_whenever_it_crashes() {
    let seeds = seeds(SEEDS);
    let counts = run_seeds(
        seeds.clone(),
        |_| vec![(Vec::new(), BootstrapMode::Solo)],
        |world| async move {
            world.set_conditions(FAULTY);
            for _ in 0..6 {
                start(&world, 1);
                random_fault(&world, false).await;
                crash(&world, 1);
            }
            recover(&world).await;
        },
    );
    assert_eq!(counts.of("all nodes are voters"), seeds.end - seeds.start);
}
