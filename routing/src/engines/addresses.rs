//! Decides which addresses a tenant may use for its engines. Nodes send prompts there, and return the responses.
//!
//! A registration is checked when it is made, and again at each refresh of the pools: a host name can change its
//! addresses, and the node that took the registration may have other ports and settings.

use crate::ReadIndex;
use crate::engines::config::EngineConfig;
use crate::engines::dns::Hosts;
use parking_lot::Mutex;
use prefixd_index::engine::EngineStatus;
use prefixd_net::{BaseUrl, is_local};
use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between two readings of all registrations. It grows with their number, to limit the CPU time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
const REFRESH_INTERVAL_PER_ENGINE: Duration = Duration::from_millis(1);
/// Time in which an accepted registration appears in the index.
const COMMIT_LIMIT: Duration = Duration::from_secs(10);
/// Time for which a tenant keeps an address after the last report from there, so that its sidecar can restart.
const RELEASE_US: u64 = 120_000_000;

/// Why a tenant may not use an address.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("is outside the nodes' --engine-networks")]
    OutsideNetworks,
    #[error("is a port of prefixd")]
    OwnPort,
    #[error("is an engine of another tenant")]
    OtherTenant,
}

/// The addresses of the engines of all tenants.
pub(crate) struct Addresses {
    config: Arc<EngineConfig>,
    index: ReadIndex,
    hosts: Hosts,
    known: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// Addresses in the operator's pools, and their [`identity`].
    listed: HashSet<SocketAddr>,
    listed_identities: HashSet<SocketAddr>,
    /// The tenant that has registered each [`identity`] first.
    tenants: HashMap<SocketAddr, String>,
    /// Registrations that this node has accepted recently, and that may not be in the index yet.
    accepted: HashMap<SocketAddr, (String, Instant)>,
}

impl Addresses {
    pub(super) fn new(config: Arc<EngineConfig>, index: ReadIndex) -> Self {
        Self { config, index, hosts: Hosts::default(), known: Mutex::default() }
    }

    /// Records the addresses in the operator's pools.
    pub(super) fn set_listed(&self, listed: HashSet<SocketAddr>) {
        let mut known = self.known.lock();
        known.listed_identities = listed.iter().copied().map(identity).collect();
        known.listed = listed;
    }

    /// Checks whether a tenant may use an address.
    pub(super) fn check(&self, tenant: &str, address: SocketAddr) -> Result<(), Refusal> {
        let is_default_tenant = *self.config.default_tenant == *tenant;
        let known = self.known.lock();
        if is_default_tenant && known.listed.contains(&address) {
            return Ok(());
        }
        if !self.config.networks.allow(tenant, address.ip()) {
            return Err(Refusal::OutsideNetworks);
        }
        let identity = identity(address);
        let is_of_operator = !is_default_tenant && known.listed_identities.contains(&identity);
        let is_of_other = known.tenants.get(&identity).is_some_and(|owner| owner != tenant);
        if self.config.separates_tenants && (is_of_operator || is_of_other) {
            return Err(Refusal::OtherTenant);
        }
        drop(known);
        if self.is_own_port(address) {
            return Err(Refusal::OwnPort);
        }
        Ok(())
    }

    /// True if an added host name may stand for an address. Whoever controls the name can change its addresses.
    pub(super) fn allows_added_name(&self, address: SocketAddr) -> bool {
        self.config.networks.allow(&self.config.default_tenant, address.ip()) && !self.is_own_port(address)
    }

    fn is_own_port(&self, address: SocketAddr) -> bool {
        self.config.own_ports.iter().any(|bound| reaches(address, *bound))
    }

    /// Checks the address in a new registration. A host name passes, and its addresses are checked before they are
    /// used.
    pub(super) fn register(&self, tenant: &str, text: &str) -> Result<(), String> {
        let url = BaseUrl::parse_without_path(text).map_err(|error| error.to_string())?;
        let Some(ip) = url.ip() else { return Ok(()) };
        let address = SocketAddr::new(ip.to_canonical(), url.port());
        self.check(tenant, address).map_err(|refusal| format!("{text:?} {refusal}"))?;
        if self.config.separates_tenants {
            let mut known = self.known.lock();
            known.tenants.insert(identity(address), tenant.to_owned());
            known.accepted.insert(identity(address), (tenant.to_owned(), Instant::now()));
        }
        Ok(())
    }

    /// Keeps the tenants of the registered addresses current. It never ends.
    pub(super) async fn watch(self: Arc<Self>) {
        let resolve = async {
            loop {
                self.hosts.resolve().await;
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
        };
        let refresh = async {
            loop {
                let engines = u32::try_from(self.refresh()).unwrap_or(u32::MAX);
                tokio::time::sleep(REFRESH_INTERVAL.max(REFRESH_INTERVAL_PER_ENGINE * engines)).await;
            }
        };
        tokio::join!(resolve, refresh);
    }

    /// Reads all registrations, and returns their number. A tenant keeps an address while it has a registration there.
    fn refresh(&self) -> usize {
        let index = (self.index)();
        let mut engines = index.view.engines();
        engines.sort_by_key(|summary| summary.engine.registered_us);
        let mut claims = Vec::new();
        for summary in &engines {
            let state = summary.state;
            if state.status != EngineStatus::Active && index.now_us > state.last_report_us + RELEASE_US {
                continue;
            }
            let registration = &summary.engine.registration;
            let tenant = &registration.id.tenant;
            let Ok(url) = BaseUrl::parse_without_path(&registration.info.address) else { continue };
            for address in self.hosts.addresses(&url) {
                if self.config.networks.allow(tenant, address.ip()) {
                    claims.push((identity(address), tenant, url.ip().is_none()));
                }
            }
        }
        // An old registration can point its host name at a new address.
        claims.sort_by_key(|(_, _, has_host_name)| *has_host_name);
        let mut known = self.known.lock();
        let mut tenants = HashMap::new();
        for (identity, tenant, _) in claims {
            if !tenants.contains_key(&identity) || known.tenants.get(&identity) == Some(tenant) {
                tenants.insert(identity, tenant.clone());
            }
        }
        known.accepted.retain(|_, (_, accepted_at)| accepted_at.elapsed() < COMMIT_LIMIT);
        for (identity, (tenant, _)) in &known.accepted {
            tenants.entry(*identity).or_insert_with(|| tenant.clone());
        }
        known.tenants = tenants;
        engines.len()
    }
}

/// The same address for all spellings that are known to reach the same server.
fn identity(address: SocketAddr) -> SocketAddr {
    let ip = address.ip().to_canonical();
    SocketAddr::new(if ip.is_loopback() { Ipv4Addr::LOCALHOST.into() } else { ip }, address.port())
}

/// True if a connection to an address reaches a port that this process has bound.
fn reaches(address: SocketAddr, bound: SocketAddr) -> bool {
    if address.port() != bound.port() {
        return false;
    }
    let ip = address.ip().to_canonical();
    ip == bound.ip().to_canonical() || bound.ip().is_unspecified() && is_local(ip)
}
