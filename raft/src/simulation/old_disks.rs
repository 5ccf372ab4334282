//! Disks that are replaced by older copies of themselves, as when an operator restores a volume snapshot. The peers must reject them
//! ([`crate::transport::disk_history`]); then the node starts with an empty disk and joins again.

use crate::config::BootstrapMode;
use crate::simulation::bootstrap_scenarios::run_seeds;
use crate::simulation::checker;
use crate::simulation::clients::{self, CLIENTS};
use crate::simulation::executor;
use crate::simulation::membership_changes::wait_until_complete;
use crate::simulation::network::{LateCalls, call_host};
use crate::simulation::node::Node;
use crate::simulation::process::{self, Process};
use crate::simulation::run::{run, same_peers};
use crate::simulation::tests::{for_each, seeds};
use crate::simulation::world::{Conditions, Invariant, RunOptions, World};
use openraft::async_runtime::watch::WatchReceiver;
use rand::RngExt;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Seeds of the scenario.
const SEEDS: u64 = 30;
/// Seeds within which disks that nobody checks must violate an invariant. The first one is known to do so.
const UNCHECKED_SEEDS: Range<u64> = 29..329;
/// Duration of the faults.
const FAULTS: Duration = Duration::from_secs(10);
/// Longest time until a node with an old disk is a voter again.
const REJOIN_LIMIT: Duration = Duration::from_secs(60);
/// Interval in which peers tell each other what they know of the disks.
const EXCHANGE_INTERVAL: Duration = Duration::from_millis(150);
/// Time limit of a question between peers. All are answered: a silent peer has no say.
const CALL_LIMIT: Duration = Duration::from_secs(1);
const PROMPT: LateCalls = LateCalls { probability: 0.0, longest: Duration::ZERO };

/// True if a peer of the same cluster knows a later state of the disk of a starting process.
pub(super) async fn is_outdated(world: &Arc<World>, process: &Process) -> bool {
    let disk = process.disk_state(world);
    let cluster_id = process.cluster_id();
    let own = world.host_of(process.id);
    for peer in world.hosts.numbers().into_iter().filter(|host| *host != own) {
        let check =
            move |peer: Arc<Process>| (peer.cluster_id() == cluster_id).then(|| ready(peer.disk_history.check(&disk)));
        if let Ok(Err(_)) = call_host(world, (own, peer), PROMPT, CALL_LIMIT, check).await {
            world.count("an old disk is rejected", process.id, (peer, 0));
            return true;
        }
    }
    false
}

/// Records what the members have acknowledged, and learns what the peers know, until the process ends.
pub(super) async fn exchange_records(node: Arc<Node>) {
    let (world, own) = (&node.world, node.disk.host);
    let cluster_id = Some(node.cluster_id);
    while let Some(process) = world.process(node.id) {
        process.disk_history.record_replication(&node.raft().metrics().borrow_watched().clone());
        for peer in world.hosts.numbers().into_iter().filter(|host| *host != own) {
            let records =
                move |peer: Arc<Process>| (peer.cluster_id() == cluster_id).then(|| ready(peer.disk_history.to_wire()));
            if let Ok(records) = call_host(world, (own, peer), PROMPT, CALL_LIMIT, records).await {
                process.disk_history.merge(&records);
            }
        }
        executor::sleep(EXCHANGE_INTERVAL).await;
    }
}

/// Restarts a node with its disk as it was some time before, or as it is.
async fn restart_with_copy(world: &Arc<World>) {
    let hosts = world.hosts.numbers();
    let host = hosts[executor::random(|rng| rng.random_range(0..hosts.len()))];
    let Some(id) = world.hosts.disk_of(host) else { return };
    let copy = world.disk(id).copy();
    let is_old = executor::random_bool(0.7);
    if is_old {
        executor::sleep(executor::random_duration(Duration::from_secs(1), Duration::from_secs(3))).await;
    }
    process::crash(world, id);
    if is_old {
        world.disk(id).restore(copy);
        world.count("a disk is rolled back", id, (host, 0));
    }
    executor::sleep(executor::random_duration(Duration::from_secs(1), Duration::from_secs(2))).await;
    process::start(world, id);
    let is_member = async {
        while world.hosts.disk_of(host).and_then(|id| world.node(id)).is_none() {
            executor::sleep(EXCHANGE_INTERVAL).await;
        }
        wait_until_complete(world).await;
    };
    let is_member = executor::timeout(REJOIN_LIMIT, is_member).await.is_some();
    world.check(Invariant::Recovery, is_member, || format!("host {host} is no voter after it started with a copy"));
}

async fn old_disks(world: Arc<World>, are_checked: bool) {
    world.set_conditions(Conditions { checks_old_disks: are_checked, ..Conditions::default() });
    world.hosts.disks().into_iter().for_each(|id| process::start(&world, id));
    executor::spawn(checker::run(world.clone(), CLIENTS));
    wait_until_complete(&world).await;
    for client in 0..CLIENTS {
        executor::spawn(clients::run(world.clone(), client));
    }
    let end = executor::now() + FAULTS;
    while executor::now() < end {
        executor::sleep(executor::random_duration(Duration::ZERO, Duration::from_secs(1))).await;
        restart_with_copy(&world).await;
    }
}

#[test]
fn old_copies_of_disks_lose_nothing() {
    let seeds = seeds(SEEDS);
    let hosts = |seed| same_peers(if seed % 4 == 0 { 5 } else { 3 }, BootstrapMode::Peers);
    let counts = run_seeds(seeds.clone(), hosts, |world| old_disks(world, true));
    if seeds.end - seeds.start >= SEEDS {
        assert!(counts.of("an old disk is rejected") * 10 >= counts.of("a disk is rolled back") * 9, "{counts:?}");
    }
}

#[test]
fn detects_old_copies_of_disks_that_are_not_checked() {
    let is_detected = AtomicBool::new(false);
    let run_one = |seed| {
        let hosts = same_peers(3, BootstrapMode::Peers);
        run(RunOptions::new(seed), |_| hosts, |world| old_disks(world, false))
    };
    for_each(UNCHECKED_SEEDS, run_one, |outcome| {
        println!("seed {}: {:?}", outcome.seed, outcome.violation);
        is_detected.fetch_or(outcome.violation.is_some(), Ordering::Relaxed);
        outcome.violation.is_some()
    });
    assert!(is_detected.into_inner(), "no violation in the seeds {UNCHECKED_SEEDS:?}");
}
