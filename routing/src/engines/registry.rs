//! Engines that can get the requests of a tenant, by model. They come from the registrations of their sidecars, which the index has, and
//! are read again at most every [`REFRESH_INTERVAL`] while requests come.

use crate::ReadIndex;
use crate::pick::{LoadReport, Picker};
use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, RwLock};
use prefixd_index::delta::Stats;
use prefixd_index::engine::{EngineStatus, Registration};
use prefixd_index::sgl_router;
use prefixd_net::BaseUrl;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time for which the engines of a tenant are remembered.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which the address of a host name is remembered.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Phases of a request that an engine works on.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// Prefill and decode.
    Both,
    /// Prefill only.
    Prefill,
    /// Decode only.
    Decode,
}

/// One cache of an engine, to which requests can be sent. An engine with data parallelism has one for each rank.
#[derive(Clone, Debug)]
pub struct Replica {
    /// Replica id; for engines without a sidecar, the address.
    pub id: Arc<str>,
    /// IP address and port.
    pub address: SocketAddr,
    /// URL as registered.
    pub url: Arc<BaseUrl>,
    /// Role.
    pub role: Role,
    /// Data-parallel rank, if there are several replicas at the address.
    pub rank: Option<u32>,
    /// Port for transfers between prefill and decode; 0 if there is none.
    pub bootstrap_port: u32,
    /// Kind of engine, like "vllm".
    pub engine: Arc<str>,
    /// Version of the engine; empty if it is unknown.
    pub engine_version: Arc<str>,
    /// Adapters that the engine serves.
    pub adapters: Arc<[String]>,
    /// Requests that wait in the engine's queue, if it reports them.
    pub waiting_requests: Option<u32>,
}

/// Engines of a model.
#[derive(Debug)]
pub struct ModelPool {
    /// Tenant.
    pub tenant: Arc<str>,
    /// Model; empty for engines without a sidecar.
    pub model: Arc<str>,
    /// Hash scheme of the engines' reports.
    pub scheme: Arc<str>,
    /// Tokens of a block; 0 if no engine reports blocks.
    pub block_tokens: u32,
    /// Engines by replica id.
    pub replicas: Vec<Replica>,
    positions: HashMap<Arc<str>, usize>,
    /// Chooses among `replicas`. Shared with later versions of this pool.
    pub picker: Arc<Mutex<Picker>>,
}

/// Pools of a tenant.
#[derive(Debug, Default)]
pub struct TenantPools {
    pools: BTreeMap<Arc<str>, Arc<ModelPool>>,
}

/// Registered URL of an engine, and the address that it resolves to.
struct Address {
    url: Arc<BaseUrl>,
    socket: SocketAddr,
}

/// Time of a DNS answer, and its first address.
type Resolved = (Instant, Option<SocketAddr>);

/// Pools of all tenants that have requests.
pub struct PoolRegistry {
    index: ReadIndex,
    tenants: RwLock<HashMap<Box<str>, Arc<TenantEntry>>>,
    hosts: Mutex<HashMap<BaseUrl, Resolved>>,
    /// Chooses among engines without a sidecar.
    static_picker: Arc<Mutex<Picker>>,
}

#[derive(Default)]
struct TenantEntry {
    models: ArcSwapOption<(Instant, Arc<TenantPools>)>,
    refresh: tokio::sync::Mutex<()>,
}

impl TenantPools {
    /// Finds the pool for the model of a request, and the adapter if the request names one instead of a model. If the
    /// tenant has only one model, it gets all requests.
    pub fn find(&self, name: &str) -> Option<(&Arc<ModelPool>, &str)> {
        if let Some(pool) = self.pools.get(name) {
            return Some((pool, ""));
        }
        let adapter = self.pools.values().find_map(|pool| Some((pool, pool.adapter(name)?)));
        let only = self.pools.values().next().filter(|_| self.pools.len() == 1);
        adapter.or(only.map(|pool| (pool, "")))
    }

    /// Pools by model.
    pub fn pools(&self) -> impl Iterator<Item = &Arc<ModelPool>> {
        self.pools.values()
    }
}

impl ModelPool {
    /// Position of a replica in `replicas`.
    pub fn position(&self, replica: &str) -> Option<usize> {
        self.positions.get(replica).copied()
    }

    /// True if the engines report the hashes of SGLang's router, which contain the adapter.
    pub fn has_router_keys(&self) -> bool {
        &*self.scheme == sgl_router::SCHEME
    }

    fn adapter(&self, name: &str) -> Option<&str> {
        let mut adapters = self.replicas.iter().flat_map(|replica| replica.adapters.iter());
        adapters.find(|adapter| *adapter == name).map(String::as_str)
    }

    fn new(
        registrations: &[(&Registration, Address)],
        stats: &[(Arc<str>, Stats, u64)],
        old: Option<&ModelPool>,
    ) -> Self {
        let (first, _) = registrations[0];
        let block = registrations.iter().find(|(engine, _)| engine.info.block_tokens > 0);
        let (scheme, block_tokens) =
            block.map_or(("", 0), |(engine, _)| (&*engine.info.scheme, engine.info.block_tokens));
        let mut replicas: Vec<Replica> = Vec::with_capacity(registrations.len());
        for (engine, address) in registrations {
            let has_twin = registrations.iter().filter(|(_, other)| other.socket == address.socket).count() > 1;
            replicas.push(Replica {
                id: engine.id.replica.as_str().into(),
                address: address.socket,
                url: Arc::clone(&address.url),
                role: match engine.info.role {
                    1 => Role::Prefill,
                    2 => Role::Decode,
                    _ => Role::Both,
                },
                rank: has_twin.then_some(engine.info.rank),
                bootstrap_port: engine.info.bootstrap_port,
                engine: engine.info.engine.as_str().into(),
                engine_version: engine.info.version.as_str().into(),
                adapters: engine.info.adapters.as_slice().into(),
                waiting_requests: None,
            });
        }
        replicas.sort_by(|a, b| a.id.cmp(&b.id));
        let picker = old.map(|old| Arc::clone(&old.picker)).unwrap_or_default();
        let mut pool = Self::of_replicas(&first.id.tenant, &first.id.model, replicas, picker);
        (pool.scheme, pool.block_tokens) = (scheme.into(), block_tokens);
        pool.add_loads(stats);
        pool
    }

    fn of_replicas(tenant: &str, model: &str, replicas: Vec<Replica>, picker: Arc<Mutex<Picker>>) -> Self {
        let names: Vec<Arc<str>> = replicas.iter().map(|replica| Arc::clone(&replica.id)).collect();
        picker.lock().set_engines(&names);
        Self {
            tenant: tenant.into(),
            model: model.into(),
            scheme: "".into(),
            block_tokens: 0,
            replicas,
            positions: names.into_iter().enumerate().map(|(at, name)| (name, at)).collect(),
            picker,
        }
    }

    fn add_loads(&mut self, stats: &[(Arc<str>, Stats, u64)]) {
        let mut picker = self.picker.lock();
        for (replica, stats, reported_us) in stats {
            let Some(&at) = self.positions.get(replica) else { continue };
            let load = stats.load;
            if let Some(replica) = self.replicas.get_mut(at) {
                replica.waiting_requests = load.waiting_requests;
            }
            if let Some(waiting_requests) = load.waiting_requests {
                let usage = load.kv_usage.map(f64::from).zip(load.kv_capacity_tokens);
                let running_tokens = usage.map_or(0.0, |(usage, capacity)| usage * capacity as f64);
                picker.report(at, LoadReport { reported_us: *reported_us, waiting_requests, running_tokens });
            }
        }
    }
}

impl PoolRegistry {
    /// Reads engines from an index.
    pub fn new(index: ReadIndex) -> Self {
        let (tenants, hosts, static_picker) = Default::default();
        Self { index, tenants, hosts, static_picker }
    }

    /// Engines of a tenant that are ready for requests.
    pub async fn of_tenant(&self, tenant: &str) -> Arc<TenantPools> {
        let known = self.tenants.read().get(tenant).cloned();
        let pools = known.clone().unwrap_or_default();
        let current =
            || pools.models.load_full().map(|read| (read.0.elapsed() < REFRESH_INTERVAL, Arc::clone(&read.1)));
        // While one request reads the index, the others use the old state.
        let _refresh = match (current(), pools.refresh.try_lock()) {
            (Some((true, models)), _) | (Some((false, models)), Err(_)) => return models,
            (_, Ok(refresh)) => refresh,
            (None, Err(_)) => pools.refresh.lock().await,
        };
        if let Some((true, models)) = current() {
            return models;
        }
        let old = pools.models.load_full().map(|read| Arc::clone(&read.1)).unwrap_or_default();
        let models = Arc::new(self.read_tenant(tenant, &old).await);
        pools.models.store(Some(Arc::new((Instant::now(), Arc::clone(&models)))));
        // Unknown tenants take no memory.
        if known.is_none() && !models.pools.is_empty() {
            let mut tenants = self.tenants.write();
            tenants.entry(tenant.into()).or_insert_with(|| Arc::clone(&pools));
        }
        models
    }

    async fn read_tenant(&self, tenant: &str, old: &TenantPools) -> TenantPools {
        let view = (self.index)().view;
        let mut engines = Vec::new();
        view.for_each_engine(tenant, |engine, state| {
            if state.status == EngineStatus::Active {
                engines.push((engine.registration.clone(), engine.registered_us));
            }
        });
        // The engine that registered first decides what a block is.
        engines.sort_by(|(a, a_us), (b, b_us)| (&a.id.model, a_us).cmp(&(&b.id.model, b_us)));
        let mut addresses = Vec::with_capacity(engines.len());
        for (engine, _) in &engines {
            addresses.push(self.address(&engine.info.address).await);
        }
        let reachable: Vec<_> =
            engines.iter().zip(addresses).filter_map(|((engine, _), address)| Some((engine, address?))).collect();
        let pools = reachable.chunk_by(|(a, _), (b, _)| a.id.model == b.id.model).filter_map(|of_model| {
            let model = of_model.first()?.0.id.model.as_str();
            let (stats, old) = (view.replica_stats(tenant, model), old.pools.get(model));
            Some((model.into(), Arc::new(ModelPool::new(of_model, &stats, old.map(|old| &**old)))))
        });
        TenantPools { pools: pools.collect() }
    }

    /// Engines without a sidecar, of which only the addresses are known.
    pub fn static_pool(&self, tenant: &str, addresses: &[SocketAddr]) -> ModelPool {
        let replica = |address: &SocketAddr| Replica {
            id: address.to_string().into(),
            address: *address,
            url: Arc::new((*address).into()),
            role: Role::Both,
            rank: None,
            bootstrap_port: 0,
            engine: "".into(),
            engine_version: "".into(),
            adapters: Arc::default(),
            waiting_requests: None,
        };
        let replicas = addresses.iter().map(replica).collect();
        ModelPool::of_replicas(tenant, "", replicas, Arc::clone(&self.static_picker))
    }

    async fn address(&self, url: &str) -> Option<Address> {
        let url = Arc::new(url.parse().ok()?);
        Some(Address { socket: self.resolve(&url).await?, url })
    }

    /// Address of a URL. The answers for host names are cached.
    async fn resolve(&self, url: &BaseUrl) -> Option<SocketAddr> {
        if let Some(ip) = url.ip() {
            return Some(SocketAddr::new(ip, url.port()));
        }
        let lock = || self.hosts.lock();
        let known = lock().get(url).copied();
        if let Some((at, address)) = known
            && at.elapsed() < RESOLVE_INTERVAL
        {
            return address;
        }
        let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((url.host(), url.port()))).await;
        let found = found.ok().and_then(|found| found.ok()?.next());
        // After a failure the old address stays in use.
        let address = found.or(known.and_then(|(_, address)| address));
        if address.is_none() {
            tracing::warn!(%url, "can't find the address of a registered engine; it gets no requests");
        }
        let mut hosts = lock();
        hosts.retain(|_, (at, _)| at.elapsed() < RESOLVE_INTERVAL * 10);
        hosts.insert(url.clone(), (Instant::now(), address));
        address
    }
}
