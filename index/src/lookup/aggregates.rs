//! Aggregate queries for operators: GetCacheState, the rows of GET /snapshot, and the models for metrics. They read
//! the shared tables without locks and leave out the reserved tenant.

use crate::catalog::engines::EngineSummary;
use crate::catalog::names::{Domain, NamedItem, Replica, ReplicaSlots};
use crate::catalog::tables::{SeededHash, Tables};
use crate::delta::{Stats, TimedStats};
use crate::engine::ReplicaId;
use crate::limits::RESERVED_TENANT;
use crate::period;
use crate::store::chain_lookup::for_each_span;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Aggregate of one (tenant, model), for GetCacheState.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct CacheState {
    /// Replicas with their stats, sorted by replica id.
    pub replicas: Vec<(Arc<str>, Stats)>,
    /// Number of distinct prefixes.
    pub total_prefixes: u64,
    /// Registered engines, sorted by replica id.
    pub engines: Vec<EngineSummary>,
}

/// Replica of a (tenant, model) with all that is known of it.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaStatus {
    /// Names.
    pub id: ReplicaId,
    /// Hash scheme of its entries, the first one if there are several; empty if it has none.
    pub scheme: Arc<str>,
    /// Number of entries.
    pub entries: u64,
    /// Latest stats, and the last time that the replica was heard of in microseconds.
    pub stats: Option<TimedStats>,
    /// Registration, if the engine is registered.
    pub engine: Option<EngineSummary>,
}

/// The latest stats of a replica.
#[derive(Clone, Debug, PartialEq)]
pub struct ReportedStats {
    /// Replica id.
    pub replica: Arc<str>,
    /// The reported values.
    pub stats: Stats,
    /// Cluster time of the report or heartbeat in microseconds.
    pub reported_us: u64,
}

/// Row of GET /snapshot: a replica of a tenant.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaSummary {
    /// Tenant.
    pub tenant: Arc<str>,
    /// Replica id.
    pub replica: Arc<str>,
    /// Latest stats, if the replica reported any.
    pub stats: Option<LatestStats>,
    /// Number of the replica's entries in the tenant.
    pub entries: u64,
    /// Newest last-seen time of these entries in microseconds; 0 if there are none.
    pub last_event_us: u64,
}

/// Stats of a replica for the model with the latest liveness. On a tie, for the alphabetically first model.
#[derive(Clone, Debug, PartialEq)]
pub struct LatestStats {
    /// Model.
    pub model: Arc<str>,
    /// Stats payload.
    pub stats: Stats,
    /// Last time that the replica was heard of, in microseconds.
    pub liveness_us: u64,
}

/// Content of GET /snapshot.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct IndexSummary {
    /// Rows by tenant, then replica.
    pub replicas: Vec<ReplicaSummary>,
    /// Tenants with their number of distinct prefixes, sorted.
    pub tenants: Vec<(Arc<str>, u64)>,
    /// Number of distinct prefixes of all tenants.
    pub total_prefixes: u64,
}

/// Replicas with stats and the number of prefixes of one (tenant, model).
pub(crate) fn cache_state(tables: &Tables, tenant: &str, model: &str) -> CacheState {
    if tenant == RESERVED_TENANT {
        return CacheState::default();
    }
    let catalog = tables.engines.load();
    let now_us = tables.status.load().time_us;
    let engines = catalog.of_model(tenant, model).map(|engine| catalog.summary(engine, now_us)).collect();
    let replicas = replica_stats(tables, tenant, model).into_iter().map(|row| (row.replica, row.stats)).collect();
    let total_prefixes = tables.domain(tenant, model, &tables.names.guard()).map_or(0, |domain| domain.prefixes.get());
    CacheState { replicas, total_prefixes, engines }
}

/// Returns the latest stats of a model's replicas, sorted by replica. Heartbeats take precedence over the log.
pub(crate) fn replica_stats(tables: &Tables, tenant: &str, model: &str) -> Vec<ReportedStats> {
    let mut rows = Vec::new();
    for engine in tables.engines.load().of_model(tenant, model) {
        let Some(TimedStats { stats, at_us }) = engine.live_stats() else { continue };
        rows.push(ReportedStats { replica: engine.id().replica.as_str().into(), stats, reported_us: at_us });
    }
    if let Some((_, directory)) = tables.directory(tenant, model, &tables.names.guard()) {
        for replica in directory.reporting.load().iter() {
            let Some(TimedStats { stats, at_us }) = replica.logged_stats() else { continue };
            rows.push(ReportedStats { replica: Arc::clone(&replica.name), stats, reported_us: at_us });
        }
    }
    // The sort is stable, so the row from a heartbeat comes first and is kept.
    rows.sort_by(|a, b| a.replica.cmp(&b.replica));
    rows.dedup_by(|a, b| a.replica == b.replica);
    rows
}

/// All replicas that have entries or stats, or are registered, by tenant, model and name.
pub(crate) fn replicas(tables: &Tables) -> Vec<ReplicaStatus> {
    let empty_row = |id: ReplicaId| ReplicaStatus { id, scheme: "".into(), entries: 0, stats: None, engine: None };
    let mut rows = BTreeMap::new();
    for engine in tables.engines.load().summaries(tables.status.load().time_us) {
        let id = engine.engine.registration.id.clone();
        rows.insert(id.clone(), ReplicaStatus { engine: Some(engine), ..empty_row(id) });
    }
    let guard = tables.names.guard();
    let mut first_schemes = BTreeMap::new();
    for (_, item) in tables.names.iter(&guard) {
        let NamedItem::Scope(scope) = item else { continue };
        for replica in scope.serving.load().iter() {
            let first = first_schemes.entry((replica.domain.id, replica.number)).or_insert(&scope.scheme);
            *first = (*first).min(&scope.scheme);
        }
    }
    for (_, item) in tables.names.iter(&guard) {
        let NamedItem::Domain(domain, directory) = item else { continue };
        if domain.tenant.is_reserved {
            continue;
        }
        for replica in directory.slots.load().iter() {
            let id = replica.id();
            let row = rows.entry(id.clone()).or_insert_with(|| empty_row(id));
            if let Some(scheme) = first_schemes.get(&(domain.id, replica.number)) {
                row.scheme = Arc::clone(scheme);
            }
            row.entries = replica.entries.get();
            row.stats = replica
                .stats
                .load()
                .as_ref()
                .map(|report| TimedStats { stats: report.stats, at_us: report.liveness_us });
        }
    }
    for engine in tables.engines.load().iter() {
        if let Some(row) = rows.get_mut(engine.id()) {
            row.stats = engine.live_stats().or(row.stats);
        }
    }
    rows.into_values().collect()
}

/// Number of replicas with entries or stats.
pub(crate) fn replica_count(tables: &Tables) -> u64 {
    let is_replica =
        |item: &&NamedItem| matches!(item, NamedItem::Replica(replica) if !replica.domain.tenant.is_reserved);
    tables.names.pin().values().filter(is_replica).count() as u64
}

/// All models with their number of distinct prefixes, sorted.
pub(crate) fn models(tables: &Tables) -> Vec<(Arc<str>, u64)> {
    let guard = tables.names.guard();
    let mut models: Vec<(Arc<str>, u64)> = tables
        .names
        .iter(&guard)
        .filter_map(|(_, item)| match item {
            NamedItem::Model(model) if model.domains.get() > 0 => Some((Arc::clone(&model.name), model.prefixes.get())),
            _ => None,
        })
        .collect();
    models.sort_unstable();
    models
}

/// All rows of GET /snapshot. Scans every entry.
pub(crate) fn summary(tables: &Tables, hash_seed: u64) -> IndexSummary {
    let mut rows: BTreeMap<(Arc<str>, Arc<str>), ReplicaSummary> = BTreeMap::new();
    for ReplicaEntries { replica, entries, newest_us } in entries_per_replica(tables, hash_seed) {
        let row = ensure_row(&mut rows, &replica.domain.tenant.name, &replica.name);
        row.entries += entries;
        row.last_event_us = row.last_event_us.max(newest_us);
    }
    let mut tenants: BTreeMap<Arc<str>, u64> = BTreeMap::new();
    let guard = tables.names.guard();
    for (_, item) in tables.names.iter(&guard) {
        match item {
            NamedItem::Tenant(tenant) if !tenant.is_reserved && tenant.entries.get() > 0 => {
                tenants.insert(Arc::clone(&tenant.name), tenant.prefixes.get());
            }
            NamedItem::Domain(domain, directory) if !domain.tenant.is_reserved => {
                for replica in directory.reporting.load().iter() {
                    let Some(report) = replica.stats.load_full() else { continue };
                    tenants.entry(Arc::clone(&domain.tenant.name)).or_insert(domain.tenant.prefixes.get());
                    let kept = &mut ensure_row(&mut rows, &domain.tenant.name, &replica.name).stats;
                    prefer_latest(kept, &domain.model, report.stats, report.liveness_us);
                }
            }
            _ => {}
        }
    }
    for engine in tables.engines.load().iter() {
        let Some(TimedStats { stats, at_us }) = engine.live_stats() else { continue };
        let tenant = Arc::from(engine.id().tenant.as_str());
        let model = Arc::from(engine.id().model.as_str());
        let replica = Arc::from(engine.id().replica.as_str());
        prefer_latest(&mut ensure_row(&mut rows, &tenant, &replica).stats, &model, stats, at_us);
        tenants.entry(tenant).or_insert(0);
    }
    let total_prefixes = tenants.values().sum();
    let replicas = rows.into_values().collect();
    IndexSummary { replicas, tenants: tenants.into_iter().collect(), total_prefixes }
}

/// The totals of one replica's entries.
struct ReplicaEntries {
    replica: Arc<Replica>,
    entries: u64,
    /// Newest last-seen time in microseconds.
    newest_us: u64,
}

/// Scans the store, and returns the totals of each replica that has visible entries.
fn entries_per_replica(tables: &Tables, hash_seed: u64) -> Vec<ReplicaEntries> {
    // While this reader is pinned, no replica slot is reused.
    let _pin = tables.store.readers.pin(0);
    let guard = tables.names.guard();
    let mut slots_by_partition: HashMap<u64, Arc<ReplicaSlots>, SeededHash> =
        HashMap::with_hasher(SeededHash(hash_seed));
    for (_, item) in tables.names.iter(&guard) {
        if let NamedItem::Partition(partition) = item
            && let Domain { tenant, model, .. } = &*partition.domain
            && !tenant.is_reserved
            && let Some((_, directory)) = tables.directory(&tenant.name, model, &guard)
        {
            slots_by_partition.insert(partition.id, directory.slots.load_full());
        }
    }
    let mut by_replica = HashMap::with_hasher(SeededHash(hash_seed));
    for_each_span(&tables.store, |partition, span| {
        let Some(replica) = slots_by_partition.get(&partition).and_then(|slots| slots.get_any(span.slot)) else {
            return;
        };
        let empty = || ReplicaEntries { replica: Arc::clone(replica), entries: 0, newest_us: 0 };
        let totals = by_replica.entry(Arc::as_ptr(replica)).or_insert_with(empty);
        totals.entries += u64::from(span.len());
        totals.newest_us = totals.newest_us.max(span.seen_us);
    });
    // The entries of a registered engine have no time of their own, so its last report counts.
    let engines = tables.engines.load();
    for totals in by_replica.values_mut().filter(|totals| period::is_registered(totals.newest_us)) {
        totals.newest_us = engines.get(&totals.replica.id()).map_or(0, |engine| engine.state.load().last_report_us);
    }
    by_replica.into_values().collect()
}

fn ensure_row<'r>(
    rows: &'r mut BTreeMap<(Arc<str>, Arc<str>), ReplicaSummary>,
    tenant: &Arc<str>,
    replica: &Arc<str>,
) -> &'r mut ReplicaSummary {
    let tenant = Arc::clone(tenant);
    let replica = Arc::clone(replica);
    rows.entry((Arc::clone(&tenant), Arc::clone(&replica))).or_insert(ReplicaSummary {
        tenant,
        replica,
        stats: None,
        entries: 0,
        last_event_us: 0,
    })
}

/// Keeps the stats with the latest liveness. On a tie, those of the alphabetically first model.
fn prefer_latest(kept: &mut Option<LatestStats>, model: &Arc<str>, stats: Stats, liveness_us: u64) {
    let is_newer = kept
        .as_ref()
        .is_none_or(|kept| liveness_us > kept.liveness_us || (liveness_us == kept.liveness_us && *model < kept.model));
    if is_newer {
        *kept = Some(LatestStats { model: Arc::clone(model), stats, liveness_us });
    }
}
