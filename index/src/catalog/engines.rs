//! The registered engines, as lookups and operators see them. The writer replaces the whole catalog when a registration
//! changes. A *scope* is a tenant, a model and a hash scheme.

use crate::delta::{Heartbeat, TimedStats, Update};
use crate::engine::{DisplacedEngine, EngineState, EngineStatus, RegisteredEngine, Registration, ReplicaId};
use crate::fingerprint::HASH_BYTES;
use arc_swap::{ArcSwap, ArcSwapOption};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long the summary of an engine warns that it has displaced another engine, in microseconds.
const DISPLACEMENT_WARNING_US: u64 = 10 * 60 * 1_000_000;

/// Registered engine with its state, which the writer replaces with each report.
pub(crate) struct SharedEngine {
    pub(crate) engine: RegisteredEngine,
    pub(crate) state: ArcSwap<EngineState>,
    /// Latest heartbeat. The writer never reads it.
    pub(crate) heartbeat: ArcSwapOption<Heartbeat>,
}

/// All registered engines by tenant, model and replica.
#[derive(Default)]
pub(crate) struct EngineCatalog {
    all: BTreeMap<Arc<ReplicaId>, Arc<SharedEngine>>,
    /// The engines with a block size, in groups of one scope and one size. The groups are sorted by scope, and each
    /// group by the time of registration.
    size_groups: Vec<Vec<Arc<SharedEngine>>>,
    /// All engines, sorted by scope and then by replica.
    by_scope: Vec<Arc<SharedEngine>>,
    /// Memory of all registrations.
    pub(crate) bytes: u64,
}

/// Registered engine with its current state.
#[derive(Clone, Debug, PartialEq)]
pub struct EngineSummary {
    /// Registration.
    pub engine: RegisteredEngine,
    /// State after its last report.
    pub state: EngineState,
    /// A warning for operators if this registration conflicts with another registration.
    pub conflict: Option<String>,
}

impl EngineCatalog {
    pub(crate) fn get(&self, id: &ReplicaId) -> Option<&Arc<SharedEngine>> {
        self.all.get(id)
    }

    /// Returns a copy in which these engines are added or replaced.
    pub(crate) fn with(&self, engines: Vec<(RegisteredEngine, EngineState)>) -> Self {
        let mut all = self.all.clone();
        for (engine, state) in engines {
            let id = Arc::new(engine.registration.id.clone());
            let state = ArcSwap::from_pointee(state);
            let heartbeat = ArcSwapOption::empty();
            all.insert(id, Arc::new(SharedEngine { engine, state, heartbeat }));
        }
        Self::new(all)
    }

    /// Returns a copy without these engines.
    pub(crate) fn without<'i>(&self, ids: impl Iterator<Item = &'i ReplicaId>) -> Self {
        let mut all = self.all.clone();
        for id in ids {
            all.remove(id);
        }
        Self::new(all)
    }

    fn new(all: BTreeMap<Arc<ReplicaId>, Arc<SharedEngine>>) -> Self {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for engine in all.values().filter(|engine| engine.block_tokens() > 0) {
            groups.entry((engine.scope(), engine.block_tokens())).or_default().push(Arc::clone(engine));
        }
        let mut size_groups: Vec<_> = groups.into_values().collect();
        for group in &mut size_groups {
            group.sort_by_key(|engine| engine.engine.registered_us);
        }
        let mut by_scope: Vec<_> = all.values().cloned().collect();
        // The sort is stable, so the engines of a scope stay sorted by replica.
        by_scope.sort_by(|a, b| a.scope().cmp(&b.scope()));
        let bytes = all.values().map(|engine| engine.engine.registration.counted_bytes()).sum();
        Self { all, size_groups, by_scope, bytes }
    }

    /// Memory of a tenant's registrations.
    pub(crate) fn bytes_of(&self, tenant: &str) -> u64 {
        self.of_tenant(tenant).map(|engine| engine.engine.registration.counted_bytes()).sum()
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<SharedEngine>> {
        self.all.values()
    }

    /// Engines of a tenant, of all models.
    pub(crate) fn of_tenant(&self, tenant: &str) -> impl Iterator<Item = &Arc<SharedEngine>> {
        self.starting_at(tenant, "").take_while(move |engine| engine.id().tenant == tenant)
    }

    /// Engines of a tenant and model.
    pub(crate) fn of_model(&self, tenant: &str, model: &str) -> impl Iterator<Item = &Arc<SharedEngine>> {
        let is_of_model = move |id: &ReplicaId| id.tenant == tenant && id.model == model;
        self.starting_at(tenant, model).take_while(move |engine| is_of_model(engine.id()))
    }

    /// Engines of a scope, sorted by replica.
    pub(crate) fn of_scope(&self, tenant: &str, model: &str, scheme: &str) -> &[Arc<SharedEngine>] {
        let scope = (tenant, model, scheme);
        let start = self.by_scope.partition_point(|engine| engine.scope() < scope);
        let end = self.by_scope.partition_point(|engine| engine.scope() <= scope);
        &self.by_scope[start..end]
    }

    /// Iterates over all engines from this tenant and model on.
    fn starting_at(&self, tenant: &str, model: &str) -> impl Iterator<Item = &Arc<SharedEngine>> {
        let first = ReplicaId { tenant: tenant.to_owned(), model: model.to_owned(), replica: String::new() };
        self.all.range(first..).map(|(_, engine)| engine)
    }

    /// The engines of a scope in groups of one block size, ascending by size. No group is empty.
    pub(crate) fn size_groups(&self, tenant: &str, model: &str, scheme: &str) -> &[Vec<Arc<SharedEngine>>] {
        let scope = (tenant, model, scheme);
        let start = self.size_groups.partition_point(|group| group[0].scope() < scope);
        let end = self.size_groups.partition_point(|group| group[0].scope() <= scope);
        &self.size_groups[start..end]
    }

    /// Tokens of a block of the scope's reference engine; `None` if no engine is active.
    pub(crate) fn block_tokens(&self, tenant: &str, model: &str, scheme: &str) -> Option<u32> {
        self.reference(tenant, model, scheme).map(|first| first.block_tokens())
    }

    /// The engine that the others of its scope should agree with: the active engine that registered first.
    fn reference(&self, tenant: &str, model: &str, scheme: &str) -> Option<&Arc<SharedEngine>> {
        let groups = self.size_groups(tenant, model, scheme).iter();
        let first_of_each_size = groups.filter_map(|group| group.iter().find(|engine| !engine.is_hidden()));
        first_of_each_size.min_by_key(|engine| (engine.engine.registered_us, engine.id()))
    }

    /// Returns a warning for the producer if the hash length or block size of an update differs from the engines that
    /// are registered in its scope. Checks only the first entry.
    pub(crate) fn contradiction(&self, update: &Update) -> Option<String> {
        let first = update.entries.first()?;
        let reference = self.reference(&update.tenant, &update.model, &update.scheme)?;
        let engine = &reference.id().replica;
        let (hash, tokens) = match &first.chain {
            Some(chain) => chain.blocks().next()?,
            None => first.singles.iter().next()?,
        };
        let width = hash.len();
        if width != HASH_BYTES {
            return Some(format!(
                "hashes of {} have {width} bytes, but those of {engine} have {HASH_BYTES}; lookups can't match both",
                update.replica
            ));
        }
        // Only the first block of a chain reveals the block size.
        let block_tokens = reference.block_tokens();
        if first.chain.is_none() || u32::try_from(tokens) == Ok(block_tokens) {
            return None;
        }
        Some(format!(
            "blocks of {} have {tokens} tokens, but those of {engine} have {block_tokens}; lookups by hashes can't match both",
            update.replica
        ))
    }

    /// Returns an engine with its current state and any conflict.
    pub(crate) fn summary(&self, shared: &SharedEngine, now_us: u64) -> EngineSummary {
        let (tenant, model, scheme) = shared.scope();
        let engine = shared.engine.clone();
        let reference = if shared.is_hidden() { None } else { self.reference(tenant, model, scheme) };
        let conflict = conflict(&engine, reference, now_us);
        EngineSummary { engine, state: shared.live_state(), conflict }
    }

    /// Summaries of all engines by tenant, model and replica.
    pub(crate) fn summaries(&self, now_us: u64) -> Vec<EngineSummary> {
        self.iter().map(|engine| self.summary(engine, now_us)).collect()
    }
}

/// Returns a warning if an engine has recently displaced another, or has another block size than `reference`.
fn conflict(engine: &RegisteredEngine, reference: Option<&Arc<SharedEngine>>, now_us: u64) -> Option<String> {
    if let Some(DisplacedEngine { address, at_us }) = &engine.displaced
        && now_us.saturating_sub(*at_us) < DISPLACEMENT_WARNING_US
    {
        return Some(format!(
            "the engine at {address} reported under the same replica id; give each engine its own --replica-id"
        ));
    }
    let info = &engine.registration.info;
    let first = &reference?.engine.registration;
    // The block size is 0 until the engine has sent an event.
    (info.block_tokens > 0 && first.info.block_tokens != info.block_tokens).then(|| {
        format!(
            "its blocks have {} tokens, but those of {} have {}; start all engines of the model with the same block size",
            info.block_tokens, first.id.replica, first.info.block_tokens
        )
    })
}

impl SharedEngine {
    /// Tenant, model and hash scheme.
    fn scope(&self) -> (&str, &str, &str) {
        let Registration { id, info, .. } = &self.engine.registration;
        (&id.tenant, &id.model, &info.scheme)
    }

    /// Tokens of a block; 0 until the engine has sent an event.
    pub(crate) fn block_tokens(&self) -> u32 {
        self.engine.registration.info.block_tokens
    }

    pub(crate) fn id(&self) -> &ReplicaId {
        &self.engine.registration.id
    }

    /// State for readers, in which a heartbeat counts as a report.
    pub(crate) fn live_state(&self) -> EngineState {
        let state = **self.state.load();
        let heard_us = self.heartbeat.load().as_ref().map_or(0, |last| last.current_us);
        EngineState { last_report_us: state.last_report_us.max(heard_us), ..state }
    }

    /// Returns the stats of the latest heartbeat.
    pub(crate) fn live_stats(&self) -> Option<TimedStats> {
        self.heartbeat.load().as_ref()?.timed_stats()
    }

    /// True if lookups must not return the replica.
    pub(crate) fn is_hidden(&self) -> bool {
        self.state.load().status != EngineStatus::Active
    }
}
