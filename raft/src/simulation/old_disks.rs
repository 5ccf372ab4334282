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
use crate::simulation::world::{Conditions, Invariant, RunOptions, check, count, disconnect, heal_links, world};
use crate::types::log_id;
use openraft::storage::RaftLogStorage;
use prefixd_storage::LogPos;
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

/// Rolls back two of three disks. Their nodes elect a leader, whose log lacks entries that the third node knows to be
/// committed, but hasn't applied yet.
async fn old_quorum() {
    hosts::configure_alike(3, BootstrapMode::Peers);
    let leader = start_cluster().await;
    clients::start(0..CLIENTS);
    let intact = pick(&hosts::other_than(&leader.host));
    let others = hosts::other_than(&intact);
    let process = intact.process().unwrap();
    process.is_apply_stalled.set(true);
    let cut_off_intact_node = async {
        wait_until(PAUSE, || others[0].process().is_none()).await;
        for other in &others {
            disconnect(&intact, other);
        }
    };
    tokio::join!(biased; roll_back(&others), cut_off_intact_node);
    wait_until(PAUSE, || others.iter().filter_map(|other| other.member()).any(|member| member.is_leader())).await;

    let log = intact.disk.log().unwrap();
    let before = log.state();
    // The statuses would reveal the old copies before the leader has sent an entry.
    world().conditions.set(Conditions { ignored_method: Some("/PeerStatus"), ..Conditions::default() });
    heal_links();
    pause_ms(5_000..=5_000).await;
    let after = log.state();
    let still_runs = intact.process().is_some_and(|running| running.group == process.group);
    check(Invariant::KeepsCommitted, still_runs && after.last == before.last, || {
        format!("host {} has followed the old copies from {before:?} to {after:?}", intact.number)
    });
}

#[test]
fn a_node_follows_no_leader_that_lacks_its_committed_entries() {
    play(seeds(100), |seed| run(RunOptions::new(seed), old_quorum()));
}

/// Asks the log of a follower to delete a committed entry, as a bug in Raft would.
async fn wrong_truncation() {
    hosts::configure_alike(3, BootstrapMode::Peers);
    let leader = start_cluster().await;
    clients::start(0..CLIENTS);
    let follower = pick(&hosts::other_than(&leader.host)).process().unwrap();
    let old_id = follower.host.node_id();
    let mut log = follower.node().unwrap().inner.storage.log.current();
    let truncate = async move {
        let committed = log.store().state().committed.unwrap();
        log.truncate_after(Some(log_id(LogPos { index: committed.index - 1, ..committed }))).await
    };
    _ = follower.run(truncate).await;
    let has_rejoined = || follower.host.node_id() != old_id && operator::is_complete();
    check(
        Invariant::Recovery,
        timeout(REJOIN_LIMIT, wait_until(PAUSE, has_rejoined)).await.is_ok(),
        operator::describe_hosts,
    );
}

#[test]
fn a_log_that_is_asked_to_delete_a_committed_entry_is_moved_aside() {
    // Without the checks of the disks, a deletion would be left to the node's own assertions.
    let options = |seed| RunOptions { checks_disks: false, ..RunOptions::new(seed) };
    play(seeds(40), |seed| run(options(seed), wrong_truncation()));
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
