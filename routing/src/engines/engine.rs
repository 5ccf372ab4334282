//! The observed state of one engine: its health, its load, and the models that it serves.

pub(super) mod features;
mod outcomes;
mod polling;
mod reading;
mod tiers;
mod uncontacted;

use crate::engines::backoff::Backoff;
use crate::engines::discovery::Discovered;
use crate::engines::failures::{Failures, Outcomes};
use crate::engines::health::{Caller, Canary, Condition, Health, Silence};
use crate::engines::load::{Load, RankLoad};
use crate::engines::probe::{NoModels, Probe};
use crate::engines::service::Service;
use crate::engines::slot_queue::SlotQueue;
use crate::hit_counts::HitCounts;
use crate::pick::{LoadReport, Reading};
use features::Features;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use prefixd_kinds::models::ServedModel;
use prefixd_kinds::reading::Monitor;
use prefixd_kinds::{Kind, LoadReading, Usage};
use prefixd_net::BaseUrl;
use prefixd_net::http_client::HttpClient;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use uncontacted::Stated;

/// Time for which an engine keeps the operator's key after it has left the pools, for requests that are being routed to
/// it.
const UNLISTED_GRACE: Duration = Duration::from_secs(5);
/// Longest prompt in a usage that is believed.
const MAX_PROMPT_TOKENS: u32 = 2 << 20;
/// How often the list of models is read.
const MODELS_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a list is forgotten that can't be read again.
const MODELS_LIMIT: Duration = Duration::from_secs(60);
/// Least time between two attempts to find out how an engine numbers its ranks.
const RANK_TEST_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a path is tried again that the engine didn't have.
const ABSENT_PATH_LIMIT: Duration = Duration::from_secs(60);
/// Time for which an engine that failed to tokenize is only asked if there is no other.
type TokenizerBackoff = Backoff<10>;

/// An engine, as one tenant sees it: a name that the operator or a sidecar gave, and one address of that name.
#[derive(Debug)]
pub struct Engine {
    /// Identifies the engine on all nodes: its address, preceded by its URL if other engines are at the same address.
    pub id: Arc<str>,
    /// IP address and port; `None` if the engine has no URL, or has a host name that the node doesn't resolve.
    pub address: Option<SocketAddr>,
    /// URL for the node's requests; `None` if the node may not contact the engine. They go to `address`, even if the
    /// host resolves to another one later.
    pub(crate) url: Option<BaseUrl>,
    /// URL of an engine that the node may not contact.
    gateway_url: Option<BaseUrl>,
    /// True if a stream has had a token since the last review. Setting it takes no lock.
    has_streamed: AtomicBool,
    /// True if its metrics show a tier for pulls. Reading it takes no lock.
    has_peer_tier: AtomicBool,
    /// Origin of the time of [`State::outcomes`].
    created_at: Instant,
    /// See [`crate::engines::pods::PodEngine::pod`].
    pub(crate) pod: Option<Arc<str>>,
    state: Mutex<State>,
    /// Empty unless the engine has slots.
    pub(crate) slot_queue: Mutex<SlotQueue>,
}

#[derive(Debug, Default)]
struct State {
    /// When the engine was last seen in one of the operator's pools.
    listed_at: Option<Instant>,
    service: Service,
    kind: Kind,
    /// When the kind was last examined; `None` if the process may have changed since.
    recognized_at: Option<Instant>,
    /// Authorization header with the operator's key, which only listed engines get.
    key: Option<Arc<str>>,
    /// A new key of the operator, which replaces `key` unless the engine accepts only `key`.
    next_key: Option<Arc<str>>,
    health: Health,
    /// The outcomes that the proxy has seen, and those that gateways have reported.
    outcomes: Outcomes,
    reported_outcomes: Outcomes,
    load: Load,
    monitor: Monitor,
    reading: Option<LoadReading>,
    stated: Stated,
    rank_numbers: RankNumbers,
    /// True if a real request has succeeded since `rank_numbers` was set.
    are_rank_numbers_confirmed: bool,
    /// The condition last published to the other nodes, or received from a peer.
    shared_condition: Condition,
    /// The engine's `/v1/models`, and when it was read.
    models: Option<(Vec<ServedModel>, Instant)>,
    /// The list of a process that has ended.
    former_models: Option<Vec<ServedModel>>,
    models_asked_at: Option<Instant>,
    needs_key: bool,
    probed_at: Option<Instant>,
    is_probing: bool,
    /// When the engine last had work or was a candidate for a request, or else when its load was first read.
    needed_at: Option<Instant>,
    /// Whether the engine has an optional path, and when that was found out.
    paths: BTreeMap<&'static str, (bool, Instant)>,
    features: Features,
    tokenizations_in_flight: usize,
    tokenizer_backoff: TokenizerBackoff,
}

/// How an engine whose first rank isn't 0 wants its ranks to be named in a request.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
enum RankNumbers {
    #[default]
    Untested,
    Testing,
    /// The engine refused both forms at this time.
    Refused(Instant),
    /// From 0, as vLLM's Python server does with `--data-parallel-hybrid-lb`.
    Local,
    /// As in its metrics and events.
    Global,
}

/// The summary of an engine's health and load that the filters and the proxy's watchdog read.
#[derive(Copy, Clone, Debug)]
pub(crate) struct EngineView {
    pub(crate) condition: Condition,
    /// The failures that the proxy has seen, and those that gateways have reported.
    pub(super) failures: Failures,
    pub(super) reported_failures: Failures,
    pub(crate) silence: Silence,
    /// See [`Health::is_overdue`].
    is_overdue: bool,
    /// True if it [keeps failing](Health::keeps_failing) requests without a response of its own.
    pub(super) may_have_gone: bool,
    /// True if only unanswered requests show that it makes no progress.
    pub(super) is_stall_unconfirmed: bool,
    pub(crate) service: Service,
    /// When the process was last found dead or stuck.
    pub(super) down_at: Option<Instant>,
    /// The load according to the metrics, however old.
    pub(super) load: Option<LoadReport>,
}

impl EngineView {
    /// True if the engine misses its probes, but a long prefill explains that.
    pub(crate) fn may_be_busy(self) -> bool {
        self.condition == Condition::Hanging && !self.is_overdue
    }
}

/// A guard that counts one tokenization call in flight.
pub(crate) struct Tokenizing<'e>(&'e Engine);

impl Drop for Tokenizing<'_> {
    fn drop(&mut self) {
        self.0.state.lock().tokenizations_in_flight -= 1;
    }
}

/// How an engine serves a name.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Serves {
    Model,
    Adapter,
    No,
}

impl Engine {
    /// Creates an engine that hasn't been probed.
    pub(crate) fn new(address: SocketAddr, url: &BaseUrl) -> Self {
        Self { address: Some(address), url: Some(url.at(address)), ..Self::with_id(address.to_string().into()) }
    }

    fn with_id(id: Arc<str>) -> Self {
        Self {
            id,
            address: None,
            url: None,
            gateway_url: None,
            has_streamed: AtomicBool::new(false),
            has_peer_tier: AtomicBool::new(false),
            created_at: Instant::now(),
            pod: None,
            slot_queue: Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// Creates an engine that the operator has listed.
    pub(super) fn listed(id: Arc<str>, found: &Discovered) -> Self {
        Self { id, pod: found.pod.clone(), ..Self::new(found.address, &found.url) }
    }

    /// Records whether the operator lists the engine, and the operator's key.
    pub(super) fn set_listed(&self, is_listed: bool, key: Option<&Arc<str>>) {
        let mut state = self.state.lock();
        if is_listed {
            state.listed_at = Some(Instant::now());
            if state.key.is_none() || key.is_none() {
                state.key = key.cloned();
            }
            state.next_key = key.filter(|_| key != state.key.as_ref()).cloned();
        } else if state.listed_at.is_some_and(|at| at.elapsed() >= UNLISTED_GRACE) {
            state.listed_at = None;
            state.key = None;
            state.next_key = None;
        }
    }

    /// The administrative state.
    pub(crate) fn service(&self) -> Service {
        self.state.lock().service
    }

    pub(super) fn set_service(&self, service: Service) {
        self.state.lock().service = service;
    }

    /// True if the engine is in one of the operator's pools.
    pub(crate) fn is_listed(&self) -> bool {
        self.state.lock().listed_at.is_some()
    }

    /// Authorization header with the operator's key; `None` if there is none, or the engine isn't listed.
    pub(crate) fn key(&self) -> Option<Arc<str>> {
        self.state.lock().key.clone()
    }

    /// True if the engine is reachable only by URL, because the URL has a path or the address is shared.
    pub(crate) fn is_behind_ingress(&self) -> bool {
        self.url.as_ref().is_some_and(|url| !url.path().is_empty()) || self.id.contains('@')
    }

    /// URL for callers that resolve hosts themselves; `None` if the engine has no address.
    pub(crate) fn public_url(&self) -> Option<BaseUrl> {
        match &self.url {
            Some(url) if url.is_https() || self.is_behind_ingress() => Some(url.clone()),
            Some(_) => self.address.map(BaseUrl::from),
            None => self.gateway_url.clone(),
        }
    }

    /// The URL as the operator or a sidecar gave it, or else the id.
    pub(crate) fn given_name(&self) -> String {
        self.url.as_ref().or(self.gateway_url.as_ref()).map_or_else(|| self.id.to_string(), BaseUrl::to_string)
    }

    /// Prepares a call of the engine; `None` if the node may not contact it.
    pub(crate) fn probe_with<'a>(
        &'a self,
        client: &'a HttpClient,
        authorization: Option<&'a str>,
    ) -> Option<Probe<'a>> {
        Some(Probe { client, url: self.url.as_ref()?, authorization })
    }

    /// The replica id under which a node registers the engine: its URL, and its pod if it has one.
    pub(crate) fn name(&self) -> String {
        match (self.public_url(), &self.pod) {
            (Some(url), Some(pod)) => format!("{url}#{pod}"),
            (Some(url), None) => url.to_string(),
            (None, _) => self.id.to_string(),
        }
    }

    /// The condition of the engine or of one of its ranks, and the engine's recent failures.
    pub(crate) fn view(&self, rank: Option<u32>, now: Instant) -> EngineView {
        let state = self.state.lock();
        let condition = match state.health.condition() {
            Condition::Healthy if rank.is_some_and(|rank| state.load.is_stalled(rank)) => Condition::NoProgress,
            condition => condition,
        };
        EngineView {
            condition,
            silence: state.health.silence(now),
            may_have_gone: state.health.keeps_failing() && !state.health.has_answered_with_error,
            is_stall_unconfirmed: state.health.stall.is_unconfirmed(),
            is_overdue: state.health.is_overdue(now),
            failures: state.outcomes.failures(self.age_us(now)),
            reported_failures: state.reported_outcomes.failures(self.age_us(now)),
            service: state.service,
            down_at: state.health.down_at,
            load: state.load.report(rank),
        }
    }

    /// Records that one of several ranks has received a prompt with this number of uncached tokens.
    pub(crate) fn await_rank(&self, rank: u32, tokens: u32) {
        let mut state = self.state.lock();
        let prefill = state.health.longest_prefill(tokens, false);
        state.load.await_rank(rank, prefill);
    }

    /// When a rank last computed something. If it has no counters of its own, or without a rank, when the engine did.
    pub(crate) fn progress_at(&self, rank: Option<u32>) -> Option<Instant> {
        let state = self.state.lock();
        rank.and_then(|rank| state.load.progress_at(rank)).or(state.health.progress_at())
    }

    /// Records a token of a stream.
    pub(crate) fn record_token(&self) {
        if !self.has_streamed.load(Ordering::Relaxed) {
            self.has_streamed.store(true, Ordering::Relaxed);
        }
    }

    /// Judges the engine's progress. `prefill_tokens` gives the uncached tokens of the longest prompt that it may be
    /// computing, and `has_working_peer` whether another engine of its model works.
    pub(super) fn review(
        &self,
        now: Instant,
        prefill_tokens: impl FnOnce() -> u32,
        has_working_peer: impl FnOnce() -> bool,
    ) {
        if self.has_streamed.swap(false, Ordering::Relaxed) {
            self.update(|state| state.health.record_progress(now));
        }
        if !self.may_be_contacted() {
            return self.review_without_canaries(now, has_working_peer);
        }
        let needs_review = self.health().needs_review(now);
        if needs_review {
            let tokens = prefill_tokens();
            let may_run_on_cpus = self.kind().profile().often_runs_on_cpus;
            self.update(|state| state.health.review(tokens, may_run_on_cpus, now));
        }
    }

    fn age_us(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.created_at).as_micros()).unwrap_or(u64::MAX)
    }

    /// Numbers of the data-parallel ranks in the engine's metrics or heartbeats; empty if they aren't known.
    pub(crate) fn ranks(&self) -> Vec<u32> {
        let state = self.state.lock();
        let in_metrics = state.load.ranks();
        if state.stated.ranks.len() > in_metrics.len() { state.stated.ranks.clone().collect() } else { in_metrics }
    }

    /// The load of a rank, or of the only one, according to the engine's metrics.
    pub(crate) fn load(&self, rank: Option<u32>) -> Option<RankLoad> {
        self.state.lock().load.of_rank(rank)
    }

    /// The same for the ledger.
    pub(super) fn load_report(&self, rank: Option<u32>) -> Option<LoadReport> {
        self.state.lock().load.report(rank)
    }

    /// Cluster time at which the engine's process started, in microseconds; 0 if its metrics don't show that.
    pub(crate) fn started_us(&self) -> u64 {
        self.state.lock().load.started_us
    }

    /// See [`Load::reading`].
    pub(crate) fn reading(&self, rank: Option<u32>) -> Option<Reading> {
        self.state.lock().load.reading(rank)
    }

    /// The number by which a request names a rank; `None` while that isn't known, so that the engine chooses.
    pub(crate) fn rank_in_request(&self, rank: u32) -> Option<u32> {
        let state = self.state.lock();
        let first_stated = (state.stated.ranks.len() > 1).then_some(state.stated.ranks.start);
        // Without a way to test the numbers, the node assumes what `local_rank` tells gateways.
        let numbers = if self.may_be_contacted() { state.rank_numbers } else { RankNumbers::Local };
        match (state.load.first_of_several_ranks().or(first_stated), numbers) {
            (None, _) if state.health.condition() == Condition::Unknown => None,
            (None | Some(0), _) | (_, RankNumbers::Global) => Some(rank),
            (Some(first), RankNumbers::Local) => rank.checked_sub(first),
            _ => None,
        }
    }

    /// True if the engine's ranks can be named in two ways, and no real request has shown which one it accepts.
    pub(crate) fn has_unconfirmed_rank_numbers(&self) -> bool {
        let state = self.state.lock();
        !state.are_rank_numbers_confirmed && state.load.first_of_several_ranks() > Some(0)
    }

    /// Schedules a new test of the rank numbers after a status 400, unless a real request has confirmed them.
    pub(crate) fn doubt_rank_numbers(&self) {
        let mut state = self.state.lock();
        if !state.are_rank_numbers_confirmed && matches!(state.rank_numbers, RankNumbers::Local | RankNumbers::Global) {
            state.rank_numbers = RankNumbers::Untested;
        }
    }

    /// The context length of the model and its adapters, in tokens; `None` if the engine doesn't list it.
    pub(crate) fn context_tokens(&self) -> Option<u64> {
        self.state.lock().models.as_ref()?.0.iter().find_map(|model| model.max_model_len)
    }

    /// Has the list of models read again at the next probe.
    pub(crate) fn doubt_models(&self) {
        self.state.lock().models_asked_at = None;
    }

    /// True if the engine has had its first health check, or gets none.
    pub(super) fn is_probed(&self) -> bool {
        let state = self.state.lock();
        state.probed_at.is_some() || state.service == Service::Removed || !self.may_be_contacted()
    }

    /// The engine's health, as seen by this node.
    pub fn condition(&self) -> Condition {
        self.state.lock().health.condition()
    }

    /// True if the node's last attempt to connect has failed.
    pub(super) fn is_unreachable(&self) -> bool {
        matches!(self.condition(), Condition::NeverReached | Condition::Unreachable)
    }

    /// Evidence about the engine's health.
    pub(crate) fn health(&self) -> MappedMutexGuard<'_, Health> {
        MutexGuard::map(self.state.lock(), |state| &mut state.health)
    }

    /// Whether the engine lists `name` as a model or an adapter; `None` if its models are unknown.
    pub(crate) fn serves(&self, name: &str) -> Option<Serves> {
        let state = self.state.lock();
        Some(match state.kind.resolve(name, &state.models.as_ref()?.0) {
            Some(ServedModel { parent: None, .. }) => Serves::Model,
            Some(_) => Serves::Adapter,
            None => Serves::No,
        })
    }

    /// The name under which the engine lists the model or adapter of a request.
    pub(crate) fn listed_name(&self, name: &str) -> Option<String> {
        let state = self.state.lock();
        Some(state.kind.resolve(name, &state.models.as_ref()?.0)?.id.clone())
    }

    /// True if the engine loads models on demand, and doesn't have this one in memory.
    pub(crate) fn must_load(&self, name: &str) -> bool {
        let state = self.state.lock();
        let Some((models, _)) = &state.models else { return false };
        let Some(model) = state.kind.resolve(name, models) else { return false };
        let is_in_load = state.load.loaded_models.as_ref().map(|loaded| loaded.contains(&model.id));
        model.is_loaded.or(is_in_load) == Some(false)
    }

    /// The detected kind of engine.
    pub fn kind(&self) -> Kind {
        self.state.lock().kind
    }

    /// Counts the cache hits of a response, unless the engine's metrics include them. Returns the counted tokens.
    pub(crate) fn record_usage(&self, usage: Usage) -> Option<HitCounts> {
        let queried = f64::from(usage.prompt_tokens.filter(|tokens| *tokens <= MAX_PROMPT_TOKENS)?);
        let found = f64::from(usage.cached_tokens?).min(queried);
        let mut state = self.state.lock();
        if state.kind.profile().reports_hit_rate {
            return None;
        }
        state.load.observed.add(queried, found);
        Some(HitCounts { queried, found, ..HitCounts::default() })
    }

    /// The hit rate according to [`Engine::record_usage`].
    pub(crate) fn observed_hit_rate(&self) -> Option<f32> {
        self.state.lock().load.observed.get()
    }

    /// Whether the engine served a name before it went down; `None` if that isn't known.
    pub(crate) fn served_before(&self, name: &str) -> Option<bool> {
        let state = self.state.lock();
        Some(state.kind.resolve(name, state.former_models.as_ref()?).is_some())
    }

    /// All names that the engine serves; `None` if they aren't known.
    pub(crate) fn model_names(&self) -> Option<Vec<String>> {
        Some(self.state.lock().models.as_ref()?.0.iter().map(|model| model.id.clone()).collect())
    }

    /// First name of the engine's base model, if it is known.
    pub(crate) fn base_model(&self) -> Option<String> {
        let state = self.state.lock();
        state.models.as_ref()?.0.iter().find(|model| model.parent.is_none()).map(|model| model.id.clone())
    }

    /// The same for the engine's last process, if that has ended.
    pub(crate) fn former_base_model(&self) -> Option<String> {
        let state = self.state.lock();
        state.former_models.as_ref()?.iter().find(|model| model.parent.is_none()).map(|model| model.id.clone())
    }

    /// True if the engine refuses requests with the operator's key, or without a key if there is none.
    pub(crate) fn needs_key(&self) -> bool {
        self.state.lock().needs_key
    }

    /// True if the list of models is old, and can only be read with a client's key.
    pub(crate) fn needs_key_for_models(&self) -> bool {
        let state = self.state.lock();
        state.needs_key
            && state.key.is_none()
            && state.models.as_ref().is_none_or(|(_, at)| at.elapsed() >= 2 * MODELS_INTERVAL)
    }

    /// True if the engine is healthy, and still gets the operator's previous key.
    pub(crate) fn has_previous_key(&self) -> bool {
        self.condition() == Condition::Healthy && self.state.lock().next_key.is_some()
    }

    /// Switches to the operator's new key, unless the engine accepts only the previous key.
    async fn rotate_key(&self, client: &HttpClient) {
        let Some(next) = self.state.lock().next_key.clone() else { return };
        let previous = self.key();
        let Some(url) = &self.url else { return };
        let probe = |authorization| Probe { client, url, authorization };
        let is_due = match probe(Some(&next)).models().await {
            Ok(_) => true,
            Err(NoModels::NeedsKey) => matches!(probe(previous.as_deref()).models().await, Err(NoModels::NeedsKey)),
            // No key can be tested on an engine that has no list of models.
            Err(NoModels::Unavailable) => self.model_names().is_none(),
        };
        if is_due {
            let mut state = self.state.lock();
            if state.next_key.as_ref() == Some(&next) {
                state.key = state.next_key.take();
            }
        }
    }

    /// Reads the list of models. `client_key` is only sent if the engine needs a key and has none of the operator.
    pub(crate) async fn read_models(&self, client: &HttpClient, client_key: Option<&str>) {
        self.rotate_key(client).await;
        let own_key = self.key();
        let Some(url) = &self.url else { return };
        let probe = |authorization| Probe { client, url, authorization };
        let mut models = probe(own_key.as_deref()).models().await;
        let needs_key = matches!(models, Err(NoModels::NeedsKey));
        if needs_key && own_key.is_none() && client_key.is_some() {
            models = probe(client_key).models().await;
        }
        let mut state = self.state.lock();
        let now = Instant::now();
        state.needs_key = needs_key;
        if let Some(kind) = models.as_deref().ok().and_then(Kind::of_models) {
            state.kind = kind;
            state.recognized_at = Some(now);
        }
        state.models_asked_at = Some(now);
        let old = state.models.take().filter(|(_, at)| now < *at + MODELS_LIMIT);
        // Only an engine that loads models on demand can have none.
        let is_plausible = |models: &Vec<_>| !models.is_empty() || state.kind.profile().loads_models_on_demand;
        state.models = models.ok().filter(is_plausible).map(|models| (models, now)).or(old);
    }

    /// Whether the engine has an optional path; `None` if that isn't known.
    pub(crate) fn has_path(&self, path: &str) -> Option<bool> {
        let (exists, at) = *self.state.lock().paths.get(path)?;
        (exists || at.elapsed() < ABSENT_PATH_LIMIT).then_some(exists)
    }

    pub(crate) fn record_path(&self, path: &'static str, exists: bool) {
        self.state.lock().paths.insert(path, (exists, Instant::now()));
    }

    pub(crate) fn forget_path(&self, path: &str) {
        self.state.lock().paths.remove(path);
    }

    /// The engine's settings, and how it has handled transfers.
    pub(crate) fn features(&self) -> MappedMutexGuard<'_, Features> {
        MutexGuard::map(self.state.lock(), |state| &mut state.features)
    }

    /// See [`Load::discount_hits`].
    pub(super) fn discount_hits(&self, rank: Option<u32>, tokens: u64) {
        self.state.lock().load.discount_hits(rank, tokens);
    }

    /// Whether the engine has recently failed to tokenize, and its calls in flight. The lowest is the best.
    pub(crate) fn tokenizer_load(&self) -> (bool, usize) {
        let state = self.state.lock();
        (state.tokenizer_backoff.is_active(), state.tokenizations_in_flight)
    }

    pub(crate) fn start_tokenizing(&self) -> Tokenizing<'_> {
        self.state.lock().tokenizations_in_flight += 1;
        Tokenizing(self)
    }

    pub(crate) fn record_failed_tokenization(&self) {
        self.state.lock().tokenizer_backoff.start();
    }

    /// Reads the health page now, to find out whether the engine has survived a request.
    pub(crate) async fn check_survival(&self, client: &HttpClient) {
        let key = self.key();
        let Some(probe) = self.probe_with(client, key.as_deref()) else { return };
        if !probe.is_alive(self.kind()).await {
            self.update(|state| state.health.record_down(Instant::now()));
        }
    }

    /// Records that a connection for another purpose failed.
    pub(crate) fn record_unreachable(&self) {
        self.update(|state| state.health.record_probe(Condition::Unreachable, Instant::now()));
    }

    /// Sends the canary of [`Health::start_canary`], with the operator's key or else that of the caller.
    pub(super) async fn send_canary(&self, client: &HttpClient, caller: &Caller) {
        let key = self.key();
        // An adapter or a wrong name would let a client make the canary fail.
        let requested = caller.model.as_deref().filter(|name| self.serves(name).is_none_or(|how| how == Serves::Model));
        let model = requested.map(str::to_owned).or_else(|| self.base_model());
        let Some(probe) = self.probe_with(client, key.as_deref().or(caller.authorization.as_deref())) else { return };
        let result = probe.canary(model.as_deref(), None).await;
        self.update(|state| state.health.record_canary(result, Instant::now()));
    }

    /// Returns the first rank if it is unknown how the engine numbers its ranks. The caller must then run
    /// [`Engine::test_rank_numbers`].
    pub(super) fn start_rank_test(&self) -> Option<u32> {
        let mut state = self.state.lock();
        let first = state.load.first_of_several_ranks().filter(|first| *first > 0)?;
        let is_due = match state.rank_numbers {
            RankNumbers::Untested => true,
            RankNumbers::Refused(at) => at.elapsed() >= RANK_TEST_INTERVAL,
            RankNumbers::Testing | RankNumbers::Local | RankNumbers::Global => false,
        };
        if !is_due || state.health.condition() != Condition::Healthy {
            return None;
        }
        state.rank_numbers = RankNumbers::Testing;
        Some(first)
    }

    /// Sends canaries to the first rank, under each of its two numbers, until the engine accepts one.
    pub(super) async fn test_rank_numbers(&self, client: &HttpClient, first_rank: u32) {
        let key = self.key();
        let caller = self.health().caller().clone();
        let model = self.base_model().or(caller.model.as_deref().map(str::to_owned));
        let Some(probe) = self.probe_with(client, key.as_deref().or(caller.authorization.as_deref())) else { return };
        let mut accepted = None;
        for (numbers, rank) in [(RankNumbers::Local, 0), (RankNumbers::Global, first_rank)] {
            let result = probe.canary(model.as_deref(), Some(rank)).await;
            if result == Canary::Passed {
                accepted = Some(numbers);
            }
            if matches!(result, Canary::Passed | Canary::Unanswered) {
                break;
            }
        }
        let mut state = self.state.lock();
        state.rank_numbers = accepted.unwrap_or(RankNumbers::Refused(Instant::now()));
        state.are_rank_numbers_confirmed = false;
    }

    /// Changes the state, and logs a change of the condition.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let (before, after) = {
            let mut state = self.state.lock();
            let before = state.health.condition();
            change(&mut state);
            (before, state.health.condition())
        };
        match after.problem() {
            _ if before == after => {}
            Some(problem) => tracing::warn!(engine = %self.id, condition = after.as_str(), "an engine {problem}"),
            None if before == Condition::Unknown => {}
            None => tracing::info!(engine = %self.id, "an engine gets requests again"),
        }
    }
}
