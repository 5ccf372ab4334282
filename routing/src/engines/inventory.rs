//! Which engines a tenant has. They come from the operator's list ([`discovery`]), from registrations in the index, and
//! from the subsets of gateways. An engine that several of these name exists once.

use crate::engines::addresses::Addresses;
use crate::engines::config::EngineConfig;
use crate::engines::discovery::{self, Discovered};
use crate::engines::dns::Hosts;
use crate::engines::engine::Engine;
use crate::engines::large_pool::{LargePool, Memo, PoolKey};
use crate::engines::load::RankLoad;
use crate::engines::matches::Scope;
use crate::engines::networks::engine_url;
use crate::engines::pool::{Loads, Registered, Replica, Reports};
use crate::{Freshness, IndexView};
use parking_lot::Mutex;
use prefixd_index::engine::EngineStatus;
use prefixd_index::{View, fingerprint};
use prefixd_net::BaseUrl;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most endpoints that are only known from the subsets of gateways, and the time for which they are remembered.
const MAX_NAMED_ENDPOINTS: usize = 4_096;
const NAMED_LIMIT: Duration = Duration::from_secs(60);

/// The engines of a tenant.
pub(crate) struct Inventory {
    tenant: Arc<str>,
    config: Arc<EngineConfig>,
    addresses: Arc<Addresses>,
    /// Registered addresses that the tenant may not use, each with the reason.
    pub(crate) refused: Mutex<Vec<String>>,
    /// Start of the node.
    started: Instant,
    pub(super) hosts: Hosts,
    /// By [`Engine::id`].
    engines: Mutex<HashMap<Arc<str>, Arc<Engine>>>,
    named: Mutex<HashMap<SocketAddr, NamedEndpoint>>,
}

/// The replicas of an endpoint that only gateways have named, and when they last did.
type NamedEndpoint = (Vec<Arc<Replica>>, Instant);

/// The pools of a tenant at one point in time.
#[derive(Default)]
pub(crate) struct Pools {
    /// All registered replicas with an allowed address.
    pub(crate) registered: Vec<Arc<Replica>>,
    /// Members of the operator's pools.
    pub(crate) defined: BTreeMap<String, Vec<Arc<Replica>>>,
    /// The registered replicas by their key.
    pub(super) by_key: HashMap<Arc<str>, Arc<Replica>>,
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
    pub(super) fn has_block(&self, index: &IndexView, key: &str, adapter: &str, block: u64) -> bool {
        let tier = |replica: &Arc<Replica>| {
            Scope::new(replica.model.as_ref()?, adapter).tier(index, &replica.id, fingerprint::to_bytes(block))
        };
        self.by_key.get(key).and_then(tier).is_some()
    }
}

impl Inventory {
    pub(super) fn new(tenant: &str, config: Arc<EngineConfig>, addresses: Arc<Addresses>, started: Instant) -> Self {
        Self {
            tenant: tenant.into(),
            config,
            addresses,
            refused: Mutex::default(),
            started,
            hosts: Hosts::default(),
            engines: Mutex::default(),
            named: Mutex::default(),
        }
    }

    /// All engines that are in a pool.
    pub(crate) fn engines(&self) -> Vec<Arc<Engine>> {
        self.engines.lock().values().cloned().collect()
    }

    /// The engine with an id, if it is in a pool.
    pub(crate) fn get(&self, id: &str) -> Option<Arc<Engine>> {
        self.engines.lock().get(id).cloned()
    }

    /// True if a node can read an engine's events, which takes a URL that stands for this engine alone, without a path.
    pub(super) fn can_subscribe_to(&self, engine: &Engine) -> bool {
        let has_ambiguous_url = engine.url.is_https() && self.hosts.addresses(&engine.url).len() > 1;
        !engine.is_behind_ingress() && !has_ambiguous_url
    }

    /// Replicas for endpoints that a gateway names and no sidecar has registered.
    pub(crate) fn named_replicas(&self, addresses: impl Iterator<Item = SocketAddr>) -> Vec<Arc<Replica>> {
        let mut named = self.named.lock();
        let now = Instant::now();
        let mut all = Vec::new();
        for address in addresses.filter(|address| self.addresses.check(&self.tenant, *address).is_ok()) {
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

    /// Forgets the endpoints that gateways no longer name, and returns the replicas of the others.
    pub(super) fn refresh_named(&self) -> Vec<Arc<Replica>> {
        let mut named = self.named.lock();
        named.retain(|_, (_, named_at)| named_at.elapsed() < NAMED_LIMIT);
        let mut all = Vec::new();
        for (address, (replicas, _)) in named.iter_mut() {
            *replicas = Replica::unregistered(&self.engine(*address, &(*address).into()));
            all.extend(replicas.iter().cloned());
        }
        all
    }

    /// Forgets all engines but those of these replicas.
    pub(super) fn retain(&self, replicas: &[Arc<Replica>]) {
        let ids: HashSet<&str> = replicas.iter().map(|replica| &*replica.engine.id).collect();
        self.engines.lock().retain(|id, _| ids.contains(&**id));
    }

    /// Builds the pools from the operator's list and the registrations.
    pub(super) fn build_pools(&self, index: &IndexView) -> Pools {
        let listed = self.listed_engines();
        let registered = self.registered_replicas(index);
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
            defined.insert(name.to_owned(), members);
        }
        // An engine can be registered under several names, of which one may be left over.
        let mut by_key: Vec<_> = registered.iter().map(|one| (Arc::clone(&one.key), Arc::clone(one))).collect();
        by_key.sort_by_key(|(_, replica)| replica.reports == Reports::Current);
        Pools { registered, defined, by_key: by_key.into_iter().collect(), ..Pools::default() }
    }

    /// The engine at an address. If there is none yet, it gets this URL.
    fn engine(&self, address: SocketAddr, url: &BaseUrl) -> Arc<Engine> {
        let mut engines = self.engines.lock();
        let new = || Arc::new(Engine::new(address, &url.clone().unverified()));
        Arc::clone(engines.entry(address.to_string().into()).or_insert_with(new))
    }

    /// The engine of a registration: the listed one with this URL at this address, or else the one at the address.
    fn registered_engine(&self, address: SocketAddr, url: &BaseUrl) -> Arc<Engine> {
        self.get(&format!("{url}@{address}")).unwrap_or_else(|| self.engine(address, url))
    }

    /// The engines of the operator's pools, by the name of the pool and then by their id.
    fn listed_engines(&self) -> BTreeMap<&str, BTreeMap<Arc<str>, Arc<Engine>>> {
        let mut listed = BTreeMap::new();
        if self.tenant != self.config.gateway_tenant {
            return listed;
        }
        let pools = discovery::discover(&self.config, &self.hosts);
        let mut urls_at: HashMap<SocketAddr, HashSet<&BaseUrl>> = HashMap::new();
        for found in pools.values().flatten().filter(|found| found.pod.is_none()) {
            urls_at.entry(found.address).or_default().insert(&found.url);
        }
        for (name, members) in &pools {
            let mut engines = BTreeMap::new();
            for found in members {
                let shares_address = found.pod.is_none() && urls_at[&found.address].len() > 1;
                let engine = self.listed_engine(found, shares_address);
                engines.insert(Arc::clone(&engine.id), engine);
            }
            listed.insert(*name, engines);
        }
        self.addresses.set_listed(pools.values().flatten().map(|found| found.address).collect());
        let key = (self.config.key)();
        for engine in self.engines() {
            let is_listed = listed.values().any(|engines| engines.contains_key(&engine.id));
            engine.set_listed(is_listed, key.as_ref());
        }
        listed
    }

    /// The engine for a result of discovery. Nothing is kept of an earlier pod or URL at the same address.
    fn listed_engine(&self, found: &Discovered, shares_address: bool) -> Arc<Engine> {
        let Discovered { url, address, pod } = found;
        let id: Arc<str> = if shares_address { format!("{url}@{address}").into() } else { address.to_string().into() };
        let mut engines = self.engines.lock();
        if let Some(known) = engines.get(&id) {
            let is_current = match pod {
                Some(_) => known.pod == *pod,
                None => known.pod.is_some() || known.url == url.at(*address),
            };
            if is_current {
                return Arc::clone(known);
            }
        }
        let engine = Arc::new(Engine::listed(Arc::clone(&id), found));
        engines.insert(id, Arc::clone(&engine));
        engine
    }

    /// The replicas of all registrations with an allowed address.
    fn registered_replicas(&self, index: &IndexView) -> Vec<Arc<Replica>> {
        let all = self.registrations(index);
        let mut reporting: HashMap<SocketAddr, HashSet<String>> = HashMap::new();
        for one in all.iter().filter(|one| one.reports == Reports::Current) {
            reporting.entry(one.engine.address).or_default().insert(one.record.registration.id.model.clone());
        }
        let mut by_model: BTreeMap<String, Vec<Registered>> = BTreeMap::new();
        for one in all {
            let model = one.record.registration.id.model.clone();
            // A silent registration doesn't count if an engine of another model now reports from its address.
            if reporting.get(&one.engine.address).is_none_or(|models| models.contains(&model)) {
                by_model.entry(model).or_default().push(one);
            }
        }
        let mut replicas = Vec::new();
        for (model, registrations) in by_model {
            replicas.extend(Replica::of_model(registrations, &loads(&index.view, &self.tenant, &model)));
        }
        replicas
    }

    fn registrations(&self, index: &IndexView) -> Vec<Registered> {
        let mut refused = Vec::new();
        let is_index_read_only = index.freshness == Freshness::ReadOnly;
        // A sidecar whose reports are rejected doesn't count as silent.
        let timeout = if is_index_read_only { Duration::MAX } else { self.config.replica_timeout };
        let mut all = Vec::new();
        index.view.for_each_engine(&self.tenant, |record, state| {
            let Ok(url) = engine_url(&record.registration.info.address) else { return };
            let mut allowed = None;
            for address in self.hosts.addresses(&url) {
                match self.addresses.check(&self.tenant, address) {
                    Ok(()) => allowed = allowed.or(Some(address)),
                    Err(refusal) if state.status == EngineStatus::Active && !record.registration.info.is_from_node => {
                        refused.push(format!("{url} {refusal}"));
                    }
                    Err(_) => {}
                }
            }
            let Some(address) = allowed else { return };
            all.push(Registered {
                record: record.clone(),
                reports: Reports::of(state, index.now_us, self.started.elapsed(), timeout),
                is_index_read_only,
                last_report_us: state.last_report_us,
                entries: index.view.entries_of(&record.registration.id),
                engine: self.registered_engine(address, &url),
                url,
            });
        });
        *self.refused.lock() = refused;
        all.retain(|one| !one.is_of_former_pod());
        all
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
