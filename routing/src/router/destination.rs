//! The engine for a request of the proxy. It has no gateway to name the pool, or to choose when the router doesn't.

use crate::engines::config::DEFAULT_POOL;
use crate::engines::filter::{self, Replicas};
use crate::engines::large_pool::LARGE;
use crate::engines::pool::Replica;
use crate::engines::tenant::{Pools, Tenant};
use crate::pick::Role;
use crate::request::model_field::find_model;
use crate::router::members::members;
use crate::router::route::Route;
use crate::router::waiting::NoRoute;
use crate::router::{RouteRequest, Router};
use crate::{Freshness, Reason};
use prefixd_index::limits::MAX_ID_BYTES;
use std::net::SocketAddr;
use std::sync::Arc;

/// Where a request goes.
pub(crate) struct Destination {
    pub(crate) replica: Arc<Replica>,
    pub(crate) reason: Reason,
    /// The router's choice; `None` if it made none, and the replica is a random one that may serve the request.
    pub(crate) route: Option<Route>,
    pub(crate) tenant: Arc<Tenant>,
    pool: Option<String>,
    /// Model or adapter; empty if the request is not known to name one.
    model: String,
}

impl Router {
    /// Chooses the engine for a request. Without a pool in the request, it is the first one that has the model.
    ///
    /// # Errors
    /// No engine can serve the request, or the operator wants it refused.
    pub(crate) async fn destination(&self, request: &RouteRequest<'_>) -> Result<Destination, Reason> {
        let tenant = self.pools.tenant(request.tenant).ok_or(Reason::NoEngine)?;
        let prompt = request.body.parse(request.path).await;
        let model = match &prompt {
            Some(prompt) => prompt.model.clone(),
            None if let Some(name) = request.path.strip_prefix("/v1/models/") => name.replace("%2F", "/"),
            None if has_several_models(&tenant) => model_in_body(&tenant, request).await,
            None => String::new(),
        };
        let pool = request.pool.map(str::to_owned).or_else(|| pool_of_model(&tenant, &model));
        let request = RouteRequest { pool: pool.as_deref(), ..*request };
        let (replica, reason, route) =
            match self.route_parsed(&request, prompt.as_ref(), &model).await.map_err(NoRoute::reason) {
                Ok(route) => (Arc::clone(&route.replica), route.reason, Some(route)),
                Err(reason) if reason.refusal_status().is_some() => return Err(reason),
                Err(reason) => (any_replica(&tenant, request.pool, &model, request.excluded)?, reason, None),
            };
        Ok(Destination { replica, reason, route, tenant, pool, model })
    }

    /// A ready pod for a request that the router leaves to the gateway, which may have no load balancer to fall back on.
    /// `None` unless the pool is one of pods.
    pub(crate) fn ready_pod(&self, request: &RouteRequest<'_>) -> Option<SocketAddr> {
        let tenant = self.pools.tenant(request.tenant).filter(|tenant| tenant.is_gateway_tenant())?;
        let pool = Some(tenant.pool_name(request.pool)).filter(|name| self.pools.config().pools.has_pods(name))?;
        let replicas = members(&tenant, Some(pool), request.subset, Freshness::Current).ok()?.replicas;
        let best = |replica: &Arc<Replica>| (replica.role != Role::Prefill, is_working(replica), rand::random::<u32>());
        Some(replicas.into_iter().max_by_key(best)?.engine.address)
    }
}

impl Destination {
    /// True if a healthy engine other than this one and `excluded` may serve the request.
    pub(crate) fn has_alternative(&self, excluded: &[SocketAddr]) -> bool {
        let excluded = [excluded, &[self.replica.engine.address]].concat();
        any_replica(&self.tenant, self.pool.as_deref(), &self.model, &excluded).is_ok_and(|other| is_working(&other))
    }

    /// If the request's model is unknown, the engines with the same model as this one. After a 404, another may be right.
    pub(crate) fn same_guess(&self) -> Option<Vec<SocketAddr>> {
        let model = self.replica.engine.base_model().filter(|_| self.route.is_none() && self.model.is_empty())?;
        let engines = self.tenant.engines().into_iter();
        Some(
            engines
                .filter(|engine| engine.base_model().as_ref() == Some(&model))
                .map(|engine| engine.address)
                .collect(),
        )
    }
}

/// True if the choice for a request depends on its model.
pub(crate) fn has_several_models(tenant: &Tenant) -> bool {
    !filter::have_one_model(&tenant.pools().all().cloned().collect::<Replicas>())
}

/// The model of a body that wasn't parsed, if an engine serves it.
async fn model_in_body(tenant: &Tenant, request: &RouteRequest<'_>) -> String {
    let (pools, pieces) = (tenant.pools(), request.body.pieces().to_vec());
    if pieces.is_empty() {
        return String::new();
    }
    let is_served = move |name: &str| pools.all().any(|replica| replica.has_served(name) == Some(true));
    let found = tokio::task::spawn_blocking(move || find_model(&pieces.concat(), is_served)).await;
    found.ok().flatten().unwrap_or_default()
}

/// The first pool that has a model, or else the first that may have it. The default pool comes first, and is `None`.
fn pool_of_model(tenant: &Tenant, model: &str) -> Option<String> {
    let pools = tenant.pools();
    if pools.len() <= LARGE || model.len() > MAX_ID_BYTES {
        return first_pool(tenant, &pools, model);
    }
    pools.of_model.get(&model.to_owned()).unwrap_or_else(|| {
        let pool = first_pool(tenant, &pools, model);
        pools.of_model.insert(model.to_owned(), pool.clone());
        pool
    })
}

fn first_pool(tenant: &Tenant, pools: &Pools, model: &str) -> Option<String> {
    let mut named = pools.defined.keys().filter(|name| *name != DEFAULT_POOL).peekable();
    named.peek()?;
    let certainty = |pool: Option<&String>| {
        let replicas = members(tenant, pool.map(String::as_str), None, Freshness::Current).ok()?.replicas;
        let has = replicas.iter().any(|replica| replica.has_served(model) == Some(true));
        let may_have = replicas.iter().any(|replica| replica.has_served(model).is_none() && is_working(replica));
        Some((!has, !may_have || model.is_empty()))
    };
    let all = [None].into_iter().chain(named.map(Some));
    all.filter_map(|pool| Some((certainty(pool)?, pool))).min_by_key(|(certainty, _)| *certainty)?.1.cloned()
}

/// A random member of a pool that may serve a model, if possible one that works.
fn any_replica(
    tenant: &Tenant,
    pool: Option<&str>,
    model: &str,
    excluded: &[SocketAddr],
) -> Result<Arc<Replica>, Reason> {
    let mut replicas = members(tenant, pool, None, Freshness::Current)?.replicas;
    replicas.retain(|replica| replica.role != Role::Prefill);
    let has = |replicas: &Replicas, answer| replicas.iter().any(|replica| replica.has_served(model) == answer);
    // An engine may accept names that it doesn't list, so only a choice between models is refused.
    if has(&replicas, Some(true)) {
        replicas.retain(|replica| replica.has_served(model) == Some(true));
    } else if !model.is_empty() && has_several_models(tenant) {
        replicas.retain(|replica| replica.has_served(model).is_none());
        if replicas.is_empty() {
            return Err(Reason::UnknownModel);
        }
    }
    replicas.retain(|replica| !excluded.contains(&replica.engine.address));
    replicas
        .into_iter()
        .max_by_key(|replica| (is_working(replica), rand::random::<u32>()))
        .ok_or(Reason::NoHealthyEngine)
}

fn is_working(replica: &Replica) -> bool {
    replica.engine.condition().problem().is_none()
}
