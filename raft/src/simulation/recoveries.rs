//! An operator recovers the cluster, often by mistake: the nodes that are declared lost are only stopped or cut off, and
//! return later. Recoveries are interrupted and repeated, and disks are damaged.
//!
//! Each cluster has a checker of its own, so an acknowledged write can be lost only by a recovery. Once all nodes can
//! talk, they must be the voters of the last recovered cluster.

use crate::config::BootstrapMode;
use crate::member::quorum;
use crate::simulation::checker::{self, Operation};
use crate::simulation::clients;
use crate::simulation::disk::copy_tree;
use crate::simulation::executor::{chance, pause_ms, pick, random_in};
use crate::simulation::hosts::{self, Host};
use crate::simulation::operator::{self, PAUSE};
use crate::simulation::process::{self, Process};
use crate::simulation::run::{run, start_cluster};
use crate::simulation::tests::{play, seeds};
use crate::simulation::world::{Invariant, RunOptions, check, count, disconnect, heal_links, trace, world};
use prefixd_proto::admin::RecoverRequest;
use prefixd_storage::log::{STORE_FILE_NAME, WITNESS_FILE_NAME};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longest time until all nodes are voters, from the end of the faults.
const REJOIN_LIMIT: Duration = Duration::from_secs(120);

/// Recovers the released data directory of a process. Sometimes the process dies before the last steps.
pub(super) async fn recover_data_dir(process: &Process, lost_voters: &[String]) {
    let node = process.node().unwrap();
    let disk = &process.host.disk;
    let log = disk.log().unwrap();
    let snapshot_index = node.inner.storage.snapshots.latest().and_then(|latest| latest.manifest().last);
    let first_index = snapshot_index.map_or(0, |pos| pos.index + 1);
    let tail = (first_index..).map_while(|index| log.record(index)).collect();
    let before = world().dir.path().join(format!("before-recovery-{}", process.host.number));
    disk.copy_to(&before);

    let recovered = match node.recover_data_dir(lost_voters).await {
        Ok(recovered) => recovered,
        Err(error) => return trace(&error.to_string(), process.host.number, (0, 0)),
    };
    let new_checker = process.checker().borrow().recovered(process.host.node_id().unwrap(), tail, recovered.index);
    checker::of_cluster(recovered.cluster_id).replace(new_checker);

    // A recovery writes a snapshot, then the identity, and then the log. Old files undo its last steps.
    let undone_files: &[&str] = match random_in(0..8) {
        0 => &["snapshots", STORE_FILE_NAME, WITNESS_FILE_NAME],
        1 => &["snapshots", STORE_FILE_NAME, WITNESS_FILE_NAME, "identity"],
        _ => &[],
    };
    for name in undone_files {
        copy_tree(&before.join(name), &disk.dir.join(name));
    }
    let event = if undone_files.is_empty() { "recovery finished" } else { "recovery interrupted" };
    count(event, process.host.number, (recovered.index, 0));
}

/// Sends `prefixd ctl recover` to a member, and checks that the node allows the recovery only if the quorum is lost.
/// Returns the assessment if it does.
pub(super) async fn request_recovery(process: &Process, request: RecoverRequest) -> Option<String> {
    let node = process.node()?;
    let cluster_id = node.cluster_id()?;
    let mut voters = node.inner.context.members();
    voters.retain(|member| member.voter);
    let declared_lost = request.lost.clone();
    let response = process.run(async move { node.request_recovery(request).await }).await?.ok()?;
    count("recovery allowed", process.host.number, (0, 0));

    let mut intact = 0;
    for voter in voters.iter().filter(|voter| !declared_lost.contains(&voter.name)) {
        intact += usize::from(hosts::all().iter().any(|host| host.disk.is_intact(voter.node_id, cluster_id)));
    }
    // While a new disk replaces a lost disk, both are voters under one name.
    let names: BTreeSet<&String> = voters.iter().map(|voter| &voter.name).collect();
    check(Invariant::LostQuorum, intact < quorum(names.len()), || {
        format!("{intact} voters are intact, but {}: {}", response.assessment, operator::describe_hosts())
    });
    Some(response.assessment)
}

/// Stops or cuts off most hosts other than the `survivor`. Returns their names. With `may_destroy`, some of them lose
/// their data.
fn cause_accident(survivor: &Host, may_destroy: bool) -> Vec<String> {
    let mut silent = Vec::new();
    for host in hosts::other_than(survivor) {
        match random_in(0..8) {
            0 => {}
            1 if may_destroy => {
                process::lose_disk(&host);
                process::start(&host);
            }
            2 if may_destroy => {
                count("a disk is damaged", host.number, (0, 0));
                process::crash(&host);
                host.disk.damage();
                process::start(&host);
            }
            3 | 4 => {
                process::crash(&host);
                silent.push(host.peer().name);
            }
            _ => {
                disconnect(&host, survivor);
                silent.push(host.peer().name);
            }
        }
    }
    silent
}

fn end_accident() {
    heal_links();
    process::start_all();
}

/// Causes an accident, and recovers a node that has survived it if the node allows that.
pub(super) async fn recover_after_accident(ends_accident: bool) {
    let Some(survivor) = process::random_member() else { return };
    let mut lost = cause_accident(&survivor.host, operator::is_complete());
    let voters = other_voter_names(&survivor);
    lost.retain(|name| voters.contains(name));
    pause_ms(500..=3_000).await;
    request_recovery(&survivor, RecoverRequest { lost, confirmed: true }).await;
    pause_ms(500..=15_000).await;
    if ends_accident {
        end_accident();
    }
}

/// Requests a recovery from a random member, and declares only the removed hosts lost. The node allows the recovery only
/// if too many disks are destroyed or outdated.
pub(super) async fn try_to_recover() {
    let Some(process) = process::random_member() else { return };
    let mut lost = other_voter_names(&process);
    lost.retain(|name| hosts::in_use().iter().all(|host| host.peer().name != *name));
    request_recovery(&process, RecoverRequest { lost, confirmed: true }).await;
}

fn other_voter_names(process: &Process) -> Vec<String> {
    let voters = process.node().unwrap().inner.context.other_voters().unwrap_or_default();
    voters.into_values().map(|voter| voter.name).collect()
}

async fn recoveries() {
    hosts::configure_alike(pick(&[3, 3, 5]), BootstrapMode::Peers);
    start_cluster().await;
    clients::start(0..1);
    for _ in 0..3 {
        pause_ms(500..=5_000).await;
        recover_after_accident(chance(0.6)).await;
        if let Some(process) = process::random_member().filter(|_| chance(0.3)) {
            process::crash_for(&process.host, PAUSE);
        }
    }
    end_accident();
    let latest = hosts::clusters().pop_last();
    let accepts_writes = async {
        loop {
            operator::restore_cluster().await;
            let process = process::random_member().unwrap();
            if clients::send(&process, 0, Operation::Add(vec![0])).await {
                return process.cluster_id();
            }
            sleep(PAUSE).await;
        }
    };
    let cluster_id = timeout(REJOIN_LIMIT, accepts_writes).await;
    check(Invariant::OneCluster, cluster_id.is_ok_and(|id| id >= latest), operator::describe_hosts);
}

#[test]
fn all_nodes_join_the_last_recovered_cluster() {
    let seeds = seeds(100);
    let counts = play(seeds.clone(), |seed| run(RunOptions::new(seed), recoveries()));
    assert!(seeds.end - seeds.start < 5 || counts.of("recovery finished") > 0);
    if seeds.count() >= 100 {
        for event in ["recovery interrupted", "a disk is damaged", "files moved aside"] {
            assert!(counts.of(event) > 0, "never: {event}");
        }
    }
}
