//! An operator recovers the cluster, often by mistake: the nodes that are declared lost are only stopped or cut off, and
//! return later. Recoveries are interrupted and repeated, and disks are damaged.
//!
//! Each cluster has a checker of its own, so an acknowledged write can be lost only between a cluster and its successor.
//! Once all nodes can talk, they must be the voters of the last recovered cluster.

use crate::cluster_id::generate_recovered;
use crate::config::BootstrapMode;
use crate::recovery::assessment::{DiskPosition, PeerLiveness, RecoveryAssessment, assess};
use crate::recovery::recover::{apply_record, first_vote};
use crate::simulation::bootstrap_scenarios::{describe, run_seeds};
use crate::simulation::checker::{self, Operation};
use crate::simulation::clients::{self, random_node};
use crate::simulation::disk::{Change, Disk, StoredSnapshot};
use crate::simulation::membership_changes::wait_until_complete;
use crate::simulation::node::Node;
use crate::simulation::process::{crash, crash_for, lose_disk, start};
use crate::simulation::run::same_peers;
use crate::simulation::state_machine::load;
use crate::simulation::tests::seeds;
use crate::simulation::world::{Conditions, Invariant, World};
use crate::simulation::{executor, hosts};
use crate::state::apply_thread::{AppliedState, SnapshotPoint};
use crate::state::snapshot_codec;
use crate::types::{MemberNode, single_voter};
use prefixd_storage::{LogPos, LogRecord};
use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Seeds of the scenario.
const SEEDS: u64 = 200;
/// Accidents of a run, each of which may lead to a recovery.
const ACCIDENTS: u32 = 3;
/// Time between the operator's actions. It exceeds the differences between the clocks of the hosts.
const PAUSE: Duration = Duration::from_millis(200);
/// Longest time until all nodes are voters, from the end of the faults.
const REJOIN_LIMIT: Duration = Duration::from_secs(60);
/// Probability that the process dies after a step of a recovery.
const INTERRUPTION: f64 = 0.1;

/// Assesses a recovery of `node`, where the members that don't answer count as `silent`.
pub(super) fn assess_node(world: &World, node: &Node, silent: PeerLiveness) -> RecoveryAssessment {
    let position = |node_id| {
        let disk = world.disk(node_id);
        DiskPosition { cluster_id: disk.cluster_id(), node_id, last: disk.log(|log| log.last()) }
    };
    let members = node.members();
    let mut liveness = BTreeMap::new();
    for member in members.iter().filter(|member| member.node_id != node.id) {
        let host = hosts::by_name(&member.name);
        let process = world.hosts.disk_of(host).and_then(|id| world.process(id));
        let state = match process.filter(|_| !world.link(node.disk.host, host).is_cut) {
            Some(found) if found.has_untrusted_disk => PeerLiveness::DiskLost,
            Some(found) => PeerLiveness::of_answer(position(node.id), member, position(found.id)),
            None => silent,
        };
        liveness.insert(member.node_id, state);
    }
    assess(Some(node.cluster_id), node.id, &members, &liveness)
}

/// Applies the whole log of a disk, and stores the state as the first snapshot of `cluster_id`. Returns its position, or
/// `None` if the disk is empty.
async fn write_snapshot(world: &World, disk: &Disk, cluster_id: u128) -> Option<LogPos> {
    let mut state = match disk.snapshots().first() {
        Some(snapshot) => load(snapshot, 1).unwrap(),
        None => AppliedState::empty(1),
    };
    let next = state.applied.map_or(0, |pos| pos.index + 1);
    let tail: Vec<LogRecord> = disk.read(next..u64::MAX, usize::MAX).unwrap();
    for record in &tail {
        apply_record(&mut state, record.clone()).unwrap();
    }
    let last = state.applied?;
    let at = LogPos { index: last.index + 1, ..last };
    let membership = single_voter(disk.node, MemberNode { name: hosts::name(disk.host), addr: String::new() }).unwrap();
    let checker = world.checker_of(disk.cluster_id()?).lock().unwrap().recovered(world, &tail, at, membership.clone());
    world.recovered.lock().unwrap().insert(cluster_id, Arc::new(Mutex::new(checker)));

    let point = SnapshotPoint::of_index(&mut state.index, at, membership);
    let mut records = Vec::new();
    loop {
        let slice = state.index.snapshot_slice(1_000).unwrap();
        records.extend(slice.records.iter().map(|record| snapshot_codec::encode_record(record).unwrap()));
        if slice.done {
            break;
        }
    }
    let manifest = snapshot_codec::manifest(cluster_id, &point, records.len() as u64).unwrap();
    disk.save_snapshot(world, Arc::new(StoredSnapshot { manifest, records })).await.unwrap();
    Some(at)
}

/// Takes the steps of [`crate::recovery::recover`] on a stopped disk, until the process dies.
async fn recover_disk(world: &World, disk: &Disk) {
    let wall_us = world.wall_us(disk.node);
    let cluster_id = executor::random(|rng| generate_recovered(disk.cluster_id().unwrap(), wall_us, rng));
    let Some(at) = write_snapshot(world, disk, cluster_id).await else { return };
    let steps: [&dyn Fn(); 4] = [
        &|| disk.membership.lock().unwrap().promise = None,
        &|| disk.membership.lock().unwrap().cluster_id = Some(cluster_id),
        &|| disk.change_at_once(&Change::Vote(first_vote(disk.node, disk.log(|log| log.vote), at))),
        &|| disk.change_at_once(&Change::Purge(at)),
    ];
    for step in steps {
        if executor::random_bool(INTERRUPTION) {
            return world.count("recovery interrupted", disk.node, (0, 0));
        }
        step();
    }
    world.count("recovery finished", disk.node, (0, 0));
}

/// Recovers `node` if the assessment allows it. Returns the new cluster.
async fn try_to_recover(world: &Arc<World>, node: &Node) -> Option<u128> {
    let RecoveryAssessment::Lost(_) = assess_node(world, node, PeerLiveness::DeclaredLost) else { return None };
    crash(world, node.id);
    recover_disk(world, &node.disk).await;
    start(world, node.id);
    node.disk.cluster_id().filter(|id| *id != node.cluster_id)
}

/// Stops or cuts off most hosts other than the `survivor`. With `may_destroy`, some of them lose their data.
fn cause_accident(world: &Arc<World>, survivor: &Node, may_destroy: bool) {
    for id in world.hosts.disks().into_iter().filter(|id| *id != survivor.id) {
        let disk = world.disk(id);
        match executor::random(|rng| rng.random_range(0..8)) {
            0 => {}
            1 if may_destroy => start(world, lose_disk(world, id)),
            2 if may_destroy => {
                crash(world, id);
                disk.is_damaged.store(true, SeqCst);
                start(world, id);
            }
            3 | 4 => crash(world, id),
            _ => {
                world.change_link(disk.host, survivor.disk.host, |link| link.is_cut = true);
                world.change_link(survivor.disk.host, disk.host, |link| link.is_cut = true);
            }
        }
    }
}

fn end_accident(world: &Arc<World>) {
    world.heal_links();
    for id in world.hosts.disks() {
        start(world, id);
    }
}

/// True if all hosts are voters of `cluster_id`, and have its data.
fn is_complete(world: &World, cluster_id: u128) -> bool {
    let disks = world.hosts.disks();
    let is_voter = |node: Arc<Node>| node.members().iter().any(|member| member.node_id == node.id && member.voter);
    world.clusters() == [cluster_id].into()
        && disks.iter().all(|id| world.node(*id).is_some_and(is_voter))
        && world.checker_of(cluster_id).lock().unwrap().are_all_voters(&disks)
}

async fn recoveries(world: Arc<World>) {
    world.set_conditions(Conditions { checks_old_disks: true, ..Conditions::default() });
    end_accident(&world);
    executor::spawn(checker::run(world.clone(), 1));
    wait_until_complete(&world).await;
    let mut latest = world.clusters().pop_last().unwrap();
    executor::spawn(clients::run(world.clone(), 0));
    for _ in 0..ACCIDENTS {
        executor::sleep(executor::random_duration(PAUSE, PAUSE * 10)).await;
        let Some(survivor) = random_node(&world) else { continue };
        cause_accident(&world, &survivor, is_complete(&world, latest));
        executor::sleep(PAUSE).await;
        if let Some(survivor) = world.node(survivor.id) {
            latest = try_to_recover(&world, &survivor).await.unwrap_or(latest);
        }
        executor::sleep(executor::random_duration(PAUSE, PAUSE * 5)).await;
        if executor::random_bool(0.6) {
            end_accident(&world);
        }
        if let Some(node) = random_node(&world).filter(|_| executor::random_bool(0.3)) {
            crash_for(&world, node.id, PAUSE / 2);
        }
    }
    end_accident(&world);
    let deadline = executor::now() + REJOIN_LIMIT;
    loop {
        executor::sleep(PAUSE).await;
        world.check(Invariant::OneCluster, executor::now() < deadline, || describe(&world));
        let Some(node) = random_node(&world).filter(|node| node.cluster_id == latest) else { continue };
        if is_complete(&world, latest) && clients::send(world.clone(), node.clone(), 0, Operation::Add(vec![0])).await {
            return;
        }
        // Destroyed disks may require another recovery. Disks that have only returned must not.
        if has_lost_quorum(&world, &node) {
            latest = try_to_recover(&world, &node).await.unwrap_or(latest);
        }
    }
}

/// True if at least half of the voters that `node` knows are destroyed.
fn has_lost_quorum(world: &World, node: &Node) -> bool {
    let mut voters = node.members();
    voters.retain(|member| member.voter);
    let is_intact = |id| world.hosts.disks().contains(&id) && !world.disk(id).is_damaged.load(SeqCst);
    voters.iter().filter(|voter| is_intact(voter.node_id)).count() * 2 <= voters.len()
}

#[test]
fn all_nodes_join_the_last_recovered_cluster() {
    let seeds = seeds(SEEDS);
    let hosts = |seed| same_peers(if seed % 3 == 0 { 5 } else { 3 }, BootstrapMode::Peers);
    let counts = run_seeds(seeds.clone(), hosts, recoveries);
    if seeds.end - seeds.start >= 10 {
        for event in ["recovery finished", "recovery interrupted", "a replaced disk is detected", "files moved aside"] {
            assert!(counts.of(event) > 0, "never: {event}");
        }
    }
}
