//! What a node has found out about the engine at one address: its health, and the models that it serves.

use crate::accuracy::Comparison;
use crate::engines::health::{Condition, Health};
use crate::engines::probe::{NoModels, Probe, ServedModel};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use prefixd_net::BaseUrl;
use prefixd_net::engine_metrics::Metrics;
use prefixd_net::http_client::HttpClient;
use prefixd_proto::live;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the list of models is read.
const MODELS_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a list is forgotten that can't be read again.
const MODELS_LIMIT: Duration = Duration::from_secs(60);
/// How often the metrics are read, which take an engine some milliseconds.
const METRICS_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a path is tried again that the engine didn't have.
const ABSENT_PATH_LIMIT: Duration = Duration::from_secs(60);
/// Time for which an engine that failed to tokenize is only asked if there is no other.
const TOKENIZER_BACKOFF: Duration = Duration::from_secs(10);

/// The engine at one address, as one tenant sees it.
#[derive(Debug)]
pub struct Engine {
    /// IP address and port.
    pub address: SocketAddr,
    /// URL for the node's own requests.
    pub(crate) url: BaseUrl,
    /// See [`crate::engines::pods::PodEngine::pod`].
    pub(crate) pod: Option<Arc<str>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    health: Health,
    /// The condition that the other nodes have been told, or that one of them has told.
    shared_condition: Condition,
    /// The engine's `/v1/models`, and when it was read.
    models: Option<(Vec<ServedModel>, Instant)>,
    /// The list of a process that has ended.
    former_models: Option<Vec<ServedModel>>,
    models_asked_at: Option<Instant>,
    needs_key: bool,
    is_asleep: bool,
    metrics_asked_at: Option<Instant>,
    probed_at: Option<Instant>,
    is_probing: bool,
    has_canary_in_flight: bool,
    /// Whether the engine has an optional path, and when that was found out.
    paths: BTreeMap<&'static str, (bool, Instant)>,
    tokenizations_in_flight: usize,
    tokenization_failed_at: Option<Instant>,
    /// Prompt tokens that the engine has looked for and found in its cache since its start.
    cache_counters: Option<(f64, f64)>,
    comparison: Comparison,
    /// Tokens of the KV caches of all its ranks.
    gpu_tokens: Option<u64>,
}

/// Counts as a call for token ids until it is dropped.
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

impl State {
    fn record_metrics(&mut self, metrics: &Metrics) -> Comparison {
        self.is_asleep = metrics.is_asleep();
        let ranks = || metrics.ranks.values();
        self.gpu_tokens = ranks()
            .map(|rank| rank.capacity_tokens.map(|tokens| tokens as u64))
            .reduce(|a, b| Some(a?.saturating_add(b?)))
            .flatten();
        let queried: f64 = ranks().map(|rank| rank.queries()).sum();
        let found: f64 = ranks().map(|rank| rank.hit_tokens + rank.second_tier_hit_tokens).sum();
        // Counters that fall belong to another process.
        let before =
            self.cache_counters.replace((queried, found)).filter(|before| before.0 <= queried && before.1 <= found);
        let (queried, found) = before.map_or((0.0, 0.0), |before| (queried - before.0, found - before.1));
        let reported = Comparison { queried, found: found.min(queried), ..Comparison::default() };
        self.comparison += reported;
        reported
    }
}

impl Engine {
    /// Creates an engine that hasn't been probed. Without TLS the node calls the address that was checked, not the
    /// name in `url`, which may resolve to another one later.
    pub(crate) fn new(address: SocketAddr, url: &BaseUrl) -> Self {
        let url = if url.is_https() { url.clone() } else { address.into() };
        Self { address, url, pod: None, state: Mutex::default() }
    }

    /// Makes this the engine of a pod.
    pub(super) fn in_pod(self, pod: Arc<str>) -> Self {
        Self { pod: Some(pod), ..self }
    }

    /// The replica id under which a node registers the engine: its URL, and its pod if it has one.
    pub(crate) fn name(&self) -> String {
        self.pod.as_ref().map_or_else(|| self.url.to_string(), |pod| format!("{}#{pod}", self.url))
    }

    /// What the node thinks of the engine.
    pub fn condition(&self) -> Condition {
        self.state.lock().health.condition()
    }

    /// Evidence about the engine's health.
    pub(crate) fn health(&self) -> MappedMutexGuard<'_, Health> {
        MutexGuard::map(self.state.lock(), |state| &mut state.health)
    }

    /// What is wrong with the engine, for other nodes. That it was never reached may be a fault of this node alone.
    pub(crate) fn fault(&self) -> Option<live::Health> {
        let condition = Some(self.condition()).filter(|condition| Condition::SHARED.contains(condition))?;
        Some(live::Health { address: self.address.to_string(), condition: condition.as_str().to_owned() })
    }

    /// Returns the engine's fault if the other nodes don't know it yet.
    pub(super) fn take_new_fault(&self) -> Option<live::Health> {
        let mut state = self.state.lock();
        let condition = state.health.condition();
        let is_new = std::mem::replace(&mut state.shared_condition, condition) != condition;
        drop(state);
        is_new.then(|| self.fault())?
    }

    /// Records a fault that another node has found, and has the engine probed at once.
    pub(crate) fn hear_fault(&self, fault: &live::Health) {
        let Some(condition) = Condition::SHARED.into_iter().find(|one| one.as_str() == fault.condition) else { return };
        self.update(|state| {
            if state.health.condition() != condition {
                state.health.record_hearsay(condition, Instant::now());
                (state.shared_condition, state.probed_at, state.metrics_asked_at) =
                    (state.health.condition(), None, None);
            }
        });
    }

    /// How the engine says that it serves a name; `None` if its models aren't known.
    pub(crate) fn serves(&self, name: &str) -> Option<Serves> {
        Some(match self.state.lock().models.as_ref()?.0.iter().find(|model| model.id == name) {
            Some(ServedModel { parent: None, .. }) => Serves::Model,
            Some(_) => Serves::Adapter,
            None => Serves::No,
        })
    }

    /// Whether the engine served a name before it went down; `None` if that isn't known.
    pub(crate) fn served_before(&self, name: &str) -> Option<bool> {
        Some(self.state.lock().former_models.as_ref()?.iter().any(|model| model.id == name))
    }

    /// All names that the engine serves; `None` if they aren't known.
    pub(crate) fn model_names(&self) -> Option<Vec<String>> {
        Some(self.state.lock().models.as_ref()?.0.iter().map(|model| model.id.clone()).collect())
    }

    /// Tokens of the engine's KV cache, according to its metrics.
    pub(crate) fn gpu_tokens(&self) -> Option<u64> {
        self.state.lock().gpu_tokens
    }

    /// First name of the engine's base model, if it is known.
    pub(crate) fn base_model(&self) -> Option<String> {
        let state = self.state.lock();
        state.models.as_ref()?.0.iter().find(|model| model.parent.is_none()).map(|model| model.id.clone())
    }

    /// True if the engine refuses requests with the operator's key, or without a key if there is none.
    pub(crate) fn needs_key(&self) -> bool {
        self.state.lock().needs_key
    }

    /// True if the list of models is old, and can only be read with a client's key.
    pub(crate) fn needs_key_for_models(&self) -> bool {
        let state = self.state.lock();
        state.needs_key && state.models.as_ref().is_none_or(|(_, at)| at.elapsed() >= 2 * MODELS_INTERVAL)
    }

    /// Reads the list of models. `client_key` is only sent if the engine refuses the request with the operator's.
    pub(crate) async fn read_models(&self, client: &HttpClient, own_key: Option<&str>, client_key: Option<&str>) {
        let probe = |authorization| Probe { client, url: &self.url, authorization };
        let mut models = probe(own_key).models().await;
        let needs_key = matches!(models, Err(NoModels::NeedsKey));
        if needs_key && client_key.is_some() {
            models = probe(client_key).models().await;
        }
        let (mut state, now) = (self.state.lock(), Instant::now());
        (state.needs_key, state.models_asked_at) = (needs_key, Some(now));
        let old = state.models.take().filter(|(_, at)| now < *at + MODELS_LIMIT);
        state.models = models.ok().map(|models| (models, now)).or(old);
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

    /// Whether the engine has recently failed to tokenize, and its calls in flight. The lowest is the best.
    pub(crate) fn tokenizer_load(&self) -> (bool, usize) {
        let state = self.state.lock();
        (state.tokenization_failed_at.is_some_and(|at| at.elapsed() < TOKENIZER_BACKOFF), state.tokenizations_in_flight)
    }

    pub(crate) fn start_tokenizing(&self) -> Tokenizing<'_> {
        self.state.lock().tokenizations_in_flight += 1;
        Tokenizing(self)
    }

    pub(crate) fn record_failed_tokenization(&self) {
        self.state.lock().tokenization_failed_at = Some(Instant::now());
    }

    /// Adds what the node has predicted for a request, or what the engine has reported.
    pub(crate) fn compare(&self, more: Comparison) {
        self.state.lock().comparison += more;
    }

    /// Returns the sum since the last call.
    pub(super) fn take_comparison(&self) -> Comparison {
        std::mem::take(&mut self.state.lock().comparison)
    }

    /// Returns true if a probe is due, which the caller must then run.
    pub(super) fn start_probe(&self, interval: Duration) -> bool {
        let mut state = self.state.lock();
        let is_due = !state.is_probing && state.probed_at.is_none_or(|at| at.elapsed() >= interval);
        state.is_probing |= is_due;
        is_due
    }

    /// Reads the engine's health, and its metrics and models if they are due. Returns what it has newly reported of its cache.
    pub(super) async fn probe(&self, client: &HttpClient, key: Option<&str>) -> Comparison {
        let mut reported = Comparison::default();
        let (probe, started) = (Probe { client, url: &self.url, authorization: key }, Instant::now());
        let found = probe.health().await;
        if found == Condition::Healthy {
            let is_due = |at: Option<Instant>, interval| at.is_none_or(|at| at.elapsed() >= interval);
            if is_due(self.state.lock().models_asked_at, MODELS_INTERVAL) {
                self.read_models(client, key, None).await;
            }
            if is_due(self.state.lock().metrics_asked_at, METRICS_INTERVAL) {
                let metrics = probe.metrics().await;
                let mut state = self.state.lock();
                state.metrics_asked_at = Some(started);
                reported = metrics.map(|metrics| state.record_metrics(&metrics)).unwrap_or_default();
            }
        }
        self.update(|state| {
            if found == Condition::Unreachable {
                // The next process at this address may have another model.
                state.former_models = state.models.take().map(|(models, _)| models).or(state.former_models.take());
                (state.models_asked_at, state.metrics_asked_at) = (None, None);
                state.paths.clear();
            }
            let found = if found == Condition::Healthy && state.is_asleep { Condition::Asleep } else { found };
            state.health.record_probe(found, Instant::now());
            (state.is_probing, state.probed_at) = (false, Some(started));
        });
        reported
    }

    /// Records that a connection for another purpose failed.
    pub(crate) fn record_unreachable(&self) {
        self.update(|state| state.health.record_probe(Condition::Unreachable, Instant::now()));
    }

    /// Returns true if a canary is due, which the caller must then send.
    pub(super) fn start_canary(&self) -> bool {
        let mut state = self.state.lock();
        let is_due = !state.has_canary_in_flight && state.health.needs_canary(Instant::now());
        state.has_canary_in_flight |= is_due;
        is_due
    }

    /// Sends a canary, with the operator's key or else that of the request that made the engine suspect.
    pub(super) async fn send_canary(&self, client: &HttpClient, key: Option<&str>) {
        let (client_key, sent) = (self.health().authorization(), Instant::now());
        let result = Probe { client, url: &self.url, authorization: key.or(client_key.as_deref()) }.canary().await;
        self.update(|state| {
            state.health.record_canary(result, sent, Instant::now());
            state.has_canary_in_flight = false;
        });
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
            Some(problem) => tracing::warn!(engine = %self.address, condition = after.as_str(), "an engine {problem}"),
            None if before != Condition::Unknown => {
                tracing::info!(engine = %self.address, "an engine is healthy again")
            }
            None => {}
        }
    }
}
