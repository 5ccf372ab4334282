//! The engines of one tenant, and everything that a node has learned about them. Tenants share none of it.

use crate::accuracy::Accuracy;
use crate::engines::config::{DEFAULT_POOL, DefinedPool, EngineConfig};
use crate::engines::dns::Hosts;
use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::large_pool::{LARGE, LargePool, Memo, PoolKey};
use crate::engines::matches::Scope;
use crate::engines::pods::PodEngine;
use crate::engines::pool::{Loads, Registered, Replica, Reports};
use crate::engines::responses::StoredResponses;
use crate::pick::{Booking, Candidate, Choice, Ledger, LoadReport, Progress, Request, RequestId, Wait};
use crate::{IndexView, ReadIndex};
use arc_swap::ArcSwap;
use futures::StreamExt;
use parking_lot::Mutex;
use prefixd_index::{View, fingerprint};
use prefixd_net::BaseUrl;
use prefixd_net::http_client::HttpClient;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tower::retry::budget::TpsBudget;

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
/// The retry budget: a share of the requests within the window, and a fixed rate in addition.
const RETRY_WINDOW: Duration = Duration::from_secs(10);
const RETRY_SHARE: f32 = 0.2;
const MIN_RETRIES_PER_SECOND: u32 = 10;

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
    pub(crate) retries: TpsBudget,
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
    engines: Mutex<HashMap<SocketAddr, Arc<Engine>>>,
    /// Endpoints that only gateways have named, and when they last did.
    named: Mutex<HashMap<SocketAddr, (Arc<Replica>, Instant)>>,
    /// Start of the last round of [`Tenant::read_models`].
    models_read_at: tokio::sync::Mutex<Option<Instant>>,
}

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
            retries: TpsBudget::new(RETRY_WINDOW, MIN_RETRIES_PER_SECOND, RETRY_SHARE),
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

    /// The engine at an address, if it is in a pool.
    pub(crate) fn known_engine(&self, address: SocketAddr) -> Option<Arc<Engine>> {
        self.engines.lock().get(&address).cloned()
    }

    /// See [`Ledger::admit`].
    pub(crate) fn admit(&self, request: &Request, candidates: &[Candidate]) -> Result<Option<Choice>, Wait> {
        let (pools, index) = (self.pools(), (self.index)());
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

    /// Refreshes the pools and the ledger. A prompt in the index counts as an answer, which gateways may not show.
    pub(super) fn maintain(&self) {
        let (pools, index) = (self.refreshed_pools(1), (self.index)());
        self.ledger.lock().maintain(index.now_us, |key, adapter, block| pools.has_block(&index, key, adapter, block));
        let working = self.ledger.lock().take_working();
        for replica in working.iter().filter_map(|key| pools.by_key.get(key)) {
            replica.engine.health().record_answer(Instant::now());
        }
    }

    /// Replicas for endpoints that a gateway names and no sidecar has registered.
    pub(crate) fn named_replicas(&self, addresses: impl Iterator<Item = SocketAddr>) -> Vec<Arc<Replica>> {
        let (mut named, now) = (self.named.lock(), Instant::now());
        let replica = |address: SocketAddr| {
            if named.len() >= MAX_NAMED_ENDPOINTS && !named.contains_key(&address) {
                return None;
            }
            let new = || (Arc::new(Replica::unregistered(self.engine(address, &address.into()))), now);
            let (replica, named_at) = named.entry(address).or_insert_with(new);
            *named_at = now;
            Some(Arc::clone(replica))
        };
        addresses.filter(|address| self.config.networks.contain(address.ip())).filter_map(replica).collect()
    }

    /// Reads the lists of models of these engines now, for instance to find an adapter that was just loaded. Requests
    /// that wait at the same time share one round.
    pub(crate) async fn read_models(&self, engines: Vec<Arc<Engine>>, client_key: Option<&str>) {
        let (asked_at, own_key) = (Instant::now(), self.engine_key());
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
            let (own_key, client_key) = (own_key.as_deref(), client_key.filter(|_| own_key.is_none()));
            let read = |engine: Arc<Engine>| async move {
                if engine.condition() != Condition::Hanging {
                    engine.read_models(&self.client, own_key, client_key).await;
                }
            };
            futures::stream::iter(engines).for_each_concurrent(MODELS_CONCURRENCY, read).await;
        };
        _ = tokio::time::timeout(MODELS_WAIT, round).await;
    }

    fn engine(&self, address: SocketAddr, url: &BaseUrl) -> Arc<Engine> {
        let mut engines = self.engines.lock();
        let engine = engines.entry(address).or_insert_with(|| Arc::new(Engine::new(address, url)));
        Arc::clone(engine)
    }

    /// Creates the engines of new pods. Nothing that was known of an earlier one at the same address is kept.
    fn add_pods<'p>(&self, pods: impl Iterator<Item = &'p PodEngine>) {
        let mut engines = self.engines.lock();
        for PodEngine { address, pod } in pods {
            if engines.get(address).is_none_or(|engine| engine.pod.as_ref() != Some(pod)) {
                let engine = Engine::new(*address, &(*address).into()).in_pod(Arc::clone(pod));
                engines.insert(*address, Arc::new(engine));
            }
        }
    }

    /// See [`crate::engines::config::DefinedPools::name`].
    pub(crate) fn pool_name<'a>(&'a self, named: Option<&'a str>) -> &'a str {
        if self.is_gateway_tenant() { self.config.pools.name(named) } else { named.unwrap_or(DEFAULT_POOL) }
    }

    /// Builds the pools, and forgets what is known of engines that are in none.
    fn refresh(&self) {
        let found = self.config.pods.load();
        self.add_pods(found.values().flatten().filter(|_| self.is_gateway_tenant()));
        let registered = self.read_registered();
        let mut by_address: HashMap<SocketAddr, Vec<Arc<Replica>>> = HashMap::new();
        let defined = self.config.pools.0.iter().filter(|_| self.is_gateway_tenant());
        if defined.clone().next().is_some() {
            registered.iter().for_each(|one| by_address.entry(one.engine.address).or_default().push(Arc::clone(one)));
        }
        let members = |pool: &DefinedPool| {
            let pods = pool.pods.iter().filter_map(|source| found.get(&source.text)).flatten();
            let urls: Vec<BaseUrl> = pool.urls.iter().cloned().chain(pods.map(|pod| pod.address.into())).collect();
            let addresses = urls.iter().flat_map(|url| self.hosts.addresses(url).into_iter().map(move |at| (at, url)));
            let replicas = |(address, url)| {
                let unregistered = || vec![Arc::new(Replica::unregistered(self.engine(address, url)))];
                by_address.get(&address).cloned().unwrap_or_else(unregistered)
            };
            addresses.collect::<BTreeMap<_, _>>().into_iter().flat_map(replicas).collect()
        };
        let defined = defined.map(|(name, pool)| (name.clone(), members(pool))).collect();
        // An engine can be registered under several names, of which one may be left over.
        let mut by_key: Vec<_> = registered.iter().map(|one| (Arc::clone(&one.key), Arc::clone(one))).collect();
        by_key.sort_by_key(|(_, replica)| replica.reports == Reports::Current);
        let pools = Arc::new(Pools { registered, defined, by_key: by_key.into_iter().collect(), ..Pools::default() });

        let mut named = self.named.lock();
        named.retain(|_, (_, named_at)| named_at.elapsed() < NAMED_LIMIT);
        let all: Vec<&Arc<Replica>> = pools.all().chain(named.values().map(|(replica, _)| replica)).collect();
        let addresses: HashSet<SocketAddr> = all.iter().map(|replica| replica.engine.address).collect();
        self.engines.lock().retain(|address, _| addresses.contains(address));
        let ids: HashSet<(&str, &str)> =
            all.iter().map(|one| (one.model_name().map_or("", |name| name), &*one.id)).collect();
        self.requests.lock().retain(|(model, id), _| ids.contains(&(model, id)));
        let keys: HashSet<&str> = all.iter().map(|replica| &*replica.key).collect();
        let mut ledger = self.ledger.lock();
        ledger.retain((self.index)().now_us, |key| keys.contains(key));
        all.iter().filter_map(|one| Some((&one.key, one.load?))).for_each(|(key, load)| ledger.report(key, load));
        self.pools.store(Arc::clone(&pools));
    }

    fn read_registered(&self) -> Vec<Arc<Replica>> {
        let (index, networks) = ((self.index)(), &self.config.networks);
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
                engine: self.engine(address, &url),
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
        let usage = load.kv_usage.map(f64::from).zip(load.kv_capacity_tokens);
        let report = LoadReport {
            reported_us,
            waiting_requests: load.waiting_requests?,
            running_tokens: usage.map_or(0.0, |(usage, capacity)| usage * capacity as f64),
            // An engine that doesn't tell isn't known to be idle.
            running_requests: load.running_requests.unwrap_or(1),
        };
        Some((replica, (report, load.kv_capacity_tokens)))
    });
    loads.collect()
}
