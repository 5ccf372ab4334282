//! The tenants whose engines a node watches.

use crate::ReadIndex;
use crate::engines::addresses::{Addresses, Refusal};
use crate::engines::config::{DefinedPools, EngineConfig};
use crate::engines::engine::Engine;
use crate::engines::inventory::Inventory;
use crate::engines::pool::Reports;
use crate::engines::replacement::Replacement;
use crate::engines::scan::IndexScan;
use crate::engines::tenant::Tenant;
use crate::engines::watch::watch;
use crate::metrics::RouterMetrics;
use crate::outbox::Outbox;
use parking_lot::RwLock;
use prefixd_net::BaseUrl;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Time without a request after which a tenant may no longer be watched. See [`is_idle`].
const IDLE_LIMIT: Duration = Duration::from_secs(600);
/// Time that a node allows for the first probe of each engine, and of all engines.
const WAIT_PER_ENGINE: Duration = Duration::from_millis(20);
const MAX_WAIT_FOR_ENGINES: Duration = Duration::from_secs(10);

/// Who reports the cache of an engine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum ReportedBy {
    /// Nobody has recently.
    Nobody,
    /// A node, which was last heard this long ago.
    Node(Duration),
    /// A sidecar, including a sidecar that has just announced the engine's shutdown.
    Sidecar,
}

/// Engines of all tenants that have requests.
pub struct PoolRegistry {
    index: ReadIndex,
    config: Arc<EngineConfig>,
    addresses: Arc<Addresses>,
    scan: Arc<IndexScan>,
    runtime: Handle,
    metrics: Arc<RouterMetrics>,
    outbox: Outbox,
    started: Instant,
    tenants: Arc<RwLock<BTreeMap<Arc<str>, Arc<Tenant>>>>,
}

impl PoolRegistry {
    /// Creates a registry that watches engines with tasks on `runtime`.
    pub(crate) fn new(
        index: ReadIndex,
        config: EngineConfig,
        runtime: Handle,
        metrics: Arc<RouterMetrics>,
        outbox: Outbox,
    ) -> Self {
        let config = Arc::new(config);
        let started = Instant::now();
        let addresses = Arc::new(Addresses::new(Arc::clone(&config), Arc::clone(&index)));
        if config.separates_tenants && config.may_contact_engines {
            runtime.spawn(Arc::clone(&addresses).watch());
        }
        Self {
            index,
            config,
            addresses,
            scan: Arc::default(),
            runtime,
            metrics,
            outbox,
            started,
            tenants: Arc::default(),
        }
    }

    /// Settings of the engines.
    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// Checks that pools can replace those of the settings. Their new engines are asked with `key`.
    ///
    /// # Errors
    /// A model that is served would be left without a healthy engine.
    pub async fn check_replacement(&self, pools: &DefinedPools, key: Option<&str>) -> Result<(), String> {
        let tenant = self.default_tenant();
        // The engines of the previous reload would seem to serve nothing until their first probe.
        if !tenant.inventory.is_explored() {
            self.wait_for_engines(MAX_WAIT_FOR_ENGINES).await;
        }
        let all = (self.index)().view.engine_overrides();
        let overrides = all.rows.iter().filter(|row| *row.tenant == *tenant.name).collect();
        Replacement { tenant: &tenant, config: &self.config, overrides, key }.check(pools).await
    }

    /// Replaces the pools of the settings, as soon as their host names are resolved. Requests in flight continue.
    pub fn set_configured(&self, pools: DefinedPools) {
        *self.default_tenant().inventory.reloaded.lock() = Some(pools);
    }

    /// True once requests are routed by these pools of the settings.
    pub fn uses_configured(&self, pools: &DefinedPools) -> bool {
        *self.default_tenant().pools().configured == *pools
    }

    /// True if the operator has listed or added engines.
    pub(crate) fn has_operator_pools(&self) -> bool {
        !self.default_tenant().pools().defined.is_empty()
    }

    /// Checks whether the default tenant may have an engine at an address.
    pub(crate) fn check_address(&self, address: SocketAddr) -> Result<(), Refusal> {
        self.addresses.check(&self.config.default_tenant, address)
    }

    /// Checks the address in a tenant's registration, unless the node contacts no engine.
    ///
    /// # Errors
    /// The address has a path, is outside the allowed networks, is a port of this node, or is an engine of another tenant.
    pub fn check_registration(&self, tenant: &str, address: &str) -> Result<(), String> {
        if self.config.may_contact_engines { self.addresses.register(tenant, address) } else { Ok(()) }
    }

    /// True if a tenant has registered an engine, whether or not that works.
    pub(crate) fn has_registrations(&self, name: &str) -> bool {
        let watched = self.tenants.read().get(name).cloned();
        if watched.is_some_and(|tenant| !tenant.pools().registered.is_empty()) {
            return true;
        }
        let mut has_any = false;
        (self.index)().view.for_each_engine(name, |_, _| has_any = true);
        has_any
    }

    /// Starts to watch the engines of the default tenant, so that their health is known before the first request.
    pub fn watch_default_tenant(&self) {
        self.default_tenant();
    }

    /// Waits until the addresses, health and models of the watched engines are known, but at most for `timeout` plus
    /// an allowance for each engine.
    pub async fn wait_for_engines(&self, timeout: Duration) {
        let started = Instant::now();
        for tenant in self.tenants() {
            // The second check covers the engines that the latest DNS answers and log entries have added.
            let mut was_explored = false;
            loop {
                tenant.maintain();
                let is_explored = tenant.inventory.is_explored();
                let count = u32::try_from(tenant.inventory.engines().len()).unwrap_or(u32::MAX);
                let allowance = (WAIT_PER_ENGINE * count).min(MAX_WAIT_FOR_ENGINES);
                if was_explored && is_explored || started.elapsed() >= timeout + allowance {
                    break;
                }
                was_explored = is_explored;
                tokio::time::sleep(super::watch::TICK).await;
            }
        }
    }

    pub(crate) fn default_tenant(&self) -> Arc<Tenant> {
        let name = &self.config.default_tenant;
        let known = self.tenants.read().get(name).cloned();
        known.unwrap_or_else(|| self.watched(name))
    }

    /// The engines in the operator's pools whose events a node can read, by the replica id that a node gives them, each
    /// with its URL, its state and who reports it.
    pub fn listed_engines(&self) -> HashMap<String, (BaseUrl, Arc<Engine>, ReportedBy)> {
        let is_watched = self.tenants.read().contains_key(&self.config.default_tenant);
        if !is_watched && self.config.pools.is_empty() && (self.index)().view.engine_overrides().rows.is_empty() {
            return HashMap::new();
        }
        let tenant = self.default_tenant();
        let pools = tenant.pools();
        let now_us = (self.index)().now_us;
        let mut all = HashMap::new();
        for replica in
            pools.defined.values().flatten().filter(|replica| tenant.inventory.can_subscribe_to(&replica.engine))
        {
            let Some(url) = replica.engine.public_url() else { continue };
            let (.., by) = all
                .entry(replica.engine.name())
                .or_insert_with(|| (url, Arc::clone(&replica.engine), ReportedBy::Nobody));
            *by = match (*by, replica.reports, replica.is_from_node) {
                (_, Reports::Current | Reports::Draining, false) => ReportedBy::Sidecar,
                (ReportedBy::Nobody, Reports::Current, true) => {
                    ReportedBy::Node(Duration::from_micros(now_us.saturating_sub(replica.last_report_us)))
                }
                (by, ..) => by,
            };
        }
        all
    }

    /// Engines of a tenant, for a request. A tenant without engines takes no memory.
    pub(crate) fn tenant(&self, name: &str) -> Option<Arc<Tenant>> {
        let known = self.tenants.read().get(name).cloned();
        let tenant = known.or_else(|| {
            let has_engines = *self.config.default_tenant == *name
                || self.has_registrations(name)
                || (self.index)().view.has_tenant(name);
            has_engines.then(|| self.watched(name))
        })?;
        *tenant.used_at.lock() = Some(Instant::now());
        tenant.refresh_early();
        Some(tenant)
    }

    /// All tenants that are watched, by name.
    pub(crate) fn tenants(&self) -> Vec<Arc<Tenant>> {
        self.tenants.read().values().cloned().collect()
    }

    fn watched(&self, name: &str) -> Arc<Tenant> {
        let scan = Arc::clone(&self.scan);
        let inventory = Inventory::new(name, Arc::clone(&self.config), Arc::clone(&self.addresses), scan, self.started);
        let new = Arc::new(Tenant::new(name, inventory, Arc::clone(&self.index), Arc::clone(&self.config)));
        let tenant = Arc::clone(self.tenants.write().entry(Arc::clone(&new.name)).or_insert_with(|| Arc::clone(&new)));
        if Arc::ptr_eq(&tenant, &new) {
            let tenants = Arc::clone(&self.tenants);
            let metrics = Arc::clone(&self.metrics);
            let outbox = self.outbox.clone();
            self.runtime.spawn(async move {
                watch(Arc::clone(&new), metrics, outbox, || is_idle(&new)).await;
                tenants.write().remove(&new.name);
            });
        }
        tenant
    }
}

/// True if the node can forget a tenant. Its stored responses can be continued for as long as their engines run.
fn is_idle(tenant: &Tenant) -> bool {
    let is_unused = tenant.used_at.lock().is_some_and(|at| at.elapsed() > IDLE_LIMIT);
    let needs_responses = || !tenant.responses.is_empty() && !tenant.pools().known.is_empty();
    is_unused && !tenant.is_default_tenant() && !needs_responses()
}
