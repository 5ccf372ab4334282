//! Finds the engines that the items of `--engines` stand for.

use crate::engines::config::{DefinedPool, EngineConfig};
use crate::engines::dns::Hosts;
use crate::engines::pods::{FoundPods, PodSource};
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
}

/// The latest answers of DNS and Kubernetes. Other tasks keep them current.
struct Directories<'a> {
    hosts: &'a Hosts,
    pods: &'a FoundPods,
}

/// An item of a pool.
trait Source {
    /// Returns the engines that the item stands for now. It must not block.
    fn engines(&self, directories: &Directories<'_>) -> Vec<Discovered>;
}

/// A URL stands for each address of its host.
impl Source for BaseUrl {
    fn engines(&self, directories: &Directories<'_>) -> Vec<Discovered> {
        let addresses = directories.hosts.addresses(self);
        addresses.into_iter().map(|address| Discovered { url: self.clone(), address, pod: None }).collect()
    }
}

impl Source for PodSource {
    fn engines(&self, directories: &Directories<'_>) -> Vec<Discovered> {
        let found = directories.pods.load();
        let mut engines = Vec::new();
        for engine in found.get(&self.text).into_iter().flatten() {
            let address = engine.address;
            engines.push(Discovered { url: address.into(), address, pod: Some(Arc::clone(&engine.pod)) });
        }
        engines
    }
}

/// Returns the engines of each of the operator's pools.
pub(super) fn discover<'c>(config: &'c EngineConfig, hosts: &Hosts) -> BTreeMap<&'c str, Vec<Discovered>> {
    let directories = Directories { hosts, pods: &config.pods };
    let mut pools = BTreeMap::new();
    for (name, pool) in &config.pools.0 {
        let engines = sources(pool).flat_map(|source| source.engines(&directories));
        pools.insert(name.as_str(), engines.collect());
    }
    pools
}

fn sources(pool: &DefinedPool) -> impl Iterator<Item = &dyn Source> {
    let pods = pool.pods.iter().map(|source| source as &dyn Source);
    pods.chain(pool.urls.iter().map(|url| url as &dyn Source))
}
