//! Read access to the index: lookups and aggregates from any thread, without locks and without waiting for the
//! writer. The steps of a lookup are listed in [`crate::lookup`].
//!
//! The *reserved tenant* holds only the entries of the self-test. An *epoch* identifies one registration of an engine.

use crate::applied::IndexStatus;
use crate::catalog::engines::{EngineSummary, ScopeNames};
use crate::catalog::tables::Tables;
use crate::delta::{Heartbeat, Update};
use crate::engine::{EngineState, RegisteredEngine, ReplicaId};
use crate::limits::RESERVED_TENANT;
use crate::lookup::aggregates::{self, CacheState, IndexSummary, ReplicaStatus, ReportedStats};
use crate::lookup::block_size::{self, BlockSize, BlockSizeConflict, BlockSizeConflicts};
use crate::lookup::config::{LookupRules, RankConfig};
use crate::lookup::explain;
use crate::lookup::explanation::{Explanation, PromptDepths};
use crate::lookup::heartbeats::{self, NotRegistered};
use crate::lookup::match_rule::MatchRule;
use crate::lookup::matches::{self, Holders};
use crate::lookup::reason::Gate;
use crate::lookup::request::{LookupAnswer, LookupRequest};
use crate::lookup::resolve;
use crate::lookup::response::AnswerRef;
use crate::lookup::scratch::LookupScratch;
use crate::lookup::search::Search;
use crate::lookup::tenants::{self, TenantStatus};
use crate::overrides::EngineOverrides;
use crate::policy::PolicySet;
use crate::store::chain_lookup;
use crate::template::{Template, TemplateId};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The epoch of a registration, and the cluster in which it is valid.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct ClusterEpoch {
    /// Epoch of the registration.
    pub epoch: u64,
    /// Id of the cluster that accepted the registration.
    pub cluster_id: u128,
}

/// Read access to the index. Cheap to clone, shared between threads, always up to date. Entries are never seen half
/// written, but a batch may be seen half applied.
#[derive(Clone)]
pub struct View {
    tables: Arc<Tables>,
    hash_seed: u64,
}

impl View {
    pub(crate) fn new(tables: Arc<Tables>, hash_seed: u64) -> Self {
        Self { tables, hash_seed }
    }

    /// Answers a lookup at cluster time `now_us`. The caller tokenizes the prompt and enforces the timeout.
    pub fn lookup<B: AsRef<[u8]>>(
        &self,
        request: &LookupRequest<'_, B>,
        now_us: u64,
        config: &RankConfig,
        scratch: &mut LookupScratch,
    ) -> LookupAnswer {
        self.with_answer(request, now_us, config, scratch, &|| false, |answer| answer.to_owned())
    }

    /// Answers a lookup without copying names: `on_result` gets an answer that borrows from the index. `is_interrupted`
    /// is polled periodically during a long lookup; if it returns true, the lookup ends early with an incomplete
    /// answer.
    pub fn with_answer<B: AsRef<[u8]>, R>(
        &self,
        request: &LookupRequest<'_, B>,
        now_us: u64,
        config: &RankConfig,
        scratch: &mut LookupScratch,
        is_interrupted: &dyn Fn() -> bool,
        on_result: impl FnOnce(&AnswerRef<'_>) -> R,
    ) -> R {
        chain_lookup::prefetch_first_hashes(request.block_hashes);
        let settings = self.tables.settings.load();
        let search = Search { tables: &self.tables, settings: &settings, config, request, now_us, is_interrupted };
        search.answer(scratch, on_result)
    }

    /// True if the caller must tokenize the prompt text of a request with [`crate::Prompt::Untokenized`], because the
    /// lookup would use its tokens.
    pub fn needs_prompt_tokens<B>(&self, request: &LookupRequest<'_, B>, config: &RankConfig) -> bool {
        let settings = self.tables.settings.load();
        let policy = settings.policy(request.tenant);
        resolve::needs_prompt_tokens(request, &LookupRules::of(policy, config))
    }

    /// Explains the answer to a lookup at cluster time `now_us`. Much slower than a lookup.
    pub fn explain<B: AsRef<[u8]>>(
        &self,
        request: &LookupRequest<'_, B>,
        now_us: u64,
        config: &RankConfig,
    ) -> Explanation {
        self.with_search(request, now_us, config, |search| search.explain())
    }

    /// Returns each active replica that holds any block of the request's chain, with its match and its deepest block.
    /// It takes about as long as two lookups.
    pub fn depths<B: AsRef<[u8]>>(
        &self,
        request: &LookupRequest<'_, B>,
        now_us: u64,
        config: &RankConfig,
    ) -> PromptDepths {
        self.with_search(request, now_us, config, |search| search.depths())
    }

    /// Returns the gate for the first of a request's tenant, model, hash scheme and adapter that no producer reports.
    /// The names of a registered engine count as reported, even if the engine is inactive or has no entries.
    pub fn unknown_name(&self, request: &LookupRequest<'_, &[u8]>) -> Option<Gate> {
        self.with_search(request, self.status().time_us, &RankConfig::default(), |search| search.unknown_name())
    }

    /// Returns names that could replace an [unknown name](Self::unknown_name): those of active engines, and up to 20
    /// that have entries. Scans all names.
    pub fn reported_names(&self, request: &LookupRequest<'_, &[u8]>, gate: Gate) -> Vec<Arc<str>> {
        explain::reported_names(&self.tables, request, gate)
    }

    /// Returns a tenant's quota in prefixes, if the tenant uses all of it, or at least 90% after an eviction.
    pub fn full_quota(&self, tenant: &str) -> Option<u64> {
        explain::full_quota(&self.tables, tenant)
    }

    /// Calls `on_result` with the replicas that hold the first blocks of the request's chain. A request without a chain
    /// is matched by its `prefix_hash`. The caller chooses a replica, so there are no thresholds, scores or order.
    /// Blocks in a colder tier than `coldest_tier` count as missing.
    pub fn matches<B: AsRef<[u8]>, R>(
        &self,
        request: &LookupRequest<'_, B>,
        rule: MatchRule,
        coldest_tier: Option<i32>,
        now_us: u64,
        scratch: &mut LookupScratch,
        on_result: impl FnOnce(Holders<'_>) -> R,
    ) -> R {
        matches::find(&self.tables, request, rule, coldest_tier, now_us, scratch, on_result)
    }

    /// True if an update has entries, and its timestamp is so old that they have expired at `now_us`.
    pub fn has_expired(&self, update: &Update, now_us: u64) -> bool {
        let ttl_us = self.tables.settings.load().ttl_us(&update.tenant);
        let has_timestamp = update.timestamp_us != 0;
        has_timestamp && !update.entries.is_empty() && now_us.saturating_sub(update.timestamp_us) > ttl_us
    }

    /// Block size that the replicas of a tenant, model and hash scheme are expected to have.
    pub fn block_size(&self, tenant: &str, model: &str, scheme: &str, config: &RankConfig) -> BlockSize {
        block_size::expected_size(&self.tables, config, ScopeNames { tenant, model, scheme })
    }

    /// Number of replicas with entries or stats, without those of the reserved tenant.
    pub fn replica_count(&self) -> u64 {
        aggregates::replica_count(&self.tables)
    }

    /// Counts the replicas whose entries have another block size than expected, and names the first `limit`. Doesn't
    /// scan the entries.
    pub fn block_size_conflicts(&self, config: &RankConfig, limit: usize) -> BlockSizeConflicts {
        block_size::all_conflicts(&self.tables, config, limit)
    }

    /// Same as [`View::block_size_conflicts`] for one replica and hash scheme.
    pub fn block_size_conflict(&self, id: &ReplicaId, scheme: &str, config: &RankConfig) -> Option<BlockSizeConflict> {
        block_size::replica_conflict(&self.tables, config, id, scheme)
    }

    /// Lookup timeout of a tenant in milliseconds.
    pub fn lookup_timeout_ms(&self, tenant: &str) -> Option<u32> {
        let settings = self.tables.settings.load();
        settings.policy(tenant)?.lookup_timeout_ms
    }

    /// Aggregate of a (tenant, model) for GetCacheState; empty for the reserved tenant.
    pub fn cache_state(&self, tenant: &str, model: &str) -> CacheState {
        aggregates::cache_state(&self.tables, tenant, model)
    }

    /// All registered engines by tenant, model and replica.
    pub fn engines(&self) -> Vec<EngineSummary> {
        self.tables.engines.load().summaries(self.status().time_us)
    }

    /// All replicas by tenant, model and name, without the reserved tenant. Doesn't scan the entries.
    pub fn replicas(&self) -> Vec<ReplicaStatus> {
        aggregates::replicas(&self.tables)
    }

    /// All tenants that have replicas, a policy or a quota: first those with a full quota, and then the largest.
    pub fn tenants(&self) -> Vec<TenantStatus> {
        tenants::list(&self.tables)
    }

    /// Calls `each` with every registered engine of a tenant, by model and replica.
    pub fn for_each_engine(&self, tenant: &str, mut each: impl FnMut(&RegisteredEngine, EngineState)) {
        let engines = self.tables.engines.load();
        for shared in engines.of_tenant(tenant) {
            each(&shared.engine, shared.live_state());
        }
    }

    /// Calls `each` with the registered engines of all tenants.
    pub fn for_each_registration(&self, mut each: impl FnMut(&RegisteredEngine)) {
        for shared in self.tables.engines.load().iter() {
            each(&shared.engine);
        }
    }

    /// Number of entries of a replica, in all tiers.
    pub fn entries_of(&self, id: &ReplicaId) -> u64 {
        let guard = self.tables.names.guard();
        let Some(domain) = self.tables.domain(&id.tenant, &id.model, &guard) else { return 0 };
        self.tables.replica(domain.id, &id.replica, &guard).map_or(0, |replica| replica.entries.get())
    }

    /// True if the index has entries or stats of a replica.
    pub fn has_replica(&self, id: &ReplicaId) -> bool {
        let guard = self.tables.names.guard();
        let domain = self.tables.domain(&id.tenant, &id.model, &guard);
        domain.is_some_and(|domain| self.tables.replica(domain.id, &id.replica, &guard).is_some())
    }

    /// Latest stats of the replicas of a (tenant, model), sorted by replica.
    pub fn replica_stats(&self, tenant: &str, model: &str) -> Vec<ReportedStats> {
        aggregates::replica_stats(&self.tables, tenant, model)
    }

    /// Stores the heartbeat of a registered engine on this node, outside the replicated state.
    ///
    /// # Errors
    /// The engine isn't registered with the heartbeat's epoch.
    pub fn record_heartbeat(&self, id: &ReplicaId, heartbeat: Heartbeat) -> Result<(), NotRegistered> {
        heartbeats::record(&self.tables, id, heartbeat)
    }

    /// Number of heartbeats recorded so far. A cached answer that includes heartbeats is valid until this number or the
    /// applied log index changes.
    pub fn heartbeat_count(&self) -> u64 {
        self.tables.heartbeat_count.load(Ordering::Acquire)
    }

    /// The latest heartbeat of a registered engine.
    pub fn heartbeat(&self, id: &ReplicaId) -> Option<Heartbeat> {
        let heartbeat = self.tables.engines.load().get(id)?.heartbeat.load_full()?;
        Some(Arc::unwrap_or_clone(heartbeat))
    }

    /// The latest heartbeat of each engine.
    pub fn heartbeats(&self) -> Vec<(ReplicaId, Heartbeat)> {
        let engines = self.tables.engines.load();
        let mut heartbeats = Vec::new();
        for engine in engines.iter() {
            if let Some(heartbeat) = engine.heartbeat.load().as_deref() {
                heartbeats.push((engine.id().clone(), heartbeat.clone()));
            }
        }
        heartbeats
    }

    /// True if an engine serves `name` besides its model, according to its heartbeat.
    pub fn is_other_name(&self, tenant: &str, name: &str) -> bool {
        !self.models_with_other_name(tenant, name).is_empty()
    }

    fn models_with_other_name(&self, tenant: &str, name: &str) -> Vec<String> {
        let is_current = |model: &&String| {
            self.tables.engines.load().of_model(tenant, model).any(|engine| engine.has_other_name(name))
        };
        self.tables.other_names.load().models(tenant, name).filter(is_current).cloned().collect()
    }

    /// All models whose engines serve `name`, with `name` itself if the tenant has it or no other. Never empty.
    pub fn models_of_name(&self, tenant: &str, name: &str) -> Vec<String> {
        let mut models = self.models_with_other_name(tenant, name);
        let is_reported = self.tables.domain(tenant, name, &self.tables.names.guard()).is_some()
            || self.tables.engines.load().of_model(tenant, name).next().is_some();
        if is_reported || models.is_empty() {
            models.insert(0, name.to_owned());
        }
        models
    }

    /// Like [`Self::explain`], for the model that has the longest match among the engines that serve the request's name.
    pub fn explain_by_name<B: AsRef<[u8]>>(
        &self,
        request: &LookupRequest<'_, B>,
        now_us: u64,
        config: &RankConfig,
    ) -> Explanation {
        let explain = |model: &String| {
            let mut explanation = self.explain(&LookupRequest { model, ..*request }, now_us, config);
            let serves = |replica: &str| self.serves_name(request.tenant, model, replica, request.model);
            explanation.replicas.retain(|matched| serves(&matched.replica));
            explanation.gaps.retain(|gap| serves(&gap.replica));
            let answer = &mut explanation.answer;
            let had_hint = !answer.scores.is_empty();
            answer.scores.retain(|score| serves(&score.replica));
            if had_hint && answer.scores.is_empty() {
                (answer.reason, answer.gate) = (crate::Reason::NoHint, Some(crate::Gate::NoMatch));
            }
            explanation
        };
        let longest_match = |one: &Explanation| one.replicas.iter().map(|matched| matched.matched_tokens).max();
        let models = self.models_of_name(request.tenant, request.model);
        models.iter().map(explain).max_by_key(longest_match).expect("a name has at least one model")
    }

    /// True if a replica that is reported under `model` serves `name`.
    pub fn serves_name(&self, tenant: &str, model: &str, replica: &str, name: &str) -> bool {
        model == name || self.tables.engines.load().has_other_name(tenant, model, replica, name)
    }

    /// True if an engine must send a report in this epoch, whose delta is logged even if it has no changes.
    pub fn needs_report(&self, id: &ReplicaId, epoch: u64) -> bool {
        heartbeats::needs_report(&self.tables, id, epoch)
    }

    /// Epoch and cluster id of a replica's registration.
    pub fn epoch_and_cluster_id(&self, id: &ReplicaId) -> Option<ClusterEpoch> {
        let engines = self.tables.engines.load();
        let engine = &engines.get(id)?.engine;
        Some(ClusterEpoch { epoch: engine.epoch, cluster_id: engine.registration.cluster_id })
    }

    /// Registered engine of a replica.
    pub fn engine(&self, id: &ReplicaId) -> Option<EngineSummary> {
        let engines = self.tables.engines.load();
        let now_us = self.status().time_us;
        engines.get(id).map(|engine| engines.summary(engine, now_us))
    }

    /// Returns a warning for the producer if the hash length or block size of an update differs from the engines that
    /// are registered for its tenant, model and hash scheme.
    pub fn contradiction_warning(&self, update: &Update) -> Option<String> {
        self.tables.engines.load().contradiction_warning(update)
    }

    /// The engines that operators have added, drained or removed.
    pub fn engine_overrides(&self) -> Arc<EngineOverrides> {
        self.tables.overrides.load_full()
    }

    /// Prompt template of a tenant.
    pub fn template(&self, id: &TemplateId) -> Option<Arc<Template>> {
        self.tables.templates.load().get(id).cloned()
    }

    /// All prompt templates by tenant and name.
    pub fn templates(&self) -> Vec<Arc<Template>> {
        self.tables.templates.load().values().cloned().collect()
    }

    /// True if the index has entries or stats of this tenant. Used to limit metric labels.
    pub fn has_tenant(&self, tenant: &str) -> bool {
        tenant != RESERVED_TENANT && self.tables.tenant(tenant, &self.tables.names.guard()).is_some()
    }

    /// True if the index has entries or stats of this model for any tenant. Used to limit metric labels.
    pub fn has_model(&self, model: &str) -> bool {
        self.tables.model(model, &self.tables.names.guard()).is_some_and(|model| model.domains.get() > 0)
    }

    /// All models with their number of distinct prefixes, sorted. Leaves out the reserved tenant.
    pub fn prefixes_by_model(&self) -> Vec<(Arc<str>, u64)> {
        aggregates::prefixes_by_model(&self.tables)
    }

    /// Rows of GET /snapshot. Scans the whole index.
    pub fn summary(&self) -> IndexSummary {
        aggregates::summary(&self.tables, self.hash_seed)
    }

    /// True if a lookup finds the self-test's block and its replica. Ignores all thresholds and may read the reserved
    /// tenant.
    pub fn has_self_test_block(&self, model: &str, scheme: &str, replica: &str, hash: &[u8], now_us: u64) -> bool {
        let request = LookupRequest::<&[u8]> {
            tenant: RESERVED_TENANT,
            model,
            scheme,
            prefix_hash: hash,
            ..LookupRequest::default()
        };
        self.with_search(&request, now_us, &RankConfig::default(), |search| search.has_exact_match(hash, replica))
    }

    /// Current policies.
    pub fn policies(&self) -> PolicySet {
        self.tables.settings.load().policies.clone()
    }

    /// Status that the writer published after the last log entry.
    pub fn status(&self) -> IndexStatus {
        **self.tables.status.load()
    }

    /// Calls `run` with a search that is never interrupted.
    fn with_search<B, R>(
        &self,
        request: &LookupRequest<'_, B>,
        now_us: u64,
        config: &RankConfig,
        run: impl FnOnce(Search<'_, '_, B>) -> R,
    ) -> R {
        let settings = self.tables.settings.load();
        run(Search { tables: &self.tables, settings: &settings, config, request, now_us, is_interrupted: &|| false })
    }
}
