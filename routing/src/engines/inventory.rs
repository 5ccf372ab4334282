//! The inventory of a tenant's engines. It merges and deduplicates the operator's pools ([`super::discovery`]), the
//! replicas in the index, and the endpoints that gateways name.

use crate::engines::addresses::Addresses;
use crate::engines::config::{DEFAULT_POOL, DefinedPools, EngineConfig};
use crate::engines::departures::{Former, SeenRegistrations, settle};
use crate::engines::discovery::{Directories, Discovered, DiscoveredPools};
use crate::engines::dns::{Hosts, unresolved_finding};
use crate::engines::engine::Engine;
use crate::engines::large_pool::{LargePool, Memo, PoolKey};
use crate::engines::load::RankLoad;
use crate::engines::matches::Scope;
use crate::engines::model_directory::ModelDirectory;
use crate::engines::name_set::normalized;
use crate::engines::names::KnownNames;
use crate::engines::overrides;
use crate::engines::pool::{Loads, Registered, Replica, Reports, Standing, incomplete_since_us, is_heartbeat_overdue};
use crate::engines::roles::Roles;
use crate::engines::scan::IndexScan;
use crate::engines::service::Service;
use crate::{Freshness, IndexView};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prefixd_index::engine::{EngineStatus, RegisteredEngine};
use prefixd_index::{ReportedStats, View, fingerprint};
use prefixd_net::{BaseUrl, is_link_local};
use prefixd_proto::finding::Finding;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of endpoints that are only known from the subsets of gateways, and the time for which they are
/// remembered.
const MAX_NAMED_ENDPOINTS: usize = 4_096;
const NAMED_LIMIT: Duration = Duration::from_secs(60);

/// The engines of a tenant.
pub(crate) struct Inventory {
    tenant: Arc<str>,
    config: Arc<EngineConfig>,
    /// The pools of the settings; none for other tenants than the default tenant.
    configured: ArcSwap<DefinedPools>,
    /// Reloaded pools, which take effect once their host names are resolved.
    pub(super) reloaded: Mutex<Option<DefinedPools>>,
    addresses: Arc<Addresses>,
    /// Registered addresses that the tenant may not use, each with the reason.
    pub(crate) refused: Mutex<Vec<String>>,
    /// Start of the node.
    started: Instant,
    pub(super) hosts: Hosts,
    /// By [`Engine::id`].
    engines: Mutex<BTreeMap<Arc<str>, Arc<Engine>>>,
    /// By [`Engine::id`].
    named: Mutex<HashMap<Arc<str>, NamedEndpoint>>,
    seen: Mutex<SeenRegistrations>,
    scan: Arc<IndexScan>,
}

/// An endpoint that only gateways have named.
struct NamedEndpoint {
    engine: Arc<Engine>,
    replicas: Vec<Arc<Replica>>,
    named_at: Instant,
}

/// A summary of a tenant's registrations. It changes with each registration, because each has a new epoch, and when
/// an engine becomes active or inactive.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub(super) struct RegistrationsVersion {
    pub(super) count: usize,
    active_count: usize,
    epoch_sum: u64,
}

impl RegistrationsVersion {
    pub(super) fn read(view: &View, tenant: &str) -> Self {
        let mut version = Self::default();
        view.for_each_engine(tenant, |record, state| {
            version.count += 1;
            version.active_count += usize::from(state.status == EngineStatus::Active);
            version.epoch_sum = version.epoch_sum.wrapping_add(record.epoch);
        });
        version
    }
}

/// The pools of a tenant at one point in time.
#[derive(Default)]
pub(crate) struct Pools {
    /// Version of the registrations from which the pools were built.
    pub(super) registrations_version: RegistrationsVersion,
    /// All registered replicas with an allowed address.
    pub(crate) registered: Vec<Arc<Replica>>,
    /// Further members of the default pool for gateways that send the request themselves, and that can use a replica id:
    /// replicas without an address or a registration. The proxy and the endpoint picker never choose them.
    pub(crate) for_gateways: Vec<Arc<Replica>>,
    /// True if a registration is missing because another engine has taken over its address.
    pub(crate) has_ended_registration: bool,
    /// Members of the operator's pools.
    pub(crate) defined: BTreeMap<String, Vec<Arc<Replica>>>,
    /// The pools of the settings, and the ids of their engines.
    pub(crate) configured: Arc<DefinedPools>,
    pub(crate) configured_engines: HashSet<Arc<str>>,
    /// The ids of the engines that the operator has listed in the default pool, or added to it.
    listed_in_default: HashSet<Arc<str>>,
    /// All replicas: pool members, replicas that only gateways name, and removed replicas. The list may contain
    /// duplicates.
    pub(crate) known: Vec<Arc<Replica>>,
    /// The assigned roles, which all these replicas already have.
    pub(crate) roles: Roles,
    /// The registered replicas by their key.
    pub(crate) by_key: HashMap<Arc<str>, Arc<Replica>>,
    pub(crate) large: Memo<PoolKey, Arc<LargePool>>,
    /// The pool for requests that name a model and no pool, if there are many replicas.
    pub(crate) of_model: Memo<String, Option<String>>,
    /// By the name of the pool, and by whether it includes [`Pools::for_gateways`].
    pub(crate) directories: Memo<(Option<String>, bool), Arc<ModelDirectory>>,
    known_names: OnceLock<KnownNames>,
}

impl Pools {
    /// The members of all pools. A replica may come more than once.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Replica>> {
        self.registered.iter().chain(self.defined.values().flatten())
    }

    /// The names of [`Pools::known`].
    pub(crate) fn known_names(&self) -> &KnownNames {
        self.known_names.get_or_init(|| KnownNames::new(self.known.iter().map(Arc::as_ref)))
    }

    /// [`Pools::all`], and [`Pools::for_gateways`].
    pub(crate) fn all_for_gateways(&self) -> impl Iterator<Item = &Arc<Replica>> {
        self.all().chain(&self.for_gateways)
    }

    /// The members of all pools, each with the name of its pool.
    pub(crate) fn members(&self) -> impl Iterator<Item = (&str, &Arc<Replica>)> {
        let undefined = if self.defined.contains_key(DEFAULT_POOL) { &[] } else { &self.registered[..] };
        let of_sidecars = undefined.iter().filter(|replica| !replica.is_from_node);
        let defined = self.defined.iter().flat_map(|(name, all)| all.iter().map(move |one| (name.as_str(), one)));
        of_sidecars.map(|replica| (DEFAULT_POOL, replica)).chain(defined)
    }

    /// True if the operator has put a member of a pool there. The default pool may also have members that have only
    /// registered, or that are listed in another pool.
    pub(crate) fn is_listed_in(&self, pool: &str, member: &Replica) -> bool {
        pool != DEFAULT_POOL || self.listed_in_default.contains(&member.engine.id)
    }

    /// Number of [`Pools::all_for_gateways`].
    pub(crate) fn len(&self) -> usize {
        self.registered.len() + self.for_gateways.len() + self.defined.values().map(Vec::len).sum::<usize>()
    }

    /// True if the index has the block of an adapter for the replica with a key.
    pub(super) fn has_block(&self, index: &IndexView, key: &str, adapter: &str, block: u64) -> bool {
        let tier = |replica: &Arc<Replica>| {
            Scope::new(replica.model.as_ref()?, adapter).tier(index, &replica.id, fingerprint::to_bytes(block))
        };
        self.by_key.get(key).and_then(tier).is_some()
    }
}

/// The engines of the operator's pools.
#[derive(Default)]
struct Listed {
    /// By the name of the pool, and then by id.
    pools: BTreeMap<String, BTreeMap<Arc<str>, Arc<Engine>>>,
    /// Ids of the engines that are in the settings.
    configured: HashSet<Arc<str>>,
    roles: Roles,
}

impl Listed {
    /// The replicas of each pool. Unless the settings define the default pool, it also has the engines of all sidecars.
    fn members(&self, registered: &[Arc<Replica>], is_default_configured: bool) -> BTreeMap<String, Vec<Arc<Replica>>> {
        let mut by_engine: HashMap<&str, Vec<Arc<Replica>>> = HashMap::new();
        if !self.pools.is_empty() {
            for replica in registered {
                by_engine.entry(&replica.engine.id).or_default().push(Arc::clone(replica));
            }
        }
        let mut pools = BTreeMap::new();
        for (name, engines) in &self.pools {
            let mut members = Vec::new();
            for (id, engine) in engines {
                members.extend(by_engine.get(&**id).cloned().unwrap_or_else(|| Replica::unregistered(engine)));
            }
            if name == DEFAULT_POOL && !is_default_configured {
                let of_sidecars = registered.iter().filter(|replica| !replica.is_from_node);
                members.extend(of_sidecars.filter(|replica| !engines.contains_key(&replica.engine.id)).cloned());
            }
            pools.insert(name.clone(), members);
        }
        pools
    }
}

impl Inventory {
    pub(super) fn new(
        tenant: &str,
        config: Arc<EngineConfig>,
        addresses: Arc<Addresses>,
        scan: Arc<IndexScan>,
        started: Instant,
    ) -> Self {
        let configured = if *tenant == *config.default_tenant { config.pools.clone() } else { DefinedPools::default() };
        Self {
            tenant: tenant.into(),
            configured: ArcSwap::from_pointee(configured),
            reloaded: Mutex::default(),
            config,
            addresses,
            refused: Mutex::default(),
            started,
            hosts: Hosts::default(),
            engines: Mutex::default(),
            named: Mutex::default(),
            seen: Mutex::default(),
            scan,
        }
    }

    /// Resolves the host names that are due, and then puts reloaded pools into effect.
    pub(super) async fn resolve(&self) {
        let reloaded = self.reloaded.lock().take();
        for url in reloaded.iter().flat_map(DefinedPools::urls) {
            self.hosts.addresses(url);
        }
        self.hosts.resolve().await;
        if let Some(pools) = reloaded {
            self.configured.store(Arc::new(pools));
        }
    }

    /// True if all host names were resolved, and all engines probed.
    pub(super) fn is_explored(&self) -> bool {
        self.hosts.are_resolved() && self.engines().iter().all(|engine| engine.is_probed())
    }

    /// A finding if a host in the settings has never had an address.
    pub(crate) fn unresolved_host(&self) -> Option<Finding> {
        self.configured.load().urls().find(|url| self.hosts.is_unresolvable(url)).map(unresolved_finding)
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
        let has_ambiguous_url =
            engine.url.as_ref().is_some_and(|url| url.is_https() && self.hosts.addresses(url).len() > 1);
        engine.is_listed() && !engine.is_behind_ingress() && !has_ambiguous_url
    }

    /// Replicas for endpoints that a gateway names and no sidecar has registered.
    pub(crate) fn named_replicas(&self, addresses: impl Iterator<Item = SocketAddr>) -> Vec<Arc<Replica>> {
        let mut all = Vec::new();
        for address in addresses {
            if self.config.may_contact_engines && self.addresses.check(&self.tenant, address).is_ok() {
                self.add_named(&address.to_string(), || self.engine(address, &address.into()), &mut all);
            }
        }
        all
    }

    /// Replicas for URLs that a gateway allows and no sidecar has registered. The node doesn't contact them.
    pub(crate) fn allowed_replicas(&self, urls: &[BaseUrl]) -> Vec<Arc<Replica>> {
        let mut all = Vec::new();
        for url in urls {
            // Unlike the id of any other engine, this one is a whole URL.
            let id = url.to_string();
            self.add_named(&id, || self.uncontacted_engine(id.as_str().into(), Some(url)), &mut all);
        }
        all
    }

    /// Records that a gateway has named the engine with an id, and appends its replicas to `all`.
    fn add_named(&self, id: &str, engine: impl FnOnce() -> Arc<Engine>, all: &mut Vec<Arc<Replica>>) {
        let mut named = self.named.lock();
        let named_at = Instant::now();
        if !named.contains_key(id) && named.len() < MAX_NAMED_ENDPOINTS {
            let engine = engine();
            named.insert(id.into(), NamedEndpoint { replicas: Replica::unregistered(&engine), engine, named_at });
        }
        if let Some(endpoint) = named.get_mut(id) {
            endpoint.named_at = named_at;
            all.extend(endpoint.replicas.iter().cloned());
        }
    }

    /// Forgets the endpoints that gateways no longer name, and returns the replicas of the others.
    fn refresh_named(&self) -> Vec<Arc<Replica>> {
        let mut named = self.named.lock();
        named.retain(|_, endpoint| endpoint.named_at.elapsed() < NAMED_LIMIT);
        let mut all = Vec::new();
        for (id, NamedEndpoint { engine, replicas, .. }) in named.iter_mut() {
            // A listed engine may have taken its place.
            *engine = Arc::clone(self.engines.lock().entry(Arc::clone(id)).or_insert_with(|| Arc::clone(engine)));
            *replicas = Replica::unregistered(engine);
            all.extend(replicas.iter().cloned());
        }
        all
    }

    /// Removes the engines that none of `replicas` belongs to.
    pub(super) fn retain(&self, replicas: &[Arc<Replica>]) {
        let ids: HashSet<&str> = replicas.iter().map(|replica| &*replica.engine.id).collect();
        self.engines.lock().retain(|id, _| ids.contains(&**id));
    }

    /// Builds the pools from the settings, the registrations and the overrides. The replicas in `finishing` stay known
    /// even if they are in no pool.
    pub(super) fn build_pools(&self, index: &IndexView, mut finishing: Vec<Arc<Replica>>) -> Pools {
        // The view isn't a snapshot. Reading the version first ensures that it covers no engine that the pools lack.
        let registrations_version = RegistrationsVersion::read(&index.view, &self.tenant);
        let all_overrides = index.view.engine_overrides();
        let overrides: Vec<_> = all_overrides.rows.iter().filter(|row| *row.tenant == *self.tenant).collect();
        let configured = self.configured.load_full();
        let mut listed = Listed::default();
        if self.tenant == self.config.default_tenant && self.config.may_contact_engines {
            let directories = Directories { hosts: &self.hosts, pods: &self.config.pods };
            let mut discovered = directories.configured(&configured);
            directories.add(&overrides, &mut discovered);
            let is_allowed = |found: &Discovered| {
                let is_added_name = found.is_added && found.url.ip().is_none();
                !is_added_name
                    || self.addresses.allows_added_name(found.address)
                    || configured.urls().any(|url| *url == found.url)
            };
            for members in discovered.values_mut() {
                members.retain(is_allowed);
            }
            listed = self.listed_engines(&discovered);
        }
        let (mut for_gateways, mut registered): (Vec<_>, Vec<_>) =
            self.indexed_replicas(index).into_iter().partition(|replica| replica.is_for_gateways_only());
        let mut defined = listed.members(&registered, configured.contains(DEFAULT_POOL));

        let mut known = self.refresh_named();
        known.extend(registered.iter().chain(&for_gateways).chain(defined.values().flatten()).cloned());
        finishing.retain(|replica| known.iter().all(|other| other.engine.id != replica.engine.id));
        known.extend(finishing);
        overrides::assign_roles(&overrides, &known, &mut listed.roles);
        listed.roles.apply(&mut known);
        overrides::apply(overrides.into_iter(), &known);
        for replicas in defined.values_mut().chain([&mut registered, &mut for_gateways]) {
            replicas.retain(|replica| replica.engine.service() != Service::Removed);
            listed.roles.apply(replicas);
        }

        // An engine can be registered under several names, of which one may be left over.
        let mut by_key: Vec<_> =
            registered.iter().chain(&for_gateways).map(|one| (Arc::clone(&one.key), Arc::clone(one))).collect();
        by_key.sort_by_key(|(_, replica)| replica.reports == Reports::Current);
        let by_key = by_key.into_iter().collect();
        Pools {
            registrations_version,
            registered,
            for_gateways,
            has_ended_registration: self.seen.lock().has_ended_any(),
            defined,
            configured,
            configured_engines: listed.configured,
            listed_in_default: listed.pools.remove(DEFAULT_POOL).unwrap_or_default().into_keys().collect(),
            roles: listed.roles,
            known,
            by_key,
            ..Pools::default()
        }
    }

    /// Returns the engine at `address`, creating it with `url` if necessary.
    fn engine(&self, address: SocketAddr, url: &BaseUrl) -> Arc<Engine> {
        let mut engines = self.engines.lock();
        let new = || Arc::new(Engine::new(address, &url.clone().for_engines_only()));
        Arc::clone(engines.entry(address.to_string().into()).or_insert_with(new))
    }

    /// The engine of a registration: the listed engine with this URL at this address, or else the engine at the
    /// address.
    fn registered_engine(&self, address: SocketAddr, url: &BaseUrl) -> Arc<Engine> {
        self.get(&format!("{url}@{address}")).unwrap_or_else(|| self.engine(address, url))
    }

    /// Returns the engine with an id that the node doesn't contact, creating it if necessary.
    fn uncontacted_engine(&self, id: Arc<str>, url: Option<&BaseUrl>) -> Arc<Engine> {
        let mut engines = self.engines.lock();
        let new = |id: &Arc<str>| Arc::new(Engine::uncontacted(Arc::clone(id), url.cloned()));
        Arc::clone(engines.entry(id).or_insert_with_key(new))
    }

    /// The engines for the results of discovery.
    fn listed_engines(&self, pools: &DiscoveredPools) -> Listed {
        let mut listed = Listed::default();
        let mut urls_at: HashMap<SocketAddr, HashSet<&BaseUrl>> = HashMap::new();
        for found in pools.values().flatten().filter(|found| found.pod.is_none()) {
            urls_at.entry(found.address).or_default().insert(&found.url);
        }
        for (name, members) in pools {
            let mut engines = BTreeMap::new();
            for found in members {
                let shares_address = found.pod.is_none() && urls_at[&found.address].len() > 1;
                let engine = self.listed_engine(found, shares_address);
                if let Some(role) = found.role {
                    listed.roles.assign(&engine.id, role);
                }
                if !found.is_added {
                    listed.configured.insert(Arc::clone(&engine.id));
                }
                engines.insert(Arc::clone(&engine.id), engine);
            }
            listed.pools.insert(name.clone(), engines);
        }
        self.addresses.set_listed(pools.values().flatten().map(|found| found.address).collect());
        let key = (self.config.key)();
        for engine in self.engines() {
            let is_listed = listed.pools.values().any(|engines| engines.contains_key(&engine.id));
            engine.set_listed(is_listed, key.as_ref());
        }
        listed
    }

    /// The engine for a result of discovery. Nothing is kept of an earlier pod or URL at the same address.
    fn listed_engine(&self, found: &Discovered, shares_address: bool) -> Arc<Engine> {
        let Discovered { url, address, pod, .. } = found;
        let id: Arc<str> = if shares_address { format!("{url}@{address}").into() } else { address.to_string().into() };
        let mut engines = self.engines.lock();
        if let Some(known) = engines.get(&id) {
            let is_current = match pod {
                Some(_) => known.pod == *pod,
                None => known.pod.is_some() || known.url == Some(url.at(*address)),
            };
            if is_current {
                return Arc::clone(known);
            }
        }
        let engine = Arc::new(Engine::listed(Arc::clone(&id), found));
        engines.insert(id, Arc::clone(&engine));
        engine
    }

    /// The replicas of all usable registrations, of former registrations, and of unregistered producers.
    fn indexed_replicas(&self, index: &IndexView) -> Vec<Arc<Replica>> {
        let mut all = self.registrations(index);
        let former = self.seen.lock().update(&mut all, index, &self.scan);
        for Former { record, has_left, last_report_us } in former {
            let found = self.find_engine(record, index, Standing::Former, &mut Vec::new());
            all.extend(found.map(|one| Registered { has_left, last_report_us, ..one }));
        }
        all.retain(|one| !one.is_of_former_pod());
        for record in self.scan.unregistered(&index.view, &self.tenant, self.config.block_tokens) {
            let Some(one) = self.find_engine(record, index, Standing::Unregistered, &mut Vec::new()) else { continue };
            // Such a producer sends no heartbeats, and its hashes may not be ours.
            all.push(Registered { reports: Reports::Current, incomplete_since_us: Some(0), ..one });
        }

        let place =
            |one: &Registered| one.engine.address.map_or_else(|| one.engine.id.to_string(), |at| at.to_string());
        let mut reporting: HashMap<String, HashSet<String>> = HashMap::new();
        for one in all.iter().filter(|one| one.reports == Reports::Current) {
            reporting.entry(place(one)).or_default().insert(one.record.registration.id.model.clone());
        }
        // A silent registration doesn't count if an engine of another model now reports from its address.
        all.retain(|one| {
            reporting.get(&place(one)).is_none_or(|models| models.contains(&one.record.registration.id.model))
        });
        describe_uncontacted(&all, index);

        let mut by_model: BTreeMap<String, Vec<Registered>> = BTreeMap::new();
        for one in all {
            by_model.entry(one.record.registration.id.model.clone()).or_default().push(one);
        }
        let mut replicas = Vec::new();
        for (model, registrations) in by_model {
            replicas.extend(Replica::of_model(settle(registrations), &loads(&index.view, &self.tenant, &model)));
        }
        replicas
    }

    /// The registrations in the index, apart from those with an address that the node may not use.
    fn registrations(&self, index: &IndexView) -> Vec<Registered> {
        let mut refused = Vec::new();
        // A sidecar whose reports are rejected doesn't count as silent.
        let timeout = if index.freshness == Freshness::ReadOnly { Duration::MAX } else { self.config.replica_timeout };
        let mut all = Vec::new();
        index.view.for_each_engine(&self.tenant, |record, state| {
            let mut refusals = Vec::new();
            let standing = if state.status == EngineStatus::Active { Standing::Registered } else { Standing::Inactive };
            let found = self.find_engine(record.clone(), index, standing, &mut refusals);
            if standing == Standing::Registered && !record.registration.info.is_from_node {
                refused.append(&mut refusals);
            }
            let Some(found) = found else { return };
            let heartbeat = index.view.heartbeat(&record.registration.id).unwrap_or_default();
            all.push(Registered {
                reports: Reports::of(state, index.now_us, self.started.elapsed(), timeout),
                has_left: state.status == EngineStatus::Leaving,
                is_overdue: is_heartbeat_overdue(&heartbeat, state, index.now_us),
                last_report_us: state.last_report_us,
                incomplete_since_us: incomplete_since_us(&heartbeat, state, index.now_us),
                ignores_resume_points: heartbeat.ignores_resume_points,
                ..found
            });
        });
        *self.refused.lock() = refused;
        all.retain(|one| !one.is_of_former_pod());
        all
    }

    /// Pairs a registration with its engine, as if it had no reports. Returns `None` if the node would contact the
    /// engine, but may use none of its addresses. `refusals` receives the reasons.
    fn find_engine(
        &self,
        record: RegisteredEngine,
        index: &IndexView,
        standing: Standing,
        refusals: &mut Vec<String>,
    ) -> Option<Registered> {
        let id = &record.registration.id;
        let address = &record.registration.info.address;
        let (engine, url) = if self.config.may_contact_engines && !address.is_empty() {
            let url = BaseUrl::parse_without_path(address).ok()?;
            let mut allowed = None;
            for address in self.hosts.addresses(&url) {
                match self.addresses.check(&self.tenant, address) {
                    Ok(()) => allowed = allowed.or(Some(address)),
                    Err(refusal) => refusals.push(format!("{url} {refusal}")),
                }
            }
            (self.registered_engine(allowed?, &url), Some(url))
        } else {
            let url = address.parse::<BaseUrl>().ok().filter(|url| !url.ip().is_some_and(is_link_local));
            let engine_id = url.as_ref().map_or_else(|| format!("replica {}", id.replica), normalized);
            (self.uncontacted_engine(engine_id.into(), url.as_ref()), url)
        };
        Some(Registered {
            standing,
            reports: Reports::None,
            has_left: false,
            is_gone: false,
            is_overdue: false,
            is_index_read_only: index.freshness == Freshness::ReadOnly,
            last_report_us: 0,
            incomplete_since_us: None,
            ignores_resume_points: false,
            entries: index.view.entries_of(id),
            record,
            engine,
            url,
        })
    }
}

/// Describes the engines that the node can't ask by their registrations and heartbeats.
fn describe_uncontacted(all: &[Registered], index: &IndexView) {
    let mut uncontacted: Vec<_> = all.iter().filter(|one| !one.engine.may_be_contacted()).collect();
    uncontacted.sort_by_key(|one| &one.engine.id);
    for of_engine in uncontacted.chunk_by(|a, b| a.engine.id == b.engine.id) {
        let registrations: Vec<_> = of_engine.iter().map(|one| &one.record.registration).collect();
        let heartbeats: Vec<_> = registrations.iter().filter_map(|one| index.view.heartbeat(&one.id)).collect();
        let engine = &of_engine[0].engine;
        engine.read_heartbeats(&heartbeats, index.now_us);
        engine.describe(&registrations, heartbeats.iter().max_by_key(|heartbeat| heartbeat.at_us));
    }
}

/// Latest load reports of a model's replicas, by replica id.
fn loads(view: &View, tenant: &str, model: &str) -> Loads {
    let loads =
        view.replica_stats(tenant, model).into_iter().filter_map(|ReportedStats { replica, stats, reported_us }| {
            let load = stats.load;
            let rank = RankLoad {
                running: load.running_requests,
                waiting: load.waiting_requests,
                kv_usage: load.kv_usage,
                capacity_tokens: load.kv_capacity_tokens,
                hit_rate: Some(stats.hit_rate),
                slots: None,
            };
            let report = rank.report(reported_us)?;
            Some((replica, (report, load.kv_capacity_tokens)))
        });
    loads.collect()
}
