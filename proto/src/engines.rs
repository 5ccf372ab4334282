//! Validates the registrations, reports and heartbeats of registered engines, and converts them to the types of the
//! index.

use crate::engine as wire;
use crate::inferencecache::{CacheStateUpdate, RegisteredReplica, ReplicaStats, registered_replica::State};
use crate::ingest::{self, DropCounts, TIMESTAMP_NOW};
use prefixd_index::EngineSummary;
use prefixd_index::delta::{CacheCounters, EngineDelta, Heartbeat, PackedHashes, RemovedHashes, Stats, Update};
use prefixd_index::engine::{EngineInfo, EngineStatus, Registration, ReplicaId};
use prefixd_index::limits::{MAX_HASH_BYTES, MAX_ID_BYTES, MAX_REGISTRATION_BYTES, RESERVED_TENANT};
use prost::Message;
use std::collections::HashMap;
use std::ops::RangeInclusive;

/// Maximum size of an encoded report.
pub const MAX_REPORT_BYTES: usize = 256 << 10;

/// Maximum number of orphans in one call of FindAncestors. An orphan is a run of blocks whose parent the producer
/// doesn't know.
pub const MAX_ORPHANS: usize = 16;
/// Maximum number of blocks of an orphan that FindAncestors compares.
pub const MAX_ORPHAN_BLOCKS: usize = 1_024;
/// Maximum number of further names of a model in a heartbeat.
pub const MAX_OTHER_NAMES: usize = 16;
/// Maximum number of data-parallel ranks in the reading of a heartbeat.
const MAX_READ_RANKS: usize = 256;

/// Why a registration or a report is rejected.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidMessage {
    #[error("{field} is missing")]
    Missing { field: &'static str },
    #[error("{field} must not be 0")]
    Zero { field: &'static str },
    #[error("{field} is empty")]
    EmptyId { field: &'static str },
    #[error("{field} has {bytes} bytes, but the limit is {MAX_ID_BYTES}")]
    IdTooLong { field: &'static str, bytes: usize },
    #[error("tenant_id {RESERVED_TENANT} is reserved")]
    ReservedTenant,
    #[error("the registration takes {bytes} bytes, but the limit is {MAX_REGISTRATION_BYTES}; name fewer adapters")]
    RegistrationTooLarge { bytes: usize },
    #[error(
        "removed has an adapter_id over {MAX_ID_BYTES} bytes, or a hash that is empty or over {MAX_HASH_BYTES} bytes"
    )]
    InvalidRemoval,
}

impl From<InvalidMessage> for tonic::Status {
    fn from(error: InvalidMessage) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Converts a registration that the cluster `cluster_id` has received.
///
/// # Errors
/// A field is missing or invalid.
pub fn registration(message: wire::RegisterRequest, cluster_id: u128) -> Result<Registration, InvalidMessage> {
    let wire::RegisterRequest { tenant_id, model_id, replica, new_cache, registration_id } = message;
    let replica = replica.ok_or(InvalidMessage::Missing { field: "replica" })?;
    check_ids(&tenant_id, &model_id, &replica.replica_id)?;
    check_id("replica.hash_scheme", &replica.hash_scheme)?;
    if registration_id == 0 {
        return Err(InvalidMessage::Zero { field: "registration_id" });
    }
    let registration = Registration {
        number: registration_id,
        cluster_id,
        id: ReplicaId { tenant: tenant_id, model: model_id, replica: replica.replica_id },
        is_new_cache: new_cache,
        info: EngineInfo {
            address: replica.address,
            engine: replica.engine,
            version: replica.engine_version,
            role: replica.role,
            rank: replica.data_parallel_rank,
            bootstrap_port: replica.bootstrap_port,
            block_tokens: replica.block_tokens,
            scheme: replica.hash_scheme,
            adapters: replica.adapters,
            is_from_node: false,
        },
    };
    match registration.estimated_bytes() {
        0..=MAX_REGISTRATION_BYTES => Ok(registration),
        bytes => Err(InvalidMessage::RegistrationTooLarge { bytes }),
    }
}

/// Converts a report to the delta that is logged. Invalid entries of its update are dropped and counted.
///
/// # Errors
/// A field is missing or invalid.
pub fn report(message: wire::ReportRequest, drops: &mut DropCounts) -> Result<EngineDelta, InvalidMessage> {
    let wire::ReportRequest { epoch, sequence, cleared, removed, update, leaving, period } = message;
    let update = update.ok_or(InvalidMessage::Missing { field: "update" })?;
    check_ids(&update.tenant_id, &update.model_id, &update.replica_id)?;
    if sequence == 0 {
        return Err(InvalidMessage::Zero { field: "sequence" });
    }
    Ok(EngineDelta {
        epoch,
        sequence,
        period_us: period,
        is_cleared: cleared,
        removed: removed.into_iter().map(convert_removal).collect::<Result<_, _>>()?,
        update: convert_update(update, drops),
        is_leaving: leaving,
    })
}

/// Removes the parts of a heartbeat that no node uses, which bounds its size.
pub fn trim_heartbeat(message: &mut wire::HeartbeatRequest) {
    message.other_model_names.truncate(MAX_OTHER_NAMES);
    if let Some(reading) = &mut message.reading {
        reading.ranks.truncate(MAX_READ_RANKS);
    }
    if let Some(stats) = &mut message.stats {
        stats.replica_id.clear();
        stats.client_version.clear();
    }
}

/// Converts a heartbeat that arrived at the cluster time `at_us`.
pub fn heartbeat(message: &wire::HeartbeatRequest, at_us: u64) -> (ReplicaId, Heartbeat) {
    let id = ReplicaId {
        tenant: message.tenant_id.clone(),
        model: message.model_id.clone(),
        replica: message.replica_id.clone(),
    };
    // The index lags behind the engine's cache for as long as a report has been unanswered.
    let indexed_until_us = at_us.saturating_sub(message.report_delay_ms.saturating_mul(1_000));
    let stats = message.stats.as_ref().map(ingest::convert_stats);
    let heartbeat = Heartbeat {
        epoch: message.epoch,
        at_us,
        current_us: indexed_until_us,
        is_cache_incomplete: message.cache_incomplete,
        ignores_resume_points: message.ignores_resume_points,
        stored_blocks: message.stored_blocks,
        unplaced_blocks: message.unplaced_blocks.min(message.stored_blocks),
        ranks: message.ranks,
        first_rank: message.first_rank,
        stats,
        other_names: other_names(message),
        context_tokens: message.context_tokens,
        reading: message.reading.as_ref().map(|reading| reading.encode_to_vec().into()),
        counters: message.counters.map(|counters| CacheCounters {
            queried_tokens: counters.queried_tokens,
            found_tokens: counters.found_tokens,
            unreported_tokens: counters.unreported_tokens,
        }),
    };
    (id, heartbeat)
}

fn other_names(message: &wire::HeartbeatRequest) -> Vec<String> {
    let is_usable = |name: &&String| **name != message.model_id && (1..=MAX_ID_BYTES).contains(&name.len());
    message.other_model_names.iter().take(MAX_OTHER_NAMES).filter(is_usable).cloned().collect()
}

/// Decodes the reading of a heartbeat.
pub fn reading(heartbeat: &Heartbeat) -> Option<wire::EngineReading> {
    wire::EngineReading::decode(heartbeat.reading.as_deref()?).ok()
}

/// Converts a heartbeat back to its message.
pub fn heartbeat_message(id: ReplicaId, heartbeat: &Heartbeat) -> wire::HeartbeatRequest {
    wire::HeartbeatRequest {
        tenant_id: id.tenant,
        model_id: id.model,
        replica_id: id.replica,
        epoch: heartbeat.epoch,
        stats: heartbeat.stats.map(|stats| stats_message(&stats)),
        report_delay_ms: heartbeat.at_us.saturating_sub(heartbeat.current_us) / 1_000,
        cache_incomplete: heartbeat.is_cache_incomplete,
        ignores_resume_points: heartbeat.ignores_resume_points,
        // Nodes act on this field when a heartbeat arrives, and don't keep it.
        needs_lookups: false,
        stored_blocks: heartbeat.stored_blocks,
        unplaced_blocks: heartbeat.unplaced_blocks,
        ranks: heartbeat.ranks,
        first_rank: heartbeat.first_rank,
        other_model_names: heartbeat.other_names.clone(),
        context_tokens: heartbeat.context_tokens,
        reading: reading(heartbeat),
        counters: heartbeat.counters.map(|counters| wire::CacheCounters {
            queried_tokens: counters.queried_tokens,
            found_tokens: counters.found_tokens,
            unreported_tokens: counters.unreported_tokens,
            age_ms: None,
            producer_age_ms: None,
        }),
    }
}

/// Converts statistics to their message. `replica_id` and `client_version` are left empty.
pub(crate) fn stats_message(stats: &Stats) -> ReplicaStats {
    ReplicaStats {
        replica_id: String::new(),
        cache_memory_bytes: stats.cache_memory_bytes,
        hit_rate: stats.hit_rate,
        pressure: stats.pressure,
        client_version: String::new(),
        t2_hit_tokens: stats.t2_hit_tokens,
        t2_query_tokens: stats.t2_query_tokens,
        running_requests: stats.load.running_requests,
        waiting_requests: stats.load.waiting_requests,
        kv_usage: stats.load.kv_usage,
        kv_capacity_tokens: stats.load.kv_capacity_tokens,
    }
}

fn convert_removal(message: wire::RemovedPrefixes) -> Result<RemovedHashes, InvalidMessage> {
    let wire::RemovedPrefixes { adapter_id, prefix_hashes } = message;
    let are_hashes_valid = prefix_hashes.iter().all(|hash| (1..=MAX_HASH_BYTES).contains(&hash.len()));
    if !are_hashes_valid || adapter_id.len() > MAX_ID_BYTES {
        return Err(InvalidMessage::InvalidRemoval);
    }
    let hashes = PackedHashes::pack(&prefix_hashes).ok_or(InvalidMessage::InvalidRemoval)?;
    Ok(RemovedHashes { adapter: adapter_id.into(), hashes })
}

/// Converts an update by the rules of ReportCacheState. The update's own timestamp is ignored, and so is its
/// hash scheme unless it has a valid entry.
fn convert_update(message: CacheStateUpdate, drops: &mut DropCounts) -> Update {
    let entries = ingest::convert_entries(&message, drops);
    Update {
        replica: message.replica_id,
        tenant: message.tenant_id,
        model: message.model_id,
        scheme: if entries.is_empty() { String::new() } else { message.hash_scheme },
        timestamp_us: TIMESTAMP_NOW,
        entries,
        stats: message.stats.as_ref().map(ingest::convert_stats),
    }
}

fn check_ids(tenant: &str, model: &str, replica: &str) -> Result<(), InvalidMessage> {
    check_id("tenant_id", tenant)?;
    check_id("model_id", model)?;
    check_id("replica_id", replica)?;
    if tenant == RESERVED_TENANT { Err(InvalidMessage::ReservedTenant) } else { Ok(()) }
}

fn check_id(field: &'static str, id: &str) -> Result<(), InvalidMessage> {
    match id.len() {
        0 => Err(InvalidMessage::EmptyId { field }),
        1..=MAX_ID_BYTES => Ok(()),
        bytes => Err(InvalidMessage::IdTooLong { field, bytes }),
    }
}

/// Converts the registered engines of one tenant and model to the messages for gateways and operators.
pub fn registered_replicas(summaries: Vec<EngineSummary>) -> Vec<RegisteredReplica> {
    let mut by_address: HashMap<&str, Vec<&EngineSummary>> = HashMap::new();
    for summary in summaries.iter().filter(|summary| !summary.engine.registration.info.address.is_empty()) {
        by_address.entry(&summary.engine.registration.info.address).or_default().push(summary);
    }
    let ranks: HashMap<String, _> =
        by_address.into_iter().map(|(address, engines)| (address.to_owned(), current_ranks(engines))).collect();
    let mut replicas = Vec::new();
    for summary in summaries {
        // Engines without an address are unrelated to each other.
        let at_address = ranks.get(&summary.engine.registration.info.address).cloned();
        let ranks = at_address.unwrap_or_else(|| current_ranks(vec![&summary]));
        replicas.push(registered_replica(summary, &ranks));
    }
    replicas
}

/// Returns the id that the ranks of a sidecar's engine share; `None` if `replica_id` doesn't end with this rank.
pub fn id_without_rank(replica_id: &str, rank: u32) -> Option<&str> {
    replica_id.strip_suffix(&format!("-dp{rank}"))
}

/// Returns the data-parallel ranks at the address of some `engines`. Inactive engines may be left from an earlier
/// server, and some ranks may not be registered, so the heartbeat of an active engine has precedence.
fn current_ranks(mut engines: Vec<&EngineSummary>) -> RangeInclusive<u32> {
    let is_active = |summary: &&EngineSummary| summary.state.status == EngineStatus::Active;
    if engines.iter().any(is_active) {
        engines.retain(is_active);
    }
    let latest = engines.iter().filter(|summary| summary.ranks.is_some()).max_by_key(|summary| summary.engine.epoch);
    if let Some(ranks) = latest.and_then(|summary| summary.ranks.clone()) {
        return ranks;
    }
    let registered = engines.iter().map(|summary| summary.engine.registration.info.rank);
    registered.clone().min().unwrap_or(0)..=registered.max().unwrap_or(0)
}

/// `ranks` are the data-parallel ranks at the engine's address.
fn registered_replica(summary: EngineSummary, ranks: &RangeInclusive<u32>) -> RegisteredReplica {
    let EngineSummary { engine, state, conflict, .. } = summary;
    let Registration { id, info, .. } = engine.registration;
    let is_one_of_several = ranks.start() < ranks.end() && ranks.contains(&info.rank);
    let wire_state = match state.status {
        EngineStatus::Active => State::Active,
        EngineStatus::Silent => State::Silent,
        EngineStatus::Leaving => State::Leaving,
    };
    let saturating_i64 = |us| i64::try_from(us).unwrap_or(i64::MAX);
    RegisteredReplica {
        replica_id: id.replica,
        address: info.address,
        engine: info.engine,
        engine_version: info.version,
        role: info.role,
        data_parallel_rank: info.rank,
        bootstrap_port: info.bootstrap_port,
        block_tokens: info.block_tokens,
        hash_scheme: info.scheme,
        adapters: info.adapters,
        registered_us: saturating_i64(engine.registered_us),
        last_report_us: saturating_i64(state.last_report_us),
        state: wire_state as i32,
        conflict: conflict.unwrap_or_default(),
        local_rank: is_one_of_several.then(|| info.rank - ranks.start()),
    }
}
