//! Finds the engines that the items of `--engines` and the added URLs stand for.

use crate::engines::config::DefinedPools;
use crate::engines::dns::Hosts;
use crate::engines::pods::{FoundPods, PodSource};
use crate::pick::Role;
use prefixd_index::overrides::{Action, EngineOverride};
use prefixd_net::BaseUrl;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// An engine that the operator has listed.
pub(super) struct Discovered {
    pub(super) url: BaseUrl,
    pub(super) address: SocketAddr,
    /// See [`crate::engines::pods::PodEngine::pod`].
    pub(super) pod: Option<Arc<str>>,
    /// False if the engine is from the settings.
    pub(super) is_added: bool,
    pub(super) role: Option<Assignment>,
}

/// Where a role comes from, in ascending order of precedence.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Label,
    Settings,
    /// The override at this position. Later overrides are newer.
    Override(usize),
}

/// A role with its origin.
#[derive(Copy, Clone, Debug)]
pub(super) struct Assignment {
    pub(super) role: Role,
    pub(super) origin: Origin,
}

/// The latest answers of DNS and Kubernetes. Other tasks keep them current.
pub(super) struct Directories<'a> {
    pub(super) hosts: &'a Hosts,
    pub(super) pods: &'a FoundPods,
}

/// Engines by the name of their pool.
pub(super) type DiscoveredPools = BTreeMap<String, Vec<Discovered>>;

impl Directories<'_> {
    /// A URL stands for each address of its host.
    fn at_url(&self, url: &BaseUrl) -> Vec<Discovered> {
        let engine = |address| Discovered { url: url.clone(), address, pod: None, is_added: false, role: None };
        self.hosts.addresses(url).into_iter().map(engine).collect()
    }

    fn in_pods(&self, source: &PodSource) -> Vec<Discovered> {
        let found = self.pods.load();
        let mut engines = Vec::new();
        for engine in found.get(&source.text).into_iter().flatten() {
            let address = engine.address;
            engines.push(Discovered {
                url: address.into(),
                address,
                pod: Some(Arc::clone(&engine.pod)),
                is_added: false,
                role: engine.role().map(|role| Assignment { role, origin: Origin::Label }),
            });
        }
        engines
    }

    /// Returns the engines of the pools in the settings.
    pub(super) fn configured(&self, configured: &DefinedPools) -> DiscoveredPools {
        let mut pools = BTreeMap::new();
        for (name, pool) in &configured.0 {
            let mut engines = Vec::new();
            let pods = pool.pods.iter().map(|item| (self.in_pods(&item.source), item.role));
            let urls = pool.urls.iter().map(|item| (self.at_url(&item.source), item.role));
            for (of_item, role) in pods.chain(urls) {
                let role = role.map(|role| Assignment { role, origin: Origin::Settings });
                for found in of_item {
                    engines.push(Discovered { role: role.or(found.role), ..found });
                }
            }
            pools.insert(name.clone(), engines);
        }
        pools
    }

    /// Extends pools with the engines that operators have added.
    pub(super) fn add(&self, overrides: &[&EngineOverride], pools: &mut DiscoveredPools) {
        for row in overrides {
            if let Action::Add { pool } = &row.action
                && let Ok(url) = row.engine.parse::<BaseUrl>()
            {
                let added = self.at_url(&url).into_iter().map(|found| Discovered { is_added: true, ..found });
                pools.entry(pool.clone()).or_default().extend(added);
            }
        }
    }
}
