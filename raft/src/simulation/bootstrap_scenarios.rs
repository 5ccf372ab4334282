//! Scenarios in which a cluster is created while processes die, disks are lost, links are cut, and calls are late. Two
//! clusters must never come out of it: see [`crate::membership::bootstrap_decision`].

use crate::config::BootstrapMode;
use crate::member::quorum;
use crate::simulation::checker;
use crate::simulation::executor::{self, pause_ms, pick, random_in, wait_until};
use crate::simulation::hosts::{self, Flags, Host};
use crate::simulation::operator::{self, PAUSE, describe_hosts};
use crate::simulation::process::{self, crash, crash_for, lose_disk, start};
use crate::simulation::recoveries::request_recovery;
use crate::simulation::run::run;
use crate::simulation::tests::{assert_some_seed_violates, play, seeds};
use crate::simulation::world::{
    Conditions, EventCounts, Invariant, PlantedBug, RunOptions, check, count, disconnect, heal_links, world,
};
use prefixd_proto::admin::RecoverRequest;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Seeds of each scenario.
const SEEDS: u64 = 100;
/// Duration of the faults.
const FAULTS: Duration = Duration::from_secs(15);
/// Longest time until all nodes are voters, from the end of the faults.
const RECOVERY_LIMIT: Duration = Duration::from_secs(90);
/// Longest time until a node reports a lost quorum.
const REPORT_LIMIT: Duration = Duration::from_secs(15);
/// Hosts 1 to 3 and hosts 2 to 4.
const TWO_LISTS: [[u64; 3]; 2] = [[1, 2, 3], [2, 3, 4]];

fn faulty() -> Conditions {
    let longest_hold_up = Duration::from_secs(5);
    Conditions { loss: 0.025, hold_ups: 0.03, longest_hold_up, deaths_at_writes: 0.05, ..Conditions::default() }
}

fn play_seeds<F: Future<Output = ()> + 'static>(scenario: impl Fn() -> F + Sync) -> EventCounts {
    play(seeds(SEEDS), |seed| run(RunOptions::new(seed), scenario()))
}

/// Causes a random fault. Returns true if it was the loss of a disk.
async fn random_fault(may_lose_disk: bool) -> bool {
    pause_ms(0..=pick(&[100, 2_500])).await;
    let host = pick(&hosts::in_use());
    match random_in(0..10) {
        0..=2 => crash_for(&host, Duration::from_secs(2)),
        3 => crash(&host),
        4 | 5 if may_lose_disk => {
            lose_disk(&host);
            start(&host);
            return true;
        }
        6 | 7 => disconnect(&host, &pick(&hosts::in_use())),
        8 => heal_links(),
        _ => start(&host),
    }
    false
}

/// Starts the nodes one by one while random faults happen, of which at most `disk_losses` are losses of disks.
async fn start_with_faults(disk_losses: u32) {
    world().conditions.set(faulty());
    for host in hosts::in_use() {
        crash_for(&host, Duration::from_secs(3));
    }
    let mut losses_left = random_in(0..=disk_losses);
    while executor::elapsed() < FAULTS {
        losses_left -= u32::from(random_fault(losses_left > 0).await);
        assess_recoveries();
    }
}

/// Ends all faults. Then waits until all nodes are voters of one cluster, or until too many of its disks are lost and
/// all other nodes say so.
async fn recover() {
    world().conditions.take();
    heal_links();
    process::start_all();
    let deadline = Instant::now() + RECOVERY_LIMIT;
    let mut lost_since = None;
    loop {
        if operator::is_complete() {
            return count("all nodes are voters", 0, (0, 0));
        }
        if is_quorum_lost() && lost_since.get_or_insert_with(Instant::now).elapsed() > REPORT_LIMIT {
            break;
        }
        check(Invariant::Recovery, Instant::now() < deadline, describe_hosts);
        sleep(PAUSE).await;
    }
    count("quorum lost", 0, (0, 0));
    assess_recoveries();
    for host in hosts::in_use() {
        host.last_error.take();
    }
    let has_reported = |host: &Rc<Host>| {
        let unready_reason = host.process().and_then(|process| process.node()?.unready_reason());
        let names_recovery = unready_reason.is_some_and(|reason| reason.contains("prefixd ctl recover"));
        host.cluster_id().is_some() || names_recovery || host.last_error.borrow().is_some()
    };
    let have_all_reported = timeout(REPORT_LIMIT, wait_until(PAUSE, || hosts::in_use().iter().all(has_reported))).await;
    check(Invariant::Recovery, have_all_reported.is_ok(), describe_hosts);
    sleep(PAUSE).await;
}

/// Checks that no member allows `prefixd ctl recover` unless the quorum is lost.
fn assess_recoveries() {
    for process in process::members() {
        executor::spawn(async move {
            let Some(assessment) = request_recovery(&process, RecoverRequest::default()).await else { return };
            check(Invariant::Recovery, is_quorum_lost(), || format!("{assessment}: {}", describe_hosts()));
        });
    }
}

/// True if so many disks of the cluster are lost that it can't go on.
fn is_quorum_lost() -> bool {
    let Some(cluster_id) = hosts::clusters().pop_first() else { return false };
    let disks: BTreeSet<u64> = hosts::in_use().iter().filter_map(|host| host.node_id()).collect();
    let voter_sets = checker::of_cluster(cluster_id).borrow().voter_sets();
    let has_majority = voter_sets.iter().all(|voters| voters.intersection(&disks).count() >= quorum(voters.len()));
    let knows_members = |host: &Rc<Host>| {
        host.disk.log().is_some_and(|log| log.state().last.is_some()) || host.disk.dir.join("promise").exists()
    };
    !has_majority || !hosts::in_use().iter().any(knows_members)
}

fn flags_with_list(list: usize) -> Flags {
    Flags { peers: TWO_LISTS[list].to_vec(), bootstrap: BootstrapMode::Peers }
}

#[test]
fn nodes_with_one_peer_list_create_one_cluster() {
    let counts = play_seeds(|| async {
        hosts::configure_alike(pick(&[1, 2, 3, 3, 3, 3, 4, 5]), BootstrapMode::Peers);
        start_with_faults(3).await;
        recover().await;
    });
    let complete = counts.of("all nodes are voters");
    let lost = counts.of("quorum lost");
    if complete + lost >= SEEDS {
        assert!(complete > lost && lost > 0, "{complete} complete, {lost} lost");
        assert!(counts.of("recovery allowed") > 0);
    }
    assert_eq!(counts.of("process ended for its operator to act"), 0);
}

/// All data is late, and disks are lost while the cluster is being created, so that questions, promises and their
/// withdrawals arrive in any order.
#[test]
fn late_calls_and_lost_disks_never_create_two_clusters() {
    play_seeds(|| async {
        hosts::configure_alike(pick(&[2, 3, 3, 3]), BootstrapMode::Peers);
        world().conditions.set(Conditions { hold_ups: 1.0, longest_hold_up: Duration::from_millis(500), ..faulty() });
        let longest_pause_ms = random_in(500..=6_000);
        while executor::elapsed() < FAULTS * 2 {
            process::start_all();
            pause_ms(0..=longest_pause_ms).await;
            lose_disk(&pick(&hosts::in_use()));
        }
        recover().await;
    });
}

#[test]
fn nodes_with_overlapping_peer_lists_never_create_two_clusters() {
    play_seeds(|| async {
        hosts::configure([0, random_in(0..2), random_in(0..2), 1].map(flags_with_list));
        start_with_faults(2).await;
        world().conditions.take();
        sleep(FAULTS).await;
    });
}

#[test]
fn peer_lists_that_change_between_restarts_never_create_two_clusters() {
    play_seeds(|| async {
        hosts::configure([0, 0, 0, 1].map(flags_with_list));
        world().conditions.set(faulty());
        for _ in 0..12 {
            random_fault(false).await;
            let host = pick(&hosts::in_use());
            let lists: Vec<usize> = (0..2).filter(|list| TWO_LISTS[*list].contains(&host.number)).collect();
            crash(&host);
            host.flags.replace(Some(flags_with_list(pick(&lists))));
            start(&host);
        }
    });
}

#[test]
fn nodes_that_must_not_create_a_cluster_only_join_one() {
    let counts = play_seeds(|| async {
        hosts::configure_alike(3, BootstrapMode::Never);
        start_with_faults(1).await;
    });
    assert_eq!(counts.of("cluster adopted"), 0);

    let counts = play_seeds(|| async {
        hosts::configure_alike(3, BootstrapMode::Peers);
        recover().await;
        hosts::configure_alike(3, BootstrapMode::Never);
        lose_disk(&pick(&hosts::in_use()));
        recover().await;
    });
    assert_eq!(counts.of("quorum lost"), 0);
}

#[test]
fn a_single_node_creates_one_cluster_whenever_it_crashes() {
    let counts = play_seeds(|| async {
        hosts::configure([Flags { peers: Vec::new(), bootstrap: BootstrapMode::Solo }]);
        world().conditions.set(faulty());
        for _ in 0..6 {
            process::start_all();
            random_fault(false).await;
            crash(&hosts::host(1));
        }
        recover().await;
    });
    assert_eq!(counts.of("quorum lost"), 0);
}

/// Crashes all nodes whenever one of them has just been elected.
async fn crash_after_each_election() {
    hosts::configure_alike(3, BootstrapMode::Peers);
    for _ in 0..5 {
        process::start_all();
        wait_until(Duration::from_millis(1), || process::leader().is_some()).await;
        for host in hosts::in_use() {
            crash(&host);
        }
    }
}

#[test]
fn crashes_right_after_elections_never_give_a_term_two_leaders() {
    play_seeds(crash_after_each_election);
}

#[test]
fn detects_a_vote_that_is_not_persisted_without_looking_at_disks() {
    let options = |seed| RunOptions { bug: PlantedBug::VoteNotPersisted, checks_disks: false, ..RunOptions::new(seed) };
    assert_some_seed_violates(28, &[Invariant::OneLeader], |seed| run(options(seed), crash_after_each_election()));
}
