//! Scenarios with one fault in a healthy cluster. They check how soon a leader is replaced, and that slowness neither
//! keeps changing the leader nor prevents an election. See [`crate::election`].

use crate::config::BootstrapMode;
use crate::simulation::checker::Operation;
use crate::simulation::clients;
use crate::simulation::executor::{chance, pick, random_in, wait_until};
use crate::simulation::hosts::{self, Host};
use crate::simulation::network::Link;
use crate::simulation::process::{self, crash, start, timing};
use crate::simulation::run::{run, start_cluster};
use crate::simulation::tests::{play, seeds};
use crate::simulation::world::{Invariant, RunOptions, change_all_links, change_link, check, heal_links, world};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Seeds of each scenario.
const SEEDS: u64 = 60;
/// Interval at which a scenario checks its condition.
pub(super) const POLL: Duration = Duration::from_millis(20);
/// Longest time until a slow cluster commits again.
const SLOW_LIMIT: Duration = Duration::from_secs(180);

/// Plays a scenario on clusters of the given sizes. The scenario gets the host of the leader, and the other hosts.
fn play_with<F: Future<Output = ()> + 'static>(sizes: &'static [u64], scenario: fn(Rc<Host>, Vec<Rc<Host>>) -> F) {
    let in_cluster = move || async move {
        hosts::configure_alike(pick(sizes), BootstrapMode::Peers);
        let leader = start_cluster().await.host.clone();
        scenario(leader.clone(), hosts::other_than(&leader)).await;
    };
    play(seeds(SEEDS), |seed| run(RunOptions::new(seed), in_cluster()));
}

fn play_seeds<F: Future<Output = ()> + 'static>(scenario: fn(Rc<Host>, Vec<Rc<Host>>) -> F) {
    play_with(&[3, 3, 5], scenario);
}

fn drop_calls(link: &mut Link) {
    link.drops_calls = true;
}

fn highest_term() -> u64 {
    process::members().iter().map(|process| process.metrics().unwrap().current_term).max().unwrap()
}

/// The time that the round trips and log writes of a failover can take in this world.
pub(super) fn latencies() -> Duration {
    let parameters = &world().parameters;
    (parameters.delay * 4 + parameters.sync * 2) * 8
}

/// Checks that another host than `old` leads within `limit`, in addition to the latencies.
async fn expect_new_leader(old: &Host, limit: Duration) {
    let limit = limit + latencies();
    let leads = |host: &Rc<Host>| host.process().is_some_and(|process| process.is_leader());
    let is_elected = timeout(limit, wait_until(POLL, || hosts::other_than(old).iter().any(leads))).await.is_ok();
    check(Invariant::Failover, is_elected, || format!("host {} isn't replaced after {limit:?}", old.number));
}

/// Checks that a host commits an update within [`SLOW_LIMIT`].
async fn expect_commit(host: &Host) {
    let committed = async {
        while !clients::send(&host.member().unwrap(), 0, Operation::Add(vec![0])).await {
            sleep(POLL * 5).await;
        }
    };
    let is_committed = timeout(SLOW_LIMIT, committed).await.is_ok();
    check(Invariant::Failover, is_committed, || format!("host {} commits nothing", host.number));
}

/// Checks that no election succeeds or fails for ten election timeouts.
async fn expect_no_election() {
    let before = highest_term();
    sleep(timing().election_max * 10).await;
    let after = highest_term();
    check(Invariant::Failover, after == before, || format!("the term rose from {before} to {after}"));
}

#[test]
fn a_dead_leader_is_replaced_without_a_timeout() {
    play_seeds(|leader, _| async move {
        crash(&leader);
        expect_new_leader(&leader, timing().heartbeat * 2).await;
    });
}

#[test]
fn a_leader_is_replaced_after_one_timeout_if_either_direction_fails() {
    play_seeds(|leader, followers| async move {
        let (is_inward, is_outward) = pick(&[(true, false), (false, true), (true, true)]);
        for follower in &followers {
            if is_inward {
                change_link(follower, &leader, drop_calls);
            }
            if is_outward {
                change_link(&leader, follower, drop_calls);
            }
        }
        // The leader may append an entry while a follower stands for election, which then needs two more terms.
        let retries = if is_outward { Duration::ZERO } else { timing().election_max + latencies() * 3 };
        expect_new_leader(&leader, timing().election_min + timing().heartbeat * 2 + retries).await;
        expect_commit(&followers[0]).await;
        expect_no_election().await;
    });
}

#[test]
fn a_leader_with_a_stalled_disk_hands_over() {
    play_seeds(|leader, followers| async move {
        leader.disk.stall(Duration::from_secs(600));
        clients::start(1..2);
        expect_commit(&followers[0]).await;
        expect_new_leader(&leader, timing().election_max * 3).await;
        expect_commit(&followers[0]).await;
    });
}

#[test]
fn a_leader_that_reaches_only_a_minority_is_replaced() {
    play_with(&[5], |leader, followers| async move {
        // One node still follows the leader, and one is down. The others need that follower for a quorum.
        crash(&followers[1]);
        for cut_off in &followers[2..] {
            change_link(cut_off, &leader, drop_calls);
            change_link(&leader, cut_off, drop_calls);
        }
        expect_new_leader(&leader, timing().election_max * 2 + latencies()).await;
    });
}

#[test]
fn one_follower_can_not_depose_the_leader() {
    play_seeds(|leader, followers| async move {
        change_link(&followers[0], &leader, drop_calls);
        if chance(0.5) {
            change_link(&leader, &followers[0], drop_calls);
        }
        expect_no_election().await;
        heal_links();
        expect_no_election().await;
    });
}

#[test]
fn slow_disks_keep_their_leader_and_replace_a_dead_one() {
    play_seeds(|leader, followers| async move {
        let sync_time = random_in(timing().election_min / 2..=timing().election_max * 3 / 2);
        for host in hosts::in_use() {
            host.disk.faults.extra_sync_time.set(sync_time);
        }
        expect_commit(&followers[0]).await;
        expect_no_election().await;
        crash(&leader);
        expect_commit(&followers[0]).await;
    });
}

#[test]
fn a_candidate_waits_for_the_vote_of_a_slow_disk() {
    play_seeds(|leader, mut voters| async move {
        let first_term = highest_term();
        // Of voters with equal logs, the one with the highest id stands.
        voters.sort_by_key(|voter| voter.node_id());
        let candidate = voters.pop().unwrap();
        for voter in voters {
            voter.disk.faults.extra_sync_time.set(timing().election_min * 3 / 2);
        }
        crash(&leader);
        expect_commit(&candidate).await;
        let terms = highest_term() - first_term;
        check(Invariant::Failover, terms <= 2, || format!("the election took {terms} terms"));
    });
}

#[test]
fn a_slow_network_elects_a_leader_and_keeps_it_within_the_lease() {
    play_seeds(|leader, followers| async move {
        // Raft needs a round trip within the shortest election timeout.
        let extra_delay = random_in(timing().election_min / 8..=timing().election_min / 2);
        change_all_links(|link| link.extra_delay = extra_delay);
        crash(&leader);
        expect_commit(&followers[0]).await;
        // openraft has one heartbeat in flight, so a lease must last until the answer to the next heartbeat.
        let round_trip = (extra_delay + world().parameters.delay * 2) * 2;
        if round_trip * 2 + timing().heartbeat < timing().election_max {
            expect_no_election().await;
        }
    });
}

#[test]
fn a_leader_that_restarts_alone_neither_leads_nor_raises_its_term() {
    play_seeds(|leader, _| async move {
        let old_term = highest_term();
        for host in hosts::in_use() {
            crash(&host);
        }
        start(&leader);
        wait_until(POLL, || leader.member().is_some()).await;
        sleep(timing().election_min).await;
        check(Invariant::Failover, process::leader().is_none(), || "the leader has resumed its term".to_owned());
        let new_term = highest_term();
        check(Invariant::Failover, new_term == old_term, || format!("the term rose to {new_term}"));
    });
}
