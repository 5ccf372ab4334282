//! Chooses the pool for a request that names none, by its model or by the engine of its stored response.

use crate::engines::config::DEFAULT_POOL;
use crate::engines::engine::Engine;
use crate::engines::filter::Replicas;
use crate::engines::health::Condition;
use crate::engines::inventory::Pools;
use crate::engines::large_pool::LARGE;
use crate::engines::pool::Replica;
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::router::members::members;
use prefixd_index::limits::MAX_ID_BYTES;
use std::sync::Arc;

/// How likely the listed engines of a pool have a model, the most likely first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Likelihood {
    Serves,
    /// Only draining engines serve it.
    ServesWhileDraining,
    /// Its engines have left, and had the model.
    HasServed,
    MayServe,
    /// Its engines have been down since this node started, and the request could otherwise go to unlisted engines.
    NeverSeen,
    /// Only engines that aren't listed in the pool have it, or had it.
    Unlisted,
    Unlikely,
    /// It has no engine now, but takes a request that would otherwise go to unlisted engines without the model.
    Empty,
}

/// Names of all pools. The default pool comes first, and is `None`.
pub(super) fn pool_names(pools: &Pools) -> impl Iterator<Item = Option<&str>> {
    let named = pools.defined.keys().map(String::as_str).filter(|name| *name != DEFAULT_POOL);
    [None].into_iter().chain(named.map(Some))
}

/// The first pool in which an engine is listed, or else the default pool.
pub(super) fn pool_of_engine(tenant: &Tenant, engine: &Engine) -> Option<String> {
    let pools = tenant.pools();
    for name in pool_names(&pools) {
        let pool = pools.configured.name(name);
        let Ok(members) = members(tenant, name, None) else { continue };
        if members.replicas.iter().any(|replica| replica.engine.id == engine.id && pools.is_listed_in(pool, replica)) {
            return name.map(str::to_owned);
        }
    }
    None
}

/// The first pool that has a model, or else the first that may have it. Engines that have only registered get a model
/// only if they have it, and no listed engine may have it.
pub(super) fn pool_of_model(tenant: &Tenant, model: &str) -> Option<String> {
    let pools = tenant.pools();
    // Without a named pool, there is no choice.
    pool_names(&pools).nth(1)?;
    if pools.len() <= LARGE || model.len() > MAX_ID_BYTES {
        return likeliest_pool(tenant, &pools, model);
    }
    if let Some(pool) = pools.of_model.get(model) {
        return pool;
    }
    let pool = likeliest_pool(tenant, &pools, model);
    pools.of_model.insert(model.to_owned(), pool.clone());
    pool
}

/// True if an engine has only registered, and listed pools get the requests for all its models.
pub(crate) fn is_outranked(tenant: &Tenant, replica: &Replica) -> bool {
    if replica.engine.is_listed() {
        return false;
    }
    let mut models = replica.engine.model_names().into_iter().flatten().chain(replica.base_model());
    models.all(|model| pool_of_model(tenant, &model).is_some())
}

fn likeliest_pool(tenant: &Tenant, pools: &Pools, model: &str) -> Option<String> {
    let mut rated = Vec::new();
    let mut has_unlisted = false;
    for name in pool_names(pools) {
        let pool = pools.configured.name(name);
        let replicas = members(tenant, name, None).map(|members| members.replicas);
        let (listed, unlisted): (Replicas, Replicas) =
            replicas.unwrap_or_default().into_iter().partition(|replica| pools.is_listed_in(pool, replica));
        if !listed.is_empty() {
            rated.push((likelihood(&listed, model), name));
        } else if has_unlisted {
            rated.push((Likelihood::Empty, name));
        }
        let is_unseen = !listed.is_empty() && listed.iter().all(|replica| replica.has_served(model).is_none());
        if has_unlisted && is_unseen {
            rated.push((Likelihood::NeverSeen, name));
        }
        has_unlisted |= !unlisted.is_empty();
        if unlisted.iter().any(|replica| replica.has_served(model) == Some(true)) {
            rated.push((Likelihood::Unlisted, name));
        }
        if tenant.models.of_pool.get(pool).is_none_or(|latest| latest != model) {
            continue;
        }
        // A reload may have just replaced the default pool by a pool whose models aren't known yet.
        let is_new = |replica: &Arc<Replica>| replica.engine.condition() == Condition::Unknown;
        if pools.defined.contains_key(pool) {
            rated.push((Likelihood::HasServed, name));
        } else if !pools.all().any(is_new) {
            rated.push((Likelihood::Unlisted, name));
        }
    }
    let (_, name) = rated.into_iter().min_by(|a, b| a.0.cmp(&b.0))?;
    name.map(str::to_owned)
}

fn likelihood(replicas: &[Arc<Replica>], model: &str) -> Likelihood {
    let mut serving = replicas.iter().filter(|replica| replica.has_served(model) == Some(true));
    if serving.clone().any(|replica| replica.engine.service() == Service::Active) {
        return Likelihood::Serves;
    }
    if serving.next().is_some() {
        return Likelihood::ServesWhileDraining;
    }
    if replicas.iter().any(|replica| may_serve(replica, model)) { Likelihood::MayServe } else { Likelihood::Unlikely }
}

/// True if a replica runs, but hasn't listed its models.
fn may_serve(replica: &Replica, model: &str) -> bool {
    !model.is_empty() && replica.has_served(model).is_none() && !is_down(replica)
}

pub(super) fn is_down(replica: &Replica) -> bool {
    replica.engine.condition().problem().is_some()
}
