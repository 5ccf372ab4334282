//! Resolves the prompt, model and pool of a request, once per attempt.

use crate::Reason;
use crate::engines::client_keys::{PassedKey, Validity};
use crate::engines::config::{DEFAULT_POOL, DefinedPools, EngineConfig};
use crate::engines::engine::Engine;
use crate::engines::filter::{self, Replicas};
use crate::engines::health::Condition;
use crate::engines::inventory::Pools;
use crate::engines::large_pool::LARGE;
use crate::engines::pool::Replica;
use crate::engines::responses;
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::request::body::MAX_MEMORY_WAIT;
use crate::request::model_field::{find_model, model_in_query};
use crate::request::parse::{api_of_path, completion_of};
use crate::request::prompt::{Api, Prompt};
use crate::request::sanitize::has_salt_of_key;
use crate::router::members::{engines_of, members, members_for, unregistered_allowed};
use crate::router::request::RouteRequest;
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_net::environment;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Longest wait for the memory to parse a gateway's request.
const GATEWAY_MEMORY_WAIT: Duration = Duration::from_secs(1);

/// A request with all that its choice depends on.
pub(super) struct Resolved<'a> {
    pub(super) request: &'a RouteRequest<'a>,
    pub(super) tenant: Arc<Tenant>,
    /// `None` if the body is no JSON object, or wasn't read, or if the client's key or salt is doubtful.
    pub(super) prompt: Option<Arc<Prompt>>,
    /// True if the engines of the model probably refuse the client's key.
    pub(super) is_key_doubtful: bool,
    /// Model or adapter; empty if the request is not known to name one.
    pub(super) model: String,
    /// `None` for the default pool.
    pub(super) pool: Option<String>,
    /// The engine that has the stored response to which the request refers.
    pub(super) owner: Option<Arc<Engine>>,
    /// The pools of the settings.
    pub(super) configured: Arc<DefinedPools>,
    fingerprint: OnceLock<u64>,
}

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

impl<'a> Resolved<'a> {
    /// Parses a request. At the proxy, a request without a pool uses the first pool that has its stored response or its
    /// model.
    pub(super) async fn new(tenant: Arc<Tenant>, request: &'a RouteRequest<'a>, config: &EngineConfig) -> Self {
        let max_wait = if request.is_proxied() { MAX_MEMORY_WAIT } else { GATEWAY_MEMORY_WAIT };
        let call = request.frontend.choose_call();
        let prompt = match call.filter(|call| !call.token_ids.is_empty()) {
            Some(call) => completion_of(call.model, call.cache_salt, call.token_ids).map(Arc::new),
            None => request.body.parse(request.path, max_wait).await,
        };
        let model = match &prompt {
            Some(prompt) => prompt.model.clone(),
            None if request.is_proxied() => model_of_other_request(&tenant, request).await,
            None => call.map(|call| call.model.to_owned()).unwrap_or_default(),
        };
        if let Some(call) = call {
            call.resolved_model.get_or_init(|| model.clone());
        }
        let is_key_doubtful = is_key_doubtful(&tenant, request, &model).await;
        // Only the proxy sets the salts of keys. Any other caller could use one to test another tenant's prompts.
        let may_have_any_salt = request.is_proxied() || config.trusts_clients || !config.separates_tenants;
        let prompt = prompt.filter(|prompt| !is_key_doubtful && (may_have_any_salt || !has_salt_of_key(prompt)));
        if let Some((notes, prompt)) = request.frontend.notes().zip(prompt.as_ref()) {
            notes.stream.get_or_init(|| prompt.stream);
        }
        let mut resolved = Self {
            request,
            configured: Arc::clone(&tenant.pools().configured),
            tenant,
            prompt,
            is_key_doubtful,
            model,
            pool: request.pool.map(str::to_owned),
            owner: None,
            fingerprint: OnceLock::new(),
        };
        resolved.owner = resolved.find_owner(resolved.is_pool_open()).await;
        resolved.choose_pool();
        resolved
    }

    /// True if the router chooses the pool.
    fn is_pool_open(&self) -> bool {
        self.request.is_proxied() && self.request.pool.is_none()
    }

    fn choose_pool(&mut self) {
        if self.is_pool_open() {
            self.pool = match &self.owner {
                Some(owner) => pool_of_engine(&self.tenant, owner),
                None => pool_of_model(&self.tenant, &self.model),
            };
        }
    }

    /// Chooses the pool again if a reload has replaced the pools. Returns true if the pool has changed.
    pub(super) fn apply_reload(&mut self) -> bool {
        let pools = self.tenant.pools();
        if Arc::ptr_eq(&self.configured, &pools.configured) {
            return false;
        }
        self.configured = Arc::clone(&pools.configured);
        let former_pool = self.pool.clone();
        self.choose_pool();
        self.pool != former_pool
    }

    /// Id of the stored response that the request refers to.
    pub(super) fn stored_response_id(&self) -> Option<&str> {
        let in_body = self.prompt.as_ref().and_then(|prompt| prompt.previous_response_id.as_deref());
        in_body.or_else(|| responses::id_in_path(self.request.path))
    }

    /// Name of the pool.
    pub(super) fn pool_name(&self) -> &str {
        self.configured.name(self.pool.as_deref())
    }

    /// A hash that is the same when a client repeats the request.
    pub(super) fn fingerprint(&self) -> u64 {
        *self.fingerprint.get_or_init(|| self.request.fingerprint(self.prompt.as_deref()))
    }

    /// Memory of the body and the prompt while the request waits.
    pub(super) fn memory_bytes(&self) -> usize {
        self.request.body.len() + self.prompt.as_deref().map_or(0, Prompt::bytes_without_text)
    }

    /// Calls [`Prompt::release_text`], unless the prompt is still being tokenized. Call it before each wait.
    pub(super) fn release_text(&mut self) {
        if let Some(prompt) = self.prompt.as_mut().and_then(Arc::get_mut) {
            prompt.release_text();
        }
    }

    /// True if the request may make an engine generate text, whether or not its prompt was understood.
    pub(super) fn may_generate(&self) -> bool {
        match api_of_path(self.request.path) {
            Api::Other => false,
            Api::Unknown if self.request.path.ends_with("/generate") => true,
            Api::Unknown => self.prompt.as_ref().is_some_and(|prompt| prompt.api != Api::Other),
            Api::Chat | Api::Completions | Api::Responses | Api::Messages => self.request.size() > 0,
        }
    }

    /// The base model of an ended engine that served the request's adapter or alias, or else the request's model.
    pub(super) fn former_base_model(&self) -> String {
        let pools = self.tenant.pools();
        let former = pools.all().find(|replica| replica.engine.served_before(&self.model) == Some(true));
        former.and_then(|replica| replica.engine.former_base_model()).unwrap_or_else(|| self.model.clone())
    }

    /// True if the model has had engines, and none of their processes answers any longer. That is false for
    /// a model that was replaced.
    pub(super) fn have_engines_ended(&self) -> bool {
        let may_answer = |replica: &Arc<Replica>| {
            let is_listing =
                replica.engine.model_names().is_some() && replica.engine.condition() != Condition::Unreachable;
            is_listing && replica.has_served(&self.model) != Some(false)
        };
        let base_model = self.former_base_model();
        let has_ended = self.tenant.models.was_served(&base_model) && !self.tenant.pools().all().any(may_answer);
        has_ended && !is_replaced(&self.tenant, &self.model, &base_model)
    }

    /// Why the request is routed without a prompt.
    pub(super) fn reason_without_prompt(&self) -> Reason {
        let is_other = self.prompt.as_ref().is_some_and(|prompt| prompt.api == Api::Other);
        if self.request.size() == 0 || is_other || self.is_key_doubtful {
            Reason::NoPrompt
        } else if self.request.body.lacks_memory() {
            Reason::LowMemory
        } else {
            Reason::UnknownBody
        }
    }

    /// The engine that has the request's stored response, in its pool or in any.
    async fn find_owner(&self, in_any_pool: bool) -> Option<Arc<Engine>> {
        let id = self.stored_response_id()?;
        let pools = self.tenant.pools();
        let names = if in_any_pool { pool_names(&pools).collect() } else { vec![self.pool.as_deref()] };
        let mut replicas = Replicas::new();
        for name in names {
            if let Ok(members) = members_for(&self.tenant, name, self.request) {
                replicas.extend(members.replicas);
            }
        }
        if in_any_pool {
            replicas.retain(|replica| !is_outranked(&self.tenant, replica));
        }
        if let Some(serving) = filter::serving(&replicas, &self.model).filter(|_| !self.model.is_empty()) {
            replicas = serving.replicas;
        }
        replicas.extend(unregistered_allowed(&self.tenant, self.pool.as_deref(), self.request));
        let key = self.request.authorization.cloned();
        Box::pin(self.tenant.responses.owner(id, engines_of(&replicas), &self.tenant.client, key.as_deref())).await
    }
}

/// True if the choice for a request depends on its model.
pub(crate) fn has_several_models(tenant: &Tenant) -> bool {
    !filter::have_one_model(&tenant.pools().all().cloned().collect::<Replicas>())
}

/// True if no engine serves a model now, but one that is away may. Clients should then try again.
pub(crate) fn is_model_away(tenant: &Tenant, model: &str) -> bool {
    let pools = tenant.pools();
    let serves = |replica: &Arc<Replica>| !is_down(replica) && replica.has_served(model) == Some(true);
    if model.is_empty() || pools.all().any(serves) || is_replaced(tenant, model, model) {
        return false;
    }
    let may_have = |replica: &Arc<Replica>| is_down(replica) && replica.has_served(model) != Some(false);
    tenant.models.was_served(model) || pools.all().any(may_have) || pools.defined.values().any(Vec::is_empty)
}

/// True if a model, or an adapter or alias of `base_model`, isn't expected back: no engine may be restarting with it,
/// its pool hasn't been scaled to zero, and other models have taken its place.
fn is_replaced(tenant: &Tenant, model: &str, base_model: &str) -> bool {
    let pools = tenant.pools();
    if pools.all().any(|replica| replica.has_served(model) != Some(false)) {
        return false;
    }
    for (name, replicas) in &pools.defined {
        if replicas.is_empty() && tenant.models.of_pool.get(name).is_some_and(|latest| latest == base_model) {
            return false;
        }
    }
    pools.all().any(|replica| tenant.models.has_taken_over(&replica.engine, base_model))
}

/// Checks a key that is only passed on for one model, since the engines of different models may have different keys.
async fn is_key_doubtful(tenant: &Tenant, request: &RouteRequest<'_>, model: &str) -> bool {
    match request.client.passed_key {
        None => false,
        Some(Validity::Doubtful) => true,
        Some(Validity::Accepted | Validity::NotRequired) => {
            let key = PassedKey { authorization: request.authorization.map(|header| &**header), model };
            tenant.client_keys.check(key, &tenant.pools(), &tenant.client).await == Validity::Doubtful
        }
    }
}

fn is_down(replica: &Replica) -> bool {
    replica.engine.condition().problem().is_some()
}

/// The model of a request without a JSON body that was parsed; empty if none is found, or if it doesn't matter.
async fn model_of_other_request(tenant: &Tenant, request: &RouteRequest<'_>) -> String {
    if let Some(name) = request.path.strip_prefix("/v1/models/") {
        return name.replace("%2F", "/");
    }
    if let Some((_, query)) = request.path.split_once('?') {
        return model_in_query(query);
    }
    if request.body.pieces().is_empty() || !has_several_models(tenant) {
        return String::new();
    }
    let pools = tenant.pools();
    let pieces = request.body.pieces().to_vec();
    let is_served = move |name: &str| pools.all().any(|replica| replica.has_served(name) == Some(true));
    let copy = request.body.reserve_copy();
    let find = move || match copy {
        Some(_reserved) => find_model(&pieces.concat(), is_served),
        None => pieces.iter().find_map(|piece| find_model(piece, &is_served)),
    };
    let found = environment::run_blocking(find).await;
    found.flatten().unwrap_or_default()
}

/// Names of all pools. The default pool comes first, and is `None`.
fn pool_names(pools: &Pools) -> impl Iterator<Item = Option<&str>> {
    let named = pools.defined.keys().map(String::as_str).filter(|name| *name != DEFAULT_POOL);
    [None].into_iter().chain(named.map(Some))
}

/// The first pool in which an engine is listed, or else the default pool.
fn pool_of_engine(tenant: &Tenant, engine: &Engine) -> Option<String> {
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
