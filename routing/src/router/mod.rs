//! Chooses the engine for one request of the OpenAI API. All fronts use it.
//!
//! 1. `fleet`: which engines serve the model.
//! 2. `tokens`: the token ids of the prompt.
//! 3. The index: how much of the prompt each engine has.
//! 4. `pick`: the engine that gives the first token soonest.
//!
//! If a step fails, the choice is made without its result. A request is only refused if no engine may get it.

pub mod counters;
pub mod route;

use crate::engines::matches;
use crate::engines::registry::{Endpoint, Fleet, Fleets, ReadIndex, Role};
use crate::pick::{Candidate, Prompt};
use crate::request::body::RequestBody;
use crate::request::memory::BodyMemory;
use crate::request::openai::OpenAiRequest;
use crate::router::counters::Counters;
use crate::router::route::{NoRoute, Reason, Route};
use crate::tokenize::local::LocalModels;
use crate::tokenize::{BYTES_PER_TOKEN, PromptTokenizer, PromptTokens, TokenLimits};
use prefixd_index::{View, fingerprint, sgl_router};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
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
    fleets: Fleets,
    tokenizer: PromptTokenizer,
    config: RouterConfig,
    body_memory: BodyMemory,
    counters: Arc<Counters>,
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
        let counters = Arc::<Counters>::default();
        let tokenizer = PromptTokenizer::new(local, limits, Arc::clone(&counters));
        Arc::new(Self {
            fleets: Fleets::new(Arc::clone(&index)),
            index,
            tokenizer,
            config,
            body_memory: BodyMemory::default(),
            counters,
            is_ready: AtomicBool::new(false),
        })
    }

    /// Tells that the index is up to date. Until then, no request is refused for lack of an engine.
    pub fn set_ready(&self) {
        self.is_ready.store(true, Ordering::Relaxed);
    }

    /// Counters of the choices.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Finds the token ids of prompts.
    pub fn tokenizer(&self) -> &PromptTokenizer {
        &self.tokenizer
    }

    /// Engines of the tenants.
    pub fn fleets(&self) -> &Fleets {
        &self.fleets
    }

    /// Creates the body of a tenant's request, whose memory counts towards the limit of all requests.
    pub(crate) fn new_body(&self, tenant: impl Into<Arc<str>>) -> RequestBody {
        RequestBody::new(&self.body_memory, tenant.into())
    }

    /// The index and the cluster time.
    pub fn index(&self) -> (Arc<View>, u64) {
        (self.index)()
    }

    /// Token ids of the prompt in the body of a client's request, as for the choice of an engine. `None` if it can't be tokenized.
    pub async fn token_ids(&self, tenant: &str, body: &[u8]) -> Option<Arc<[u32]>> {
        let request = Arc::new(OpenAiRequest::parse(body).ok()?);
        let models = self.fleets.of_tenant(tenant).await;
        let (fleet, _) = models.find(&request.model)?;
        let tokens = self.tokenizer.tokens(fleet, request, body.len(), None, true).await;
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
            Ok(route) => self.counters.chosen(route),
            Err(reason) => self.counters.refused(*reason),
        }
        route
    }

    async fn choose(&self, request: &RouteRequest<'_>) -> Result<Route, NoRoute> {
        let body = request.body.parse().await;
        let body_bytes = request.body.len().max(request.body_bytes);
        let models = self.fleets.of_tenant(request.tenant).await;
        let model = body.as_ref().map_or("", |body| body.model.as_str());
        let (fleet, adapter) = match models.find(model) {
            Some((fleet, adapter)) => (Arc::clone(fleet), adapter),
            None => (Arc::new(self.addresses(request)), ""),
        };
        let candidates = self.candidates(&fleet, adapter, request.allowed)?;
        let Some(body) = body else {
            let tokens = PromptTokens::partial(Arc::default(), body_bytes / BYTES_PER_TOKEN);
            return pick_engines(
                &self.index(),
                &fleet,
                "",
                &KnownPrompt::new(&fleet, &tokens, "", ""),
                &candidates,
                Reason::UnknownBody,
            );
        };
        let salt = body.cache_salt.clone().unwrap_or_default();
        let (authorization, is_exact) = (request.authorization, request.wants_token_ids);
        let tokens = self.tokenizer.tokens(&fleet, body, body_bytes, authorization, is_exact).await;
        let reason = if tokens.ids.is_empty() { Reason::UnknownTokens } else { Reason::Load };
        let prompt = KnownPrompt::new(&fleet, &tokens, adapter, &salt);
        let route = pick_engines(&self.index(), &fleet, adapter, &prompt, &candidates, reason)?;
        if let Some(rest) = tokens.rest {
            let (number, adapter) = (route.number, adapter.to_owned());
            tokio::spawn(async move {
                if let Ok(Some(ids)) = rest.await {
                    let prompt = KnownPrompt::new(&fleet, &PromptTokens::complete(ids), &adapter, &salt);
                    let mut picker = fleet.picker.lock();
                    picker.complete(number, &prompt.blocks);
                }
            });
        }
        Ok(route)
    }

    /// Engines without a sidecar that may get a request: those of the settings, or else those that the request names.
    fn addresses(&self, request: &RouteRequest<'_>) -> Fleet {
        let named = request.allowed.iter().flat_map(|names| names.iter());
        let named: Vec<SocketAddr> = named.filter_map(|name| name.parse().ok()).collect();
        let addresses = if self.config.endpoints.is_empty() { &named } else { &self.config.endpoints };
        self.fleets.of_addresses(request.tenant, addresses)
    }

    /// Positions of the engines that may get a request.
    fn candidates(&self, fleet: &Fleet, adapter: &str, allowed: Option<&[String]>) -> Result<Vec<usize>, NoRoute> {
        let serves = |endpoint: &Endpoint| adapter.is_empty() || endpoint.adapters.iter().any(|name| name == adapter);
        let all = || (0..).zip(&fleet.endpoints).filter(|(_, endpoint)| serves(endpoint));
        if all().next().is_none() {
            return Err(if allowed.is_some() { NoRoute::NoneAllowed } else { NoRoute::NoEngine });
        }
        let is_allowed = |endpoint: &Endpoint| allowed.is_none_or(|names| is_in(endpoint.address, names));
        let allowed: Vec<_> = all().filter(|(_, endpoint)| is_allowed(endpoint)).collect();
        if allowed.is_empty() {
            return Err(NoRoute::NoneAllowed);
        }
        let limit = self.config.max_waiting_requests;
        let is_busy = |endpoint: &Endpoint| limit > 0 && endpoint.waiting_requests.is_some_and(|n| n >= limit);
        let free: Vec<usize> = allowed.iter().filter(|(_, engine)| !is_busy(engine)).map(|(at, _)| *at).collect();
        let is_reachable =
            |at: &usize| fleet.endpoints.get(*at).is_some_and(|engine| !self.tokenizer.is_unreachable(&engine.url));
        let reachable: Vec<usize> = free.iter().copied().filter(is_reachable).collect();
        match (reachable.is_empty(), free.is_empty()) {
            (false, _) => Ok(reachable),
            (true, false) => Ok(free),
            (true, true) => Err(NoRoute::Busy),
        }
    }

    /// Chooses engines for the prefill and the decode of a prompt that is given by its tokens, or else by the hash of a prefix with this
    /// number of tokens.
    ///
    /// # Errors
    /// No engine serves the model.
    pub async fn route_prompt(&self, request: &PromptRequest<'_>) -> Result<Route, NoRoute> {
        let models = self.fleets.of_tenant(request.tenant).await;
        let (fleet, adapter) = models.find(request.model).ok_or(NoRoute::NoEngine)?;
        let adapter = if request.adapter.is_empty() { adapter } else { request.adapter };
        let candidates = self.candidates(fleet, adapter, None)?;
        let prompt = match (request.token_ids, request.prefix_hash) {
            ([], Some((hash, tokens))) => KnownPrompt {
                blocks: [hash].into(),
                block_tokens: tokens,
                length: tokens.max(1),
                is_complete: true,
                token_ids: None,
            },
            (ids, _) => KnownPrompt::new(fleet, &PromptTokens::complete(ids.into()), adapter, request.cache_salt),
        };
        pick_engines(&self.index(), fleet, adapter, &prompt, &candidates, Reason::Load)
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
    fn new(fleet: &Fleet, tokens: &PromptTokens, adapter: &str, salt: &str) -> Self {
        let (ids, size) = (&tokens.ids, fleet.block_tokens as usize);
        let blocks = if fleet.has_router_keys() {
            sgl_router::keys(ids, size, salt, adapter).collect()
        } else {
            let root = (!salt.is_empty()).then(|| fingerprint::salt_root(salt));
            fingerprint::chain_from(root, ids, size).collect()
        };
        Self {
            blocks,
            block_tokens: fleet.block_tokens,
            length: u32::try_from(tokens.length).unwrap_or(u32::MAX).max(1),
            is_complete: tokens.is_complete,
            token_ids: tokens.is_complete.then(|| Arc::clone(&tokens.ids)),
        }
    }
}

/// True if a list of `ip` and `ip:port` contains an address.
fn is_in(address: SocketAddr, names: &[String]) -> bool {
    let is_it = |name: &String| match name.trim().parse::<IpAddr>() {
        Ok(ip) => ip == address.ip(),
        Err(_) => name.trim().parse() == Ok(address),
    };
    names.iter().any(is_it)
}

/// Chooses among the engines of a fleet. If prefill and decode are separate, chooses one of each.
fn pick_engines(
    index: &(Arc<View>, u64),
    fleet: &Fleet,
    adapter: &str,
    known: &KnownPrompt,
    candidates: &[usize],
    reason: Reason,
) -> Result<Route, NoRoute> {
    let KnownPrompt { blocks, block_tokens, length, is_complete, token_ids } = known;
    let hashes: Vec<[u8; 8]> = blocks.iter().map(|block| fingerprint::to_bytes(*block)).collect();
    let names = (&*fleet.scheme, if fleet.has_router_keys() { "" } else { adapter });
    let mut cached_blocks = vec![0; fleet.endpoints.len()];
    matches::for_each_engine(index, fleet, names, &hashes, |engine, blocks| {
        if let Some(cached) = cached_blocks.get_mut(engine) {
            *cached = blocks;
        }
    });
    let is_cached = |engine: usize, block: u64| {
        let mut is_found = false;
        let hash = fingerprint::to_bytes(block);
        matches::for_each_engine(index, fleet, names, &[hash], |found, _| is_found |= found == engine);
        is_found
    };
    let prompt =
        Prompt { tokens: *length, block_tokens: *block_tokens, blocks: Arc::clone(blocks), is_complete: *is_complete };
    let mut picker = fleet.picker.lock();
    let mut choose = |unsuited: Role| {
        let suited = |at: &&usize| fleet.endpoints.get(**at).is_some_and(|endpoint| endpoint.role != unsuited);
        let candidate = |at: &usize| Candidate { engine: *at, cached_blocks: *cached_blocks.get(*at).unwrap_or(&0) };
        let candidates: Vec<Candidate> = candidates.iter().filter(suited).map(candidate).collect();
        let choice = picker.pick(index.1, &prompt, &candidates, is_cached)?;
        Some((choice, fleet.endpoints.get(choice.engine)?.clone()))
    };
    let (choice, endpoint) = choose(Role::Prefill).ok_or(NoRoute::NoEngine)?;
    let is_worth_it = endpoint.role == Role::Decode && length - choice.cached_tokens >= PREFILL_MIN_TOKENS;
    let prefill = if is_worth_it { choose(Role::Decode) } else { None };
    drop(picker);
    let cached = |blocks: u32| blocks.saturating_mul(*block_tokens).min(*length);
    let engine = prefill.as_ref().map_or(choice.engine, |(choice, _)| choice.engine);
    let cached_tokens = cached(cached_blocks.get(engine).copied().unwrap_or(0));
    let reason = match reason {
        Reason::Load if cached_tokens > 0 => Reason::CachedPrefix,
        reason => reason,
    };
    Ok(Route {
        endpoint,
        prefill: prefill.map(|(_, endpoint)| endpoint),
        model: Arc::clone(&fleet.model),
        reason,
        prompt_tokens: *length,
        cached_tokens,
        best_cached_tokens: cached(cached_blocks.iter().copied().max().unwrap_or(0)),
        token_ids: token_ids.clone(),
        number: choice.number,
    })
}
