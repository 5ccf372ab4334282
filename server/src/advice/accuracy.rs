//! Findings about blocks that the engines hold and the index lacks.
//!
//! A block is *unplaced* if the subscriber of an engine's events doesn't know the blocks before it, and so can't
//! compute its prefix hash. A block is *missing* if lookups find a [gap](crate::gaps) in its place.

use crate::advice::lookup::{REGISTERED_GAP_FIX, UNREGISTERED_GAP_FIX};
use crate::finding_codes as codes;
use prefixd_index::View;
use prefixd_index::delta::Heartbeat;
use prefixd_index::engine::{EngineStatus, ReplicaId};
use prefixd_proto::finding::{Finding, Severity};
use prefixd_proto::live::ModelGaps;
use prefixd_raft::producer_names;
use std::collections::{BTreeMap, BTreeSet};

/// A finding needs at least this many unplaced blocks among an engine's recently stored blocks.
const MIN_UNPLACED_BLOCKS: u32 = 16;
/// A finding also needs at least this share of unplaced blocks.
const MIN_UNPLACED_SHARE: f64 = 0.2;
/// Older heartbeats are ignored.
const MAX_HEARTBEAT_AGE_US: u64 = 30_000_000;
/// Time after the registration of a rank within which the engine's other ranks are expected.
const RANKS_GRACE_US: u64 = 10_000_000;

/// Names the engines that have more data-parallel ranks than are reported with their address.
pub(crate) fn unheard_ranks(view: &View, now_us: u64) -> Option<Finding> {
    let replicas = view.engines();
    let mut heard: BTreeMap<_, BTreeSet<u32>> = BTreeMap::new();
    let mut expected = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| replica.state.status == EngineStatus::Active) {
        let id = &replica.engine.registration.id;
        let info = &replica.engine.registration.info;
        let engine = (&id.tenant, &id.model, &info.address);
        heard.entry(engine).or_default().insert(info.rank);
        let is_settled = now_us.saturating_sub(replica.engine.registered_us) >= RANKS_GRACE_US;
        if is_settled && let Some(heartbeat) = view.heartbeat(id) {
            expected.entry(engine).or_insert((id, heartbeat.ranks as usize));
        }
    }
    let affected: Vec<_> = expected.into_iter().filter(|(engine, (_, ranks))| heard[engine].len() < *ranks).collect();
    if affected.is_empty() {
        return None;
    }
    let engines = producer_names::list(&affected, |(engine, (id, ranks))| {
        format!("{} of {ranks} in the engine with {}", ranks - heard[engine].len(), producer_names::describe(id))
    });
    let problem = format!("no events arrive from some data-parallel ranks, so lookups miss their caches: {engines}");
    let fix = "run a sidecar for each machine of the engine, all with the same --address, and name the machine in \
               --events and --replay; if they run, check that they can reach the event ports";
    Some(Finding::new(Severity::Degraded, codes::RANKS_UNHEARD, problem, fix))
}

/// Share of an engine's recently stored blocks that its subscriber couldn't place; `None` if it is unknown.
pub(crate) fn unplaced_share(heartbeat: &Heartbeat, now_us: u64) -> Option<f64> {
    let is_recent = now_us.saturating_sub(heartbeat.at_us) < MAX_HEARTBEAT_AGE_US;
    heartbeat.unplaced_share().filter(|_| is_recent)
}

/// Names the engines whose subscribers can't place many of their new blocks.
pub(crate) fn unplaced_blocks(heartbeats: &[(ReplicaId, Heartbeat)], now_us: u64) -> Option<Finding> {
    let mut affected = Vec::new();
    for (id, heartbeat) in heartbeats {
        let Some(share) = unplaced_share(heartbeat, now_us) else { continue };
        if heartbeat.unplaced_blocks >= MIN_UNPLACED_BLOCKS && share >= MIN_UNPLACED_SHARE {
            affected.push((id, share));
        }
    }
    if affected.is_empty() {
        return None;
    }
    let replicas = producer_names::list(&affected, |(id, share)| {
        format!("{:.0}% on {}", share * 100.0, producer_names::describe(id))
    });
    let problem =
        format!("the index lacks new blocks, because they follow blocks that no subscriber has seen: {replicas}");
    let fix = "look up the prompts of these engines before sending them, or reset the engines' prefix caches";
    Some(Finding::new(Severity::Degraded, codes::BLOCKS_UNPLACED, problem, fix))
}

/// Names the replicas whose matches often end at a block that the index has lost.
pub(crate) fn missing_blocks(model_gaps: &[ModelGaps]) -> Option<Finding> {
    if model_gaps.is_empty() {
        return None;
    }
    let replicas = producer_names::list(model_gaps, describe_gaps);
    let problem = format!("matches end at a missing block, although the index has later blocks: {replicas}");
    let fix = if model_gaps.iter().all(|gaps| gaps.is_registered) { REGISTERED_GAP_FIX } else { UNREGISTERED_GAP_FIX };
    Some(Finding::new(Severity::Degraded, codes::BLOCKS_MISSING, problem, fix))
}

fn describe_gaps(gaps: &ModelGaps) -> String {
    let id =
        ReplicaId { tenant: gaps.tenant_id.clone(), model: gaps.model_id.clone(), replica: gaps.replica_id.clone() };
    let replica = producer_names::describe(&id);
    format!("{} of {} sampled lookups, most often for {replica}", gaps.lookups_with_gap, gaps.lookups)
}
