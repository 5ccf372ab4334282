//! The engines of one tenant, and everything that a node has learned about them. Tenants share none of it.

use crate::accuracy::Accuracy;
use crate::engines::config::{DEFAULT_POOL, EngineConfig};
use crate::engines::dns::Hosts;
use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::large_pool::{LARGE, LargePool, Memo, PoolKey};
use crate::engines::load::RankLoad;
use crate::engines::matches::Scope;
use crate::engines::pods::PodEngine;
use crate::engines::pool::{Loads, Registered, Replica, Reports};
use crate::engines::responses::StoredResponses;
use crate::engines::retries::{FailedDeliveries, RetryBudgets};
use crate::pick::{Booking, Candidate, Choice, Ledger, Progress, Request, RequestId, Wait};
use crate::recent::Recent;
use crate::{IndexView, ReadIndex};
use arc_swap::ArcSwap;
use futures::StreamExt;
use parking_lot::Mutex;
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_index::{View, fingerprint};
use prefixd_net::BaseUrl;
use prefixd_net::http_client::HttpClient;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Minimum interval between refreshes of the pools. It grows with the number of replicas, to limit the CPU time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
const REFRESH_INTERVAL_PER_REPLICA: Duration = Duration::from_micros(250);
/// Most endpoints that are only known from the subsets of gateways, and the time for which they are remembered.
const MAX_NAMED_ENDPOINTS: usize = 4_096;
const NAMED_LIMIT: Duration = Duration::from_secs(60);
/// Longest time that a request waits for the engines' lists of models.
const MODELS_WAIT: Duration = Duration::from_millis(300);
/// Minimum interval between two rounds of these requests, which any client can cause. It grows with the pool.
const MODELS_INTERVAL: Duration = Duration::from_millis(50);
const MODELS_INTERVAL_PER_ENGINE: Duration = Duration::from_millis(5);
const MODELS_CONCURRENCY: usize = 32;
/// Time for which a model counts as away after its last engine has left the pools, and the most such models.
const AWAY_LIMIT: Duration = Duration::from_secs(24 * 3_600);
const MAX_KNOWN_MODELS: usize = 4_096;

/// Engines of a tenant.
pub(crate) struct Tenant {
    pub(crate) name: Arc<str>,
    /// The work of all replicas of the tenant, so that one in several pools has one queue.
    pub(crate) ledger: Mutex<Ledger>,
    pub(crate) responses: StoredResponses,
    pub(crate) accuracy: Mutex<Accuracy>,
    /// Client for the calls that requests wait for.
    pub(crate) client: HttpClient,
    /// Retries that the proxy may still make.
    pub(crate) retries: RetryBudgets,
    pub(crate) failed_deliveries: FailedDeliveries,
    /// When an engine last served each base model.
    known_models: Recent<String, Instant>,
    /// Requests by model and replica id, for the replicas that exist.
    pub(crate) requests: Mutex<HashMap<ModelReplica, u64>>,
    /// Time of the last request.
    pub(crate) used_at: Mutex<Option<Instant>>,
    pub(super) hosts: Hosts,
    index: ReadIndex,
    config: Arc<EngineConfig>,
    /// Start of the node.
    started: Instant,
    pools: ArcSwap<Pools>,
    refreshed_at: Mutex<Option<Instant>>,
    /// By [`Engine::id`].
    engines: Mutex<HashMap<Arc<str>, Arc<Engine>>>,
    named: Mutex<HashMap<SocketAddr, NamedEndpoint>>,
    /// Start of the last round of [`Tenant::read_models`].
    models_read_at: tokio::sync::Mutex<Option<Instant>>,
}

/// The replicas of an endpoint that only gateways have named, and when they last did.
type NamedEndpoint = (Vec<Arc<Replica>>, Instant);

/// Model and replica id.
pub(crate) type ModelReplica = (Arc<str>, Arc<str>);

/// The pools of a tenant at one point in time.
#[derive(Default)]
pub(crate) struct Pools {
    /// All registered replicas with an allowed address.
    pub(crate) registered: Vec<Arc<Replica>>,
    /// Members of the operator's pools.
    pub(crate) defined: BTreeMap<String, Vec<Arc<Replica>>>,
    /// The registered replicas by their key.
    by_key: HashMap<Arc<str>, Arc<Replica>>,
    pub(crate) large: Memo<PoolKey, Arc<LargePool>>,
    /// The pool for requests that name a model and no pool, if there are many replicas.
    pub(crate) of_model: Memo<String, Option<String>>,
}

impl Pools {
    /// The members of all pools. A replica may come more than once.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Replica>> {
        self.registered.iter().chain(self.defined.values().flatten())
    }

    /// Number of [`Pools::all`].
    pub(crate) fn len(&self) -> usize {
        self.registered.len() + self.defined.values().map(Vec::len).sum::<usize>()
    }

    /// True if the index has the block of an adapter for the replica with a key.
    fn has_block(&self, index: &IndexView, key: &str, adapter: &str, block: u64) -> bool {
        let tier = |replica: &Arc<Replica>| {
            Scope::new(replica.model.as_ref()?, adapter).tier(index, &replica.id, fingerprint::to_bytes(block))
        };
        self.by_key.get(key).and_then(tier).is_some()
    }
}

impl Tenant {
    pub(super) fn new(name: &str, index: ReadIndex, config: Arc<EngineConfig>, started: Instant) -> Self {
        let tenant = Self {
            name: name.into(),
            ledger: Mutex::default(),
            responses: StoredResponses::default(),
            accuracy: Mutex::default(),
            client: HttpClient::default(),
            retries: RetryBudgets::default(),
            failed_deliveries: FailedDeliveries::default(),
            known_models: Recent::new(MAX_KNOWN_MODELS),
            requests: Mutex::default(),
            used_at: Mutex::default(),
            hosts: Hosts::default(),
            index,
            config,
            started,
            pools: ArcSwap::default(),
            refreshed_at: Mutex::default(),
            engines: Mutex::default(),
            named: Mutex::default(),
            models_read_at: tokio::sync::Mutex::default(),
        };
        tenant.pools();
        tenant
    }

    /// True if the operator's pools and key belong to this tenant.
    pub(crate) fn is_gateway_tenant(&self) -> bool {
        self.name == self.config.gateway_tenant
    }

    /// Authorization header with the operator's key. The engines of other tenants never get it.
    pub(crate) fn engine_key(&self) -> Option<Arc<str>> {
        self.is_gateway_tenant().then(|| (self.config.key)()).flatten()
    }

    /// The current pools. The refresh of large ones is left to [`Tenant::maintain`], unless that is late.
    pub(crate) fn pools(&self) -> Arc<Pools> {
        self.refreshed_pools(if self.pools.load().len() > LARGE { 4 } else { 1 })
    }

    /// Pools that are at most some intervals old. While one caller reads them again, the others get the old ones.
    fn refreshed_pools(&self, intervals: u32) -> Arc<Pools> {
        if let Some(mut refreshed_at) = self.refreshed_at.try_lock() {
            let replicas = u32::try_from(self.pools.load().len()).unwrap_or(u32::MAX);
            let interval = REFRESH_INTERVAL.max(REFRESH_INTERVAL_PER_REPLICA * replicas) * intervals;
            if refreshed_at.is_none_or(|at| at.elapsed() >= interval) {
                self.refresh();
                *refreshed_at = Some(Instant::now());
            }
        }
        self.pools.load_full()
    }

    /// All engines that are in a pool.
    pub(crate) fn engines(&self) -> Vec<Arc<Engine>> {
        self.engines.lock().values().cloned().collect()
    }

    /// The engine with an id, if it is in a pool.
    pub(crate) fn known_engine(&self, id: &str) -> Option<Arc<Engine>> {
        self.engines.lock().get(id).cloned()
    }

    /// True if an engine of the tenant has served a base model within the last day.
    pub(crate) fn has_had_model(&self, name: &str) -> bool {
        self.known_models.get(name).is_some_and(|at| at.elapsed() < AWAY_LIMIT)
    }

    /// True if a node can read an engine's events, which takes a URL that stands for this engine alone, without a path.
    pub(super) fn can_subscribe_to(&self, engine: &Engine) -> bool {
        let has_ambiguous_url = engine.url.is_https() && self.hosts.addresses(&engine.url).len() > 1;
        !engine.is_behind_ingress() && !has_ambiguous_url
    }

    /// Cluster time in microseconds.
    pub(super) fn now_us(&self) -> u64 {
        (self.index)().now_us
    }

    /// See [`Ledger::admit`].
    pub(crate) fn admit(&self, request: &Request, candidates: &[Candidate]) -> Result<Option<Choice>, Wait> {
        let pools = self.pools();
        let index = (self.index)();
        let is_cached = |key: &str, adapter: &str, block| pools.has_block(&index, key, adapter, block);
        self.ledger.lock().admit(index.now_us, request, candidates, is_cached)
    }

    /// See [`Ledger::shortlist`].
    pub(crate) fn shortlist(&self, request: &Request, candidates: &[Candidate], count: usize) -> Vec<usize> {
        self.ledger.lock().shortlist((self.index)().now_us, request, candidates, count)
    }

    /// See [`Ledger::book`].
    pub(crate) fn book(&self, booking: Booking) {
        let now_us = (self.index)().now_us;
        if let Some(trace) = self.config.trace.as_ref().filter(|_| self.is_gateway_tenant()) {
            trace.record(now_us, &booking.request.claim);
        }
        self.ledger.lock().book(now_us, booking);
    }

    /// See [`Ledger::update`].
    pub(crate) fn update(&self, id: RequestId, progress: &Progress) {
        self.ledger.lock().update((self.index)().now_us, id, progress);
    }

    /// Refreshes the pools and the ledger, and judges the progress of the engines. A prompt in the index is progress too.
    pub(super) fn maintain(&self) {
        let pools = self.refreshed_pools(1);
        let index = (self.index)();
        self.ledger.lock().maintain(index.now_us, |key, adapter, block| pools.has_block(&index, key, adapter, block));
        let working = self.ledger.lock().take_working();
        let now = Instant::now();
        for replica in working.iter().filter_map(|key| pools.by_key.get(key)) {
            replica.engine.record_token();
        }
        for engine in self.engines() {
            engine.review(now, || self.ledger.lock().longest_prefill(&format!("{}/", engine.id)));
            if let Some(model) = engine.base_model().filter(|model| model.len() <= MAX_ID_BYTES) {
                self.known_models.insert(model, now);
            }
        }
        self.failed_deliveries.expire();
    }

    /// Replicas for endpoints that a gateway names and no sidecar has registered.
    pub(crate) fn named_replicas(&self, addresses: impl Iterator<Item = SocketAddr>) -> Vec<Arc<Replica>> {
        let mut named = self.named.lock();
        let now = Instant::now();
        let mut all = Vec::new();
        for address in addresses.filter(|address| self.config.networks.contain(address.ip())) {
            if named.len() >= MAX_NAMED_ENDPOINTS && !named.contains_key(&address) {
                continue;
            }
            let new = || (Replica::unregistered(&self.engine(address, &address.into())), now);
            let (replicas, named_at) = named.entry(address).or_insert_with(new);
            *named_at = now;
            all.extend(replicas.iter().cloned());
        }
        all
    }

    /// Reads the lists of models of these engines now, for instance to find an adapter that was just loaded. Requests
    /// that wait at the same time share one round.
    pub(crate) async fn read_models(&self, engines: Vec<Arc<Engine>>, client_key: Option<&str>) {
        let asked_at = Instant::now();
        let own_key = self.engine_key();
        let count = u32::try_from(engines.len()).unwrap_or(u32::MAX);
        let round = async {
            let mut read_at = self.models_read_at.lock().await;
            match *read_at {
                Some(at) if at >= asked_at => return,
                Some(at) => {
                    tokio::time::sleep_until((at + MODELS_INTERVAL.max(MODELS_INTERVAL_PER_ENGINE * count)).into())
                        .await
                }
                None => {}
            }
            *read_at = Some(Instant::now());
            let own_key = own_key.as_deref();
            let client_key = client_key.filter(|_| own_key.is_none());
            let read = |engine: Arc<Engine>| async move {
                if engine.condition() != Condition::Hanging {
                    engine.read_models(&self.client, own_key, client_key).await;
                }
            };
            futures::stream::iter(engines).for_each_concurrent(MODELS_CONCURRENCY, read).await;
        };
        _ = tokio::time::timeout(MODELS_WAIT, round).await;
    }

    /// The engine at an address. If there is none yet, it gets this URL.
    fn engine(&self, address: SocketAddr, url: &BaseUrl) -> Arc<Engine> {
        let mut engines = self.engines.lock();
        let engine = engines.entry(address.to_string().into()).or_insert_with(|| Arc::new(Engine::new(address, url)));
        Arc::clone(engine)
    }

    /// The engine of a registration: the listed one with this URL at this address, or else the one at the address.
    fn registered_engine(&self, address: SocketAddr, url: &BaseUrl) -> Arc<Engine> {
        self.known_engine(&format!("{url}@{address}")).unwrap_or_else(|| self.engine(address, url))
    }

    /// The engine of a pod. Nothing that was known of an earlier pod at the same address is kept.
    fn pod_engine(&self, PodEngine { address, pod }: &PodEngine) -> Arc<Engine> {
        let id = address.to_string().into();
        let is_current = |engine: &Engine| engine.pod.as_ref() == Some(pod);
        self.engine_or_replace(id, is_current, || Engine::new(*address, &(*address).into()).in_pod(Arc::clone(pod)))
    }

    /// The engine of a URL of the operator at one of its addresses.
    fn listed_engine(&self, address: SocketAddr, url: &BaseUrl, shares_address: bool) -> Arc<Engine> {
        let id = if shares_address { format!("{url}@{address}") } else { address.to_string() };
        let is_current = |engine: &Engine| engine.pod.is_some() || engine.url == url.at(address);
        self.engine_or_replace(id.into(), is_current, || Engine::new(address, url))
    }

    fn engine_or_replace(
        &self,
        id: Arc<str>,
        is_current: impl Fn(&Engine) -> bool,
        create: impl FnOnce() -> Engine,
    ) -> Arc<Engine> {
        let mut engines = self.engines.lock();
        if let Some(engine) = engines.get(&id).filter(|engine| is_current(engine)) {
            return Arc::clone(engine);
        }
        let engine = Arc::new(create().with_id(Arc::clone(&id)));
        engines.insert(id, Arc::clone(&engine));
        engine
    }

    /// The engines of the operator's pools, by the name of the pool and then by their id.
    fn listed_engines(&self) -> BTreeMap<&String, BTreeMap<Arc<str>, Arc<Engine>>> {
        let mut listed = BTreeMap::new();
        if !self.is_gateway_tenant() {
            return listed;
        }
        let mut urls_at: HashMap<SocketAddr, HashSet<&BaseUrl>> = HashMap::new();
        for url in self.config.pools.urls() {
            for address in self.hosts.addresses(url) {
                urls_at.entry(address).or_default().insert(url);
            }
        }
        let found = self.config.pods.load();
        for (name, pool) in &self.config.pools.0 {
            let pods = pool.pods.iter().filter_map(|source| found.get(&source.text)).flatten();
            let mut engines: Vec<_> = pods.map(|pod| self.pod_engine(pod)).collect();
            for url in &pool.urls {
                for address in self.hosts.addresses(url) {
                    let shares_address = urls_at.get(&address).is_some_and(|urls| urls.len() > 1);
                    engines.push(self.listed_engine(address, url, shares_address));
                }
            }
            listed.insert(name, engines.into_iter().map(|engine| (Arc::clone(&engine.id), engine)).collect());
        }
        listed
    }

    /// See [`crate::engines::config::DefinedPools::name`].
    pub(crate) fn pool_name<'a>(&'a self, named: Option<&'a str>) -> &'a str {
        if self.is_gateway_tenant() { self.config.pools.name(named) } else { named.unwrap_or(DEFAULT_POOL) }
    }

    /// Builds the pools, and forgets what is known of engines that are in none.
    fn refresh(&self) {
        let listed = self.listed_engines();
        let registered = self.read_registered();
        let mut by_engine: HashMap<&str, Vec<Arc<Replica>>> = HashMap::new();
        if !listed.is_empty() {
            for replica in &registered {
                by_engine.entry(&replica.engine.id).or_default().push(Arc::clone(replica));
            }
        }
        let mut defined = BTreeMap::new();
        for (name, engines) in listed {
            let mut members = Vec::new();
            for (id, engine) in engines {
                members.extend(by_engine.get(&*id).cloned().unwrap_or_else(|| Replica::unregistered(&engine)));
            }
            defined.insert(name.clone(), members);
        }
        // An engine can be registered under several names, of which one may be left over.
        let mut by_key: Vec<_> = registered.iter().map(|one| (Arc::clone(&one.key), Arc::clone(one))).collect();
        by_key.sort_by_key(|(_, replica)| replica.reports == Reports::Current);
        let pools = Arc::new(Pools { registered, defined, by_key: by_key.into_iter().collect(), ..Pools::default() });

        let mut named = self.named.lock();
        named.retain(|_, (_, named_at)| named_at.elapsed() < NAMED_LIMIT);
        for (address, (replicas, _)) in named.iter_mut() {
            *replicas = Replica::unregistered(&self.engine(*address, &(*address).into()));
        }
        let all: Vec<&Arc<Replica>> = pools.all().chain(named.values().flat_map(|(replicas, _)| replicas)).collect();
        let engines: HashSet<&str> = all.iter().map(|replica| &*replica.engine.id).collect();
        self.engines.lock().retain(|id, _| engines.contains(&**id));
        let ids: HashSet<(&str, &str)> =
            all.iter().map(|one| (one.model_name().map_or("", |name| name), &*one.id)).collect();
        self.requests.lock().retain(|(model, id), _| ids.contains(&(model, id)));
        let keys: HashSet<&str> = all.iter().map(|replica| &*replica.key).collect();
        self.update_ledger(&pools, &all, &keys);
        self.pools.store(Arc::clone(&pools));
    }

    /// Gives the ledger the pool and the load of each replica, and lets it forget those without one of these keys.
    fn update_ledger(&self, pools: &Pools, replicas: &[&Arc<Replica>], keys: &HashSet<&str>) {
        let mut pool_names: HashMap<&str, &str> = HashMap::new();
        for (name, members) in &pools.defined {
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
            updates.push((&replica.key, pool, replica.current_load(now_us)));
        }
        let mut ledger = self.ledger.lock();
        ledger.retain(now_us, |key| keys.contains(key));
        for (key, pool, load) in updates {
            ledger.set_pool(key, pool);
            if let Some(load) = load {
                ledger.report(key, load);
            }
        }
    }

    fn read_registered(&self) -> Vec<Arc<Replica>> {
        let index = (self.index)();
        let networks = &self.config.networks;
        let mut all = Vec::new();
        index.view.for_each_engine(&self.name, |record, state| {
            // The node that took the registration may allow other networks.
            let Ok(url) = networks.check(&record.registration.info.address) else { return };
            let Some(address) = self.hosts.addresses(&url).into_iter().find(|at| networks.contain(at.ip())) else {
                return;
            };
            all.push(Registered {
                record: record.clone(),
                reports: Reports::of(state, index.now_us, self.started.elapsed(), self.config.replica_timeout),
                last_report_us: state.last_report_us,
                entries: index.view.entries_of(&record.registration.id),
                engine: self.registered_engine(address, &url),
                url,
            });
        });
        all.retain(|one| !one.is_of_former_pod());
        // A silent registration doesn't count if an engine of another model now reports from its address.
        let reporting = all.iter().filter(|one| one.reports == Reports::Current);
        let models: HashSet<_> =
            reporting.map(|one| (one.engine.address, one.record.registration.id.model.clone())).collect();
        let taken: HashSet<SocketAddr> = models.iter().map(|(address, _)| *address).collect();
        let mut by_model: BTreeMap<String, Vec<Registered>> = BTreeMap::new();
        for one in all {
            let place = (one.engine.address, one.record.registration.id.model.clone());
            if !taken.contains(&place.0) || models.contains(&place) {
                by_model.entry(place.1).or_default().push(one);
            }
        }
        by_model
            .into_iter()
            .flat_map(|(model, all)| Replica::of_model(all, &loads(&index.view, &self.name, &model)))
            .collect()
    }
}

/// Latest load reports of a model's replicas, by replica id.
fn loads(view: &View, tenant: &str, model: &str) -> Loads {
    let loads = view.replica_stats(tenant, model).into_iter().filter_map(|(replica, stats, reported_us)| {
        let load = stats.load;
        let rank = RankLoad {
            running: load.running_requests,
            waiting: load.waiting_requests,
            kv_usage: load.kv_usage,
            capacity_tokens: load.kv_capacity_tokens,
            hit_rate: Some(stats.hit_rate),
        };
        let report = rank.report(reported_us)?;
        Some((replica, (report, load.kv_capacity_tokens)))
    });
    loads.collect()
}
