//! Chooses the engine for one request of the OpenAI API. All fronts use it.
//!
//! 1. Parse the body into a prompt.
//! 2. Find the pool of its model, and filter its replicas.
//! 3. Tokenize the prompt.
//! 4. Match its blocks in the index.
//! 5. Pick the replica that gives the first token soonest.
//!
//! If a step fails, the choice is made without its result. A request is only refused if no engine may get it.

pub mod route;

use crate::engines::filter::{Filters, has_role};
use crate::engines::health::Health;
use crate::engines::matches::{Scope, for_each_match};
use crate::engines::registry::{ModelPool, PoolRegistry, Role};
use crate::metrics::{RouterMetrics, TokenKind};
use crate::pick::{Candidate, PromptBlocks};
use crate::request::body::RequestBody;
use crate::request::memory::BodyMemory;
use crate::request::openai;
use crate::router::route::Route;
use crate::tokenize::local::LocalModels;
use crate::tokenize::{BYTES_PER_TOKEN, PromptTokenizer, PromptTokens, TokenLimits};
use crate::{IndexView, NoRoute, ReadIndex, Reason};
use prefixd_index::{fingerprint, sgl_router};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Uncached tokens above which a separate prefill engine is worth the transfer of its result.
const PREFILL_MIN_TOKENS: u32 = 512;

/// Request for an engine.
#[derive(Clone, Copy, Debug)]
pub struct RouteRequest<'a> {
    /// Tenant.
    pub tenant: &'a str,
    /// Body of the client's request.
    pub body: &'a RequestBody,
    /// Size of the whole body, if it was not received.
    pub body_bytes: usize,
    /// The client's Authorization header for the engine.
    pub authorization: Option<&'a str>,
    /// Engines that may be chosen, as `ip` or `ip:port`; `None` for all.
    pub allowed: Option<&'a [String]>,
    /// True if the caller wants the token ids of the whole prompt, and waits for them.
    pub wants_token_ids: bool,
}

/// Settings of the choice.
#[derive(Clone, Debug, Default)]
pub struct RouterConfig {
    /// Engines without a sidecar, which get the requests of tenants without registered engines.
    pub endpoints: Vec<SocketAddr>,
    /// Waiting requests of an engine from which it gets no more; 0 for no limit.
    pub max_waiting_requests: u32,
}

/// Chooses engines.
pub struct Router {
    index: ReadIndex,
    pools: PoolRegistry,
    tokenizer: PromptTokenizer,
    config: RouterConfig,
    body_memory: BodyMemory,
    health: Health,
    metrics: Arc<RouterMetrics>,
    /// True once the index has been up to date.
    is_ready: AtomicBool,
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Router {
    /// Creates a router that reads an index.
    pub fn new(index: ReadIndex, local: LocalModels, limits: TokenLimits, config: RouterConfig) -> Arc<Self> {
        let (health, metrics) = (Health::default(), Arc::default());
        let tokenizer = PromptTokenizer::new(local, limits, health.clone(), Arc::clone(&metrics));
        Arc::new(Self {
            pools: PoolRegistry::new(Arc::clone(&index)),
            index,
            tokenizer,
            config,
            body_memory: BodyMemory::default(),
            health,
            metrics,
            is_ready: AtomicBool::new(false),
        })
    }

    /// Tells that the index is up to date. Until then, no request is refused for lack of an engine.
    pub fn set_ready(&self) {
        self.is_ready.store(true, Ordering::Relaxed);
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
    pub fn index(&self) -> IndexView {
        (self.index)()
    }

    /// Token ids of the prompt in the body of a client's request, as for the choice of an engine. `None` if it can't be tokenized.
    pub async fn token_ids(&self, tenant: &str, body: &[u8]) -> Option<Arc<[u32]>> {
        let request = Arc::new(openai::parse(body).ok()?);
        let models = self.pools.of_tenant(tenant).await;
        let (pool, _) = models.find(&request.model)?;
        let tokens = self.tokenizer.tokens(pool, request, body.len(), None, true).await;
        tokens.is_complete.then_some(tokens.ids)
    }

    /// Chooses the engine for a request.
    ///
    /// # Errors
    /// No engine may get the request.
    pub async fn route(&self, request: &RouteRequest<'_>) -> Result<Route, NoRoute> {
        let route = self.choose(request).await.map_err(|reason| match reason {
            NoRoute::NoEngine | NoRoute::NoneAllowed if !self.is_ready.load(Ordering::Relaxed) => NoRoute::Starting,
            reason => reason,
        });
        match &route {
            Ok(route) => self.count(route),
            Err(reason) => _ = self.metrics.requests(reason.as_str()).inc(),
        }
        route
    }

    fn count(&self, route: &Route) {
        self.metrics.requests(route.reason.as_str()).inc();
        // The size of other bodies says nothing about their prompts.
        if route.reason != Reason::UnknownBody {
            self.metrics.prompt_tokens(TokenKind::Asked).inc_by(route.prompt_tokens.into());
        }
        self.metrics.prompt_tokens(TokenKind::Cached).inc_by(route.cached_tokens.into());
        self.metrics.prompt_tokens(TokenKind::BestCached).inc_by(route.best_cached_tokens.into());
        self.metrics.count_replica_request(&route.model, &route.replica.id);
    }

    async fn choose(&self, request: &RouteRequest<'_>) -> Result<Route, NoRoute> {
        let body = request.body.parse().await;
        let body_bytes = request.body.len().max(request.body_bytes);
        let models = self.pools.of_tenant(request.tenant).await;
        let model = body.as_ref().map_or("", |body| body.model.as_str());
        let (pool, adapter) = match models.find(model) {
            Some((pool, adapter)) => (Arc::clone(pool), adapter),
            None => (Arc::new(self.addresses(request)), ""),
        };
        let candidates = self.candidates(&pool, adapter, request.allowed)?;
        let Some(body) = body else {
            let tokens = PromptTokens::partial(Arc::default(), body_bytes / BYTES_PER_TOKEN);
            return pick_engines(
                &self.index(),
                &pool,
                "",
                &KnownPrompt::new(&pool, &tokens, "", ""),
                &candidates,
                Reason::UnknownBody,
            );
        };
        let salt = body.cache_salt.clone();
        let (authorization, is_exact) = (request.authorization, request.wants_token_ids);
        let tokens = self.tokenizer.tokens(&pool, body, body_bytes, authorization, is_exact).await;
        let reason = if tokens.ids.is_empty() { Reason::UnknownTokens } else { Reason::Load };
        let prompt = KnownPrompt::new(&pool, &tokens, adapter, &salt);
        let route = pick_engines(&self.index(), &pool, adapter, &prompt, &candidates, reason)?;
        if let Some(rest) = tokens.rest {
            let (request_id, adapter) = (route.request_id, adapter.to_owned());
            tokio::spawn(async move {
                if let Ok(Some(ids)) = rest.await {
                    let prompt = KnownPrompt::new(&pool, &PromptTokens::complete(ids), &adapter, &salt);
                    let mut picker = pool.picker.lock();
                    picker.complete(request_id, &prompt.blocks);
                }
            });
        }
        Ok(route)
    }

    /// Engines without a sidecar that may get a request: those of the settings, or else those that the request names.
    fn addresses(&self, request: &RouteRequest<'_>) -> ModelPool {
        let named = request.allowed.iter().flat_map(|names| names.iter());
        let named: Vec<SocketAddr> = named.filter_map(|name| name.parse().ok()).collect();
        let addresses = if self.config.endpoints.is_empty() { &named } else { &self.config.endpoints };
        self.pools.static_pool(request.tenant, addresses)
    }

    /// Positions of the engines that may get a request.
    fn candidates(&self, pool: &ModelPool, adapter: &str, allowed: Option<&[String]>) -> Result<Vec<usize>, NoRoute> {
        let max_waiting_requests = self.config.max_waiting_requests;
        Filters { adapter, subset: allowed, max_waiting_requests, health: &self.health }.candidates(&pool.replicas)
    }

    /// Chooses engines for the prefill and the decode of a prompt that is given by its tokens, or else by the hash of a prefix with this
    /// number of tokens.
    ///
    /// # Errors
    /// No engine serves the model.
    pub async fn route_prompt(&self, request: &PromptRequest<'_>) -> Result<Route, NoRoute> {
        let models = self.pools.of_tenant(request.tenant).await;
        let (pool, adapter) = models.find(request.model).ok_or(NoRoute::NoEngine)?;
        let adapter = if request.adapter.is_empty() { adapter } else { request.adapter };
        let candidates = self.candidates(pool, adapter, None)?;
        let prompt = match (request.token_ids, request.prefix_hash) {
            ([], Some((hash, tokens))) => KnownPrompt {
                blocks: [hash].into(),
                block_tokens: tokens,
                length: tokens.max(1),
                is_complete: true,
                token_ids: None,
            },
            (ids, _) => KnownPrompt::new(pool, &PromptTokens::complete(ids.into()), adapter, request.cache_salt),
        };
        pick_engines(&self.index(), pool, adapter, &prompt, &candidates, Reason::Load)
    }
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

/// What is known of a prompt.
struct KnownPrompt {
    blocks: Arc<[u64]>,
    block_tokens: u32,
    length: u32,
    is_complete: bool,
    token_ids: Option<Arc<[u32]>>,
}

impl KnownPrompt {
    fn new(pool: &ModelPool, tokens: &PromptTokens, adapter: &str, salt: &str) -> Self {
        let (ids, size) = (&tokens.ids, pool.block_tokens as usize);
        let blocks = if pool.has_router_keys() {
            sgl_router::keys(ids, size, salt, adapter).collect()
        } else {
            let root = (!salt.is_empty()).then(|| fingerprint::salt_root(salt));
            fingerprint::chain_from(root, ids, size).collect()
        };
        Self {
            blocks,
            block_tokens: pool.block_tokens,
            length: u32::try_from(tokens.length).unwrap_or(u32::MAX).max(1),
            is_complete: tokens.is_complete,
            token_ids: tokens.is_complete.then(|| Arc::clone(&tokens.ids)),
        }
    }
}

/// Chooses among the engines of a pool. If prefill and decode are separate, chooses one of each.
fn pick_engines(
    index: &IndexView,
    pool: &ModelPool,
    adapter: &str,
    known: &KnownPrompt,
    candidates: &[usize],
    reason: Reason,
) -> Result<Route, NoRoute> {
    let KnownPrompt { blocks, block_tokens, length, is_complete, token_ids } = known;
    let hashes: Vec<[u8; 8]> = blocks.iter().map(|block| fingerprint::to_bytes(*block)).collect();
    let scope = Scope { pool, scheme: &pool.scheme, adapter: if pool.has_router_keys() { "" } else { adapter } };
    let mut cached_blocks = vec![0; pool.replicas.len()];
    for_each_match(index, &scope, &hashes, |engine, blocks| {
        if let Some(cached) = cached_blocks.get_mut(engine) {
            *cached = blocks;
        }
    });
    let is_cached = |engine: usize, block: u64| {
        let mut is_found = false;
        let hash = fingerprint::to_bytes(block);
        for_each_match(index, &scope, &[hash], |found, _| is_found |= found == engine);
        is_found
    };
    let prompt = PromptBlocks {
        tokens: *length,
        block_tokens: *block_tokens,
        blocks: Arc::clone(blocks),
        is_complete: *is_complete,
    };
    let mut picker = pool.picker.lock();
    let mut choose = |phase: Role| {
        let suited = |at: &&usize| pool.replicas.get(**at).is_some_and(|replica| has_role(replica, phase));
        let candidate = |at: &usize| Candidate { engine: *at, cached_blocks: *cached_blocks.get(*at).unwrap_or(&0) };
        let candidates: Vec<Candidate> = candidates.iter().filter(suited).map(candidate).collect();
        let choice = picker.pick(index.now_us, &prompt, &candidates, is_cached)?;
        Some((choice, pool.replicas.get(choice.engine)?.clone()))
    };
    let (choice, replica) = choose(Role::Decode).ok_or(NoRoute::NoEngine)?;
    let is_worth_it = replica.role == Role::Decode && length - choice.cached_tokens >= PREFILL_MIN_TOKENS;
    let prefill = if is_worth_it { choose(Role::Prefill) } else { None };
    drop(picker);
    let cached = |blocks: u32| blocks.saturating_mul(*block_tokens).min(*length);
    let engine = prefill.as_ref().map_or(choice.engine, |(choice, _)| choice.engine);
    let cached_tokens = cached(cached_blocks.get(engine).copied().unwrap_or(0));
    let reason = match reason {
        Reason::Load if cached_tokens > 0 => Reason::CachedPrefix,
        reason => reason,
    };
    Ok(Route {
        replica,
        prefill: prefill.map(|(_, replica)| replica),
        model: Arc::clone(&pool.model),
        reason,
        prompt_tokens: *length,
        cached_tokens,
        best_cached_tokens: cached(cached_blocks.iter().copied().max().unwrap_or(0)),
        token_ids: token_ids.clone(),
        request_id: choice.request_id,
    })
}
