//! Aggregate queries for operators: GetCacheState, the rows of GET /snapshot, and the models for metrics. They read
//! the shared tables without locks and leave out the reserved tenant.
//!
//! Stats have two sources: deltas in the log, and the heartbeats of registered engines, which bypass the log.

use crate::catalog::directory::ReplicaSlots;
use crate::catalog::engines::EngineSummary;
use crate::catalog::names::{Domain, Replica};
use crate::catalog::seeded_hash::SeededHash;
use crate::catalog::tables::{NamedItem, Tables};
use crate::delta::{Stats, TimedStats};
use crate::engine::ReplicaId;
use crate::limits::RESERVED_TENANT;
use crate::lookup::scratch::SHARED_READER_SLOT_HINT;
use crate::period;
use crate::store::DomainSlot;
use crate::store::chain_lookup::for_each_span;
use std::cmp::Reverse;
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
    /// Hash scheme of its entries, the alphabetically first if there are several; `None` if it serves none.
    pub scheme: Option<Arc<str>>,
    /// Number of entries.
    pub entries: u64,
    /// Latest stats. Their time is when the replica was last heard of, which can be after it reported them.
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
    /// Newest last-seen time of these entries in microseconds; `None` if there are none.
    pub last_event_us: Option<u64>,
}

/// Stats of a replica for the model under which it was last heard of. The alphabetically first model wins a tie.
#[derive(Clone, Debug, PartialEq)]
pub struct LatestStats {
    /// Model.
    pub model: Arc<str>,
    /// The reported values.
    pub stats: Stats,
    /// Last time that the replica was heard of, in microseconds.
    pub liveness_us: u64,
}

/// Content of GET /snapshot.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct IndexSummary {
    /// Rows by tenant, then replica.
    pub replicas: Vec<ReplicaSummary>,
    /// Number of distinct prefixes of each tenant.
    pub prefixes_by_tenant: BTreeMap<Arc<str>, u64>,
    /// Number of distinct prefixes of all tenants.
    pub total_prefixes: u64,
}

/// Replicas with stats and the number of prefixes of one (tenant, model).
pub(crate) fn cache_state(tables: &Tables, tenant: &str, model: &str) -> CacheState {
    if tenant == RESERVED_TENANT {
        return CacheState::default();
    }
    let mut state = state_of_model(tables, tenant, model);
    let catalog = tables.engines.load();
    for other in tables.other_names.load().models(tenant, model) {
        let CacheState { replicas, total_prefixes, engines } = state_of_model(tables, tenant, other);
        let has_name = |replica: &str| catalog.has_other_name(tenant, other, replica, model);
        if engines.iter().any(|summary| has_name(replica_of(summary))) {
            state.total_prefixes += total_prefixes;
        }
        state.replicas.extend(replicas.into_iter().filter(|(replica, _)| has_name(replica)));
        state.engines.extend(engines.into_iter().filter(|summary| has_name(replica_of(summary))));
    }
    // An engine can have a sidecar for each of its names.
    state.replicas.sort_by(|a, b| a.0.cmp(&b.0));
    state.replicas.dedup_by(|a, b| a.0 == b.0);
    state.engines.sort_by(|a, b| replica_of(a).cmp(replica_of(b)));
    state.engines.dedup_by(|a, b| replica_of(a) == replica_of(b));
    state
}

fn replica_of(summary: &EngineSummary) -> &str {
    &summary.engine.registration.id.replica
}

fn state_of_model(tables: &Tables, tenant: &str, model: &str) -> CacheState {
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
            let Some(TimedStats { stats, at_us }) = replica.timed_logged_stats() else { continue };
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
    let mut rows = BTreeMap::new();
    for row in logged_replicas(tables) {
        rows.insert(row.id.clone(), row);
    }
    let catalog = tables.engines.load();
    let now_us = tables.status.load().time_us;
    for engine in catalog.iter() {
        let row = rows.entry(engine.id().clone()).or_insert_with_key(|id| ReplicaStatus {
            id: id.clone(),
            scheme: None,
            entries: 0,
            stats: None,
            engine: None,
        });
        row.engine = Some(catalog.summary(engine, now_us));
        row.stats = engine.live_stats().or(row.stats);
    }
    rows.into_values().collect()
}

/// The replicas that have entries or logged stats, without their registrations.
fn logged_replicas(tables: &Tables) -> Vec<ReplicaStatus> {
    let schemes = first_schemes(tables);
    let mut rows = Vec::new();
    for item in tables.names.pin().values() {
        let NamedItem::Domain(domain, directory) = item else { continue };
        if domain.tenant.is_reserved {
            continue;
        }
        for replica in directory.slots.load().iter() {
            let logged = replica.logged_stats.load();
            rows.push(ReplicaStatus {
                id: replica.id(),
                scheme: schemes.get(&replica.domain_slot()).cloned(),
                entries: replica.entries.get(),
                stats: logged.as_ref().map(|logged| TimedStats { stats: logged.stats, at_us: logged.liveness_us }),
                engine: None,
            });
        }
    }
    rows
}

/// The alphabetically first hash scheme that each replica serves.
fn first_schemes(tables: &Tables) -> BTreeMap<DomainSlot, Arc<str>> {
    let mut schemes = BTreeMap::new();
    for item in tables.names.pin().values() {
        let NamedItem::Scope(scope) = item else { continue };
        for replica in scope.serving.load().iter() {
            let slot = replica.domain_slot();
            if schemes.get(&slot).is_none_or(|first| scope.scheme < *first) {
                schemes.insert(slot, Arc::clone(&scope.scheme));
            }
        }
    }
    schemes
}

/// Number of replicas with entries or stats, counted once for each model.
pub(crate) fn replica_count(tables: &Tables) -> u64 {
    let is_replica =
        |item: &&NamedItem| matches!(item, NamedItem::Replica(replica) if !replica.domain.tenant.is_reserved);
    tables.names.pin().values().filter(is_replica).count() as u64
}

/// All models with their number of distinct prefixes, sorted.
pub(crate) fn prefixes_by_model(tables: &Tables) -> Vec<(Arc<str>, u64)> {
    let mut models = Vec::new();
    for item in tables.names.pin().values() {
        // `domains` is 0 for a model that only the reserved tenant has.
        if let NamedItem::Model(model) = item
            && model.domains.get() > 0
        {
            models.push((Arc::clone(&model.name), model.prefixes.get()));
        }
    }
    models.sort_unstable();
    models
}

/// All rows of GET /snapshot. Scans every entry.
pub(crate) fn summary(tables: &Tables, hash_seed: u64) -> IndexSummary {
    let mut builder = SummaryBuilder::default();
    builder.add_entries(tables, hash_seed);
    builder.add_tenants_with_entries(tables);
    builder.add_logged_stats(tables);
    builder.add_heartbeats(tables);
    IndexSummary {
        replicas: builder.rows.into_values().collect(),
        total_prefixes: builder.prefixes_by_tenant.values().sum(),
        prefixes_by_tenant: builder.prefixes_by_tenant,
    }
}

#[derive(Default)]
struct SummaryBuilder {
    /// Rows by tenant and replica.
    rows: BTreeMap<(Arc<str>, Arc<str>), ReplicaSummary>,
    prefixes_by_tenant: BTreeMap<Arc<str>, u64>,
}

impl SummaryBuilder {
    fn add_entries(&mut self, tables: &Tables, hash_seed: u64) {
        for ReplicaEntries { replica, entries, newest_us } in entries_per_replica(tables, hash_seed) {
            let row = self.row(Arc::clone(&replica.domain.tenant.name), Arc::clone(&replica.name));
            row.entries += entries;
            row.last_event_us = row.last_event_us.max(newest_us);
        }
    }

    fn add_tenants_with_entries(&mut self, tables: &Tables) {
        for item in tables.names.pin().values() {
            if let NamedItem::Tenant(tenant) = item
                && !tenant.is_reserved
                && tenant.entries.get() > 0
            {
                self.prefixes_by_tenant.insert(Arc::clone(&tenant.name), tenant.prefixes.get());
            }
        }
    }

    fn add_logged_stats(&mut self, tables: &Tables) {
        for item in tables.names.pin().values() {
            let NamedItem::Domain(domain, directory) = item else { continue };
            let Domain { tenant, model, .. } = &**domain;
            if tenant.is_reserved {
                continue;
            }
            for replica in directory.reporting.load().iter() {
                let Some(logged) = replica.logged_stats.load_full() else { continue };
                let stats =
                    LatestStats { model: Arc::clone(model), stats: logged.stats, liveness_us: logged.liveness_us };
                self.row(Arc::clone(&tenant.name), Arc::clone(&replica.name)).keep_if_latest(stats);
                self.prefixes_by_tenant.entry(Arc::clone(&tenant.name)).or_insert(tenant.prefixes.get());
            }
        }
    }

    fn add_heartbeats(&mut self, tables: &Tables) {
        for engine in tables.engines.load().iter() {
            let Some(TimedStats { stats, at_us }) = engine.live_stats() else { continue };
            let id = engine.id();
            let tenant = Arc::from(id.tenant.as_str());
            let stats = LatestStats { model: id.model.as_str().into(), stats, liveness_us: at_us };
            self.row(Arc::clone(&tenant), id.replica.as_str().into()).keep_if_latest(stats);
            // List the tenant even if it has neither entries nor logged stats.
            self.prefixes_by_tenant.entry(tenant).or_insert(0);
        }
    }

    /// Finds or creates a row.
    fn row(&mut self, tenant: Arc<str>, replica: Arc<str>) -> &mut ReplicaSummary {
        let key = (Arc::clone(&tenant), Arc::clone(&replica));
        self.rows.entry(key).or_insert(ReplicaSummary { tenant, replica, stats: None, entries: 0, last_event_us: None })
    }
}

impl ReplicaSummary {
    fn keep_if_latest(&mut self, new: LatestStats) {
        let new_rank = (new.liveness_us, Reverse(&new.model));
        if self.stats.as_ref().is_none_or(|old| new_rank > (old.liveness_us, Reverse(&old.model))) {
            self.stats = Some(new);
        }
    }
}

/// The totals of one replica's entries.
struct ReplicaEntries {
    replica: Arc<Replica>,
    entries: u64,
    /// Newest last-seen time in microseconds; `None` if the engine was unregistered during the scan.
    newest_us: Option<u64>,
}

/// Scans the store, and returns the totals of each replica that has visible entries.
fn entries_per_replica(tables: &Tables, hash_seed: u64) -> Vec<ReplicaEntries> {
    // While this reader is pinned, no replica slot is reused.
    let _pin = tables.store.readers.pin(SHARED_READER_SLOT_HINT);
    let slots_by_partition = slots_by_partition(tables, hash_seed);
    let mut by_replica = HashMap::with_hasher(SeededHash(hash_seed));
    for_each_span(&tables.store, |partition, span| {
        let Some(slots) = slots_by_partition.get(&partition) else { return };
        let Some(replica) = slots.get_including_hidden(span.slot) else { return };
        let empty = || ReplicaEntries { replica: Arc::clone(replica), entries: 0, newest_us: None };
        let totals = by_replica.entry(Arc::as_ptr(replica)).or_insert_with(empty);
        totals.entries += u64::from(span.len());
        totals.newest_us = totals.newest_us.max(Some(span.seen_us));
    });
    // A registered engine's entries store a period instead of an exact time, so use the time of its last report.
    let engines = tables.engines.load();
    for totals in by_replica.values_mut().filter(|totals| totals.newest_us.is_some_and(period::is_registered)) {
        totals.newest_us = engines.get(&totals.replica.id()).map(|engine| engine.state.load().last_report_us);
    }
    by_replica.into_values().collect()
}

/// The replicas that the spans of each partition refer to, by partition id.
fn slots_by_partition(tables: &Tables, hash_seed: u64) -> HashMap<u64, Arc<ReplicaSlots>, SeededHash> {
    let guard = tables.names.guard();
    let mut slots = HashMap::with_hasher(SeededHash(hash_seed));
    for (_, item) in tables.names.iter(&guard) {
        if let NamedItem::Partition(partition) = item
            && let Domain { tenant, model, .. } = &*partition.domain
            && !tenant.is_reserved
            && let Some((_, directory)) = tables.directory(&tenant.name, model, &guard)
        {
            slots.insert(partition.id, directory.slots.load_full());
        }
    }
    slots
}
