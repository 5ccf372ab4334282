//! An operator who adds and removes nodes, replaces disks, restores old copies of disks, and recovers the cluster. The
//! operator does one thing at a time, but random faults happen meanwhile.

use crate::config::{BootstrapMode, Peer};
use crate::membership::admin_changes::ChangeRequest;
use crate::membership::admin_forwarding::Origin;
use crate::membership::raft_metrics::is_changing;
use crate::simulation::executor::{chance, pause_ms, pick, random_in};
use crate::simulation::hosts::{self, Flags, Host};
use crate::simulation::process::{self, Process};
use crate::simulation::world::{count, world};
use crate::simulation::{old_disks, recoveries};
use crate::types::current_members;
use openraft::Instant as _;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Interval at which the operator looks at the cluster.
pub(super) const PAUSE: Duration = Duration::from_millis(400);
/// Time without a complete cluster after which the operator tries a recovery.
const PATIENCE: Duration = Duration::from_secs(10);

/// The value of `--members`.
pub(super) fn wanted_members() -> Vec<Peer> {
    if !world().conditions.get().lists_members {
        return Vec::new();
    }
    hosts::in_use().iter().map(|host| host.peer()).collect()
}

/// Lists the hosts in use in all flags. Running nodes read `--members` at once, and `--peers` at their next start.
fn update_flags() {
    let peers: Vec<u64> = hosts::in_use().iter().map(|host| host.number).collect();
    for host in hosts::in_use() {
        host.flags.replace(Some(Flags { peers: peers.clone(), bootstrap: BootstrapMode::Peers }));
    }
    for node in hosts::all().iter().filter_map(|host| host.process()?.node()) {
        node.set_wanted_members(&wanted_members());
    }
}

/// True if the disks of the hosts in use are the members of one cluster, and all of them are voters.
pub(super) fn is_complete() -> bool {
    let disks: Vec<_> = hosts::in_use().iter().map(|host| host.disk.identity()).collect();
    let has_these_members = |leader: &Rc<Process>| {
        let metrics = leader.metrics().unwrap();
        let members = current_members(&metrics);
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let is_voter =
            |disk: &prefixd_storage::Identity| disk.cluster_id == leader.cluster_id() && voters.contains(&disk.node_id);
        // A leader may have been deposed without knowing it.
        let has_quorum = members.len() == 1 || metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < PAUSE * 2);
        let has_all_disks = disks.iter().all(|disk| disk.as_ref().is_some_and(is_voter));
        leader.is_leader() && has_quorum && !is_changing(&metrics) && members.len() == disks.len() && has_all_disks
    };
    process::members().iter().any(has_these_members)
}

/// Waits until the cluster is complete, and recovers it if necessary.
pub(super) async fn restore_cluster() {
    repeat_until_complete(&[]).await;
}

/// Describes all hosts in use, for the message of a violated invariant.
pub(super) fn describe_hosts() -> String {
    let mut text = String::new();
    for host in hosts::in_use() {
        let node = host.process().and_then(|process| process.node());
        let unready_reason = node.as_ref().map(|node| node.unready_reason());
        let members = node.map(|node| node.inner.context.members());
        text += &format!("\n{:x?}, unready: {unready_reason:?}, knows {members:x?}", host.disk.identity());
    }
    text
}

/// Sends commands to random members until the cluster is complete. If that takes long, also tries recoveries.
async fn repeat_until_complete(requests: &[ChangeRequest]) {
    let began = Instant::now();
    while !is_complete() {
        for request in requests.iter().cloned() {
            let Some(process) = process::random_member() else { continue };
            let membership = process.node().unwrap().inner.membership.clone();
            let timeout = Some(Duration::from_secs(5));
            process.run(async move { membership.change_membership(request, Origin::Operator, timeout).await }).await;
        }
        sleep(PAUSE).await;
        if began.elapsed() > PATIENCE {
            recoveries::try_to_recover().await;
        }
    }
}

async fn add_host(host: &Rc<Host>) {
    process::lose_disk(host);
    host.flags.replace(Some(Flags { peers: Vec::new(), bootstrap: BootstrapMode::Peers }));
    update_flags();
    process::start(host);
    if world().conditions.get().lists_members {
        restore_cluster().await;
        count("a node is added by --members", host.number, (0, 0));
    } else {
        let Peer { name, addr } = host.peer();
        repeat_until_complete(&[ChangeRequest::Add { name: name.clone(), addr }, ChangeRequest::Promote(name)]).await;
        count("a node is added by command", host.number, (0, 0));
    }
}

async fn remove_host(host: &Host) {
    host.flags.take();
    update_flags();
    if world().conditions.get().lists_members {
        process::crash(host);
        restore_cluster().await;
        count("a node is removed by --members", host.number, (0, 0));
    } else if chance(0.5) {
        process::crash(host);
        let disk_id = format!("{:016x}", host.node_id().unwrap());
        // An earlier disk of the host may still be a member too.
        repeat_until_complete(&[ChangeRequest::Remove(disk_id), ChangeRequest::Remove(host.peer().name)]).await;
        count("a stopped node is removed", host.number, (0, 0));
    } else {
        repeat_until_complete(&[ChangeRequest::Remove(host.peer().name)]).await;
        count("a node is removed by command", host.number, (0, 0));
        // The removed node runs on for a while, and must not disturb the others.
        pause_ms(0..=5_000).await;
        process::crash(host);
    }
}

async fn replace_disk(host: &Rc<Host>) {
    process::lose_disk(host);
    pause_ms(0..=3_000).await;
    process::start(host);
    restore_cluster().await;
    count("a lost disk is replaced", host.number, (0, 0));
}

/// Acts at random until `stopping` is cancelled, and finishes the last action.
pub(super) async fn run(stopping: CancellationToken) {
    loop {
        pause_ms(500..=4_000).await;
        restore_cluster().await;
        if stopping.is_cancelled() {
            return;
        }
        let in_use = hosts::in_use();
        let host = pick(&in_use);
        let unused = hosts::all().into_iter().find(|host| host.flags.borrow().is_none());
        match (random_in(0..6), unused) {
            (0, Some(unused)) => add_host(&unused).await,
            (1, _) if in_use.len() > 2 => remove_host(&host).await,
            (2, _) if in_use.len() > 2 => replace_disk(&host).await,
            (3, _) if chance(0.5) => old_disks::roll_back(&[host]).await,
            (3, _) => old_disks::roll_back(&hosts::other_than(&host)).await,
            (4, _) => recoveries::recover_after_accident(true).await,
            _ => {}
        }
    }
}
