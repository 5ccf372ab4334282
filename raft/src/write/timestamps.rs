//! Timestamps of commands, in cluster time. After an election the leader first reads the wall clocks of the other
//! voters, so that a slow clock, or a cluster that was stopped for an hour, catches up at once, and a fast clock
//! doesn't move the cluster ahead.

use crate::config::Peer;
use crate::context::Context;
use crate::runtime::{micros, wall_us};
use crate::state::cluster_clock::{ClusterTimeSource, median_wall_us};
use crate::write::error::Unavailable;
use futures::StreamExt;
use std::collections::BTreeMap;
use tokio::sync::Mutex;

/// Largest step of the cluster time that may follow the first writes of a leader.
const MAX_POSTPONED_STEP_US: u64 = 1_000_000;

/// Creates timestamps. The lock is held while the voters are asked, so that no timestamp precedes their answer.
#[derive(Default)]
pub(crate) struct Timestamps {
    leader_term: Mutex<LeaderTerm>,
}

/// The clock of the latest term in which this node has proposed a command.
#[derive(Default)]
struct LeaderTerm {
    /// Term that `time_source` was created in. Raft's initial term, 0, has no leader.
    term: u64,
    time_source: ClusterTimeSource,
}

impl Timestamps {
    /// Returns the timestamp for a command that is proposed now.
    ///
    /// # Errors
    /// The cluster time may have to step forward, and too few voters have answered to tell.
    pub(crate) async fn next(&self, context: &Context) -> Result<u64, Unavailable> {
        let published = &context.state.published;
        let mut leader_term = self.leader_term.lock().await;
        let term = context.term().unwrap_or(0);
        if leader_term.term != term {
            let time_source = ClusterTimeSource::new(published.now_us(), published.mono_us());
            *leader_term = LeaderTerm { term, time_source };
        }
        if leader_term.time_source.wants_median() {
            match median_wall_clock(context).await {
                Some(median_us) => leader_term.time_source.set_median(median_us, published.mono_us()),
                None if would_age_writes(published.now_us(), wall_us()) => return Err(Unavailable::ClocksUnknown),
                // Cluster time continues without the step, and the next command tries again.
                None => {}
            }
        }
        let target_us = recent_median(context).unwrap_or_else(wall_us);
        Ok(leader_term.time_source.stamp(target_us, published.mono_us()))
    }
}

/// True if the cluster time is so far behind that its step would age the writes before it, as in a new cluster or
/// after all nodes were stopped.
fn would_age_writes(cluster_us: u64, wall_us: u64) -> bool {
    wall_us.saturating_sub(cluster_us) > MAX_POSTPONED_STEP_US
}

/// The nodes of the other voters by name. While a new disk replaces a lost disk, one node is two voters, but its clock
/// must count only once.
fn other_nodes(other_voters: BTreeMap<u64, Peer>, own_name: &str) -> BTreeMap<String, Peer> {
    let others = other_voters.into_values().filter(|voter| voter.name != own_name);
    others.map(|voter| (voter.name.clone(), voter)).collect()
}

/// Median wall clock of the voters that answer, including this node; `None` if fewer than a quorum answer.
async fn median_wall_clock(context: &Context) -> Option<u64> {
    if let Some(median_us) = recent_median(context) {
        return Some(median_us);
    }
    let others = other_nodes(context.other_voters()?, &context.config.node_name);
    let voters = others.len() + 1;
    let answers: Vec<_> = context.peers.ask_all(others).collect().await;
    let answered = answers.into_iter().filter_map(|(_, answer)| answer.ok());
    median_with_own_clock(answered.map(|status| status.wall_us).collect(), voters)
}

/// Estimates the median from the recent statuses and their ages; `None` if they don't cover a quorum.
fn recent_median(context: &Context) -> Option<u64> {
    let others = other_nodes(context.other_voters()?, &context.config.node_name);
    let recent = others.values().filter_map(|peer| context.peers.recent(peer));
    let estimated = recent.map(|sample| sample.status.wall_us.saturating_add(micros(sample.received_at.elapsed())));
    median_with_own_clock(estimated.collect(), others.len() + 1)
}

fn median_with_own_clock(mut clocks_us: Vec<u64>, voters: usize) -> Option<u64> {
    clocks_us.push(wall_us());
    median_wall_us(&clocks_us, voters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_whose_disk_is_being_replaced_has_one_clock() {
        let peer = |name: &str| Peer { name: name.into(), addr: format!("{name}:9091") };
        let voters = BTreeMap::from([(1, peer("own")), (2, peer("b")), (3, peer("b")), (4, peer("c"))]);
        assert_eq!(Vec::from_iter(other_nodes(voters, "own").into_keys()), ["b", "c"]);
    }
}
