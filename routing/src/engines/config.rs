//! The operator's engine configuration: pools, allowed networks and the API key.

use crate::MemoryLimits;
use crate::engines::dns;
use crate::engines::networks::{Networks, items};
use crate::engines::pods::{FoundPods, PodSource, is_name};
use crate::pick::Role;
use crate::pick::Tuning;
use futures::future::join_all;
use prefixd_net::BaseUrl;
use prefixd_proto::finding::Finding;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// Pool of the requests that name none.
pub const DEFAULT_POOL: &str = "default";

/// Returns the Authorization header for engines, if the operator has configured a key.
pub type ReadEngineKey = Arc<dyn Fn() -> Option<Arc<str>> + Send + Sync>;

/// Settings of the engines.
#[derive(Clone)]
pub struct EngineConfig {
    /// How the engines are chosen.
    pub tuning: Tuning,
    /// Tenant to which `pools` and `key` belong.
    pub default_tenant: Arc<str>,
    /// The pools of `--engines` at the start of the node.
    pub pools: DefinedPools,
    /// The pods in these pools.
    pub pods: Arc<FoundPods>,
    /// False if the node neither connects to engines nor resolves their names. It then has no pools of the operator.
    pub may_contact_engines: bool,
    /// Block size of the replicas that haven't registered; `None` to infer it from their entries.
    pub block_tokens: Option<u32>,
    /// Networks in which registered engines may be.
    pub networks: Networks,
    /// The ports of this node, which no registration may name.
    pub own_ports: Vec<SocketAddr>,
    /// True if tenants have tokens, so that one must not register the engine of another.
    pub separates_tenants: bool,
    /// True if clients may send the fields and headers by which a router instructs an engine.
    pub trusts_clients: bool,
    /// True if the node has a proxy.
    pub has_proxy: bool,
    /// Sizes of buffers and tables.
    pub memory: MemoryLimits,
    /// Key of the engines in `pools`.
    pub key: ReadEngineKey,
    /// Time after which a sidecar is considered silent; zero for never.
    pub replica_timeout: Duration,
}

/// The pools of `--engines`, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DefinedPools(pub(crate) BTreeMap<String, DefinedPool>);

/// The operator's definition of one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DefinedPool {
    /// A host name stands for all of its addresses.
    pub(crate) urls: Vec<Item<BaseUrl>>,
    pub(crate) pods: Vec<Item<PodSource>>,
}

/// An item of `--engines`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item<S> {
    pub(crate) source: S,
    /// The role of all its engines.
    pub(crate) role: Option<Role>,
}

impl DefinedPools {
    /// The URLs of all pools.
    pub fn urls(&self) -> impl Iterator<Item = &BaseUrl> {
        self.0.values().flat_map(|pool| &pool.urls).map(|item| &item.source)
    }

    /// The sources of pods of all pools.
    pub fn pod_sources(&self) -> impl Iterator<Item = &PodSource> {
        self.0.values().flat_map(|pool| &pool.pods).map(|item| &item.source)
    }

    /// True if there is a pool of this name.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// True if the pool of this name has pods.
    pub(crate) fn has_pods(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|pool| !pool.pods.is_empty())
    }

    /// The pool of a request that may name one. A pool of pods that is the only pool needn't be named.
    pub(crate) fn name<'a>(&'a self, named: Option<&'a str>) -> &'a str {
        let only = || self.0.keys().next().filter(|name| self.0.len() == 1 && self.has_pods(name));
        named.or_else(|| only().map(String::as_str)).unwrap_or(DEFAULT_POOL)
    }

    /// True if a request that may name a pool uses the default pool, and the settings don't define its members.
    pub(crate) fn is_open(&self, named: Option<&str>) -> bool {
        self.name(named) == DEFAULT_POOL && !self.contains(DEFAULT_POOL)
    }

    /// One finding for each host that can't be resolved now.
    pub async fn unresolved_hosts(&self) -> Vec<Finding> {
        let answers = join_all(self.urls().map(dns::look_up)).await;
        let unresolved = self.urls().zip(answers).filter(|(_, addresses)| addresses.is_empty());
        unresolved.map(|(url, _)| dns::unresolved_finding(url)).collect()
    }

    /// True if there is no pool.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromStr for DefinedPools {
    type Err = String;

    /// Parses items that are separated by commas: `URL`, `POOL=URL`, `ROLE=URL` or `POOL:ROLE=URL`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut pools = Self::default();
        for item in items(text) {
            let (prefix, url) =
                item.split_once('=').filter(|(prefix, _)| !prefix.contains("://")).unwrap_or((DEFAULT_POOL, item));
            let (pool, role) = pool_and_role(prefix).map_err(|why| format!("{item:?}: {why}"))?;
            let pool = pools.0.entry(pool.to_owned()).or_default();
            match PodSource::parse(url) {
                Some(source) => pool.pods.push(Item { source: source?, role }),
                None => pool.urls.push(Item { source: listed_url(url)?, role }),
            }
        }
        Ok(pools)
    }
}

/// Parses `POOL`, `ROLE` or `POOL:ROLE`.
fn pool_and_role(text: &str) -> Result<(&str, Option<Role>), String> {
    if let Ok(role) = text.parse() {
        return Ok((DEFAULT_POOL, Some(role)));
    }
    let (pool, role) = match text.split_once(':') {
        Some((pool, role)) => (pool, Some(role.parse()?)),
        None => (text, None),
    };
    check_pool_name(pool)?;
    Ok((pool, role))
}

/// Checks the name that an operator has given to a pool.
pub(crate) fn check_pool_name(name: &str) -> Result<(), String> {
    if name.parse::<Role>().is_ok() {
        return Err(format!("{name} is a role, and can't be the name of a pool"));
    }
    if is_name(name) { Ok(()) } else { Err("a pool name may only contain letters, digits, '-', '_' and '.'".into()) }
}

/// Parses a URL of the operator. The paths of requests are appended to it, and these begin with `/v1`.
pub(crate) fn listed_url(text: &str) -> Result<BaseUrl, String> {
    let url = text.parse::<BaseUrl>().map_err(|error| error.to_string())?;
    if url.path().ends_with("/v1") { Err(format!("{text:?}: remove /v1 from the end of the path")) } else { Ok(url) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_with_the_same_name_form_a_pool() {
        let pools: DefinedPools = "a:1, canary=http://b:2,https://c,canary=d:4".parse().unwrap();
        let hosts = |pool: &str| pools.0[pool].urls.iter().map(|item| item.source.host()).collect::<Vec<_>>();
        assert_eq!((hosts(DEFAULT_POOL), hosts("canary")), (vec!["a", "c"], vec!["b", "d"]));
        for wrong in
            ["=a:1", "a b=a:1", "a:1/v1", "p=", "p:encode=a:1", "prefill:decode=a:1", ":decode=a:1", "http://a/?x=1"]
        {
            assert!(wrong.parse::<DefinedPools>().is_err(), "{wrong}");
        }
    }
}
