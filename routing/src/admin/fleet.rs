//! Resolves the engine names that operators use, and lists a tenant's engines.

use crate::admin::exclusive::exclusive_tokens;
use crate::admin::messages::{AdminError, EngineDescription, State};
use crate::engines::config::DEFAULT_POOL;
use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::inventory::Pools;
use crate::engines::overrides::Names;
use crate::engines::pool::Replica;
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::pick::Occupancy;
use crate::router::Router;
use prefixd_index::overrides::{Action, EngineOverride, EngineOverrides};
use prefixd_net::BaseUrl;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Microseconds in a second.
pub(super) const SECOND_US: u64 = 1_000_000;
/// Time after a deadline in which all nodes learn of it, and the last requests appear in the engine's metrics.
const SETTLE_US: u64 = 2 * SECOND_US;

/// The engines and overrides of a tenant at one point in time.
pub(super) struct Fleet {
    pub(super) tenant: Arc<Tenant>,
    pub(super) pools: Arc<Pools>,
    /// The overrides of all tenants.
    pub(super) overrides: Arc<EngineOverrides>,
    pub(super) now_us: u64,
    pub(super) names: Names,
    /// See [`crate::live::Live::has_predecessor`].
    pub(super) has_predecessor: bool,
    /// By engine id.
    members: BTreeMap<Arc<str>, Member>,
}

/// One engine.
struct Member {
    engine: Arc<Engine>,
    /// By key.
    replicas: BTreeMap<Arc<str>, Arc<Replica>>,
    pools: BTreeSet<String>,
    /// A replica id that a sidecar has registered.
    sidecar: Option<Arc<str>>,
}

impl Fleet {
    pub(super) fn new(tenant: &Arc<Tenant>, router: &Router) -> Self {
        let index = router.index();
        let overrides = index.view.engine_overrides();
        let pools = tenant.fresh_pools();
        let mut members = BTreeMap::new();
        for replica in pools.known.iter().filter(|replica| replica.url.is_some()) {
            let member = members.entry(Arc::clone(&replica.engine.id)).or_insert_with(|| Member {
                engine: Arc::clone(&replica.engine),
                replicas: BTreeMap::new(),
                pools: BTreeSet::new(),
                sidecar: None,
            });
            member.replicas.insert(Arc::clone(&replica.key), Arc::clone(replica));
            if replica.model.is_some() && !replica.is_from_node {
                member.sidecar.get_or_insert_with(|| Arc::clone(&replica.id));
            }
        }
        for (pool, replica) in pools.members() {
            if let Some(member) = members.get_mut(&replica.engine.id) {
                member.pools.insert(pool.to_owned());
            }
        }
        // A node's registration outlasts the engine's membership in a pool.
        members.retain(|id, member| {
            let is_listed = !member.pools.is_empty() || pools.configured_engines.contains(id);
            let is_draining = matches!(member.engine.service(), Service::Draining(_));
            is_listed || is_draining || member.replicas.values().any(|replica| !replica.is_from_node)
        });
        let names = Names::new(pools.known.iter().filter(|replica| members.contains_key(&replica.engine.id)));
        let has_predecessor = router.live().has_predecessor();
        Self { tenant: Arc::clone(tenant), pools, overrides, now_us: index.now_us, names, has_predecessor, members }
    }

    /// The overrides of the tenant.
    pub(super) fn rows(&self) -> impl Iterator<Item = &EngineOverride> + Clone {
        self.overrides.rows.iter().filter(|row| *row.tenant == *self.tenant.name)
    }

    /// The spelling of an operator's name under which engines or overrides are known.
    pub(super) fn find(&self, given: &str) -> Result<String, AdminError> {
        let as_url = given.parse::<BaseUrl>().ok().map(|url| url.to_string());
        for name in as_url.into_iter().chain([given.to_owned()]) {
            let has_override = self.rows().any(|row| row.engine == name);
            if !self.names.get(&name).is_empty() || has_override || self.is_configured_url(&name) {
                return Ok(name);
            }
        }
        let tenant = &self.tenant.name;
        Err(AdminError::NotFound(format!("the tenant {tenant} has no engine {given:?}; see `prefixd ctl engine list`")))
    }

    /// The name to store in an override. Kubernetes reuses addresses, so a pod is stored by its identity.
    pub(super) fn durable_name(&self, name: &str) -> String {
        let [engine] = self.names.get(name) else { return name.to_owned() };
        if engine.pod.is_some() {
            return engine.name();
        }
        match &self.members[&engine.id].sidecar {
            Some(replica) if !engine.is_listed() && self.names.get(replica).len() == 1 => replica.to_string(),
            _ => name.to_owned(),
        }
    }

    /// True if an override concerns only engines with a name.
    pub(super) fn is_about(&self, row: &EngineOverride, name: &str) -> bool {
        let of_row = self.names.get(&row.engine);
        row.engine == name || !of_row.is_empty() && of_row.iter().all(|engine| self.has_name(engine, name))
    }

    pub(super) fn has_name(&self, engine: &Arc<Engine>, name: &str) -> bool {
        self.names.get(name).iter().any(|named| Arc::ptr_eq(named, engine))
    }

    /// True if a name is a URL in the settings.
    pub(super) fn is_configured_url(&self, name: &str) -> bool {
        self.pools.configured.urls().any(|url| url.to_string() == name)
    }

    /// True if an engine is in a pool, or was before its removal.
    pub(super) fn has_pool(&self, engine: &Engine) -> bool {
        engine.service() == Service::Removed || !self.members[&engine.id].pools.is_empty()
    }

    /// True if the settings or a sidecar name an engine.
    pub(super) fn has_other_source(&self, engine: &Engine) -> bool {
        self.pools.configured_engines.contains(&engine.id) || self.members[&engine.id].sidecar.is_some()
    }

    /// The pool for a new engine if the operator names none. A new default pool would take the requests of all others.
    pub(super) fn implied_pool(&self) -> Result<&str, AdminError> {
        let mut pools: BTreeSet<&str> = self.pools.defined.keys().map(String::as_str).collect();
        pools.extend(self.pools.members().map(|(pool, _)| pool));
        match Vec::from_iter(pools).as_slice() {
            [only] => Ok(only),
            all if all.is_empty() || all.contains(&DEFAULT_POOL) => Ok(DEFAULT_POOL),
            all => Err(AdminError::Invalid(format!("specify the engine's pool, one of: {}", all.join(", ")))),
        }
    }

    /// The engines of a pool, whatever their health.
    pub(super) fn of_pool(&self, pool: &str) -> Vec<Arc<Engine>> {
        let members = self.members.values().filter(|member| member.pools.contains(pool));
        members.map(|member| Arc::clone(&member.engine)).collect()
    }

    /// Describes the engines with a name, or all engines.
    pub(super) fn reports(&self, name: Option<&str>) -> Vec<EngineDescription> {
        let mut occupancies: BTreeMap<_, _> =
            self.tenant.ledgers.each().flat_map(|ledger| ledger.occupancies()).collect();
        let prompts = self.tenant.ledgers.reservations().into_iter().map(|one| (one.replica, one.claim)).collect();
        for (replica, tokens) in exclusive_tokens(prompts) {
            occupancies.entry(replica).or_default().exclusive_tokens = tokens;
        }
        let members: Vec<&Member> = match name {
            Some(name) => self.names.get(name).iter().map(|engine| &self.members[&engine.id]).collect(),
            None => self.members.values().collect(),
        };
        let mut reports: Vec<_> = members.into_iter().map(|member| self.report(member, &occupancies)).collect();
        let mut absent: BTreeMap<String, EngineDescription> = BTreeMap::new();
        for url in self.pools.configured.urls().map(BaseUrl::to_string) {
            if name.is_none_or(|name| name == url) && self.names.get(&url).is_empty() {
                absent.insert(url.clone(), EngineDescription { name: url, ..EngineDescription::default() });
            }
        }
        for row in self.rows().filter(|row| name.is_none_or(|name| row.engine == name)) {
            if !self.names.get(&row.engine).is_empty() {
                continue;
            }
            let report = absent.entry(row.engine.clone()).or_default();
            report.name = row.engine.clone();
            match &row.action {
                Action::Add { pool } => report.pools.push(pool.clone()),
                Action::Drain { .. } => report.state = State::Drained,
                Action::Remove => report.state = State::Removed,
                Action::SetRole { role } => report.role = Some(role.clone()),
            }
        }
        reports.extend(absent.into_values());
        reports
    }

    fn report(&self, member: &Member, occupancies: &BTreeMap<Arc<str>, Occupancy>) -> EngineDescription {
        let engine = &member.engine;
        let sidecar = member.sidecar.as_ref().filter(|_| !engine.is_listed());
        let is_gone = member.replicas.values().all(|replica| replica.is_gone);
        let mut report = EngineDescription {
            id: Some(engine.id.to_string()),
            name: sidecar.map_or_else(|| engine.given_name(), ToString::to_string),
            pools: member.pools.iter().cloned().collect(),
            role: member.replicas.values().next().map(|replica| replica.role.as_str().to_owned()),
            source: Some(self.source(member).to_owned()),
            kind: Some(engine.kind().name().to_owned()),
            model: member.replicas.values().find_map(|replica| replica.base_model()),
            condition: Some(if is_gone { "shut_down" } else { engine.condition().as_str() }.to_owned()),
            ..EngineDescription::default()
        };
        let mut used_us = 0;
        for (key, replica) in &member.replicas {
            let occupancy = occupancies.get(key).copied().unwrap_or_default();
            let load = replica.current_load(self.now_us);
            let in_metrics = load.map_or(0, |load| load.running_requests.saturating_add(load.waiting_requests));
            report.requests = report.requests.saturating_add(occupancy.requests.max(in_metrics));
            report.conversations += occupancy.conversations;
            report.exclusive_tokens += occupancy.exclusive_tokens;
            used_us = used_us.max(occupancy.used_us);
        }
        report.idle_seconds = (used_us > 0).then(|| self.now_us.saturating_sub(used_us) / SECOND_US);
        match engine.service() {
            Service::Active => {}
            Service::Draining(drain) => {
                let has_settled = self.now_us >= drain.deadline_us.max(used_us).saturating_add(SETTLE_US);
                let is_load_known = engine.condition() != Condition::Unknown;
                let is_drained = has_settled && is_load_known && !self.has_predecessor && report.requests == 0;
                report.state = if is_drained { State::Drained } else { State::Draining };
                report.seconds_left = Some(drain.deadline_us.saturating_sub(self.now_us).div_ceil(SECOND_US));
            }
            Service::Removed => {
                report.state = State::Removed;
                report.condition = None;
            }
        }
        report
    }

    fn source(&self, member: &Member) -> &'static str {
        let engine = &member.engine;
        if engine.pod.is_some() {
            "pod"
        } else if self.pools.configured_engines.contains(&engine.id) {
            "settings"
        } else if engine.is_listed() {
            "added"
        } else if member.sidecar.is_some() {
            "sidecar"
        } else {
            "gateway"
        }
    }
}
