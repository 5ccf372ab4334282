//! The routing state of one tenant and its engines. No state is shared between tenants.

#[cfg(test)]
mod tests;

use crate::ReadIndex;
use crate::engines::client_keys::ClientKeys;
use crate::engines::config::{DEFAULT_POOL, EngineConfig};
use crate::engines::gateway_requests::GatewayRequests;
use crate::engines::inventory::{Inventory, Pools, RegistrationsVersion};
use crate::engines::large_pool::LARGE;
use crate::engines::ledgers::Ledgers;
use crate::engines::models::Models;
use crate::engines::pool::Replica;
use crate::engines::responses::StoredResponses;
use crate::engines::retries::{FailedDeliveries, RetryBudgets};
use crate::engines::role_problems::{RoleProblems, UsedFrontends};
use crate::engines::service::Service;
use crate::engines::silent_requests::SilentRequests;
use crate::engines::waking::Waking;
use crate::pick::{Assignment, Candidate, EngineQueue, Ledger, Measured, Progress, Request, RequestId, Role};
use arc_swap::ArcSwap;
use hashbrown::{HashMap, HashSet};
use parking_lot::{Mutex, MutexGuard};
use prefixd_net::http_client::HttpClient;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::time::Instant;
use tower::retry::budget::{Budget, TpsBudget};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Minimum interval between refreshes of the pools. It grows with the number of replicas, to limit the CPU time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
const REFRESH_INTERVAL_PER_REPLICA: Duration = Duration::from_micros(250);
/// Limit and interval of [`Tenant::wait_for_addresses`].
const MAX_DNS_WAIT: Duration = Duration::from_secs(1);
const DNS_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Rate limit of [`Tenant::refresh_early`] for each tenant, because a refresh runs on a thread that all tenants share.
const MAX_EARLY_REFRESHES_PER_SECOND: u32 = 10;

/// Engines of a tenant.
pub(crate) struct Tenant {
    pub(crate) name: Arc<str>,
    pub(crate) inventory: Inventory,
    pub(crate) ledgers: Ledgers,
    /// Locked after a ledger.
    pub(crate) gateway_requests: Mutex<GatewayRequests>,
    pub(crate) responses: StoredResponses,
    /// Client for the calls that requests wait for.
    pub(crate) client: HttpClient,
    /// Retries that the proxy may still make.
    pub(crate) retries: RetryBudgets,
    pub(crate) failed_deliveries: FailedDeliveries,
    pub(crate) silent_requests: SilentRequests,
    pub(crate) client_keys: ClientKeys,
    pub(crate) models: Models,
    pub(crate) waking: Waking,
    /// Requests by model and replica id, for the replicas that exist.
    pub(crate) requests: Mutex<HashMap<ModelReplica, u64>>,
    /// Time of the last request.
    pub(crate) used_at: Mutex<Option<Instant>>,
    pub(crate) frontends: UsedFrontends,
    /// True if the latest stream had a report of its first token. Otherwise a stream without one proves nothing.
    pub(crate) has_first_tokens: AtomicBool,
    index: ReadIndex,
    config: Arc<EngineConfig>,
    pools: ArcSwap<Pools>,
    refreshed_at: Mutex<Option<Instant>>,
    /// Rate limit of [`Tenant::refresh_early`]. Nothing is deposited, so only the budget's fixed rate applies.
    early_refresh_budget: TpsBudget,
}

/// Model and replica id.
pub(crate) type ModelReplica = (Arc<str>, Arc<str>);

impl Tenant {
    pub(super) fn new(name: &str, inventory: Inventory, index: ReadIndex, config: Arc<EngineConfig>) -> Self {
        let tenant = Self {
            name: name.into(),
            inventory,
            client_keys: ClientKeys::default(),
            ledgers: Ledgers::new(config.tuning, config.memory.reservation_bytes()),
            gateway_requests: Mutex::default(),
            responses: StoredResponses::new(config.memory.stored_response_bytes()),
            client: HttpClient::default(),
            retries: RetryBudgets::default(),
            failed_deliveries: FailedDeliveries::default(),
            silent_requests: SilentRequests::default(),
            models: Models::default(),
            waking: Waking::default(),
            requests: Mutex::default(),
            used_at: Mutex::default(),
            frontends: UsedFrontends::default(),
            has_first_tokens: AtomicBool::new(false),
            index,
            config,
            pools: ArcSwap::default(),
            refreshed_at: Mutex::default(),
            early_refresh_budget: TpsBudget::new(Duration::from_secs(1), MAX_EARLY_REFRESHES_PER_SECOND, 0.0),
        };
        tenant.pools();
        tenant
    }

    /// True if the operator's pools and key belong to this tenant.
    pub(crate) fn is_default_tenant(&self) -> bool {
        self.name == self.config.default_tenant
    }

    /// The current pools. The refresh of large ones is left to [`Tenant::maintain`], unless that is late.
    pub(crate) fn pools(&self) -> Arc<Pools> {
        self.refreshed_pools(if self.pools.load().len() > LARGE { 4 } else { 1 })
    }

    /// Returns pools that are at most `intervals` refresh intervals old. While one caller refreshes the pools, other
    /// callers use the previous value.
    fn refreshed_pools(&self, intervals: u32) -> Arc<Pools> {
        if let Some(mut refreshed_at) = self.refreshed_at.try_lock() {
            let replicas = u32::try_from(self.pools.load().len()).unwrap_or(u32::MAX);
            let interval = REFRESH_INTERVAL.max(REFRESH_INTERVAL_PER_REPLICA * replicas) * intervals;
            if refreshed_at.is_none_or(|at| at.elapsed() >= interval) {
                self.refresh(&mut refreshed_at);
            }
        }
        self.pools.load_full()
    }

    /// Problems that prevent the engines from working in their roles.
    pub(crate) fn role_problems(&self) -> RoleProblems {
        RoleProblems::find(&self.pools(), &self.config, &self.frontends)
    }

    /// Cluster time in microseconds.
    pub(crate) fn now_us(&self) -> u64 {
        (self.index)().now_us
    }

    /// Locks the ledger that has the candidates of a request.
    pub(crate) fn ledger_for(&self, request: &Request, candidates: &[Candidate]) -> MutexGuard<'_, Ledger> {
        self.ledgers.lock(candidates.iter().map(|candidate| &candidate.replica), request.claim.pool)
    }

    /// Locks the ledger that has the replicas of an assignment.
    pub(crate) fn ledger_of(&self, assignment: &Assignment) -> MutexGuard<'_, Ledger> {
        self.ledgers.lock([&assignment.replica].into_iter().chain(&assignment.decoder), assignment.request.claim.pool)
    }

    /// Returns the test for blocks that [`Ledger::choose`] needs. Call it before locking a ledger, which a refresh of
    /// the pools locks too.
    pub(crate) fn cache_test(&self) -> impl Fn(&str, &str, u64) -> bool + use<> {
        let (pools, index) = (self.pools(), (self.index)());
        move |key, adapter, block| pools.has_block(&index, key, adapter, block)
    }

    /// See [`Ledger::shortlist`].
    pub(crate) fn shortlist(&self, request: &Request, candidates: &[Candidate], count: usize) -> Vec<usize> {
        self.ledger_for(request, candidates).shortlist(self.now_us(), request, candidates, count)
    }

    /// See [`Ledger::assign`].
    pub(crate) fn assign(&self, assignment: Assignment) {
        let now_us = self.now_us();
        self.ledger_of(&assignment).assign(now_us, assignment);
    }

    /// See [`Ledger::measured`].
    pub(crate) fn measured(&self, replica: &Arc<str>) -> Measured {
        self.ledgers.of(replica).measured(self.now_us(), replica).unwrap_or_default()
    }

    /// See [`Ledger::engine_queue`].
    pub(crate) fn engine_queue(&self, replica: &Replica) -> EngineQueue {
        let now_us = self.now_us();
        self.ledgers.of(&replica.key).engine_queue(now_us, &replica.key, replica.slots)
    }

    /// See [`Ledger::tokens_ahead`].
    pub(crate) fn tokens_ahead(&self, replica: &Replica, id: RequestId) -> u32 {
        self.ledgers.of(&replica.key).tokens_ahead(&replica.key, id)
    }

    /// See [`Ledger::update`]. All ledgers are searched without the key of one of the request's replicas, or if that
    /// replica has been forgotten.
    pub(crate) fn update(&self, replica: Option<&Arc<str>>, id: RequestId, progress: &Progress) {
        let has_request = |ledger: &MutexGuard<'_, Ledger>| ledger.has_ended(id).is_some();
        let of_replica = replica.map(|key| self.ledgers.of(key)).filter(has_request);
        if let Some(mut ledger) = of_replica.or_else(|| self.ledgers.each().find(has_request)) {
            ledger.update(self.now_us(), id, progress);
        }
    }

    /// Refreshes the pools and the ledger, and judges the progress of the engines. A prompt in the index is progress
    /// too.
    pub(super) fn maintain(&self) {
        let pools = self.refreshed_pools(1);
        let index = (self.index)();
        let (mut working, mut repeated) = (Vec::new(), Vec::new());
        for mut ledger in self.ledgers.each() {
            ledger.maintain(index.now_us, |key, adapter, block| pools.has_block(&index, key, adapter, block));
            working.append(&mut ledger.take_working());
            repeated.append(&mut ledger.take_repeated_tokens());
        }
        self.ledgers.share_limits();
        let now = Instant::now();
        for replica in working.iter().filter_map(|key| pools.by_key.get(key)) {
            replica.engine.record_token();
        }
        for (key, tokens) in repeated {
            if let Some(replica) = pools.known.iter().find(|replica| replica.key == key) {
                replica.engine.discount_hits(replica.rank, tokens);
            }
        }
        let working_models = LazyCell::new(|| working_models(&pools, now));
        for engine in self.inventory.engines() {
            // A prefill that blocks the probes may also delay the events of its blocks.
            let is_blocked = engine.health().has_timed_out();
            let prefill_tokens = || {
                let prefix = format!("{}/", engine.id);
                self.ledgers.each().map(|ledger| ledger.longest_prefill(&prefix, is_blocked)).max().unwrap_or(0)
            };
            let has_working_peer = || match engine.base_model() {
                Some(model) => working_models.contains(&Some(model)) || working_models.contains(&None),
                None => !working_models.is_empty(),
            };
            engine.review(now, prefill_tokens, has_working_peer);
            self.models.record(&engine);
        }
        self.failed_deliveries.expire();
        if self.gateway_requests.lock().is_sweep_due() {
            self.sweep_gateway_requests();
        }
    }

    fn sweep_gateway_requests(&self) {
        let mut unknown: Vec<RequestId> = self.gateway_requests.lock().open().map(|(_, request)| request.id).collect();
        let mut ends = HashMap::new();
        for ledger in self.ledgers.each().filter(|ledger| ledger.usage().requests > 0) {
            unknown.retain(|id| ledger.has_ended(*id).map(|has_ended| ends.insert(*id, has_ended)).is_none());
        }
        self.gateway_requests.lock().sweep(|id| ends.get(&id).copied());
    }

    /// Has the pools refreshed before their next use.
    pub(super) fn expire_pools(&self) {
        *self.refreshed_at.lock() = None;
    }

    /// Pools that reflect all log entries that this node has applied.
    pub(crate) fn fresh_pools(&self) -> Arc<Pools> {
        self.refresh(&mut self.refreshed_at.lock());
        self.pools.load_full()
    }

    /// Waits for the first addresses of a tenant whose engines all have host names. Its first request would otherwise
    /// find no engine, because the node only begins to resolve the names at that request.
    pub(crate) async fn wait_for_addresses(&self) {
        let hosts = &self.inventory.hosts;
        if self.pools().len() > 0 || !hosts.has_name_younger_than(MAX_DNS_WAIT) {
            return;
        }
        let started = Instant::now();
        while !hosts.are_resolved() && started.elapsed() < MAX_DNS_WAIT {
            tokio::time::sleep(DNS_POLL_INTERVAL).await;
        }
        // The names may also have been resolved just after the pools were built.
        self.fresh_pools();
    }

    /// Refreshes the pools if the registrations have changed, so that a request finds an engine that has just
    /// registered. Large pools, and changes beyond [`MAX_EARLY_REFRESHES_PER_SECOND`], wait for the regular refresh.
    pub(super) fn refresh_early(&self) {
        if !self.needs_early_refresh() || !self.early_refresh_budget.withdraw() {
            return;
        }
        let mut refreshed_at = self.refreshed_at.lock();
        // The previous holder of the lock may have refreshed the pools.
        if self.needs_early_refresh() {
            self.refresh(&mut refreshed_at);
        }
    }

    /// True if the pools are small, and were built from other registrations than the index has now.
    fn needs_early_refresh(&self) -> bool {
        let pools = self.pools.load();
        // A registration without a usable address is in no pool, but each check and each refresh reads it.
        if pools.len() > LARGE || pools.registrations_version.count > LARGE {
            return false;
        }
        pools.registrations_version != RegistrationsVersion::read(&(self.index)().view, &self.name)
    }

    /// Builds the pools, and forgets what is known of replicas that are in none. The caller holds the lock of
    /// `refreshed_at`, so only one refresh runs at a time.
    fn refresh(&self, refreshed_at: &mut Option<Instant>) {
        let pools = Arc::new(self.inventory.build_pools(&(self.index)(), self.finishing_replicas()));
        self.inventory.retain(&pools.known);
        let mut ids: HashSet<(&str, &str)> = HashSet::new();
        for replica in &pools.known {
            ids.insert((replica.model_name().map_or("", |name| name), &replica.id));
        }
        self.requests.lock().retain(|(model, id), _| ids.contains(&(&**model, &**id)));
        drop(ids);
        self.update_ledger(&pools);
        self.pools.store(pools);
        *refreshed_at = Some(Instant::now());
    }

    /// The replicas of draining engines that have requests in flight.
    fn finishing_replicas(&self) -> Vec<Arc<Replica>> {
        let mut finishing = Vec::new();
        for replica in &self.pools.load().known {
            let is_draining = matches!(replica.engine.service(), Service::Draining(_));
            if is_draining && self.ledgers.of(&replica.key).work(self.now_us(), &replica.key).tracked_tokens > 0.0 {
                finishing.push(Arc::clone(replica));
            }
        }
        finishing
    }

    /// Gives the ledger the pool and the load of each replica, and lets it forget all others.
    fn update_ledger(&self, pools: &Pools) {
        let replicas = &pools.known;
        let keys: HashSet<&str> = replicas.iter().map(|replica| &*replica.key).collect();
        let mut pool_names: HashMap<&str, &str> = HashMap::new();
        for (name, members) in &pools.defined {
            let mut listed = members.iter().filter(|replica| pools.is_listed_in(name, replica));
            if let Some(model) = listed.find_map(|replica| replica.base_model()) {
                self.models.of_pool.insert(name.clone(), model);
            }
            for replica in members {
                pool_names.entry(&replica.key).or_insert(name);
            }
        }
        let now_us = self.now_us();
        self.ledgers.retain(now_us, |key| keys.contains(key));
        let mut hashes = Vec::with_capacity(replicas.len());
        let mut keys_by_hash: BTreeMap<u64, Vec<&Arc<str>>> = BTreeMap::new();
        for replica in replicas {
            let pool = pool_names.get(&*replica.key).copied().unwrap_or(DEFAULT_POOL);
            let model = replica.base_model().unwrap_or_default();
            let pool = xxh3_64_with_seed(model.as_bytes(), xxh3_64(pool.as_bytes()));
            hashes.push(pool);
            // Replicas whose models are unknown may have different ones.
            if !model.is_empty() {
                keys_by_hash.entry(pool).or_default().push(&replica.key);
            }
        }
        // Gathers each pool in one ledger. In two it would have two states, of which a later merge keeps only one.
        for (pool, keys) in keys_by_hash {
            drop(self.ledgers.lock(keys, pool));
        }
        for (replica, pool) in replicas.iter().zip(hashes) {
            let (key, load, reading) =
                (&replica.key, replica.current_load(now_us), replica.engine.reading(replica.rank));
            let mut ledger = self.ledgers.lock([key], pool);
            ledger.set_pool(key, pool);
            if let Some(load) = load {
                ledger.report(key, load);
            }
            if let Some(reading) = reading {
                ledger.read(key, reading);
            }
        }
    }
}

/// The base models of the engines that work and could take further requests. `None` stands for an unknown model.
fn working_models(pools: &Pools, now: Instant) -> HashSet<Option<String>> {
    let is_available =
        |one: &&Arc<Replica>| !one.is_gone && one.role != Role::Prefill && one.engine.service() == Service::Active;
    let working = pools.known.iter().filter(is_available).filter(|replica| replica.engine.works(now));
    working.map(|replica| replica.engine.base_model()).collect()
}
