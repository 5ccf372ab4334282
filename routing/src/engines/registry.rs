//! The tenants whose engines a node watches.

use crate::ReadIndex;
use crate::engines::addresses::Addresses;
use crate::engines::config::EngineConfig;
use crate::engines::inventory::Inventory;
use crate::engines::pool::Reports;
use crate::engines::tenant::Tenant;
use crate::engines::watch::watch;
use crate::metrics::RouterMetrics;
use crate::outbox::Outbox;
use parking_lot::RwLock;
use prefixd_net::BaseUrl;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Time without a request after which a tenant is no longer watched, unless it is the gateway tenant.
const IDLE_LIMIT: Duration = Duration::from_secs(600);

/// Who reports the cache of an engine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum ReportedBy {
    /// Nobody has recently.
    Nobody,
    /// A node, which was last heard this long ago.
    Node(Duration),
    /// A sidecar, or one that has just said that the engine leaves.
    Sidecar,
}

/// Engines of all tenants that have requests.
pub struct PoolRegistry {
    index: ReadIndex,
    config: Arc<EngineConfig>,
    addresses: Arc<Addresses>,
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
        if config.separates_tenants {
            runtime.spawn(Arc::clone(&addresses).watch());
        }
        Self { index, config, addresses, runtime, metrics, outbox, started, tenants: Arc::default() }
    }

    /// Settings of the engines.
    pub fn config(&self) -> &EngineConfig {
        &self.config
    }

    /// Checks the address in a tenant's registration.
    ///
    /// # Errors
    /// The address has a path, is outside the allowed networks, is a port of this node, or is an engine of another tenant.
    pub fn check_registration(&self, tenant: &str, address: &str) -> Result<(), String> {
        self.addresses.register(tenant, address)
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

    /// Starts to watch the engines of the gateway tenant, so that their health is known before the first request.
    pub fn watch_gateway_tenant(&self) {
        self.watched(&self.config.gateway_tenant);
    }

    /// The engines in the operator's pools whose events a node can read, by the replica id that a node gives them, each with its URL and who reports it.
    pub fn listed_engines(&self) -> HashMap<String, (BaseUrl, ReportedBy)> {
        let Some(tenant) = self.tenant(&self.config.gateway_tenant) else { return HashMap::new() };
        let pools = tenant.pools();
        let now_us = (self.index)().now_us;
        let mut all = HashMap::new();
        for replica in
            pools.defined.values().flatten().filter(|replica| tenant.inventory.can_subscribe_to(&replica.engine))
        {
            let (_, by) =
                all.entry(replica.engine.name()).or_insert_with(|| (replica.engine.public_url(), ReportedBy::Nobody));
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
            let has_engines = *self.config.gateway_tenant == *name || self.has_registrations(name);
            has_engines.then(|| self.watched(name))
        })?;
        *tenant.used_at.lock() = Some(Instant::now());
        Some(tenant)
    }

    /// All tenants that are watched, by name.
    pub(crate) fn tenants(&self) -> Vec<Arc<Tenant>> {
        self.tenants.read().values().cloned().collect()
    }

    fn watched(&self, name: &str) -> Arc<Tenant> {
        let inventory = Inventory::new(name, Arc::clone(&self.config), Arc::clone(&self.addresses), self.started);
        let new = Arc::new(Tenant::new(name, inventory, Arc::clone(&self.index), Arc::clone(&self.config)));
        let tenant = Arc::clone(self.tenants.write().entry(Arc::clone(&new.name)).or_insert_with(|| Arc::clone(&new)));
        if Arc::ptr_eq(&tenant, &new) {
            let tenants = Arc::clone(&self.tenants);
            let metrics = Arc::clone(&self.metrics);
            let outbox = self.outbox.clone();
            self.runtime.spawn(async move {
                let is_idle =
                    || !new.is_gateway_tenant() && new.used_at.lock().is_some_and(|at| at.elapsed() > IDLE_LIMIT);
                watch(Arc::clone(&new), metrics, outbox, is_idle).await;
                tenants.write().remove(&new.name);
            });
        }
        tenant
    }
}
