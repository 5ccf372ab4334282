//! Aggregate queries for operators: GetCacheState, the rows of GET /snapshot, and the models for metrics. They read
//! the shared tables without locks and leave out the reserved tenant.

use crate::catalog::engines::{EngineSummary, SharedEngine};
use crate::catalog::names::{Domain, NamedItem, Replica, ReplicaSlots};
use crate::catalog::tables::{NameKind, SeededHash, Tables};
use crate::delta::Stats;
use crate::engine::ReplicaId;
use crate::limits::RESERVED_TENANT;
use crate::period::REGISTERED;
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
    pub stats: Option<(Stats, u64)>,
    /// Registration, if the engine is registered.
    pub engine: Option<EngineSummary>,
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
    let (catalog, now_us) = (tables.engines.load(), tables.status.load().time_us);
    let engines = catalog.of_model(tenant, model).map(|engine| catalog.summary(engine, now_us)).collect();
    let replicas = replica_stats(tables, tenant, model).into_iter().map(|(name, stats, _)| (name, stats)).collect();
    let total_prefixes = tables.domain(tenant, model, &tables.names.guard()).map_or(0, |domain| domain.prefixes.get());
    CacheState { replicas, total_prefixes, engines }
}

/// Latest stats of the replicas of a (tenant, model), and the times of their reports, by replica. Those of a heartbeat
/// are preferred.
pub(crate) fn replica_stats(tables: &Tables, tenant: &str, model: &str) -> Vec<(Arc<str>, Stats, u64)> {
    let live = |engine: &Arc<SharedEngine>| {
        engine.live_stats().map(|(stats, at_us)| (engine.id().replica.as_str().into(), stats, at_us))
    };
    let logged = |replica: &Arc<Replica>| {
        let report = replica.stats.load_full()?;
        Some((Arc::clone(&replica.name), report.stats, report.payload_us))
    };
    let mut rows: Vec<(Arc<str>, Stats, u64)> =
        tables.engines.load().of_model(tenant, model).filter_map(live).collect();
    if let Some((_, directory)) = tables.directory(tenant, model, &tables.names.guard()) {
        rows.extend(directory.reporting.load().iter().filter_map(logged));
    }
    rows.sort_by(|a, b| a.0.cmp(&b.0));
    rows.dedup_by(|a, b| a.0 == b.0);
    rows
}

/// All replicas that have entries or stats, or are registered, by tenant, model and name.
pub(crate) fn replicas(tables: &Tables) -> Vec<ReplicaStatus> {
    let new = |id: ReplicaId| ReplicaStatus { id, scheme: "".into(), entries: 0, stats: None, engine: None };
    let engines = tables.engines.load().summaries(tables.status.load().time_us);
    let registered = |engine: EngineSummary| {
        let id = engine.engine.registration.id.clone();
        (id.clone(), ReplicaStatus { engine: Some(engine), ..new(id) })
    };
    let mut rows: BTreeMap<ReplicaId, ReplicaStatus> = engines.into_iter().map(registered).collect();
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
            let row = rows.entry(id.clone()).or_insert_with(|| new(id));
            if let Some(scheme) = first_schemes.get(&(domain.id, replica.number)) {
                row.scheme = Arc::clone(scheme);
            }
            row.entries = replica.entries.get();
            row.stats = replica.stats.load().as_ref().map(|report| (report.stats, report.liveness_us));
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
    for (replica, entries, newest_us) in entries_per_replica(tables, hash_seed) {
        let row = row(&mut rows, &replica.domain.tenant.name, &replica.name);
        row.entries += entries;
        row.last_event_us = row.last_event_us.max(newest_us);
    }
    let mut tenants: BTreeMap<Arc<str>, u64> = BTreeMap::new();
    let guard = tables.names.guard();
    for (key, item) in tables.names.iter(&guard) {
        match (key.kind, item) {
            (NameKind::Tenant, NamedItem::Tenant(tenant)) if !tenant.is_reserved && tenant.entries.get() > 0 => {
                tenants.insert(Arc::clone(&tenant.name), tenant.prefixes.get());
            }
            (NameKind::Domain, NamedItem::Domain(domain, directory)) if !domain.tenant.is_reserved => {
                for replica in directory.reporting.load().iter() {
                    let Some(report) = replica.stats.load_full() else { continue };
                    tenants.entry(Arc::clone(&domain.tenant.name)).or_insert(domain.tenant.prefixes.get());
                    let kept = &mut row(&mut rows, &domain.tenant.name, &replica.name).stats;
                    prefer_latest(kept, &domain.model, report.stats, report.liveness_us);
                }
            }
            _ => {}
        }
    }
    for engine in tables.engines.load().iter() {
        let Some((stats, at_us)) = engine.live_stats() else { continue };
        let [tenant, model, replica] =
            [&engine.id().tenant, &engine.id().model, &engine.id().replica].map(|name| Arc::from(&**name));
        prefer_latest(&mut row(&mut rows, &tenant, &replica).stats, &model, stats, at_us);
        tenants.entry(tenant).or_insert(0);
    }
    let total_prefixes = tenants.values().sum();
    let replicas = rows.into_values().collect();
    IndexSummary { replicas, tenants: tenants.into_iter().collect(), total_prefixes }
}

/// Number of visible entries and newest last-seen time of each replica, without the reserved tenant.
fn entries_per_replica(tables: &Tables, hash_seed: u64) -> Vec<(Arc<Replica>, u64, u64)> {
    // While this reader is pinned, no replica slot is reused.
    let _pin = tables.store.readers.pin(0);
    let guard = tables.names.guard();
    let mut directories: HashMap<u64, Arc<ReplicaSlots>, SeededHash> = HashMap::with_hasher(SeededHash(hash_seed));
    for (_, item) in tables.names.iter(&guard) {
        if let NamedItem::Partition(partition) = item
            && let Domain { tenant, model, .. } = &*partition.domain
            && !tenant.is_reserved
            && let Some((_, directory)) = tables.directory(&tenant.name, model, &guard)
        {
            directories.insert(partition.id, directory.slots.load_full());
        }
    }
    let mut entries_per_replica: HashMap<*const Replica, (&Arc<Replica>, u64, u64), SeededHash> =
        HashMap::with_hasher(SeededHash(hash_seed));
    for_each_span(&tables.store, |partition, span| {
        if let Some(replica) = directories.get(&partition).and_then(|slots| slots.get_any(span.slot)) {
            let sum = entries_per_replica.entry(Arc::as_ptr(replica)).or_insert((replica, 0, 0));
            *sum = (replica, sum.1 + u64::from(span.len()), sum.2.max(span.seen_us));
        }
    });
    // The entries of a registered engine have no time of their own.
    let engines = tables.engines.load();
    let time_us = |replica: &Replica, newest_us: u64| match newest_us & REGISTERED {
        0 => newest_us,
        _ => engines.get(&replica.id()).map_or(0, |engine| engine.state.load().last_report_us),
    };
    entries_per_replica
        .into_values()
        .map(|(replica, entries, newest_us)| (Arc::clone(replica), entries, time_us(replica, newest_us)))
        .collect()
}

fn row<'r>(
    rows: &'r mut BTreeMap<(Arc<str>, Arc<str>), ReplicaSummary>,
    tenant: &Arc<str>,
    replica: &Arc<str>,
) -> &'r mut ReplicaSummary {
    let (tenant, replica) = (Arc::clone(tenant), Arc::clone(replica));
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
    let newer = kept
        .as_ref()
        .is_none_or(|kept| liveness_us > kept.liveness_us || (liveness_us == kept.liveness_us && *model < kept.model));
    if newer {
        *kept = Some(LatestStats { model: Arc::clone(model), stats, liveness_us });
    }
}
