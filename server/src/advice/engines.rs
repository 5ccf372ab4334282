//! Findings about registered engines.
//!
//! An engine is *silent* if it no longer reports, although it hasn't said that it stops. A block is *unplaced* if the
//! subscriber of an engine's events doesn't know the blocks before it, and so can't compute its prefix hash.

use crate::finding_codes as codes;
use prefixd_index::delta::Heartbeat;
use prefixd_index::engine::{EngineStatus, ReplicaId};
use prefixd_index::{EngineSummary, View};
use prefixd_proto::engines::id_without_rank;
use prefixd_proto::finding::{Finding, Severity};
use prefixd_raft::producer_names::{count, list_replicas};
use std::collections::{BTreeMap, BTreeSet};

/// A finding needs at least this many unplaced blocks among an engine's recently stored blocks.
const MIN_UNPLACED_BLOCKS: u32 = 16;
/// A finding also needs at least this share of unplaced blocks.
const MIN_UNPLACED_SHARE: f64 = 0.2;
/// Older heartbeats are ignored.
const MAX_HEARTBEAT_AGE_US: u64 = 30_000_000;
/// Time after the registration of a rank within which the engine's other ranks are expected.
const RANKS_GRACE_US: u64 = 10_000_000;
/// An engine that has been silent for this long is assumed to have been removed together with its sidecar.
const GONE_AFTER_US: u64 = 240_000_000;

/// Returns all findings about the registered engines. `short_of_memory` has the tenants whose lookups this node forgets
/// too early, and `now_us` is the cluster time.
pub(crate) fn findings(view: &View, short_of_memory: &BTreeSet<String>, now_us: u64) -> Vec<Finding> {
    let engines = view.engines();
    let mut findings = Vec::from_iter(inactive(&engines, view, now_us));
    findings.extend(conflicts(&engines));
    findings.extend(unheard_ranks(&engines, view, now_us));
    findings.extend(unplaced_blocks(&view.heartbeats(), short_of_memory, now_us));
    findings
}

/// Reports that no engine is left, or names the engines that have recently become silent.
fn inactive(engines: &[EngineSummary], view: &View, now_us: u64) -> Option<Finding> {
    let with_status = |status| engines.iter().filter(move |summary| summary.state.status == status);
    let mut silent: Vec<_> = with_status(EngineStatus::Silent).collect();
    silent.retain(|summary| now_us.saturating_sub(summary.state.last_report_us) < GONE_AFTER_US);
    let registered_replicas = engines.iter().filter(|summary| view.has_replica(&summary.engine.registration.id));
    let has_unregistered = view.replica_count() > registered_replicas.count() as u64;
    let are_all_inactive = !engines.is_empty() && !has_unregistered && with_status(EngineStatus::Active).count() == 0;
    if are_all_inactive && silent.is_empty() {
        let problem = "all engines have shut down, or have been silent for several minutes";
        let fix = "start the engines and their sidecars";
        return Some(Finding::new(Severity::NoHints, codes::ALL_ENGINES_STOPPED, problem, fix).public());
    }
    let fix = "if these engines still run, restart their sidecars or check the sidecars' logs";
    if silent.is_empty() {
        return None;
    }
    let ids = silent.iter().map(|summary| (&summary.engine.registration.id, String::new()));
    let names = list_replicas(ids, silent.len());
    if are_all_inactive {
        let subject = count(silent.len(), "engine has", "engines have");
        let problem = format!("{subject} stopped reporting, and no other engine reports: {names}");
        return Some(Finding::new(Severity::NoHints, codes::ALL_ENGINES_SILENT, problem, fix));
    }
    let subject = count(silent.len(), "engine is", "engines are");
    let problem = format!("{subject} silent, and missing from lookups: {names}");
    Some(Finding::new(Severity::Degraded, codes::ENGINES_SILENT, problem, fix))
}

/// Names the replicas that take requests although their sidecars have stopped.
pub(crate) fn without_sidecars(replicas: &[ReplicaId]) -> Option<Finding> {
    if replicas.is_empty() {
        return None;
    }
    let subject = count(replicas.len(), "engine takes", "engines take");
    let names = list_replicas(replicas.iter().map(|id| (id, String::new())), replicas.len());
    let problem = format!("{subject} requests without a sidecar, so the index lacks the cached prefixes: {names}");
    Some(Finding::new(Severity::Degraded, codes::SIDECARS_MISSING, problem, "start the sidecars"))
}

/// Names the active engines whose registration contradicts that of another engine.
fn conflicts(engines: &[EngineSummary]) -> Option<Finding> {
    let active = engines.iter().filter(|summary| summary.state.status == EngineStatus::Active);
    let affected: Vec<_> = active.filter_map(|summary| Some((summary, summary.conflict.as_ref()?))).collect();
    if affected.is_empty() {
        return None;
    }
    let subject = count(affected.len(), "engine conflicts", "engines conflict");
    let details = affected.iter().map(|(summary, conflict)| (&summary.engine.registration.id, conflict.to_string()));
    let problem = format!("{subject} with others: {}", list_replicas(details, affected.len()));
    let fix = "`prefixd ctl replicas` lists all conflicts";
    Some(Finding::new(Severity::Degraded, codes::ENGINES_CONFLICT, problem, fix))
}

/// Names the engines that have more data-parallel ranks than are reported with their address.
fn unheard_ranks(replicas: &[EngineSummary], view: &View, now_us: u64) -> Option<Finding> {
    let mut heard: BTreeMap<_, BTreeSet<u32>> = BTreeMap::new();
    let mut expected = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| replica.state.status == EngineStatus::Active) {
        let id = &replica.engine.registration.id;
        let info = &replica.engine.registration.info;
        // Without an address, only the replica ids tell which ranks belong together.
        let name = if info.address.is_empty() { id_without_rank(&id.replica, info.rank) } else { Some(&*info.address) };
        let Some(name) = name else { continue };
        let engine = (&id.tenant, &id.model, name);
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
    let subject = count(affected.len(), "engine has", "engines have");
    let details =
        affected.iter().map(|(engine, (id, ranks))| (*id, format!("{} of {ranks} ranks", ranks - heard[engine].len())));
    let engines = list_replicas(details, affected.len());
    let problem =
        format!("{subject} data-parallel ranks from which no events arrive, so lookups miss their caches: {engines}");
    let fix = "run a sidecar for each machine of the engine, all with the same --address, and name the machine in \
               --events and --replay; if they run, check that they can reach the event ports";
    Some(Finding::new(Severity::Degraded, codes::RANKS_UNHEARD, problem, fix))
}

/// Share of an engine's recently stored blocks that its subscriber couldn't place; `None` if it is unknown.
pub(crate) fn unplaced_share(heartbeat: &Heartbeat, now_us: u64) -> Option<f64> {
    let is_recent = now_us.saturating_sub(heartbeat.at_us) < MAX_HEARTBEAT_AGE_US;
    heartbeat.unplaced_share().filter(|_| is_recent)
}

/// Names the engines whose subscribers can't place many of their new blocks, with one finding for each cause.
fn unplaced_blocks(
    heartbeats: &[(ReplicaId, Heartbeat)],
    short_of_memory: &BTreeSet<String>,
    now_us: u64,
) -> Vec<Finding> {
    let mut affected = Vec::new();
    for (id, heartbeat) in heartbeats {
        let Some(share) = unplaced_share(heartbeat, now_us) else { continue };
        if heartbeat.unplaced_blocks >= MIN_UNPLACED_BLOCKS && share >= MIN_UNPLACED_SHARE {
            affected.push((id, share));
        }
    }
    let (forgotten, unexplained) = affected.into_iter().partition(|(id, _)| short_of_memory.contains(&id.tenant));
    let causes: [(Vec<_>, _, _); 2] = [
        (
            forgotten,
            "the node forgets lookups too early to find the blocks before them",
            "give the nodes more memory, spread the lookups over more nodes, or reset the engines' prefix caches",
        ),
        (
            unexplained,
            "they follow blocks that no subscriber has seen",
            "look up the prompts of these engines before sending them, or reset the engines' prefix caches",
        ),
    ];
    let mut findings = Vec::new();
    for (engines, cause, fix) in causes {
        if engines.is_empty() {
            continue;
        }
        let subject = count(engines.len(), "engine stores", "engines store");
        let details = engines.iter().map(|(id, share)| (*id, format!("{:.0}%", share * 100.0)));
        let replicas = list_replicas(details, engines.len());
        let problem = format!("{subject} blocks that the index lacks, because {cause}: {replicas}");
        findings.push(Finding::new(Severity::Degraded, codes::BLOCKS_UNPLACED, problem, fix));
    }
    findings
}
