//! Resolves the prompt, model and pool of a request, once per attempt.

use crate::Reason;
use crate::engines::client_keys::{PassedKey, Validity};
use crate::engines::config::{DefinedPools, EngineConfig};
use crate::engines::engine::Engine;
use crate::engines::filter::{self, Replicas};
use crate::engines::health::Condition;
use crate::engines::model_directory::ModelDirectory;
use crate::engines::pool::Replica;
use crate::engines::responses;
use crate::engines::tenant::Tenant;
use crate::request::body::MAX_MEMORY_WAIT;
use crate::request::model_field::{find_model, model_in_query};
use crate::request::parse::{api_of_path, completion_of};
use crate::request::prompt::{Api, Prompt};
use crate::request::sanitize::has_salt_of_key;
use crate::router::members::{directory, engines_of, members_for, unregistered_allowed};
use crate::router::pool_choice::{is_down, is_outranked, pool_names, pool_of_engine, pool_of_model};
use crate::router::request::{Given, RouteRequest};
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

impl<'a> Resolved<'a> {
    /// Parses a request. At the proxy, a request without a pool uses the first pool that has its stored response or its
    /// model.
    pub(super) async fn new(tenant: Arc<Tenant>, request: &'a RouteRequest<'a>, config: &EngineConfig) -> Self {
        let max_wait = if request.wants.is_sent_by_node { MAX_MEMORY_WAIT } else { GATEWAY_MEMORY_WAIT };
        let Given { model: given_model, token_ids, cache_salt } = request.given;
        let prompt = match token_ids {
            [] => request.body.parse(request.path, max_wait).await,
            _ => completion_of(given_model, cache_salt, token_ids).map(Arc::new),
        };
        let model = match &prompt {
            Some(prompt) => prompt.model.clone(),
            None if request.wants.is_sent_by_node => model_of_other_request(&tenant, request).await,
            None => given_model.to_owned(),
        };
        if let Some(looked_up) = request.wants.looked_up {
            looked_up.model.get_or_init(|| model.clone());
        }
        let is_key_doubtful = is_key_doubtful(&tenant, request, &model).await;
        // Only the proxy sets the salts of keys. Any other caller could use one to test another tenant's prompts.
        let may_have_any_salt = request.wants.is_sent_by_node || config.trusts_clients || !config.separates_tenants;
        let prompt = prompt.filter(|prompt| !is_key_doubtful && (may_have_any_salt || !has_salt_of_key(prompt)));
        if let Some((notes, prompt)) = request.wants.notes.zip(prompt.as_ref()) {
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
        self.request.wants.is_sent_by_node && self.request.pool.is_none()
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
        let RouteRequest { body, given, names, .. } = self.request;
        let name_bytes: usize =
            names.allowed.iter().chain(names.excluded).map(|name| size_of_val(name) + name.len()).sum();
        let prompt_bytes = self.prompt.as_deref().map_or(0, Prompt::bytes_without_text);
        body.len() + size_of_val(given.token_ids) + name_bytes + prompt_bytes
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
        let directory = self.directory().filter(|_| !in_any_pool);
        let mut replicas = match directory.as_ref().and_then(|directory| directory.replicas(&self.model)) {
            Some(found) => found.serving.replicas.clone(),
            None => self.possible_owners(in_any_pool),
        };
        let allowed = self.request.names.allowed.iter().map(String::as_str).collect();
        replicas.extend(unregistered_allowed(&self.tenant, self.pool.as_deref(), self.request, &allowed));
        let key = self.request.authorization.cloned();
        Box::pin(self.tenant.responses.owner(id, engines_of(&replicas), &self.tenant.client, key.as_deref())).await
    }

    /// The members of the request's pool, or of any, that may have stored a response of its model.
    fn possible_owners(&self, in_any_pool: bool) -> Replicas {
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
        let serving = filter::serving(&replicas, &self.model).filter(|_| !self.model.is_empty());
        serving.map_or(replicas, |serving| serving.replicas)
    }

    /// The directory of the request's pool, unless the pool is small or the gateway has a subset.
    pub(super) fn directory(&self) -> Option<Arc<ModelDirectory>> {
        let RouteRequest { subset, wants, .. } = self.request;
        subset.is_none().then(|| directory(&self.tenant, self.pool.as_deref(), wants.takes_replica_ids))?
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
