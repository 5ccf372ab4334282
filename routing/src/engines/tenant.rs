//! The routing state of one tenant and its engines. No state is shared between tenants.

#[cfg(test)]
mod tests;

use crate::ReadIndex;
use crate::engines::client_keys::ClientKeys;
use crate::engines::config::{DEFAULT_POOL, EngineConfig};
use crate::engines::inventory::{Inventory, Pools, RegistrationsVersion};
use crate::engines::large_pool::LARGE;
use crate::engines::models::Models;
use crate::engines::pool::Replica;
use crate::engines::repeats::Repeats;
use crate::engines::responses::StoredResponses;
use crate::engines::retries::{FailedDeliveries, RetryBudgets};
use crate::engines::role_problems::{RoleProblems, UsedFrontends};
use crate::engines::service::Service;
use crate::engines::silent_requests::SilentRequests;
use crate::engines::waking::Waking;
use crate::pick::{
    Assignment, Candidate, Choice, EngineQueue, Estimate, Ledger, Measured, Progress, Request, RequestId, Role, Wait,
};
use arc_swap::ArcSwap;
use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;
use prefixd_net::http_client::HttpClient;
use std::cell::LazyCell;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::time::Instant;
use tower::retry::budget::{Budget, TpsBudget};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Minimum interval between refreshes of the pools. It grows with the number of replicas, to limit the CPU time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
const REFRESH_INTERVAL_PER_REPLICA: Duration = Duration::from_micros(250);
/// Rate limit of [`Tenant::refresh_early`] for each tenant, because a refresh runs on a thread that all tenants share.
const MAX_EARLY_REFRESHES_PER_SECOND: u32 = 10;

/// Engines of a tenant.
pub(crate) struct Tenant {
    pub(crate) name: Arc<str>,
    pub(crate) inventory: Inventory,
    /// The work of all replicas of the tenant, so that a replica in several pools has one queue.
    pub(crate) ledger: Mutex<Ledger>,
    /// Locked before the ledger.
    pub(crate) repeats: Mutex<Repeats>,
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
            ledger: Mutex::new(Ledger::new(config.tuning, config.memory.reservation_bytes())),
            repeats: Mutex::default(),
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
    pub(super) fn now_us(&self) -> u64 {
        (self.index)().now_us
    }

    /// See [`Ledger::admit`] and [`Ledger::take_estimates`].
    pub(crate) fn admit(
        &self,
        request: &Request,
        candidates: &[Candidate],
    ) -> Result<Option<(Choice, Vec<Estimate>)>, Wait> {
        let pools = self.pools();
        let index = (self.index)();
        let is_cached = |key: &str, adapter: &str, block| pools.has_block(&index, key, adapter, block);
        let mut ledger = self.ledger.lock();
        let choice = ledger.admit(index.now_us, request, candidates, is_cached)?;
        Ok(choice.map(|choice| (choice, ledger.take_estimates())))
    }

    /// See [`Ledger::shortlist`].
    pub(crate) fn shortlist(&self, request: &Request, candidates: &[Candidate], count: usize) -> Vec<usize> {
        self.ledger.lock().shortlist((self.index)().now_us, request, candidates, count)
    }

    /// See [`Ledger::assign`].
    pub(crate) fn assign(&self, assignment: Assignment) {
        let now_us = (self.index)().now_us;
        self.ledger.lock().assign(now_us, assignment);
    }

    /// See [`Ledger::measured`].
    pub(crate) fn measured(&self, replica: &str) -> Measured {
        self.ledger.lock().measured((self.index)().now_us, replica).unwrap_or_default()
    }

    /// See [`Ledger::engine_queue`].
    pub(crate) fn engine_queue(&self, replica: &Replica) -> EngineQueue {
        let now_us = self.now_us();
        self.ledger.lock().engine_queue(now_us, &replica.key, replica.slots)
    }

    /// See [`Ledger::tokens_ahead`].
    pub(crate) fn tokens_ahead(&self, replica: &Replica, id: RequestId) -> u32 {
        self.ledger.lock().tokens_ahead(&replica.key, id)
    }

    /// See [`Ledger::update`].
    pub(crate) fn update(&self, id: RequestId, progress: &Progress) {
        self.ledger.lock().update((self.index)().now_us, id, progress);
    }

    /// Refreshes the pools and the ledger, and judges the progress of the engines. A prompt in the index is progress
    /// too.
    pub(super) fn maintain(&self) {
        let pools = self.refreshed_pools(1);
        let index = (self.index)();
        self.ledger.lock().maintain(index.now_us, |key, adapter, block| pools.has_block(&index, key, adapter, block));
        let working = self.ledger.lock().take_working();
        let now = Instant::now();
        for replica in working.iter().filter_map(|key| pools.by_key.get(key)) {
            replica.engine.record_token();
        }
        let repeated = self.ledger.lock().take_repeated_tokens();
        for (key, tokens) in repeated {
            if let Some(replica) = pools.known.iter().find(|replica| replica.key == key) {
                replica.engine.discount_hits(replica.rank, tokens);
            }
        }
        let working_models = LazyCell::new(|| working_models(&pools, now));
        for engine in self.inventory.engines() {
            // A prefill that blocks the probes may also delay the events of its blocks.
            let is_blocked = engine.health().has_timed_out();
            let prefill_tokens = || self.ledger.lock().longest_prefill(&format!("{}/", engine.id), is_blocked);
            let has_working_peer = || match engine.base_model() {
                Some(model) => working_models.contains(&Some(model)) || working_models.contains(&None),
                None => !working_models.is_empty(),
            };
            engine.review(now, prefill_tokens, has_working_peer);
            self.models.record(&engine);
        }
        self.failed_deliveries.expire();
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
            if is_draining && self.ledger.lock().work(self.now_us(), &replica.key).tracked_tokens > 0.0 {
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
        let mut updates = Vec::new();
        for replica in replicas {
            let pool = pool_names.get(&*replica.key).copied().unwrap_or(DEFAULT_POOL);
            let model = replica.base_model().unwrap_or_default();
            let pool = xxh3_64_with_seed(model.as_bytes(), xxh3_64(pool.as_bytes()));
            updates.push((&replica.key, pool, replica.current_load(now_us), replica.engine.reading(replica.rank)));
        }
        let mut ledger = self.ledger.lock();
        ledger.retain(now_us, |key| keys.contains(key));
        for (key, pool, load, reading) in updates {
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
