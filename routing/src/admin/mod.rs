//! The operations of `prefixd ctl engine`, which the proxy also serves over HTTP. See docs/manage-engines.md.
//!
//! Added, drained and removed engines are *overrides* in the replicated state. A node computes the new overrides from
//! the engines that it knows (`fleet`, `changes`), and commits them by compare-and-swap.

mod changes;
mod commands;
mod exclusive;
mod fleet;
pub mod messages;
mod replacement;

use crate::Freshness;
use crate::engines::addresses;
use crate::engines::config::{check_pool_name, listed_url};
use crate::engines::dns;
use crate::engines::health::Condition;
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::finding_codes as codes;
use crate::pick::Role;
use crate::router::Router;
use crate::router::findings::drained_models;
use changes::Change;
use commands::Command;
use fleet::{Fleet, SECOND_US};
use futures::future::{BoxFuture, join_all};
use messages::{AdminError, Arguments, EngineDescription, Outcome, State, required};
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_index::overrides::{EngineOverrides, MAX_OVERRIDE_BYTES};
use prefixd_net::BaseUrl;
use prefixd_proto::finding::{Finding, Severity};
use prefixd_routing_protocols::subscribe::{CheckReplacement, Refusal};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Duration of a drain by default, and at most.
const DEFAULT_DRAIN_SECONDS: u64 = 300;
const MAX_DRAIN_SECONDS: u64 = 24 * 3_600;
/// Time without a request after which a draining engine without live conversations is unused.
const UNUSED_SECONDS: u64 = 10;
/// How often a caller that waits for an engine checks it.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for the refusal of a peer.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for the health check that follows an addition or a command.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of attempts to commit a change while other nodes commit theirs.
const MAX_ATTEMPTS: usize = 50;
/// Maximum number of bytes of overrides for a tenant other than the default tenant.
const MAX_TENANT_BYTES: usize = MAX_OVERRIDE_BYTES / 16;

/// Proposes overrides to the cluster, and returns once this node has applied the log entry.
pub type Propose = Box<dyn Fn(EngineOverrides) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Runs [`EngineAdmin::refusal_for_peer`] on the other nodes, and returns the first refusal.
pub type AskPeers = Box<dyn Fn(CheckReplacement) -> BoxFuture<'static, Option<Refusal>> + Send + Sync>;

/// Who asks for an operation.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Caller<'a> {
    /// A client of the node port.
    Operator,
    /// A client of the proxy, with the name of its key.
    Key(&'a str),
}

/// Runs operations on the engines of all tenants.
pub struct EngineAdmin {
    router: Arc<Router>,
    propose: Propose,
    ask_peers: AskPeers,
    /// Held during a change, so that only the changes of different nodes conflict.
    changing: Mutex<()>,
    started: Instant,
}

impl EngineAdmin {
    /// Creates the administration of a router's engines.
    pub fn new(router: Arc<Router>, propose: Propose, ask_peers: AskPeers) -> Self {
        Self { router, propose, ask_peers, changing: Mutex::default(), started: Instant::now() }
    }

    /// Runs an operation for `tenant`, or else for the default tenant. `arguments` is empty, or the JSON of
    /// [`Arguments`].
    ///
    /// # Errors
    /// See [`AdminError`]. A command that engines fail is no error: see [`Outcome::is_success`].
    pub async fn run(
        &self,
        tenant: Option<&str>,
        operation: &str,
        arguments: &[u8],
        caller: Caller<'_>,
    ) -> Result<Outcome, AdminError> {
        let arguments = match arguments {
            [] => Arguments::default(),
            json => serde_json::from_slice(json).map_err(|error| AdminError::Invalid(error.to_string()))?,
        };
        let pools = self.router.pools();
        let name = tenant.unwrap_or(&pools.config().default_tenant);
        let tenant =
            pools.tenant(name).ok_or_else(|| AdminError::NotFound(format!("the tenant {name} has no engines")))?;
        let engine = required(arguments.engine.as_ref(), "engine");
        let role = arguments.role.as_deref().map(str::parse::<Role>).transpose().map_err(AdminError::Invalid)?;
        let outcome = match operation {
            "list" => return Ok(self.describe(&tenant, None)),
            "check-drain" => return self.check_drain(&tenant, engine?).await,
            "add" => self.add(&tenant, engine?, arguments.pool.as_deref(), role, caller).await?,
            _ if role.is_some() => return Err(AdminError::Invalid(format!("{operation} takes no role"))),
            "drain" | "undrain" | "remove" if arguments.pool.is_some() => {
                return Err(AdminError::Invalid(format!(
                    "{operation} takes no pool: it applies to all pools of an engine"
                )));
            }
            "drain" => self.drain_when_replaced(&tenant, engine?, &arguments).await?,
            "undrain" => self.undrain(&tenant, engine?).await?,
            "remove" => self.remove(&tenant, engine?, arguments.force).await?,
            _ => self.send(&tenant, &Command::parse(operation, &arguments)?, &arguments).await?,
        };
        let Arguments { engine, pool, wait, .. } = arguments;
        tracing::info!(
            tenant = name,
            operation,
            engine,
            pool,
            role = role.map(Role::as_str),
            ?caller,
            ok = outcome.is_success(),
            "ran an operation on engines"
        );
        match engine {
            Some(engine) if wait && operation == "drain" => self.wait_until_drained(&tenant, &engine).await,
            _ => Ok(outcome),
        }
    }

    /// The router whose engines are administered.
    pub fn router(&self) -> &Router {
        &self.router
    }

    /// Returns why this node needs the engine that a peer wants to drain or remove. Nodes can have different engines,
    /// for example while one holds back a settings file with which another has restarted.
    pub async fn refusal_for_peer(&self, request: CheckReplacement) -> Option<Refusal> {
        let tenant = self.router.pools().tenant(&request.tenant)?;
        if request.leaves_no_override {
            let fleet = self.fleet(&tenant);
            let has_source = fleet.names.get(&request.engine).iter().any(|engine| fleet.has_other_source(engine));
            let is_listed = has_source || fleet.is_configured_url(&request.engine);
            return is_listed.then(Refusal::default);
        }
        let peer_engines: HashSet<Arc<str>> = request.configured_engines.into_iter().map(Arc::from).collect();
        if tenant.fresh_pools().configured_engines == peer_engines {
            // The peer has already checked these engines.
            return None;
        }
        // A late answer would count as consent, so a node that can't catch up checks the engines that it has.
        let fleet = match tokio::time::timeout(PEER_TIMEOUT / 4, self.current_fleet(&tenant)).await {
            Ok(Ok(fleet)) => fleet,
            Ok(Err(_)) | Err(_) => self.fleet(&tenant),
        };
        let error = replacement::check(&fleet, &request.engine).err()?;
        Some(Refusal { reason: error.to_string(), is_temporary: matches!(error, AdminError::NotReplaced(_)) })
    }

    /// Checks that no node needs the engine with this name.
    async fn check_replacement(&self, fleet: &Fleet, name: &str) -> Result<(), AdminError> {
        replacement::check(fleet, name)?;
        let request = CheckReplacement {
            tenant: fleet.tenant.name.to_string(),
            engine: name.to_owned(),
            configured_engines: fleet.pools.configured_engines.iter().map(ToString::to_string).collect(),
            leaves_no_override: false,
        };
        match (self.ask_peers)(request).await {
            Some(refusal) if refusal.is_temporary => Err(AdminError::NotReplaced(refusal.reason)),
            Some(refusal) => Err(AdminError::Invalid(refusal.reason)),
            None => Ok(()),
        }
    }

    fn fleet(&self, tenant: &Arc<Tenant>) -> Fleet {
        Fleet::new(tenant, &self.router)
    }

    /// The fleet with all changes that any node has acknowledged. A proposal with the revision 0 is the read barrier.
    async fn current_fleet(&self, tenant: &Arc<Tenant>) -> Result<Fleet, AdminError> {
        (self.propose)(EngineOverrides::default()).await.map_err(AdminError::Unavailable)?;
        Ok(self.fleet(tenant))
    }

    fn describe(&self, tenant: &Arc<Tenant>, name: Option<&str>) -> Outcome {
        let fleet = self.fleet(tenant);
        let mut findings = Vec::from_iter(drained_models(&fleet.pools));
        findings.extend(tenant.role_problems().findings());
        if fleet.has_predecessor {
            let problem = "a node's previous process still uses the engines from before its upgrade";
            let fix = "wait until it exits, because no drain ends before then";
            findings.push(Finding::new(Severity::Degraded, codes::UPGRADE_UNFINISHED, problem, fix));
        }
        Outcome { engines: fleet.reports(name), findings, results: Vec::new() }
    }

    async fn undrain(&self, tenant: &Arc<Tenant>, given: &str) -> Result<Outcome, AdminError> {
        let name = self.current_fleet(tenant).await?.find(given)?;
        self.commit(tenant, &name, Change::Undrain).await
    }

    async fn remove(&self, tenant: &Arc<Tenant>, given: &str, is_forced: bool) -> Result<Outcome, AdminError> {
        let name = self.current_fleet(tenant).await?.find(given)?;
        let request = CheckReplacement {
            tenant: tenant.name.to_string(),
            engine: name.clone(),
            configured_engines: Vec::new(),
            leaves_no_override: true,
        };
        let is_listed_by_peer = (self.ask_peers)(request).await.is_some();
        self.commit(tenant, &name, Change::Remove { is_forced, is_listed_by_peer }).await
    }

    /// Proposes a change, and retries until it is committed.
    async fn commit(&self, tenant: &Arc<Tenant>, name: &str, change: Change<'_>) -> Result<Outcome, AdminError> {
        let _changing = self.changing.lock().await;
        let max_bytes = if tenant.is_default_tenant() { MAX_OVERRIDE_BYTES } else { MAX_TENANT_BYTES };
        for _ in 0..MAX_ATTEMPTS {
            let fleet = self.fleet(tenant);
            let rows = changes::apply(&fleet, name, change)?;
            if rows.iter().eq(fleet.rows()) {
                return Ok(self.describe(tenant, Some(name)));
            }
            if matches!(change, Change::Drain { is_forced: false, .. } | Change::Remove { is_forced: false, .. }) {
                self.check_replacement(&fleet, name).await?;
            }
            let mut overrides = EngineOverrides { revision: fleet.overrides.revision + 1, rows };
            let own_bytes = overrides.bytes();
            overrides.rows.extend(fleet.overrides.rows.iter().filter(|row| *row.tenant != *tenant.name).cloned());
            if own_bytes > max_bytes || overrides.bytes() > MAX_OVERRIDE_BYTES {
                return Err(AdminError::Invalid("too many engines are added, drained or removed".into()));
            }
            (self.propose)(overrides).await.map_err(AdminError::Unavailable)?;
        }
        Err(AdminError::Unavailable("the change conflicted repeatedly with concurrent changes on other nodes".into()))
    }

    async fn add(
        &self,
        tenant: &Arc<Tenant>,
        given: &str,
        pool: Option<&str>,
        role: Option<Role>,
        caller: Caller<'_>,
    ) -> Result<Outcome, AdminError> {
        let fleet = self.current_fleet(tenant).await?;
        let known = fleet.find(given).unwrap_or_default();
        let engines = fleet.names.get(&known);
        let is_member = !engines.is_empty() && engines.iter().all(|engine| fleet.has_pool(engine));
        let has_sidecar_only = engines.iter().any(|engine| !engine.is_listed() && engine.service() == Service::Active);
        if pool.is_none() && is_member && (role.is_some() || !has_sidecar_only) {
            return self.commit(tenant, &known, Change::Add { pool: None, role }).await;
        }
        if !self.router.pools().config().may_contact_engines {
            let message =
                "this node contacts no engine: start a sidecar for the engine, or give the nodes --engine-networks";
            return Err(AdminError::Invalid(message.into()));
        }
        if !tenant.is_default_tenant() {
            return Err(AdminError::Invalid(
                "only the default tenant has pools; other tenants add engines with sidecars".into(),
            ));
        }
        let pool = match pool {
            Some(pool) => pool,
            None => fleet.implied_pool()?,
        };
        check_pool_name(pool).map_err(AdminError::Invalid)?;
        if pool.len() + given.len() > MAX_ID_BYTES {
            return Err(AdminError::Invalid("the name of the pool and the URL are too long".into()));
        }
        let url = listed_url(given).map_err(AdminError::Invalid)?;
        self.check_url(&url, caller).await?;
        let name = url.to_string();
        if let Some(other) = engines.iter().find(|engine| engine.is_listed() && engine.given_name() != name) {
            return Err(AdminError::Invalid(format!("{name} is the engine {}: use that URL", other.given_name())));
        }
        let mut outcome = self.commit(tenant, &name, Change::Add { pool: Some(pool), role }).await?;
        let is_unprobed =
            |engine: &EngineDescription| engine.condition.as_deref().is_none_or(|it| it == Condition::Unknown.as_str());
        let started = Instant::now();
        while outcome.engines.iter().any(is_unprobed) && started.elapsed() < PROBE_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            outcome = self.describe(tenant, Some(&name));
        }
        Ok(outcome)
    }

    /// Checks the addresses of a new engine. An operator may add an IP address outside `--engine-networks`.
    async fn check_url(&self, url: &BaseUrl, caller: Caller<'_>) -> Result<(), AdminError> {
        let addresses = dns::look_up(url).await;
        if addresses.is_empty() {
            return Err(AdminError::Invalid(dns::unresolved_finding(url).to_string()));
        }
        for address in addresses {
            match self.router.pools().check_address(address) {
                Ok(()) => {}
                Err(addresses::Refusal::OutsideNetworks) if caller == Caller::Operator && url.ip().is_some() => {}
                Err(refusal) => return Err(AdminError::Invalid(format!("{url} {refusal}"))),
            }
        }
        Ok(())
    }

    /// Begins a drain. A caller that waits for its end also waits for a starting engine that must replace this one.
    async fn drain_when_replaced(
        &self,
        tenant: &Arc<Tenant>,
        given: &str,
        arguments: &Arguments,
    ) -> Result<Outcome, AdminError> {
        loop {
            let may_wait = arguments.wait && !self.router.admission().stopping.is_cancelled();
            match self.drain(tenant, given, arguments).await {
                Err(AdminError::NotReplaced(_)) if may_wait => tokio::time::sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    async fn drain(&self, tenant: &Arc<Tenant>, given: &str, arguments: &Arguments) -> Result<Outcome, AdminError> {
        let seconds = arguments.deadline_seconds;
        if seconds > Some(MAX_DRAIN_SECONDS) {
            return Err(AdminError::Invalid("the timeout of a drain must not exceed 24 hours".into()));
        }
        let fleet = self.current_fleet(tenant).await?;
        let name = fleet.find(given)?;
        if seconds.is_none() && fleet.reports(Some(&name)).iter().all(|engine| engine.state != State::Active) {
            return Ok(self.describe(tenant, Some(&name)));
        }
        let deadline_us = fleet.now_us + seconds.unwrap_or(DEFAULT_DRAIN_SECONDS) * SECOND_US;
        self.commit(tenant, &name, Change::Drain { deadline_us, is_forced: arguments.force }).await
    }

    /// Reports the progress of a drain. The drain of an unused engine is ended, so that no conversation returns to it.
    async fn check_drain(&self, tenant: &Arc<Tenant>, given: &str) -> Result<Outcome, AdminError> {
        if self.router.index().freshness == Freshness::Starting {
            return Err(AdminError::Unavailable("the node is starting".into()));
        }
        let fleet = self.fleet(tenant);
        let name = fleet.find(given)?;
        let engines = fleet.reports(Some(&name));
        if engines.iter().any(|engine| engine.state == State::Active) {
            return Err(AdminError::Invalid(format!("{name} is not draining")));
        }
        let is_unused = |engine: &EngineDescription| {
            let is_idle = engine.idle_seconds.unwrap_or(self.started.elapsed().as_secs()) >= UNUSED_SECONDS;
            is_idle && engine.requests == 0 && engine.conversations == 0
        };
        if engines.iter().all(is_unused) && engines.iter().any(|engine| engine.seconds_left > Some(0)) {
            return self.commit(tenant, &name, Change::EndDrain { deadline_us: fleet.now_us }).await;
        }
        Ok(Outcome { engines, ..Outcome::default() })
    }

    async fn wait_until_drained(&self, tenant: &Arc<Tenant>, given: &str) -> Result<Outcome, AdminError> {
        loop {
            let outcome = self.check_drain(tenant, given).await?;
            if outcome.can_stop() {
                return Ok(outcome);
            }
            if self.router.admission().stopping.is_cancelled() {
                return Err(AdminError::Unavailable("the node is stopping: retry the call".into()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a command to the named engines or to a pool, and then reads their state again.
    async fn send(
        &self,
        tenant: &Arc<Tenant>,
        command: &Command<'_>,
        arguments: &Arguments,
    ) -> Result<Outcome, AdminError> {
        let fleet = self.fleet(tenant);
        let (target, engines) = match (&arguments.engine, &arguments.pool) {
            (Some(given), None) => (given, fleet.names.get(&fleet.find(given)?).to_vec()),
            (None, Some(pool)) => (pool, fleet.of_pool(pool)),
            _ => return Err(AdminError::Invalid("a command needs either an engine or a pool".into())),
        };
        if engines.is_empty() {
            return Err(AdminError::NotFound(format!("{target:?} has no engine; see `prefixd ctl engine list`")));
        }
        let results = join_all(engines.iter().map(|engine| command.send(&tenant.client, engine))).await;
        _ = tokio::time::timeout(PROBE_TIMEOUT, join_all(engines.iter().map(|engine| engine.probe_again()))).await;
        Ok(Outcome { results, ..Outcome::default() })
    }
}
