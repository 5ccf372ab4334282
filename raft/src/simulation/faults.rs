//! Random faults: power cuts of one node, some or all; partitions and slow links; disks that are slow, full or broken; a clock
//! that jumps; unneeded leader transfers.

use crate::simulation::executor;
use crate::simulation::process::{self, crash_for};
use crate::simulation::world::{Link, World};
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;

fn random_disk(world: &World) -> u64 {
    let ids = world.hosts.disks();
    ids[executor::random(|rng| rng.random_range(0..ids.len()))]
}

/// Stalls the syncs of disks for a while, so that a power cut finds unsynced writes.
async fn stall_before(world: &World, ids: &[u64]) {
    ids.iter().copied().for_each(|id| world.disk(id).stall(Duration::from_secs(1)));
    executor::sleep(executor::random_duration(Duration::from_millis(20), Duration::from_millis(300))).await;
}

/// Cuts up to half of the hosts off from the others, in one direction or both.
fn partition(world: &World) {
    let hosts = world.hosts.numbers();
    let most = hosts.len() as u64 / 2;
    if most == 0 {
        return;
    }
    let count = executor::random(|rng| rng.random_range(1..=most));
    let mut apart: Vec<u64> = Vec::new();
    while (apart.len() as u64) < count {
        let host = hosts[executor::random(|rng| rng.random_range(0..hosts.len()))];
        if !apart.contains(&host) {
            apart.push(host);
        }
    }
    let (inward, outward) = executor::random(|rng| match rng.random_range(0..4) {
        0 => (true, false),
        1 => (false, true),
        _ => (true, true),
    });
    let drops_only_calls = executor::random_bool(0.25);
    let cut = |link: &mut Link| match drops_only_calls {
        true => link.drops_calls = true,
        false => link.is_cut = true,
    };
    world.count("partition", apart[0], (count, u64::from(inward) * 2 + u64::from(outward)));
    for inner in &apart {
        for outer in hosts.iter().filter(|host| !apart.contains(host)) {
            if inward {
                world.change_link(*outer, *inner, cut);
            }
            if outward {
                world.change_link(*inner, *outer, cut);
            }
        }
    }
}

/// Fills a disk up for a while, or makes its next sync or read fail.
fn disk_fault(world: &Arc<World>, longest: Duration) {
    let id = random_disk(world);
    let disk = world.disk(id);
    match executor::random(|rng| rng.random_range(0..4)) {
        0 => disk.fail_sync(),
        1 => disk.fail_read(),
        draw => {
            disk.set_full(true);
            // An append usually meets the full disk first, and ends the log before any snapshot is due.
            if let Some(node) = world.node(id).filter(|_| draw == 2) {
                executor::spawn_in(node.group, async move { _ = node.raft().trigger().snapshot().await });
            }
            let (world, full_for) = (world.clone(), executor::random_duration(Duration::from_millis(50), longest));
            executor::spawn_in(executor::ROOT_GROUP, async move {
                executor::sleep(full_for).await;
                world.trace("disk no longer full", id, (0, 0));
                disk.set_full(false);
            });
        }
    }
}

/// Cuts off a leader and restarts all other nodes at once. A node that forgot its vote then votes again in the same term.
fn isolate_leader_and_restart_others(world: &Arc<World>) {
    let Some(leader) = world.leader() else { return };
    world.count("leader isolated, others restarted", leader.id, (0, 0));
    let host = world.host_of(leader.id);
    for id in world.hosts.disks().into_iter().filter(|id| *id != leader.id) {
        let other = world.host_of(id);
        world.change_link(host, other, |link| link.is_cut = true);
        world.change_link(other, host, |link| link.is_cut = true);
        crash_for(world, id, Duration::from_millis(60));
    }
}

async fn random_fault(world: &Arc<World>) {
    let longest = Duration::from_millis(executor::random(|rng| [300, 1_500, 4_000][rng.random_range(0..3)]));
    if world.parameters.has_disk_faults && executor::random_bool(0.2) {
        return disk_fault(world, longest);
    }
    match executor::random(|rng| rng.random_range(0..100)) {
        0..25 => {
            let leader = world.leader().filter(|_| executor::random_bool(0.6));
            crash_for(world, leader.map_or_else(|| random_disk(world), |node| node.id), longest);
        }
        25..33 => {
            world.count("power loss of all", 0, (0, 0));
            let ids = world.hosts.disks();
            if executor::random_bool(0.5) {
                stall_before(world, &ids).await;
            }
            ids.into_iter().for_each(|id| crash_for(world, id, longest));
        }
        33..53 => partition(world),
        53..68 => {
            world.trace("links healed", 0, (0, 0));
            world.heal_links();
        }
        68..76 => {
            let (from, to) = (world.host_of(random_disk(world)), world.host_of(random_disk(world)));
            world.count("slow link", from, (to, 0));
            let extra_delay = executor::random_duration(Duration::from_millis(5), longest / 4);
            world.change_link(from, to, |link| link.extra_delay = extra_delay);
        }
        76..82 => {
            let id = random_disk(world);
            world.count("disk stall", id, (0, 0));
            world.disk(id).stall(executor::random_duration(Duration::from_millis(50), longest));
            if executor::random_bool(0.5) {
                stall_before(world, &[id]).await;
                crash_for(world, id, longest);
            }
        }
        82..84 => isolate_leader_and_restart_others(world),
        84..88 => {
            let jump: i64 = executor::random(|rng| rng.random_range(-3_600_000_000..=3_600_000_000));
            world.count("clock jump", world.parameters.bad_clock, (jump.unsigned_abs(), u64::from(jump > 0)));
            world.jump_clock(world.parameters.bad_clock, jump);
        }
        _ => {
            let to = random_disk(world);
            if let Some(leader) = world.nodes().into_iter().find(|node| node.is_leader() && node.id != to) {
                world.count("leader transfer", leader.id, (to, 0));
                // Another task reports a Raft that has ended.
                let _asked = leader.raft().trigger().transfer_leader(to).await;
            }
        }
    }
}

/// Causes random faults for as long as the parameters say, then ends all of them but the wrong clock.
pub(super) async fn run(world: &Arc<World>) {
    let end = executor::now() + world.parameters.faults;
    let pace = Duration::from_millis(executor::random(|rng| [150, 500, 1_500][rng.random_range(0..3)]));
    while executor::now() < end {
        executor::sleep(executor::random_duration(pace / 4, pace * 2)).await;
        random_fault(world).await;
    }
    world.heal_links();
    for id in world.hosts.disks() {
        world.disk(id).set_full(false);
        process::start(world, id);
    }
    world.trace("faults over", 0, (0, 0));
}
