//! The registered engines, as lookups and operators see them. When a registration changes, the writer publishes a new
//! catalog, which shares all other engines and needs no sorting.
//!
//! A *scope* is a tenant, a model and a hash scheme. Its *reference* is the engine that the others should agree with:
//! of the active engines with a known block size, the one that registered first.

use crate::delta::{Heartbeat, TimedStats, Update};
use crate::engine::{DisplacedEngine, EngineState, EngineStatus, RegisteredEngine, Registration, ReplicaId};
use crate::fingerprint::HASH_BYTES;
use arc_swap::{ArcSwap, ArcSwapOption};
use std::cmp::Ordering;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// How long the summary of an engine warns that it has displaced another engine, in microseconds.
const DISPLACEMENT_WARNING_US: u64 = 10 * 60 * 1_000_000;

/// The names of a scope.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScopeNames<'a> {
    pub(crate) tenant: &'a str,
    pub(crate) model: &'a str,
    pub(crate) scheme: &'a str,
}

/// Registered engine with its state, which the writer replaces with each report.
pub(crate) struct SharedEngine {
    pub(crate) engine: RegisteredEngine,
    pub(crate) state: ArcSwap<EngineState>,
    /// Latest heartbeat. The writer never reads it.
    pub(crate) heartbeat: ArcSwapOption<Heartbeat>,
    /// See [`Registration::counted_bytes`].
    bytes: u64,
}

/// The engines of one scope that have the same block size.
#[derive(Clone)]
pub(crate) struct SizeGroup {
    pub(crate) block_tokens: u32,
    /// Sorted by the time of registration, and then by replica. Never empty.
    engines: Vec<Arc<SharedEngine>>,
}

impl SizeGroup {
    fn scope(&self) -> ScopeNames<'_> {
        self.engines[0].scope()
    }

    /// The active engine that registered first.
    pub(crate) fn first_active(&self) -> Option<&Arc<SharedEngine>> {
        self.engines.iter().find(|shared| shared.is_active())
    }
}

/// All registered engines by tenant, model and replica.
#[derive(Clone, Default)]
pub(crate) struct EngineCatalog {
    /// All engines, sorted by tenant, model and replica.
    by_id: Vec<Arc<SharedEngine>>,
    /// The engines with a known block size, sorted by scope and then by size.
    size_groups: Vec<SizeGroup>,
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
    /// The data-parallel ranks at its address, if its latest heartbeat names them.
    pub ranks: Option<RangeInclusive<u32>>,
}

impl EngineCatalog {
    pub(crate) fn get(&self, id: &ReplicaId) -> Option<&Arc<SharedEngine>> {
        self.by_id.get(self.by_id.binary_search_by(|engine| engine.id().cmp(id)).ok()?)
    }

    /// Returns a copy in which these engines are added or replaced.
    pub(crate) fn with(&self, engines: Vec<(RegisteredEngine, EngineState)>) -> Self {
        let mut catalog = self.clone();
        for (engine, state) in engines {
            catalog.remove(&engine.registration.id);
            let bytes = engine.registration.counted_bytes();
            let state = ArcSwap::from_pointee(state);
            catalog.insert(Arc::new(SharedEngine { engine, state, heartbeat: ArcSwapOption::empty(), bytes }));
        }
        catalog
    }

    /// Returns a copy without these engines.
    pub(crate) fn without<'i>(&self, ids: impl Iterator<Item = &'i ReplicaId>) -> Self {
        let mut catalog = self.clone();
        for id in ids {
            catalog.remove(id);
        }
        catalog
    }

    /// Adds an engine whose id isn't in the catalog.
    fn insert(&mut self, new: Arc<SharedEngine>) {
        self.bytes += new.bytes;
        if let Some(block_tokens) = new.block_tokens() {
            match self.find_size_group(new.scope(), block_tokens) {
                Ok(at) => {
                    let engines = &mut self.size_groups[at].engines;
                    engines.insert(engines.partition_point(|other| other.seniority() < new.seniority()), new.clone());
                }
                Err(at) => self.size_groups.insert(at, SizeGroup { block_tokens, engines: vec![new.clone()] }),
            }
        }
        self.by_scope.insert(self.position_by_scope(&new), new.clone());
        self.by_id.insert(self.by_id.partition_point(|other| other.id() < new.id()), new);
    }

    fn remove(&mut self, id: &ReplicaId) {
        let Ok(at) = self.by_id.binary_search_by(|engine| engine.id().cmp(id)) else { return };
        let old = self.by_id.remove(at);
        self.bytes -= old.bytes;
        self.by_scope.remove(self.position_by_scope(&old));
        if let Some(Ok(at)) = old.block_tokens().map(|block_tokens| self.find_size_group(old.scope(), block_tokens)) {
            let engines = &mut self.size_groups[at].engines;
            engines.remove(engines.partition_point(|other| other.seniority() < old.seniority()));
            if engines.is_empty() {
                self.size_groups.remove(at);
            }
        }
    }

    fn position_by_scope(&self, engine: &SharedEngine) -> usize {
        self.by_scope.partition_point(|other| (other.scope(), other.id()) < (engine.scope(), engine.id()))
    }

    /// Returns the position of a group, or else the position at which it belongs.
    fn find_size_group(&self, scope: ScopeNames<'_>, block_tokens: u32) -> Result<usize, usize> {
        self.size_groups.binary_search_by(|group| (group.scope(), group.block_tokens).cmp(&(scope, block_tokens)))
    }

    /// Memory of a tenant's registrations.
    pub(crate) fn bytes_of(&self, tenant: &str) -> u64 {
        self.of_tenant(tenant).map(|engine| engine.bytes).sum()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<SharedEngine>> {
        self.by_id.iter()
    }

    /// Engines of a tenant, of all models.
    pub(crate) fn of_tenant(&self, tenant: &str) -> impl Iterator<Item = &Arc<SharedEngine>> {
        range_of(&self.by_id, |engine| engine.id().tenant.as_str().cmp(tenant)).iter()
    }

    /// Engines of a tenant and model.
    pub(crate) fn of_model(&self, tenant: &str, model: &str) -> impl Iterator<Item = &Arc<SharedEngine>> {
        range_of(&self.by_id, |engine| (&*engine.id().tenant, &*engine.id().model).cmp(&(tenant, model))).iter()
    }

    /// True if the engine of a replica serves its model also under `name`.
    pub(crate) fn has_other_name(&self, tenant: &str, model: &str, replica: &str, name: &str) -> bool {
        let found = self.by_id.binary_search_by(|engine| {
            let id = engine.id();
            (&*id.tenant, &*id.model, &*id.replica).cmp(&(tenant, model, replica))
        });
        found.is_ok_and(|at| self.by_id[at].has_other_name(name))
    }

    /// Engines of a scope, sorted by replica.
    pub(crate) fn of_scope(&self, scope: ScopeNames<'_>) -> &[Arc<SharedEngine>] {
        range_of(&self.by_scope, |engine| engine.scope().cmp(&scope))
    }

    /// The groups of a scope, ascending by block size.
    pub(crate) fn size_groups(&self, scope: ScopeNames<'_>) -> &[SizeGroup] {
        range_of(&self.size_groups, |group| group.scope().cmp(&scope))
    }

    /// Tokens of a block of the scope's reference, if it has one.
    pub(crate) fn block_tokens(&self, scope: ScopeNames<'_>) -> Option<u32> {
        self.reference(scope)?.block_tokens()
    }

    fn reference(&self, scope: ScopeNames<'_>) -> Option<&Arc<SharedEngine>> {
        let first_of_each_size = self.size_groups(scope).iter().filter_map(SizeGroup::first_active);
        first_of_each_size.min_by_key(|shared| shared.seniority())
    }

    /// Returns a warning for the producer if the hash length or block size of an update differs from the reference
    /// of its scope. Checks only the first entry.
    pub(crate) fn contradiction_warning(&self, update: &Update) -> Option<String> {
        let first = update.entries.first()?;
        let reference =
            self.reference(ScopeNames { tenant: &update.tenant, model: &update.model, scheme: &update.scheme })?;
        let reference_name = &reference.id().replica;
        let (hash, tokens) = match &first.chain {
            Some(chain) => chain.blocks().next()?,
            None => first.singles.iter().next()?,
        };
        let width = hash.len();
        if width != HASH_BYTES {
            return Some(format!(
                "hashes of {} have {width} bytes, but those of {reference_name} have {HASH_BYTES}; \
                 lookups can't match both",
                update.replica
            ));
        }
        // A single hash can cover any number of blocks, so only a chain reveals the update's block size.
        let block_tokens = reference.block_tokens()?;
        if first.chain.is_none() || u32::try_from(tokens) == Ok(block_tokens) {
            return None;
        }
        Some(format!(
            "blocks of {} have {tokens} tokens, but those of {reference_name} have {block_tokens}; \
             lookups by hashes can't match both",
            update.replica
        ))
    }

    /// Returns an engine with its current state and any conflict.
    pub(crate) fn summary(&self, shared: &SharedEngine, now_us: u64) -> EngineSummary {
        let conflict = displacement_warning(&shared.engine, now_us).or_else(|| self.block_size_warning(shared));
        let ranks = shared.heartbeat.load().as_deref().and_then(Heartbeat::rank_range);
        EngineSummary { engine: shared.engine.clone(), state: shared.live_state(), conflict, ranks }
    }

    /// Returns a warning if an active engine has another block size than the reference of its scope.
    fn block_size_warning(&self, shared: &SharedEngine) -> Option<String> {
        if !shared.is_active() {
            return None;
        }
        let tokens = shared.block_tokens()?;
        let reference = self.reference(shared.scope())?;
        let expected = reference.block_tokens()?;
        (tokens != expected).then(|| {
            format!(
                "its blocks have {tokens} tokens, but those of {} have {expected}; \
                 start all engines of the model with the same block size",
                reference.id().replica
            )
        })
    }

    /// Summaries of all engines by tenant, model and replica.
    pub(crate) fn summaries(&self, now_us: u64) -> Vec<EngineSummary> {
        self.iter().map(|engine| self.summary(engine, now_us)).collect()
    }
}

/// Returns the part of a sorted list for which `compare` returns [`Ordering::Equal`].
fn range_of<T>(sorted: &[T], compare: impl Fn(&T) -> Ordering) -> &[T] {
    let rest = &sorted[sorted.partition_point(|item| compare(item).is_lt())..];
    &rest[..rest.partition_point(|item| compare(item).is_eq())]
}

/// Returns a warning if an engine has recently displaced another.
fn displacement_warning(engine: &RegisteredEngine, now_us: u64) -> Option<String> {
    let DisplacedEngine { address, at_us } = engine.displaced.as_ref()?;
    let is_recent = now_us.saturating_sub(*at_us) < DISPLACEMENT_WARNING_US;
    is_recent.then(|| {
        format!("the engine at {address} reported under the same replica id; give each engine its own --replica-id")
    })
}

impl SharedEngine {
    pub(crate) fn registration(&self) -> &Registration {
        &self.engine.registration
    }

    fn scope(&self) -> ScopeNames<'_> {
        let Registration { id, info, .. } = self.registration();
        ScopeNames { tenant: &id.tenant, model: &id.model, scheme: &info.scheme }
    }

    /// Sorts the engine that registered first before the others.
    fn seniority(&self) -> (u64, &ReplicaId) {
        (self.engine.registered_us, self.id())
    }

    /// Tokens of a block; `None` until the engine has sent an event. The registration stores `None` as 0.
    fn block_tokens(&self) -> Option<u32> {
        let tokens = self.registration().info.block_tokens;
        (tokens > 0).then_some(tokens)
    }

    pub(crate) fn id(&self) -> &ReplicaId {
        &self.engine.registration.id
    }

    /// State for readers, in which a heartbeat counts as a report.
    pub(crate) fn live_state(&self) -> EngineState {
        let mut state = **self.state.load();
        if let Some(heartbeat) = &*self.heartbeat.load() {
            state.last_report_us = state.last_report_us.max(heartbeat.current_us);
        }
        state
    }

    pub(crate) fn has_other_name(&self, name: &str) -> bool {
        self.heartbeat.load().as_ref().is_some_and(|heartbeat| heartbeat.other_names.iter().any(|other| other == name))
    }

    /// Returns the stats of the latest heartbeat.
    pub(crate) fn live_stats(&self) -> Option<TimedStats> {
        self.heartbeat.load().as_ref()?.timed_stats()
    }

    /// False if the engine is silent or leaving. Its replica is then hidden from lookups.
    pub(crate) fn is_active(&self) -> bool {
        self.state.load().status == EngineStatus::Active
    }
}
