//! Chooses the engine for one request. All frontends use it.
//!
//! 1. Parse the body, and find its model and its pool (`resolve`).
//! 2. Find the members of the pool (`members`), and filter them by model (`serving`), role, health and queue length. A
//!    large pool is reduced to a sample ([`crate::engines::large_pool`]).
//! 3. Identify the prompt: its conversation, its tokens and its blocks.
//! 4. Match its blocks in the index (`select`), and have the owner of the model pick a replica ([`crate::live`]).
//!    If no engine has cache capacity, wait (`wait`) and start again at 2.
//! 5. Track the response to its end (`ticket`), for a gateway by its reports (`open_requests`).
//!
//! `choose` runs these steps, and `by_cache` has steps 3 and 4. If a step fails, the choice is made without its result,
//! left to the gateway, or made among the engines that are most likely to work. [`Reason::refusal_status`] lists the
//! only cases in which a request is refused.

mod by_cache;
mod choose;
mod delivery;
mod demand;
mod exclusions;
pub(crate) mod findings;
#[cfg(test)]
mod gateway_tests;
mod members;
mod model_engines;
pub(crate) mod open_requests;
pub(crate) mod plan;
mod policy;
pub(crate) mod pool_choice;
mod queued;
pub(crate) mod recorder;
mod rejection;
mod report;
pub(crate) mod request;
pub(crate) mod resolve;
pub mod route;
mod schedule;
mod select;
mod selection;
mod serving;
mod shedding;
mod sighting;
pub(crate) mod steps;
pub(crate) mod ticket;
mod wait;
pub(crate) mod waiting;
pub(crate) mod wants;

pub use demand::PoolDemand;
pub use policy::ComparisonCommand;
pub use report::EngineProblem;
pub use request::PromptRequest;
pub use waiting::AdmissionConfig;
pub use wants::IndexLookup;

use crate::engines::config::EngineConfig;
use crate::engines::filter::{self, Filters, Serving};
use crate::engines::large_pool::PoolKey;
use crate::engines::pool::Replica;
use crate::engines::registry::PoolRegistry;
use crate::engines::tenant::Tenant;
use crate::hit_counts::HitCounts;
use crate::identify::{Coverage, Identifier, PromptBlocks};
use crate::journal::{Journal, JournalConfig};
use crate::live::{Live, LiveState};
use crate::metrics::RouterMetrics;
use crate::outbox::Outbox;
use crate::pick::Request;
use crate::reason::RecentReasons;
use crate::request::body::RequestBody;
use crate::request::memory::{BodyMemory, ReservedBytes};
use crate::request::parse::{completion_of, parse};
use crate::request::prompt::Api;
use crate::router::pool_choice::pool_of_model;
use crate::tokenize::PromptTokenizer;
use crate::tokenize::tokens::Tokens;
use crate::{IndexView, ReadIndex, Reason};
use arc_swap::{ArcSwap, Guard};
use members::members;
use open_requests::OpenRequests;
use parking_lot::Mutex;
use prefixd_index::engine::ReplicaId;
use prefixd_net::environment;
use prefixd_net::keys::ClientId;
use prefixd_tokenizer::Tokenizers;
use queued::WaitingRequests;
use route::{PromptRecords, RequestSummary, Route};
use select::Candidates;
use std::fmt;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Settings of the choice.
#[derive(Clone)]
pub struct RouterConfig {
    /// Pools, networks and key of the engines.
    pub engines: EngineConfig,
    /// Admission control.
    pub admission: AdmissionConfig,
    /// The access log.
    pub journal: JournalConfig,
}

/// Chooses engines.
pub struct Router {
    index: ReadIndex,
    pools: Arc<PoolRegistry>,
    identifier: Arc<Identifier>,
    /// One permit for each prompt whose blocks are looked for.
    sightings: Arc<Semaphore>,
    journal: Arc<Journal>,
    live: Arc<Live>,
    admission: ArcSwap<AdmissionConfig>,
    pub(crate) body_memory: BodyMemory,
    waiting: WaitingRequests,
    open: OpenRequests,
    metrics: Arc<RouterMetrics>,
    recent: Mutex<RecentReasons>,
    /// The predictions for the requests that the journal doesn't get.
    unrecorded: Mutex<HitCounts>,
}

impl fmt::Debug for Router {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Router").finish_non_exhaustive()
    }
}

impl Router {
    /// Creates a router that reads an index. It watches the engines with tasks on `runtime`, until that ends.
    pub fn new(index: ReadIndex, tokenizers: Arc<Tokenizers>, config: RouterConfig, runtime: Handle) -> Arc<Self> {
        let metrics = Arc::new(RouterMetrics::with_known_series());
        let memory = config.engines.memory;
        let outbox = Outbox::new(memory.outbox_bytes());
        let pools =
            PoolRegistry::new(Arc::clone(&index), config.engines, runtime, Arc::clone(&metrics), outbox.clone());
        let tokenizer = PromptTokenizer::new(tokenizers, memory.token_cache_bytes());
        let identifier = Identifier::new(tokenizer, Arc::clone(&metrics), outbox.clone(), memory);
        let pools = Arc::new(pools);
        let identifier = Arc::new(identifier);
        let journal = Journal::start(config.journal, Arc::clone(&pools), Arc::clone(&metrics), outbox.clone());
        let state = LiveState {
            journal: Arc::clone(&journal),
            origin: environment::random(),
            predecessor_at: Mutex::default(),
            peer_origins: Mutex::default(),
            lost_origins: Default::default(),
            apply_reports: Default::default(),
            index: Arc::clone(&index),
            pools: Arc::clone(&pools),
            identifier: Arc::clone(&identifier),
            outbox,
        };
        let body_memory = BodyMemory::new(memory.request_bytes(), metrics.memory.clone());
        let router = Arc::new(Self {
            index,
            pools,
            identifier,
            sightings: Arc::new(Semaphore::new(sighting::MAX_SIGHTINGS)),
            journal,
            live: Arc::new(Live::new(state, Arc::clone(&metrics))),
            admission: ArcSwap::from_pointee(config.admission),
            waiting: WaitingRequests::new(body_memory.queue_bytes()),
            body_memory,
            metrics,
            open: OpenRequests::default(),
            recent: Mutex::default(),
            unrecorded: Mutex::default(),
        });
        let weak = Arc::downgrade(&router);
        router.live.on_reports(move |tenant, reports| {
            let Some(router) = weak.upgrade() else { return };
            for report in &reports {
                router.apply_report(tenant, report);
            }
        });
        router
    }

    /// Metrics of the choices.
    pub fn metrics(&self) -> &Arc<RouterMetrics> {
        &self.metrics
    }

    /// The requests that have ended on all nodes.
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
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
    pub(crate) fn admission(&self) -> Guard<Arc<AdmissionConfig>> {
        self.admission.load()
    }

    /// Replaces the settings of admission control. Requests that already wait keep their timeout.
    pub fn set_admission(&self, config: AdmissionConfig) {
        self.admission.store(Arc::new(config));
    }

    /// State that is shared with the other nodes.
    pub fn live(&self) -> &Arc<Live> {
        &self.live
    }

    /// Creates the body of a request, whose memory counts towards an account.
    pub(crate) fn new_body(&self, account: ClientId) -> RequestBody {
        RequestBody::new(ReservedBytes::new(self.body_memory.clone(), account))
    }

    /// The index and the cluster time.
    pub fn index(&self) -> IndexView {
        (self.index)()
    }

    /// Token ids of the prompt in the body of a client's request, as for the choice of an engine. `None` if it can't be
    /// tokenized.
    pub async fn token_ids(&self, tenant: &str, body: &[u8]) -> Option<Arc<[u32]>> {
        let tenant = self.pools.tenant(tenant)?;
        let prompt = Arc::new(parse(body.to_vec().into(), Api::Unknown, None)?);
        let serving = filter::serving(&tenant.pools().registered, &prompt.model)?;
        let candidates = Candidates::new(tenant, serving, &prompt.model, self.filters()).ok()?;
        let (tokens, _) = self.tokenizer().tokenize(candidates.tokenizers(&prompt, None, None), prompt, true);
        Some(tokens.await?.into_iter().next()?.ids)
    }

    /// Returns the adapter and the block hashes of the latest prompts of a registered replica.
    pub fn recent_prompts(&self, id: &ReplicaId) -> Vec<(Arc<str>, Arc<[u64]>)> {
        let tenant = self.pools.tenants().into_iter().find(|tenant| *tenant.name == *id.tenant);
        let Some(tenant) = tenant else { return Vec::new() };
        let has_id =
            |one: &&Arc<Replica>| *one.id == *id.replica && one.model_name().is_some_and(|name| **name == *id.model);
        let pools = tenant.pools();
        match pools.registered.iter().chain(&pools.for_gateways).find(has_id) {
            Some(replica) => self.identifier.recent_prompts(&tenant.name, &replica.key),
            None => Vec::new(),
        }
    }

    /// Chooses engines for the prefill and the decode of a prompt that is given by its tokens, or else by the hash of a
    /// prefix with this number of tokens. Like a lookup, it waits for no other node.
    ///
    /// # Errors
    /// The reason why no engine can be named.
    pub fn route_prompt(&self, request: &PromptRequest<'_>) -> Result<Route, Reason> {
        let tenant = self.pools.tenant(request.tenant).ok_or(Reason::NoEngine)?;
        tenant.frontends.record(false);
        let pools = tenant.pools();
        let name = if request.adapter.is_empty() { request.model } else { request.adapter };
        let has_pool = pools.defined.contains_key(request.pool);
        let pool = if has_pool { Some(request.pool.to_owned()) } else { pool_of_model(&tenant, name) };
        let key = PoolKey {
            pool,
            model: request.model.to_owned(),
            adapter: request.adapter.to_owned(),
            ..PoolKey::default()
        };
        let index = self.index();
        let filters = self.filters();
        let sample = || Candidates::sample(&tenant, &pools, &key, environment::random(), filters, &Arc::default());
        let mut candidates = match sample() {
            Some(sample) => sample,
            None => {
                let all = prompt_candidates(Arc::clone(&tenant), key.pool.as_deref(), request, filters)?;
                all.keep_if_large(&pools, &key).then(sample).flatten().unwrap_or(all)
            }
        };
        let needs_placements = !request.token_ids.is_empty() && candidates.all().any(|one| !one.is_cache_known);
        let prompt = needs_placements.then(|| completion_of(name, request.cache_salt, request.token_ids)).flatten();
        let scheme = candidates.scheme.clone();
        let placements = || match prompt.as_ref().and_then(|prompt| prompt.sequences.first()) {
            Some(sequence) => self.identifier.placements(&scheme, sequence, index.now_us),
            None => Vec::new(),
        };
        let matches = match (request.token_ids, request.prefix_hash) {
            ([], Some((hash, tokens))) => candidates.matches_of_hash(&index, hash, tokens),
            (ids, _) => {
                let known =
                    PromptBlocks::of_tokens(&Tokens::exact(ids.into()), &candidates.scheme, request.cache_salt, 0);
                candidates.add_holders(&index, &known, placements);
                candidates.matches(&index, known, false, placements)
            }
        };
        let sequences = [matches];
        let wanted = Request { id: self.live.next_id(), conversation: environment::random(), ..Request::default() };
        let (request, described) = candidates.describe(request.model, &sequences, wanted);
        let chosen = self.live.choose_here(&candidates.tenant, &request, &described);
        candidates.report_lost_requests(None);
        let selection = candidates.selection(&sequences, request, &described, chosen)?;
        if let Some(prompt) = &prompt {
            for replica in [&selection.replica].into_iter().chain(selection.plan.prefill()) {
                self.identifier.record(&scheme, prompt, &[], replica, Coverage::Partial, index.now_us);
            }
        }
        Ok(Route::new(selection, RequestSummary::default(), None, PromptRecords::default()))
    }
}

/// The candidates for [`Router::route_prompt`].
fn prompt_candidates(
    tenant: Arc<Tenant>,
    pool: Option<&str>,
    request: &PromptRequest<'_>,
    filters: Filters,
) -> Result<Candidates, Reason> {
    let members = members(&tenant, pool, None)?;
    let serving = filter::serving(&members.replicas, request.model).ok_or(Reason::UnknownModel)?;
    if request.adapter.is_empty() {
        return Candidates::new(tenant, serving, request.model, filters);
    }
    let serving = filter::serving(&serving.replicas, request.adapter).ok_or(Reason::UnknownModel)?;
    Candidates::new(tenant, Serving { is_adapter: true, ..serving }, request.adapter, filters)
}
