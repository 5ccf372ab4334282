//! Random faults: crashes of one node, some or all; partitions and slow links; disks that are slow, full or broken; a
//! clock that jumps; a name server that is down; planned stops and needless transfers of the leadership.

use crate::simulation::executor::{self, ROOT_GROUP, chance, pause_ms, pick, random_in};
use crate::simulation::hosts::{self, Host};
use crate::simulation::network::Link;
use crate::simulation::process::{self, crash_for};
use crate::simulation::world::{Limit, change_link, count, disconnect, heal_links, trace, world};
use rand::seq::SliceRandom;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest durations of the faults that end by themselves.
const FAULT_DURATIONS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(5), LONGEST_FAULT];
pub(super) const LONGEST_FAULT: Duration = Duration::from_secs(12);
/// The host whose wall clock jumps.
const HOST_WITH_BAD_CLOCK: u64 = 2;

/// Stalls the syncs of hosts for a while, so that a crash finds unsynced writes.
async fn let_writes_pile_up(hosts: &[Rc<Host>]) {
    for host in hosts {
        host.disk.stall(Duration::from_secs(3));
    }
    pause_ms(50..=900).await;
}

/// Cuts up to half of the hosts off from the others, in one direction or both.
fn partition() {
    let mut hosts = hosts::in_use();
    executor::random(|rng| hosts.shuffle(rng));
    let (apart, others) = hosts.split_at(random_in(1..=hosts.len() / 2));
    let (inward, outward) = pick(&[(true, false), (false, true), (true, true), (true, true)]);
    let drops_only_calls = chance(0.25);
    let cut = |link: &mut Link| if drops_only_calls { link.drops_calls = true } else { link.is_cut = true };
    count("partition", apart[0].number, (apart.len() as u64, u64::from(inward) * 2 + u64::from(outward)));
    for inner in apart {
        for outer in others {
            if inward {
                change_link(outer, inner, cut);
            }
            if outward {
                change_link(inner, outer, cut);
            }
        }
    }
}

/// Fills a disk for a while, or makes its next sync or read fail.
fn disk_fault(host: Rc<Host>, longest: Duration) {
    let faults = &host.disk.faults;
    match random_in(0..5) {
        0 => faults.fails_next_sync.set(true),
        1 => faults.fails_next_read.set(true),
        _ => {
            let (is_low, is_full) = pick(&[(true, false), (false, true), (true, true)]);
            count("disk fills up", host.number, (is_low.into(), is_full.into()));
            world().reach_limit(Limit::FullDisk);
            faults.is_low.set(is_low);
            faults.is_full.set(is_full);
            executor::spawn_in(ROOT_GROUP, async move {
                sleep(random_in(Duration::ZERO..=longest)).await;
                trace("disk has space again", host.number, (0, 0));
                host.disk.faults.is_low.set(false);
                host.disk.faults.is_full.set(false);
            });
        }
    }
}

/// Cuts off a leader and restarts all other nodes at once. A node that forgot its vote then votes again in the same term.
fn isolate_leader_and_restart_others() {
    let Some(leader) = process::leader() else { return };
    count("leader isolated, others restarted", leader.host.number, (0, 0));
    for other in hosts::other_than(&leader.host) {
        disconnect(&leader.host, &other);
        crash_for(&other, Duration::from_millis(200));
    }
}

async fn random_fault() {
    let longest = pick(&FAULT_DURATIONS);
    let host = pick(&hosts::in_use());
    if world().parameters.has_disk_faults && chance(0.2) {
        return disk_fault(host, longest);
    }
    match random_in(0..100) {
        0..22 => {
            let leader = process::leader().filter(|_| chance(0.6));
            crash_for(&leader.map_or(host, |leader| leader.host.clone()), longest);
        }
        22..30 => {
            count("crash of all", 0, (0, 0));
            if chance(0.5) {
                let_writes_pile_up(&hosts::in_use()).await;
            }
            for host in hosts::in_use() {
                crash_for(&host, longest);
            }
        }
        30..48 => partition(),
        48..65 => heal_links(),
        65..72 => {
            let other = pick(&hosts::in_use());
            count("slow link", host.number, (other.number, 0));
            let extra_delay = random_in(Duration::ZERO..=longest / 4);
            change_link(&host, &other, |link| link.extra_delay = extra_delay);
        }
        72..75 => {
            count("disk stall", host.number, (0, 0));
            host.disk.stall(random_in(Duration::ZERO..=longest));
        }
        75..78 => {
            let_writes_pile_up(std::slice::from_ref(&host)).await;
            crash_for(&host, longest);
        }
        78..80 => isolate_leader_and_restart_others(),
        80..84 => {
            let jump_us: i64 = random_in(-3_600_000_000..=3_600_000_000);
            count("clock jump", HOST_WITH_BAD_CLOCK, (jump_us.unsigned_abs(), u64::from(jump_us > 0)));
            world().reach_limit(Limit::WrongClock);
            hosts::host(HOST_WITH_BAD_CLOCK).clock_offset_us.update(|offset_us| offset_us + jump_us);
        }
        84..87 => {
            count("name server down", 0, (0, 0));
            world().name_server_down_until.set(executor::elapsed() + longest);
        }
        87..92 => {
            if let Some(process) = host.process() {
                process.stop.notify_one();
            }
        }
        _ => {
            let (Some(leader), Some(transferee)) = (process::leader(), host.node_id()) else { return };
            count("leader transfer", leader.host.number, (host.number, 0));
            // The process reports a Raft instance that has ended.
            _ = leader.raft().unwrap().trigger().transfer_leader(transferee).await;
        }
    }
}

/// Causes random faults for up to half a minute. Then heals the links, and starts all nodes.
pub(super) async fn run() {
    let end = Instant::now() + Duration::from_secs(pick(&[8, 15, 25]));
    let pace_ms = pick(&[500, 1_500, 4_000]);
    while Instant::now() < end {
        pause_ms(pace_ms / 4..=pace_ms * 2).await;
        random_fault().await;
    }
    heal_links();
    process::start_all();
}
