//! Finds the members of the pool that a request may go to.

use crate::engines::config::DEFAULT_POOL;
use crate::engines::engine::Engine;
use crate::engines::filter::{Endpoints, Replicas, Subset};
use crate::engines::pool::Replica;
use crate::engines::tenant::Tenant;
use crate::{Freshness, Reason};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;

/// Replicas of a pool within the gateway's subset.
pub(super) struct Members {
    pub(super) replicas: Replicas,
    /// True if the operator or the gateway has listed the replicas, so that each may receive any request of this
    /// gateway.
    pub(super) are_listed: bool,
}

/// Returns the members of the pool of this name, or of the default pool. Without a list of the operator, the pool is
/// the gateway's own subset, or else the registered engines.
pub(super) fn members(
    tenant: &Tenant,
    pool: Option<&str>,
    subset: Option<&Subset>,
    freshness: Freshness,
) -> Result<Members, Reason> {
    let pools = tenant.pools();
    let name = pools.configured.name(pool);
    let is_up_to_gateway =
        subset.is_some_and(|subset| subset.is_trusted) && name == DEFAULT_POOL && !pools.configured.contains(name);
    let defined = if is_up_to_gateway { None } else { pools.defined.get(name) };
    if defined.is_none() && pool.is_some_and(|name| name != DEFAULT_POOL) {
        return Err(Reason::UnknownPool);
    }
    let all = defined.unwrap_or(&pools.registered);
    let size = all.len();
    let trusted = subset.filter(|subset| subset.is_trusted && defined.is_none()).map(Subset::endpoints);
    let subset = subset.map(Subset::endpoints);
    // Nodes register the members of named pools, which doesn't put them into the default one.
    let all = all.iter().filter(|replica| defined.is_some() || trusted.is_some() || !replica.is_from_node);
    let allowed = all.clone().filter(|replica| subset.is_none_or(|subset| subset.contains(replica.engine.address)));
    let mut replicas = Replicas::with_capacity(size);
    replicas.extend(allowed.cloned());
    if let Some(subset) = trusted {
        let unknown = unknown_addresses(subset, &replicas);
        replicas.extend(tenant.inventory.named_replicas(unknown.into_iter()));
        pools.roles.apply(&mut replicas);
    }
    let are_listed = defined.is_some() || trusted.is_some();
    if !are_listed && freshness == Freshness::Stale {
        return Err(Reason::StaleIndex);
    }
    if replicas.is_empty() {
        return Err(if all.count() == 0 { Reason::NoEngine } else { Reason::NoneAllowed });
    }
    Ok(Members { replicas, are_listed })
}

/// The addresses in a subset at which none of its known replicas is.
fn unknown_addresses(subset: &Endpoints, replicas: &[Arc<Replica>]) -> Vec<SocketAddr> {
    let has_ranks = replicas.iter().any(|replica| replica.rank.is_some());
    if !has_ranks && replicas.len() == subset.addresses.len() + subset.hosts.len() {
        return Vec::new();
    }
    let known: HashSet<SocketAddr> = replicas.iter().map(|replica| replica.engine.address).collect();
    let mut addresses: Vec<SocketAddr> = subset.addresses.iter().copied().collect();
    // The pods of a pool have the same ports.
    let ports: HashSet<u16> = known.iter().map(SocketAddr::port).collect();
    if ports.len() == 1
        && let Some(port) = ports.into_iter().next()
    {
        addresses.extend(subset.hosts.iter().map(|ip| SocketAddr::new(*ip, port)));
    }
    addresses.retain(|address| !known.contains(address));
    addresses
}

/// Engines of replicas. The ranks of one engine are neighbors, and count once.
pub(super) fn engines_of(replicas: &[Arc<Replica>]) -> Vec<Arc<Engine>> {
    let mut engines: Vec<_> = replicas.iter().map(|replica| Arc::clone(&replica.engine)).collect();
    engines.dedup_by(|a, b| Arc::ptr_eq(a, b));
    engines
}
