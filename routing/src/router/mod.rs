//! Chooses the engine for one request. All fronts use it.
//!
//! 1. Parse the body into a prompt.
//! 2. Find the members of the pool (`members`), and filter them by model, role, health and queue length. Of a
//!    large pool only a sample goes on ([`crate::engines::large_pool`]).
//! 3. Identify the prompt: its conversation, its tokens and its blocks.
//! 4. Match its blocks in the index (`select`), and have the owner of the model pick a replica ([`crate::live`]).
//!    If no engine has room for it, wait and start again at 2 (`waiting`).
//! 5. Follow the request to its end (`ticket`).
//!
//! If a step fails, the choice is made without its result, or left to the gateway; the proxy has `destination` for that. [`Reason::refusal_status`] has the
//! only cases in which a request is refused.

pub(crate) mod destination;
mod members;
mod report;
pub mod route;
mod select;
pub(crate) mod ticket;
pub(crate) mod waiting;

use crate::accuracy::Comparison;
use crate::engines::config::EngineConfig;
use crate::engines::engine::Engine;
use crate::engines::filter::{self, Filters, Serving, Subset};
use crate::engines::large_pool::PoolKey;
use crate::engines::pool::{Replica, Reports};
use crate::engines::registry::PoolRegistry;
use crate::engines::tenant::Tenant;
use crate::identify::ancestors::ancestors;
use crate::identify::{Identified, Identifier, Known, Need};
use crate::live::{Live, LiveState};
use crate::metrics::InFlight;
use crate::metrics::{RouterMetrics, TokenKind};
use crate::outbox::Outbox;
use crate::pick::{Claim, Request};
use crate::pick::{Mark, Progress};
use crate::reason::RecentReasons;
use crate::request::body::RequestBody;
use crate::request::memory::BodyMemory;
use crate::request::parse::parse;
use crate::request::prompt::{Api, Prompt};
pub use crate::router::waiting::AdmissionConfig;
use crate::router::waiting::{Client, Holder, NoRoute};
use crate::tokenize::local::LocalModels;
use crate::tokenize::tokens::Tokens;
use crate::tokenize::{PromptTokenizer, Target, TokenLimits};
use crate::{Freshness, IndexView, ReadIndex, Reason};
use members::{Members, members};
use parking_lot::Mutex;
use prefixd_index::limits::MAX_ID_BYTES;
use prefixd_proto::engine::{Ancestors, FindAncestorsRequest, FindAncestorsResponse, Orphan};
use route::Route;
use select::{Candidates, Matches};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use ticket::Ticket;
use tokio::runtime::Handle;

/// A client's request, as a gateway describes it.
#[derive(Clone, Copy)]
pub(crate) struct RouteRequest<'a> {
    pub(crate) tenant: &'a str,
    /// Name of the pool; `None` for the default one.
    pub(crate) pool: Option<&'a str>,
    pub(crate) subset: Option<&'a Subset>,
    /// Engines that have already failed this request.
    pub(crate) excluded: &'a [SocketAddr],
    /// Path of the request; empty if it is unknown.
    pub(crate) path: &'a str,
    pub(crate) body: &'a RequestBody,
    /// Size of the whole body, if it was not received.
    pub(crate) body_bytes: usize,
    /// The client's Authorization header for the engine.
    pub(crate) authorization: Option<&'a Arc<str>>,
    /// True if the caller wants the token ids of the whole prompt, and waits for them.
    pub(crate) wants_token_ids: bool,
    pub(crate) client: Client,
    pub(crate) holder: Holder<'a>,
}

impl RouteRequest<'_> {
    /// Size of the body in bytes.
    fn size(&self) -> usize {
        self.body.len().max(self.body_bytes)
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

/// Settings of the choice.
#[derive(Clone)]
pub struct RouterConfig {
    /// Pools, networks and key of the engines.
    pub engines: EngineConfig,
    /// Limits for tokenizing.
    pub tokens: TokenLimits,
    /// Waiting requests of an engine from which it gets no more; 0 for no limit.
    pub max_waiting_requests: u32,
    /// Admission control.
    pub admission: AdmissionConfig,
}

/// Chooses engines.
pub struct Router {
    index: ReadIndex,
    pools: Arc<PoolRegistry>,
    identifier: Arc<Identifier>,
    live: Live,
    max_waiting_requests: u32,
    admission: AdmissionConfig,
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
        let (metrics, outbox) = (Arc::default(), Outbox::default());
        let pools =
            PoolRegistry::new(Arc::clone(&index), config.engines, runtime, Arc::clone(&metrics), outbox.clone());
        let identifier =
            Identifier::new(PromptTokenizer::new(local, config.tokens), Arc::clone(&metrics), outbox.clone());
        let (pools, identifier) = (Arc::new(pools), Arc::new(identifier));
        let state = LiveState {
            origin: rand::random(),
            index: Arc::clone(&index),
            pools: Arc::clone(&pools),
            identifier: Arc::clone(&identifier),
            outbox,
        };
        Arc::new(Self {
            index,
            pools,
            identifier,
            live: Live::new(state, Arc::clone(&metrics)),
            max_waiting_requests: config.max_waiting_requests,
            admission: config.admission,
            body_memory: BodyMemory::default(),
            metrics,
            recent: Mutex::default(),
        })
    }

    /// Metrics of the choices.
    pub fn metrics(&self) -> &Arc<RouterMetrics> {
        &self.metrics
    }

    /// Finds the token ids of prompts.
    pub fn tokenizer(&self) -> &PromptTokenizer {
        &self.identifier.tokenizer
    }

    /// Engines of the tenants.
    pub fn pools(&self) -> &PoolRegistry {
        &self.pools
    }

    /// Settings of admission control.
    pub(crate) fn admission(&self) -> &AdmissionConfig {
        &self.admission
    }

    /// State that is shared with the other nodes.
    pub fn live(&self) -> &Live {
        &self.live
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
        let (tenant, prompt) = (self.pools.tenant(tenant)?, Arc::new(parse(body.to_vec().into(), Api::Unknown, None)?));
        let serving = filter::serving(&tenant.pools().registered, &prompt.model)?;
        let candidates = Candidates::new(tenant, serving, &prompt.model, self.filters(false)).ok()?;
        let (tokens, _) = self.tokenizer().tokenize(target(&candidates, &prompt, None, None), prompt, true);
        Some(tokens.await?.into_iter().next()?.ids)
    }

    /// Finds the blocks before those whose parents a sidecar doesn't know, among the latest prompts of its replica.
    pub async fn find_ancestors(&self, request: FindAncestorsRequest) -> FindAncestorsResponse {
        let FindAncestorsRequest { tenant_id, model_id, replica_id, orphans } = request;
        let find = async {
            let tenant = self.pools.tenants().into_iter().find(|tenant| *tenant.name == *tenant_id)?;
            let is_it = |one: &&Arc<Replica>| {
                *one.id == *replica_id && one.model_name().is_some_and(|name| **name == *model_id)
            };
            let prompts =
                self.identifier.recent_prompts(&tenant.name, &tenant.pools().registered.iter().find(is_it)?.key);
            let of_orphan = move |orphan: Orphan| {
                let of_adapter = prompts.iter().filter(|(adapter, _)| **adapter == *orphan.adapter_id);
                Ancestors {
                    prefix_hashes: ancestors(of_adapter.map(|(_, blocks)| &**blocks), &orphan.content_hashes).into(),
                }
            };
            self.tokenizer()
                .workers()
                .admit(&tenant.name)?
                .run(move || orphans.into_iter().map(of_orphan).collect())
                .await
        };
        FindAncestorsResponse { ancestors: find.await.unwrap_or_default() }
    }

    /// Chooses the engine for a request, or says why there is none.
    pub(crate) async fn route(&self, request: &RouteRequest<'_>) -> Result<Route, NoRoute> {
        let prompt = request.body.parse(request.path).await;
        let model = prompt.as_ref().map_or("", |prompt| &prompt.model);
        self.route_parsed(request, prompt.as_ref(), model).await
    }

    /// Like [`Router::route`], for a body that has been parsed. `model` is empty if the request is not known to name one.
    async fn route_parsed(
        &self,
        request: &RouteRequest<'_>,
        prompt: Option<&Arc<Prompt>>,
        model: &str,
    ) -> Result<Route, NoRoute> {
        let route = self.choose_or_wait(request, prompt, model).await.map_err(|why| match why.reason() {
            Reason::NoEngine | Reason::NoneAllowed | Reason::UnknownModel
                if self.index().freshness == Freshness::Starting =>
            {
                Reason::Starting.into()
            }
            _ => why,
        });
        self.count(route.as_ref().map_err(|why| why.reason()));
        route
    }

    /// Asks for an engine until one has room, if this node holds the request.
    async fn choose_or_wait(
        &self,
        request: &RouteRequest<'_>,
        prompt: Option<&Arc<Prompt>>,
        model: &str,
    ) -> Result<Route, NoRoute> {
        let mut held: Option<(Instant, InFlight)> = None;
        loop {
            let waited = held.as_ref().map_or(Duration::ZERO, |(since, _)| since.elapsed());
            let wait = match self.choose(request, prompt, model, waited).await {
                Err(NoRoute::Wait(wait)) => wait,
                route => {
                    self.metrics.wait_seconds.inc_by(waited.as_secs_f64());
                    return route;
                }
            };
            let left = self.admission.timeout.saturating_sub(waited.max(Duration::from_micros(wait.waited_us)));
            // Waiting bodies must leave memory for the conversations that have a place.
            if left.is_zero() || held.is_none() && request.body.is_memory_scarce() {
                return Err(Reason::Overloaded.into());
            }
            let Holder::Node(began) = request.holder else { return Err(NoRoute::Wait(wait)) };
            held.get_or_insert_with(|| {
                began.inspect(|began| began.notify_one());
                self.metrics.waits.inc();
                (Instant::now(), InFlight::new(&self.metrics.waiting))
            });
            let retry = tokio::time::sleep(Duration::from_micros(wait.retry_us).min(left));
            self.admission.stopping.run_until_cancelled(retry).await;
        }
    }

    /// Starts to follow a request, for a caller that may see its response.
    pub(crate) fn follow(&self, route: &Route, authorization: Option<Arc<str>>) -> Ticket {
        Ticket::new(route, authorization, Arc::clone(&self.metrics))
    }

    /// Chooses engines for the prefill and the decode of a prompt that is given by its tokens, or else by the hash of a
    /// prefix with this number of tokens. Like a lookup, it waits for no other node.
    ///
    /// # Errors
    /// The reason why no engine can be named.
    pub fn route_prompt(&self, request: &PromptRequest<'_>) -> Result<Route, Reason> {
        let tenant = self.pools.tenant(request.tenant).ok_or(Reason::NoEngine)?;
        let (model, adapter) = (request.model.to_owned(), request.adapter.to_owned());
        let (pools, key) = (tenant.pools(), PoolKey { model, adapter, ..PoolKey::default() });
        let (index, filters) = (self.index(), self.filters(false));
        let mut candidates = match Candidates::sample(&tenant, (&pools, &key), rand::random(), filters) {
            Some(sample) => sample,
            None => {
                prompt_candidates(tenant, request, index.freshness, filters)?.or_sample((&pools, &key), rand::random())
            }
        };
        let matches = match (request.token_ids, request.prefix_hash) {
            ([], Some((hash, tokens))) => candidates.matches_of_hash(&index, hash, tokens),
            (ids, _) => {
                let known = Known::of_tokens(&Tokens::exact(ids.into()), &candidates.scheme, request.cache_salt, 0);
                candidates.add_holders(&index, &known, Vec::new);
                candidates.matches(&index, known, Vec::new)
            }
        };
        let sequences = [matches];
        let (request, described) = candidates.describe(self.live.next_id(), &sequences, rand::random());
        candidates.route(&sequences, &request, self.live.choose_here(&candidates.tenant, &request, &described), None)
    }

    async fn choose(
        &self,
        request: &RouteRequest<'_>,
        prompt: Option<&Arc<Prompt>>,
        name: &str,
        waited: Duration,
    ) -> Result<Route, NoRoute> {
        if request.subset.is_some_and(|subset| subset.is_empty()) {
            return Err(Reason::EmptyPool.into());
        }
        let tenant = self.pools.tenant(request.tenant).ok_or(Reason::NoEngine)?;
        let stored = stored_response_id(request, prompt);
        let conversation =
            prompt.and_then(|prompt| prompt.sequences.first()).map(|first| first.digests.conversation as u64);
        let conversation = conversation.unwrap_or_else(rand::random);
        let (pools, filters) = (tenant.pools(), self.filters(request.subset.is_some_and(|subset| subset.is_trusted)));
        let key = (stored.is_none() && request.excluded.is_empty() && name.len() <= MAX_ID_BYTES).then(|| PoolKey {
            pool: request.pool.map(str::to_owned),
            subset: request.subset.map(Subset::digest),
            model: name.to_owned(),
            adapter: String::new(),
            has_body: request.size() > 0,
        });
        let sample = key.as_ref().and_then(|key| Candidates::sample(&tenant, (&pools, key), conversation, filters));
        let (mut candidates, is_stored) = match (sample, &key) {
            (Some(sample), _) => (sample, false),
            (None, key) => {
                let (serving, is_stored) = self.serving(&tenant, request, prompt, name).await?;
                let all = Candidates::new(tenant, serving, name, filters)?;
                (key.iter().fold(all, |all, key| all.or_sample((&pools, key), conversation)), is_stored)
            }
        };
        let mut route = match prompt.filter(|prompt| !prompt.sequences.is_empty()) {
            Some(prompt) => self.pick(&mut candidates, prompt, (conversation, waited), request).await?,
            None => {
                let unknown = [Matches::none(Known::of_size(request.size()))];
                let route = self.select(&candidates, &unknown, (conversation, Claim::default()), request).await?;
                Route { reason: without_prompt(request, prompt), ..route }
            }
        };
        if is_stored {
            route.reason = Reason::StoredResponse;
        }
        Ok(route)
    }

    /// The replicas of a request's pool that serve a name, and whether they are those that have its stored response.
    async fn serving(
        &self,
        tenant: &Tenant,
        request: &RouteRequest<'_>,
        prompt: Option<&Arc<Prompt>>,
        name: &str,
    ) -> Result<(Serving, bool), Reason> {
        let mut members = members(tenant, request.pool, request.subset, self.index().freshness)?;
        let is_stored = narrow_to_stored_response(tenant, &mut members, request, prompt).await;
        let mut serving = match name {
            "" if filter::have_one_model(&members.replicas) || request.size() == 0 && members.are_listed => {
                Serving::any(members.replicas)
            }
            "" if prompt.is_some_and(|prompt| prompt.api != Api::Unknown) => return Err(Reason::UnknownModel),
            "" => return Err(without_prompt(request, prompt)),
            name => find_model(tenant, &members.replicas, name, request).await.ok_or(Reason::UnknownModel)?,
        };
        serving.replicas.retain(|replica| !request.excluded.contains(&replica.engine.address));
        Ok((serving, is_stored))
    }

    /// Identifies a prompt, and chooses among the candidates.
    async fn pick(
        &self,
        candidates: &mut Candidates,
        prompt: &Arc<Prompt>,
        (conversation, waited): (u64, Duration),
        request: &RouteRequest<'_>,
    ) -> Result<Route, NoRoute> {
        let (identifier, scheme) = (&self.identifier, &candidates.scheme.clone());
        let has_reports = candidates.all().any(|replica| replica.reports == Reports::Current);
        let need = match request.wants_token_ids {
            true => Need::TokenIds,
            false if has_reports => Need::Blocks,
            false => Need::None,
        };
        let Identified { sequences, token_ids, rest } = identifier
            .identify(target(candidates, prompt, request.pool, request.authorization), scheme, prompt, need)
            .await;
        let has_tokens = sequences.first().is_some_and(|first| first.is_complete || !first.blocks.is_empty());
        let (index, mut claim) = (self.index(), Claim::default());
        if let Some((known, sequence)) = sequences.first().zip(prompt.sequences.first()) {
            candidates.add_holders(&index, known, || identifier.placements(scheme, sequence, index.now_us));
            let (pool, admission) = (candidates.tenant.pool_name(request.pool), &self.admission);
            claim = Claim {
                // A retry has been admitted before.
                may_wait: admission.applies_to(pool)
                    && request.excluded.is_empty()
                    && !admission.stopping.is_cancelled(),
                waited_us: u64::try_from(waited.as_micros()).unwrap_or(u64::MAX),
                ..waiting::claim(&sequence.digests, known.tokens, request.client, (pool, &prompt.model))
            };
        }
        let matches = sequences.into_iter().zip(&prompt.sequences).map(|(known, sequence)| match prompt.reads_cache {
            true => candidates
                .matches(&index, known, || identifier.placements(scheme, sequence, index.now_us))
                .with_digests(&sequence.digests),
            false => Matches::none(known),
        });
        let mut route = self.select(candidates, &matches.collect::<Vec<_>>(), (conversation, claim), request).await?;
        identifier.record(scheme, prompt, &route.computing().key, index.now_us);
        route.reason = match route.reason {
            Reason::Load if !has_reports => Reason::NoCacheReports,
            Reason::Load if !has_tokens => Reason::UnknownTokens,
            reason => reason,
        };
        route.token_ids = token_ids.filter(|_| request.wants_token_ids);
        if let Some(rest) = rest {
            let (booked, block_tokens) = (route.booked.clone(), scheme.block_tokens);
            tokio::spawn(async move {
                if let Some(first) = rest.await.ok().flatten().as_ref().and_then(|found| found.sequences.first())
                    && first.is_complete
                {
                    booked.update(&Progress::Tokenized(Mark::of_blocks(&first.blocks, block_tokens)));
                }
            });
        }
        Ok(route)
    }

    /// Chooses among the candidates for the sequences of a prompt.
    async fn select(
        &self,
        candidates: &Candidates,
        sequences: &[Matches],
        (conversation, claim): (u64, Claim),
        client: &RouteRequest<'_>,
    ) -> Result<Route, NoRoute> {
        let (request, described) = candidates.describe(self.live.next_id(), sequences, conversation);
        let request = Request { claim, ..request };
        let model = candidates.model.as_ref().map_or("", |model| &model.name);
        let chosen = self.live.choose(&candidates.tenant, model, &request, &described).await.map_err(NoRoute::Wait)?;
        Ok(candidates.route(sequences, &request, chosen, client.authorization)?)
    }

    fn filters(&self, are_ready: bool) -> Filters {
        Filters { now_us: self.index().now_us, are_ready, max_waiting_requests: self.max_waiting_requests }
    }

    fn count(&self, route: Result<&Route, Reason>) {
        let reason = route.map_or_else(|reason| reason, |route| route.reason);
        self.metrics.requests(reason).inc();
        self.recent.lock().add(reason);
        let Ok(route) = route else { return };
        // The size of other bodies says nothing about their prompts.
        if !matches!(reason, Reason::UnknownBody | Reason::NoPrompt) {
            let (asked, predicted) = (f64::from(route.prompt_tokens), f64::from(route.cached_tokens));
            let tokens = Comparison {
                asked,
                predicted,
                estimated: if route.is_estimate { asked } else { 0.0 },
                ..Comparison::default()
            };
            self.metrics.add(tokens);
            route.computing().engine.compare(tokens);
        }
        self.metrics.prompt_tokens(TokenKind::BestCached).inc_by(route.best_cached_tokens.into());
        let key = (route.replica.model_name().cloned().unwrap_or_default(), Arc::clone(&route.replica.id));
        *route.booked.tenant.requests.lock().entry(key).or_default() += 1;
    }
}

/// The engines that may tokenize a prompt: only those that could get the request itself.
fn target(candidates: &Candidates, prompt: &Prompt, pool: Option<&str>, client_key: Option<&Arc<str>>) -> Target {
    let Candidates { tenant, model, decode, .. } = candidates;
    Target {
        tenant: Arc::clone(&tenant.name),
        pool: pool.unwrap_or_default().to_owned(),
        model: model.as_ref().map_or_else(|| prompt.model.as_str().into(), |model| Arc::clone(&model.name)),
        version: decode.first().map(|replica| replica.version.clone()).unwrap_or_default(),
        engines: engines_of(decode),
        client: tenant.client.clone(),
        authorization: tenant.engine_key().or_else(|| client_key.cloned()),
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

/// The candidates for [`Router::route_prompt`].
fn prompt_candidates(
    tenant: Arc<Tenant>,
    request: &PromptRequest<'_>,
    freshness: Freshness,
    filters: Filters,
) -> Result<Candidates, Reason> {
    let members = members(&tenant, None, None, freshness)?;
    let serving = filter::serving(&members.replicas, request.model).ok_or(Reason::UnknownModel)?;
    if request.adapter.is_empty() {
        return Candidates::new(tenant, serving, request.model, filters);
    }
    let serving = filter::serving(&serving.replicas, request.adapter).ok_or(Reason::UnknownModel)?;
    Candidates::new(tenant, Serving { is_adapter: true, ..serving }, request.adapter, filters)
}

/// Why a request is routed without a prompt.
fn without_prompt(request: &RouteRequest<'_>, prompt: Option<&Arc<Prompt>>) -> Reason {
    let is_other = prompt.is_some_and(|prompt| prompt.api == Api::Other);
    if request.size() == 0 || is_other { Reason::NoPrompt } else { Reason::UnknownBody }
}

/// Id of the stored response that a request refers to.
fn stored_response_id<'r>(request: &RouteRequest<'r>, prompt: Option<&'r Arc<Prompt>>) -> Option<&'r str> {
    let in_path = request.path.split_once("/v1/responses/").and_then(|(_, rest)| rest.split(['/', '?']).next());
    prompt.and_then(|prompt| prompt.previous_response_id.as_deref()).or(in_path)
}

/// If the request refers to a stored response, keeps only the engine that has it. Returns true if one was found.
async fn narrow_to_stored_response(
    tenant: &Tenant,
    members: &mut Members,
    request: &RouteRequest<'_>,
    prompt: Option<&Arc<Prompt>>,
) -> bool {
    let Some(id) = stored_response_id(request, prompt) else { return false };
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
