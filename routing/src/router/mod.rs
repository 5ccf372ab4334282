//! Chooses the engine for one request. All fronts use it.
//!
//! 1. Parse the body into a prompt.
//! 2. Find the members of the pool (`members`), and filter them by model, role, health and queue length.
//! 3. Tokenize the prompt.
//! 4. Match its blocks in the index, and pick the replica that gives the first token soonest (`select`).
//! 5. Follow the request to its end (`ticket`).
//!
//! If a step fails, the choice is made without its result, or left to the gateway. [`Reason::refusal_status`] has the
//! only cases in which a request is refused.

mod members;
mod report;
pub mod route;
mod select;
pub(crate) mod ticket;

use crate::engines::config::EngineConfig;
use crate::engines::engine::Engine;
use crate::engines::filter::{self, Filters, Replicas, Serving, Subset};
use crate::engines::pool::{Replica, Reports, Role};
use crate::engines::registry::PoolRegistry;
use crate::engines::tenant::Tenant;
use crate::metrics::{RouterMetrics, TokenKind};
use crate::pick::{Progress, PromptBlocks};
use crate::reason::RecentReasons;
use crate::request::body::RequestBody;
use crate::request::memory::BodyMemory;
use crate::request::openai;
use crate::request::prompt::Prompt;
use crate::tokenize::local::LocalModels;
use crate::tokenize::remote::{Engines, Target};
use crate::tokenize::{BYTES_PER_TOKEN, PromptTokenizer, PromptTokens, TokenLimits};
use crate::{Freshness, IndexView, ReadIndex, Reason};
use members::{Members, members};
use parking_lot::Mutex;
use route::Route;
use select::Candidates;
use std::fmt;
use std::sync::Arc;
use ticket::Ticket;
use tokio::runtime::Handle;

/// A client's request, as a gateway describes it.
#[derive(Clone, Copy)]
pub(crate) struct RouteRequest<'a> {
    pub(crate) tenant: &'a str,
    /// Name of the pool; `None` for the default one.
    pub(crate) pool: Option<&'a str>,
    pub(crate) subset: Option<&'a Subset>,
    /// Path of the request; empty if it is unknown.
    pub(crate) path: &'a str,
    pub(crate) body: &'a RequestBody,
    /// Size of the whole body, if it was not received.
    pub(crate) body_bytes: usize,
    /// The client's Authorization header for the engine.
    pub(crate) authorization: Option<&'a Arc<str>>,
    /// True if the caller wants the token ids of the whole prompt, and waits for them.
    pub(crate) wants_token_ids: bool,
}

/// Prompt for separate prefill and decode engines.
#[derive(Clone, Debug, Default)]
pub struct PromptRequest<'a> {
    /// Tenant.
    pub tenant: &'a str,
    /// Model.
    pub model: &'a str,
    /// Adapter; empty for the base model.
    pub adapter: &'a str,
    /// Token ids, or none.
    pub token_ids: &'a [u32],
    /// Cache salt of the prompt; empty if it has none.
    pub cache_salt: &'a str,
    /// Hash of a prefix and the number of its tokens.
    pub prefix_hash: Option<(u64, u32)>,
}

/// Settings of the choice.
#[derive(Clone)]
pub struct RouterConfig {
    /// Pools, networks and key of the engines.
    pub engines: EngineConfig,
    /// Limits for tokenizing.
    pub tokens: TokenLimits,
    /// Waiting requests of an engine from which it gets no more; 0 for no limit.
    pub max_waiting_requests: u32,
}

/// Chooses engines.
pub struct Router {
    index: ReadIndex,
    pools: PoolRegistry,
    tokenizer: PromptTokenizer,
    max_waiting_requests: u32,
    body_memory: BodyMemory,
    metrics: Arc<RouterMetrics>,
    recent: Mutex<RecentReasons>,
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

impl Router {
    /// Creates a router that reads an index. It watches the engines with tasks on `runtime`, until that ends.
    pub fn new(index: ReadIndex, local: LocalModels, config: RouterConfig, runtime: Handle) -> Arc<Self> {
        let metrics = Arc::default();
        Arc::new(Self {
            pools: PoolRegistry::new(Arc::clone(&index), config.engines, runtime),
            index,
            tokenizer: PromptTokenizer::new(local, config.tokens, Arc::clone(&metrics)),
            max_waiting_requests: config.max_waiting_requests,
            body_memory: BodyMemory::default(),
            metrics,
            recent: Mutex::default(),
        })
    }

    /// Metrics of the choices.
    pub fn metrics(&self) -> &RouterMetrics {
        &self.metrics
    }

    /// Finds the token ids of prompts.
    pub fn tokenizer(&self) -> &PromptTokenizer {
        &self.tokenizer
    }

    /// Engines of the tenants.
    pub fn pools(&self) -> &PoolRegistry {
        &self.pools
    }

    /// Creates the body of a tenant's request, whose memory counts towards the limit of all requests.
    pub(crate) fn new_body(&self, tenant: impl Into<Arc<str>>) -> RequestBody {
        RequestBody::new(&self.body_memory, tenant.into())
    }

    /// The index and the cluster time.
    pub(crate) fn index(&self) -> IndexView {
        (self.index)()
    }

    /// Token ids of the prompt in the body of a client's request, as for the choice of an engine. `None` if it can't be
    /// tokenized.
    pub async fn token_ids(&self, tenant: &str, body: &[u8]) -> Option<Arc<[u32]>> {
        let (tenant, prompt) = (self.pools.tenant(tenant)?, Arc::new(openai::parse(body).ok()?));
        let serving = filter::serving(&tenant.pools().registered, &prompt.model)?;
        let candidates = self.candidates(tenant, serving, &prompt.model, false).ok()?;
        let tokens = self.tokens(&candidates, Some(prompt), body.len(), None, true).await;
        tokens.is_complete.then_some(tokens.ids)
    }

    /// Chooses the engine for a request, or says why there is none.
    pub(crate) async fn route(&self, request: &RouteRequest<'_>) -> Result<Route, Reason> {
        let route = self.choose(request).await.map_err(|reason| match reason {
            Reason::NoEngine | Reason::NoneAllowed | Reason::UnknownModel
                if self.index().freshness == Freshness::Starting =>
            {
                Reason::Starting
            }
            reason => reason,
        });
        self.count(&route);
        route
    }

    /// Starts to follow a request, for a caller that may see its response.
    pub(crate) fn follow(&self, route: &Route, authorization: Option<Arc<str>>) -> Ticket {
        Ticket::new(route, authorization, Arc::clone(&self.index), Arc::clone(&self.metrics))
    }

    /// Chooses engines for the prefill and the decode of a prompt that is given by its tokens, or else by the hash of a
    /// prefix with this number of tokens.
    ///
    /// # Errors
    /// The reason why no engine can be named.
    pub fn route_prompt(&self, request: &PromptRequest<'_>) -> Result<Route, Reason> {
        let tenant = self.pools.tenant(request.tenant).ok_or(Reason::NoEngine)?;
        let members = members(&tenant, None, None, self.index().freshness)?;
        let mut serving = filter::serving(&members.replicas, request.model).ok_or(Reason::UnknownModel)?;
        let mut name = request.model;
        if !request.adapter.is_empty() {
            name = request.adapter;
            serving =
                Serving { is_adapter: true, ..filter::serving(&serving.replicas, name).ok_or(Reason::UnknownModel)? };
        }
        let candidates = self.candidates(tenant, serving, name, false)?;
        let prompt = match (request.token_ids, request.prefix_hash) {
            ([], Some((hash, tokens))) => {
                PromptBlocks { blocks: [hash].into(), block_tokens: tokens, tokens: tokens.max(1), is_complete: true }
            }
            (ids, _) => candidates.blocks(&PromptTokens::complete(ids.into()), request.cache_salt),
        };
        candidates.pick(&self.index(), &prompt, None)
    }

    async fn choose(&self, request: &RouteRequest<'_>) -> Result<Route, Reason> {
        if request.subset.is_some_and(|subset| subset.is_empty) {
            return Err(Reason::EmptyPool);
        }
        let tenant = self.pools.tenant(request.tenant).ok_or(Reason::NoEngine)?;
        let prompt = request.body.parse().await;
        let body_bytes = request.body.len().max(request.body_bytes);
        let without_prompt = if body_bytes == 0 { Reason::NoPrompt } else { Reason::UnknownBody };
        let mut members = members(&tenant, request.pool, request.subset, self.index().freshness)?;
        let is_stored = narrow_to_stored_response(&tenant, &mut members, request, prompt.as_deref()).await;
        let name = prompt.as_ref().map_or("", |prompt| prompt.model.as_str());
        let serving = match name {
            "" if filter::have_one_model(&members.replicas) || body_bytes == 0 && members.are_listed => {
                Serving::any(members.replicas)
            }
            "" => return Err(if prompt.is_some() { Reason::UnknownModel } else { without_prompt }),
            name => find_model(&tenant, &members.replicas, name, request).await.ok_or(Reason::UnknownModel)?,
        };
        let are_ready = request.subset.is_some_and(|subset| subset.is_trusted);
        let candidates = self.candidates(tenant, serving, name, are_ready)?;
        let tokens =
            self.tokens(&candidates, prompt.clone(), body_bytes, request.authorization, request.wants_token_ids).await;
        let salt = prompt.as_ref().map(|prompt| prompt.cache_salt.clone()).unwrap_or_default();
        let mut route = candidates.pick(&self.index(), &candidates.blocks(&tokens, &salt), request.authorization)?;
        let has_reports =
            candidates.decode.iter().chain(&candidates.prefill).any(|one| one.reports == Reports::Current);
        route.reason = match route.reason {
            _ if is_stored => Reason::StoredResponse,
            _ if prompt.is_none() => without_prompt,
            Reason::Load if !has_reports => Reason::NoCacheReports,
            Reason::Load if tokens.ids.is_empty() => Reason::UnknownTokens,
            reason => reason,
        };
        route.token_ids = tokens.is_complete.then_some(tokens.ids);
        if let Some(rest) = tokens.rest {
            let bookings = route.bookings.clone();
            tokio::spawn(async move {
                if let Ok(Some(ids)) = rest.await {
                    bookings
                        .update(Progress::Tokenized(&candidates.blocks(&PromptTokens::complete(ids), &salt).blocks));
                }
            });
        }
        Ok(route)
    }

    /// Applies the filters for role, health and queue length. `name` is the model or adapter of the request.
    fn candidates(
        &self,
        tenant: Arc<Tenant>,
        serving: Serving,
        name: &str,
        are_ready: bool,
    ) -> Result<Candidates, Reason> {
        let filters =
            Filters { now_us: self.index().now_us, are_ready, max_waiting_requests: self.max_waiting_requests };
        let decode = filters.candidates(&serving.replicas, Role::Decode)?;
        let prefill = match decode.iter().any(|replica| replica.role == Role::Decode) {
            true => filters.candidates(&serving.replicas, Role::Prefill).unwrap_or_default(),
            false => Replicas::new(),
        };
        let adapter = if serving.is_adapter { name.to_owned() } else { String::new() };
        Ok(Candidates { tenant, model: serving.model, adapter, decode, prefill })
    }

    /// Tokenizes a prompt. Only engines that could get the request itself are asked.
    async fn tokens(
        &self,
        candidates: &Candidates,
        prompt: Option<Arc<Prompt>>,
        body_bytes: usize,
        authorization: Option<&Arc<str>>,
        is_exact: bool,
    ) -> PromptTokens {
        let Candidates { tenant, model, decode, .. } = candidates;
        let (Some(prompt), Some(model)) = (prompt, model) else {
            return PromptTokens::partial(Arc::default(), body_bytes / BYTES_PER_TOKEN);
        };
        let authorization = tenant.engine_key().or_else(|| authorization.cloned());
        let engines = Engines { engines: engines_of(decode), client: tenant.client.clone(), authorization };
        let target = Target { model, engine_version: decode.first().map_or("", |replica| &replica.version), engines };
        self.tokenizer.tokens(target, prompt, body_bytes, is_exact).await
    }

    fn count(&self, route: &Result<Route, Reason>) {
        let reason = route.as_ref().map_or_else(|reason| *reason, |route| route.reason);
        self.metrics.requests(reason).inc();
        self.recent.lock().add(reason);
        let Ok(route) = route else { return };
        // The size of other bodies says nothing about their prompts.
        if !matches!(reason, Reason::UnknownBody | Reason::NoPrompt) {
            self.metrics.prompt_tokens(TokenKind::Asked).inc_by(route.prompt_tokens.into());
        }
        self.metrics.prompt_tokens(TokenKind::Cached).inc_by(route.cached_tokens.into());
        self.metrics.prompt_tokens(TokenKind::BestCached).inc_by(route.best_cached_tokens.into());
        let key = (route.replica.model_name().cloned().unwrap_or_default(), Arc::clone(&route.replica.id));
        *route.bookings.tenant.requests.lock().entry(key).or_default() += 1;
    }
}

/// Keeps the replicas that serve a name. If none is known to, the engines are asked for their models first.
async fn find_model(
    tenant: &Tenant,
    members: &[Arc<Replica>],
    name: &str,
    request: &RouteRequest<'_>,
) -> Option<Serving> {
    let (serving, key) = (filter::serving(members, name), request.authorization.map(|key| &**key));
    // Without a key of its own, the node can only learn the models of an unregistered engine with a client's.
    let needs_key = |replica: &Arc<Replica>| replica.model.is_none() && replica.engine.needs_key_for_models();
    if serving.is_some() && !(key.is_some() && tenant.engine_key().is_none() && members.iter().any(needs_key)) {
        return serving;
    }
    tenant.read_models(engines_of(members), key).await;
    filter::serving(members, name)
}

/// If the request refers to a stored response, keeps only the engine that has it. Returns true if one was found.
async fn narrow_to_stored_response(
    tenant: &Tenant,
    members: &mut Members,
    request: &RouteRequest<'_>,
    prompt: Option<&Prompt>,
) -> bool {
    let in_path = request.path.split_once("/v1/responses/").and_then(|(_, rest)| rest.split(['/', '?']).next());
    let Some(id) = prompt.and_then(|prompt| prompt.previous_response_id.as_deref()).or(in_path) else { return false };
    let serving = prompt.and_then(|prompt| filter::serving(&members.replicas, &prompt.model));
    let engines = engines_of(serving.as_ref().map_or(&members.replicas, |serving| &serving.replicas));
    let key = tenant.engine_key().or_else(|| request.authorization.cloned());
    let Some(owner) = tenant.responses.owner(id, engines, &tenant.client, key.as_deref()).await else { return false };
    members.replicas.retain(|replica| replica.engine.address == owner);
    true
}

/// Engines of replicas. The ranks of one engine are neighbors, and count once.
fn engines_of(replicas: &[Arc<Replica>]) -> Vec<Arc<Engine>> {
    let mut engines: Vec<_> = replicas.iter().map(|replica| Arc::clone(&replica.engine)).collect();
    engines.dedup_by_key(|engine| engine.address);
    engines
}
