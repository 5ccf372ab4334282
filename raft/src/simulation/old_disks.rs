//! Disks that are replaced by older copies of themselves, as when an operator restores a volume snapshot. The peers
//! must [reject](crate::transport::disk_history) such a disk. The node then moves its files aside, and joins again.

use crate::config::BootstrapMode;
use crate::simulation::clients::{self, CLIENTS};
use crate::simulation::executor::{chance, pause_ms, pick, wait_until};
use crate::simulation::hosts::{self, Host};
use crate::simulation::operator::{self, PAUSE};
use crate::simulation::process;
use crate::simulation::run::{run, start_cluster};
use crate::simulation::tests::{assert_some_seed_violates, play, seeds};
use crate::simulation::world::{Conditions, Invariant, RunOptions, check, count, world};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Longest time until a node with an old disk is a voter again.
const REJOIN_LIMIT: Duration = Duration::from_secs(60);

/// Copies the disks of hosts, and some seconds later starts the hosts with these copies.
pub(super) async fn roll_back(hosts: &[Rc<Host>]) {
    let copy_of = |host: &Host| world().dir.path().join(format!("copy-{}", host.number));
    for host in hosts {
        host.disk.copy_to(&copy_of(host));
    }
    pause_ms(3_000..=8_000).await;
    for host in hosts {
        process::crash(host);
        host.disk.restore(&copy_of(host));
        count("a disk is rolled back", host.number, (0, 0));
    }
    pause_ms(2_000..=5_000).await;
    for host in hosts {
        process::start(host);
    }
}

/// Restarts one node at a time, with an old copy of its disk or with the disk itself.
async fn old_disks(ignored_method: Option<&'static str>) {
    hosts::configure_alike(pick(&[3, 3, 3, 5]), BootstrapMode::Peers);
    start_cluster().await;
    world().conditions.set(Conditions { ignored_method, ..Conditions::default() });
    clients::start(0..CLIENTS);
    for _ in 0..2 {
        let host = pick(&hosts::in_use());
        if chance(0.7) {
            roll_back(std::slice::from_ref(&host)).await;
        } else {
            process::crash_for(&host, Duration::from_secs(5));
        }
        let is_voter = || host.member().is_some() && operator::is_complete();
        let has_rejoined = timeout(REJOIN_LIMIT, wait_until(PAUSE, is_voter)).await.is_ok();
        check(Invariant::Recovery, has_rejoined, operator::describe_hosts);
    }
}

#[test]
fn old_copies_of_disks_lose_nothing() {
    let options = |seed| RunOptions { ignores_limits: true, ..RunOptions::new(seed) };
    let counts = play(seeds(30), |seed| run(options(seed), old_disks(None)));
    assert!(counts.of("files moved aside") * 10 >= counts.of("a disk is rolled back") * 9, "{counts:?}");
    assert!(counts.of("files moved aside") <= counts.of("a disk is rolled back"), "{counts:?}");
}

#[test]
fn detects_old_copies_of_disks_that_are_not_checked() {
    let options = |seed| RunOptions { ignores_limits: true, ..RunOptions::new(seed) };
    // A leader stops if a follower has less than it has acknowledged, which violates `Alive`.
    let expected = [Invariant::Committed, Invariant::OneLeader, Invariant::Alive];
    assert_some_seed_violates(0, &expected, |seed| run(options(seed), old_disks(Some("/PeerStatus"))));
}
