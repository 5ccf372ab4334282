//! Finds the members of the pool that a request may go to.

use crate::Reason;
use crate::engines::config::DEFAULT_POOL;
use crate::engines::engine::Engine;
use crate::engines::filter::{Endpoints, Replicas, Subset};
use crate::engines::large_pool::LARGE;
use crate::engines::model_directory::ModelDirectory;
use crate::engines::name_set::NameSet;
use crate::engines::pool::Replica;
use crate::engines::tenant::Tenant;
use crate::router::request::RouteRequest;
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
pub(super) fn members(tenant: &Tenant, pool: Option<&str>, subset: Option<&Subset>) -> Result<Members, Reason> {
    find_members(tenant, pool, subset, false)
}

/// Like [`members`], but includes the replicas that only the frontend of a request can use.
pub(super) fn members_for(tenant: &Tenant, pool: Option<&str>, request: &RouteRequest<'_>) -> Result<Members, Reason> {
    find_members(tenant, pool, request.subset, request.wants.takes_replica_ids)
}

/// Like [`members`], but includes the replicas that only gateways can use.
pub(super) fn members_for_gateways(tenant: &Tenant, pool: Option<&str>) -> Result<Members, Reason> {
    find_members(tenant, pool, None, true)
}

/// Replicas for the URLs that a gateway allows, and that the node doesn't know. A gateway can't add to a pool of the
/// settings.
pub(super) fn unregistered_allowed(
    tenant: &Tenant,
    pool: Option<&str>,
    request: &RouteRequest<'_>,
    allowed: &NameSet,
) -> Replicas {
    if request.names.allowed.is_empty() || !request.wants.takes_replica_ids {
        return Replicas::new();
    }
    let pools = tenant.pools();
    if !pools.configured.is_open(pool) {
        return Replicas::new();
    }
    tenant.inventory.allowed_replicas(&pools.known_names().unknown_urls(request.names.allowed, allowed))
}

/// The directory of a pool; `None` if the tenant has so few replicas that a request can read them all.
pub(super) fn directory(tenant: &Tenant, pool: Option<&str>, is_for_gateway: bool) -> Option<Arc<ModelDirectory>> {
    let pools = tenant.pools();
    if pools.len() <= LARGE {
        return None;
    }
    let key = (pool.map(str::to_owned), is_for_gateway);
    pools.directories.get(&key).or_else(|| {
        let directory = Arc::new(ModelDirectory::new(find_members(tenant, pool, None, is_for_gateway).ok()?.replicas));
        pools.directories.insert(key, Arc::clone(&directory));
        Some(directory)
    })
}

fn find_members(
    tenant: &Tenant,
    pool: Option<&str>,
    subset: Option<&Subset>,
    is_for_gateway: bool,
) -> Result<Members, Reason> {
    let pools = tenant.pools();
    let name = pools.configured.name(pool);
    let is_open = pools.configured.is_open(pool);
    let is_up_to_gateway = is_open && subset.is_some_and(|subset| subset.is_trusted);
    let defined = if is_up_to_gateway { None } else { pools.defined.get(name) };
    if defined.is_none() && pool.is_some_and(|name| name != DEFAULT_POOL) {
        return Err(Reason::UnknownPool);
    }
    let all = defined.unwrap_or(&pools.registered);
    let further = if is_open && is_for_gateway { &pools.for_gateways[..] } else { &[] };
    let size = all.len() + further.len();
    let trusted = subset.filter(|subset| subset.is_trusted && defined.is_none()).map(Subset::endpoints);
    let subset = subset.map(Subset::endpoints);
    // Nodes register the members of named pools, which doesn't put them into the default one.
    let all =
        all.iter().filter(|replica| defined.is_some() || trusted.is_some() || !replica.is_from_node).chain(further);
    let allowed = all.clone().filter(|replica| subset.is_none_or(|subset| subset.contains(replica)));
    let mut replicas = Replicas::with_capacity(size);
    replicas.extend(allowed.cloned());
    if let Some(subset) = trusted {
        let unknown = unknown_addresses(subset, &replicas);
        replicas.extend(tenant.inventory.named_replicas(unknown.into_iter()));
        pools.roles.apply(&mut replicas);
    }
    let are_listed = defined.is_some() || trusted.is_some();
    if replicas.is_empty() {
        return Err(match all.count() {
            // After `NoEngine`, a gateway would go on using the last known addresses.
            0 if is_for_gateway && pools.has_ended_registration => Reason::UnknownModel,
            0 => Reason::NoEngine,
            _ => Reason::NoneAllowed,
        });
    }
    Ok(Members { replicas, are_listed })
}

/// The addresses in a subset at which none of its known replicas is.
fn unknown_addresses(subset: &Endpoints, replicas: &[Arc<Replica>]) -> Vec<SocketAddr> {
    let has_ranks = replicas.iter().any(|replica| replica.rank.is_some());
    if !has_ranks && replicas.len() == subset.addresses.len() + subset.hosts.len() {
        return Vec::new();
    }
    let known: HashSet<SocketAddr> = replicas.iter().filter_map(|replica| replica.engine.address).collect();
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
