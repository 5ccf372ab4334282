//! Engines that can get the requests of a tenant, by model. They come from the registrations of their sidecars, which the index has, and
//! are read again at most every [`REFRESH_INTERVAL`] while requests come.

use crate::pick::{LoadReport, Picker};
use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, RwLock};
use prefixd_index::delta::Stats;
use prefixd_index::engine::{EngineStatus, Registration};
use prefixd_index::{View, sgl_router};
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time for which the engines of a tenant are remembered.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which the address of a host name is remembered.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the index and the cluster time in microseconds.
pub type ReadIndex = Arc<dyn Fn() -> (Arc<View>, u64) + Send + Sync>;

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

/// Engine that can get requests.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Replica id; for engines without a sidecar, the address.
    pub replica: Arc<str>,
    /// IP address and port.
    pub address: SocketAddr,
    /// URL as registered.
    pub url: Arc<str>,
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
pub struct Fleet {
    /// Tenant.
    pub tenant: Arc<str>,
    /// Model; empty for engines without a sidecar.
    pub model: Arc<str>,
    /// Hash scheme of the engines' reports.
    pub scheme: Arc<str>,
    /// Tokens of a block; 0 if no engine reports blocks.
    pub block_tokens: u32,
    /// Engines by replica id.
    pub endpoints: Vec<Endpoint>,
    positions: HashMap<Arc<str>, usize>,
    /// Chooses among `endpoints`. Shared with later versions of this fleet.
    pub picker: Arc<Mutex<Picker>>,
}

/// Fleets of a tenant.
#[derive(Debug, Default)]
pub struct Models {
    fleets: BTreeMap<Arc<str>, Arc<Fleet>>,
}

/// Time of a DNS answer, and its first address.
type Resolved = (Instant, Option<SocketAddr>);

/// Fleets of all tenants that have requests.
pub struct Fleets {
    index: ReadIndex,
    tenants: RwLock<HashMap<Box<str>, Arc<TenantFleets>>>,
    hosts: Mutex<HashMap<Arc<str>, Resolved>>,
    /// Chooses among engines without a sidecar.
    addresses_picker: Arc<Mutex<Picker>>,
}

#[derive(Default)]
struct TenantFleets {
    models: ArcSwapOption<(Instant, Arc<Models>)>,
    refresh: tokio::sync::Mutex<()>,
}

impl Models {
    /// Finds the fleet for the model of a request, and the adapter if the request names one instead of a model. If the tenant has only
    /// one model, it gets all requests.
    pub fn find(&self, name: &str) -> Option<(&Arc<Fleet>, &str)> {
        if let Some(fleet) = self.fleets.get(name) {
            return Some((fleet, ""));
        }
        let adapter = self.fleets.values().find_map(|fleet| Some((fleet, fleet.adapter(name)?)));
        let only = self.fleets.values().next().filter(|_| self.fleets.len() == 1);
        adapter.or(only.map(|fleet| (fleet, "")))
    }

    /// Fleets by model.
    pub fn fleets(&self) -> impl Iterator<Item = &Arc<Fleet>> {
        self.fleets.values()
    }
}

impl Fleet {
    /// Position of a replica in `endpoints`.
    pub fn position(&self, replica: &str) -> Option<usize> {
        self.positions.get(replica).copied()
    }

    /// True if the engines report the hashes of SGLang's router, which contain the adapter.
    pub fn has_router_keys(&self) -> bool {
        &*self.scheme == sgl_router::SCHEME
    }

    fn adapter(&self, name: &str) -> Option<&str> {
        let mut adapters = self.endpoints.iter().flat_map(|endpoint| endpoint.adapters.iter());
        adapters.find(|adapter| *adapter == name).map(String::as_str)
    }

    fn new(
        registrations: &[(&Registration, SocketAddr)],
        stats: &[(Arc<str>, Stats, u64)],
        old: Option<&Fleet>,
    ) -> Self {
        let (first, _) = registrations[0];
        let block = registrations.iter().find(|(engine, _)| engine.info.block_tokens > 0);
        let (scheme, block_tokens) =
            block.map_or(("", 0), |(engine, _)| (&*engine.info.scheme, engine.info.block_tokens));
        let mut endpoints: Vec<Endpoint> = Vec::with_capacity(registrations.len());
        for (engine, address) in registrations {
            let has_twin = registrations.iter().filter(|(_, other)| other == address).count() > 1;
            endpoints.push(Endpoint {
                replica: engine.id.replica.as_str().into(),
                address: *address,
                url: engine.info.address.as_str().into(),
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
        endpoints.sort_by(|a, b| a.replica.cmp(&b.replica));
        let picker = old.map(|old| Arc::clone(&old.picker)).unwrap_or_default();
        let mut fleet = Self::of_endpoints(&first.id.tenant, &first.id.model, endpoints, picker);
        (fleet.scheme, fleet.block_tokens) = (scheme.into(), block_tokens);
        fleet.add_loads(stats);
        fleet
    }

    fn of_endpoints(tenant: &str, model: &str, endpoints: Vec<Endpoint>, picker: Arc<Mutex<Picker>>) -> Self {
        let names: Vec<Arc<str>> = endpoints.iter().map(|endpoint| Arc::clone(&endpoint.replica)).collect();
        picker.lock().set_engines(&names);
        Self {
            tenant: tenant.into(),
            model: model.into(),
            scheme: "".into(),
            block_tokens: 0,
            endpoints,
            positions: names.into_iter().enumerate().map(|(at, name)| (name, at)).collect(),
            picker,
        }
    }

    fn add_loads(&mut self, stats: &[(Arc<str>, Stats, u64)]) {
        let mut picker = self.picker.lock();
        for (replica, stats, reported_us) in stats {
            let Some(&at) = self.positions.get(replica) else { continue };
            let load = stats.load;
            if let Some(endpoint) = self.endpoints.get_mut(at) {
                endpoint.waiting_requests = load.waiting_requests;
            }
            if let Some(waiting_requests) = load.waiting_requests {
                let usage = load.kv_usage.map(f64::from).zip(load.kv_capacity_tokens);
                let running_tokens = usage.map_or(0.0, |(usage, capacity)| usage * capacity as f64);
                picker.report(at, LoadReport { reported_us: *reported_us, waiting_requests, running_tokens });
            }
        }
    }
}

impl Fleets {
    /// Reads engines from an index.
    pub fn new(index: ReadIndex) -> Self {
        let (tenants, hosts, addresses_picker) = Default::default();
        Self { index, tenants, hosts, addresses_picker }
    }

    /// Engines of a tenant that are ready for requests.
    pub async fn of_tenant(&self, tenant: &str) -> Arc<Models> {
        let known = self.tenants.read().get(tenant).cloned();
        let fleets = known.clone().unwrap_or_default();
        let current =
            || fleets.models.load_full().map(|read| (read.0.elapsed() < REFRESH_INTERVAL, Arc::clone(&read.1)));
        // While one request reads the index, the others use the old state.
        let _refresh = match (current(), fleets.refresh.try_lock()) {
            (Some((true, models)), _) | (Some((false, models)), Err(_)) => return models,
            (_, Ok(refresh)) => refresh,
            (None, Err(_)) => fleets.refresh.lock().await,
        };
        if let Some((true, models)) = current() {
            return models;
        }
        let old = fleets.models.load_full().map(|read| Arc::clone(&read.1)).unwrap_or_default();
        let models = Arc::new(self.read_tenant(tenant, &old).await);
        fleets.models.store(Some(Arc::new((Instant::now(), Arc::clone(&models)))));
        // Unknown tenants take no memory.
        if known.is_none() && !models.fleets.is_empty() {
            let mut tenants = self.tenants.write();
            tenants.entry(tenant.into()).or_insert_with(|| Arc::clone(&fleets));
        }
        models
    }

    async fn read_tenant(&self, tenant: &str, old: &Models) -> Models {
        let (view, _) = (self.index)();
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
            addresses.push(self.resolve(&engine.info.address).await);
        }
        let reachable: Vec<_> =
            engines.iter().zip(addresses).filter_map(|((engine, _), address)| Some((engine, address?))).collect();
        let fleets = reachable.chunk_by(|(a, _), (b, _)| a.id.model == b.id.model).filter_map(|of_model| {
            let model = of_model.first()?.0.id.model.as_str();
            let (stats, old) = (view.replica_stats(tenant, model), old.fleets.get(model));
            Some((model.into(), Arc::new(Fleet::new(of_model, &stats, old.map(|old| &**old)))))
        });
        Models { fleets: fleets.collect() }
    }

    /// Engines without a sidecar, of which only the addresses are known.
    pub fn of_addresses(&self, tenant: &str, addresses: &[SocketAddr]) -> Fleet {
        let endpoint = |address: &SocketAddr| Endpoint {
            replica: address.to_string().into(),
            address: *address,
            url: format!("http://{address}").into(),
            role: Role::Both,
            rank: None,
            bootstrap_port: 0,
            engine: "".into(),
            engine_version: "".into(),
            adapters: Arc::default(),
            waiting_requests: None,
        };
        let endpoints = addresses.iter().map(endpoint).collect();
        Fleet::of_endpoints(tenant, "", endpoints, Arc::clone(&self.addresses_picker))
    }

    /// Address of a URL or host:port. Host names are looked up now and then.
    async fn resolve(&self, url: &str) -> Option<SocketAddr> {
        let (host, port) = host_and_port(url)?;
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Some(SocketAddr::new(ip, port));
        }
        let lock = || self.hosts.lock();
        let known = lock().get(url).copied();
        if let Some((at, address)) = known
            && at.elapsed() < RESOLVE_INTERVAL
        {
            return address;
        }
        let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host, port))).await;
        let found = found.ok().and_then(|found| found.ok()?.next());
        // After a failure the old address stays in use.
        let address = found.or(known.and_then(|(_, address)| address));
        if address.is_none() {
            tracing::warn!(url, "can't find the address of a registered engine; it gets no requests");
        }
        let mut hosts = lock();
        hosts.retain(|_, (at, _)| at.elapsed() < RESOLVE_INTERVAL * 10);
        hosts.insert(url.into(), (Instant::now(), address));
        address
    }
}

/// Host and port of a URL or host:port, an IPv6 address without brackets.
fn host_and_port(url: &str) -> Option<(&str, u16)> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let authority = rest.split(['/', '?']).next()?;
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()?),
        _ => (authority, if scheme == "https" { 443 } else { 80 }),
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then_some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_addresses_from_urls() {
        for (url, expected) in [
            ("http://10.0.0.7:8000", Some(("10.0.0.7", 8000))),
            ("http://10.0.0.7:8000/v1", Some(("10.0.0.7", 8000))),
            ("engine-0.engines:30000", Some(("engine-0.engines", 30000))),
            ("http://[fd00::7]:8000/", Some(("fd00::7", 8000))),
            ("http://[fd00::7]", Some(("fd00::7", 80))),
            ("https://engine", Some(("engine", 443))),
            ("http://:8000", None),
            ("engine:port", None),
            ("", None),
        ] {
            assert_eq!(host_and_port(url), expected, "{url}");
        }
    }
}
