//! Checks a member's data directory with its peers before it takes part in Raft. The directory, or *disk*, is
//! identified by its node id. It must not be an outdated copy or belong to a replaced cluster, and no other process may
//! be running with a copy of it.

use crate::config::Peer;
use crate::context::Context;
use crate::context::untrusted_disk::UntrustedDisk;
use crate::entry_codec;
use crate::environment::blocking;
use crate::member::Member;
use crate::membership::other_cluster::detect_other_cluster;
use crate::membership::rejoin::detect_replacement;
use crate::membership::removal::PeerView;
use crate::node::Inner;
use crate::types::{Membership, Payload, members_of};
use futures::StreamExt;
use prefixd_proto::node::PeerStatusResponse;
use prefixd_storage::LogStore;
use std::io;

/// Number of bytes that are read from the log at a time.
const READ_BYTES: usize = 8 << 20;

/// This node must not start Raft with its data directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartCheckError {
    #[error("the log can't be read: {0}")]
    ReadLog(#[source] io::Error),
    #[error(
        "another process runs with a copy of this data directory, as {name}: start this node with another name and an \
         empty data directory"
    )]
    CopyInUse { name: String },
    #[error("{}", .0.reason)]
    Untrusted(UntrustedDisk),
}

/// Returns once this node may start Raft with its data directory. Peers that don't answer are ignored, so that a whole
/// cluster can restart. Waits while most peers form another cluster.
pub(crate) async fn check_data_directory(inner: &Inner, cluster_id: u128, node_id: u64) -> Result<(), StartCheckError> {
    let context = &inner.context;
    let members = stored_members(inner).await.map_err(StartCheckError::ReadLog)?;
    let nodes = context.known_nodes(&members);
    // Once the peers have seen this start, they reject every other copy of the disk. First check this member's own
    // address, so that a copy can't displace a running node.
    if let Some(own) = nodes.iter().find(|node| node.name == context.config.node_name)
        && let Ok(status) = context.peers.ask(own).await
    {
        check_not_a_copy(context, node_id, &context.config.node_name, &status)?;
    }
    let disk = inner.storage.disk_state_at_start(node_id);
    context.peers.present_disk(cluster_id, disk);
    let mut logged_reason = None;
    loop {
        let views = check_with_peers(context, cluster_id, node_id, &nodes).await?;
        if let Some(replaced) = detect_replacement(cluster_id, &members, &views) {
            return Err(StartCheckError::Untrusted(replaced));
        }
        let Some(reason) = detect_other_cluster(cluster_id, &inner.membership.listed_peer_views()) else {
            context.waiting.send_replace(None);
            // Peers that didn't answer learn of this start from this node's history. Only a peer can reject the disk.
            _ = context.disk_history.check(&disk);
            // Clear `is_starting`: the vote and the log are about to advance, so the peers must stop checking them.
            context.peers.present_disk(cluster_id, inner.storage.disk_state(node_id));
            return Ok(());
        };
        if logged_reason.as_ref() != Some(&reason) {
            tracing::error!("{reason}");
            context.waiting.send_replace(Some(reason.clone()));
            logged_reason = Some(reason);
        }
        tokio::time::sleep(context.config.timing.election_min).await;
    }
}

/// Returns the views of the peers that answer. Fails if a peer rejects the disk `node_id`, or runs with a copy of it.
async fn check_with_peers(
    context: &Context,
    cluster_id: u128,
    node_id: u64,
    nodes: &[Peer],
) -> Result<Vec<PeerView>, StartCheckError> {
    let mut views = Vec::new();
    let mut answers = context.peers.ask_all(nodes.iter().map(|node| (node.name.clone(), node.clone())));
    while let Some((name, answer)) = answers.next().await {
        let Ok(status) = answer else { continue };
        if !status.disk_rejection.is_empty() {
            return Err(StartCheckError::Untrusted(UntrustedDisk::outdated(cluster_id, &name, &status.disk_rejection)));
        }
        check_not_a_copy(context, node_id, &name, &status)?;
        views.extend(PeerView::from_status(&status));
    }
    Ok(views)
}

/// Fails if `status` comes from another process that also has the disk `node_id`.
fn check_not_a_copy(
    context: &Context,
    node_id: u64,
    name: &str,
    status: &PeerStatusResponse,
) -> Result<(), StartCheckError> {
    if status.node_id == node_id && status.start_id != context.start_id {
        return Err(StartCheckError::CopyInUse { name: name.to_owned() });
    }
    Ok(())
}

/// Returns the latest members that this disk knows.
async fn stored_members(inner: &Inner) -> io::Result<Vec<Member>> {
    let context = &inner.context;
    let log = inner.storage.log.store();
    let summary = context.state.published.summary();
    let first_unapplied = summary.applied.map_or(0, |pos| pos.index + 1);
    let membership = blocking(move || last_membership(&*log, first_unapplied, summary.membership)).await?;
    Ok(members_of(&membership))
}

/// Returns the last membership in the log from `first_index` on, or else `applied`. Blocks.
fn last_membership(log: &dyn LogStore, first_index: u64, applied: Membership) -> io::Result<Membership> {
    let end = log.state().last.map_or(0, |pos| pos.index + 1);
    let mut next = first_index;
    let mut latest = applied;
    while next < end {
        let records = log.read(next..end, READ_BYTES).map_err(io::Error::other)?;
        let Some(last) = records.last() else { break };
        next = last.pos.index + 1;
        for record in records {
            if let Payload::Membership(membership) = entry_codec::decode_record(record)?.payload {
                latest = membership;
            }
        }
    }
    Ok(latest)
}
