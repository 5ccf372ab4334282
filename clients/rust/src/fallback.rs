//! What a client remembers between choices, and its own choice of an engine when the nodes make none. It does no IO.
//! The rules are in `docs/choose-reference.md`.

use crate::names::{Names, allowed_engines};
use crate::{EngineChooser, InFlightRequest, body};
use prefixd_api::gateway::{ChooseRequest, ChooseResponse, Engine};
use prefixd_api::inferencecache::{LookupRouteResponse, ReplicaScore};
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// Time for which requests skip the nodes after none of them has answered.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);
/// Time after their last listing for which engines serve although the nodes know none. An emptied cluster learns them
/// again.
const EMPTY_CLUSTER_GRACE: Duration = Duration::from_secs(60);
/// The reasons after which an empty list means that no engine of the model is in service.
const REASONS_WITHOUT_ENGINES: [&str; 3] = ["unknown_model", "no_healthy_engine", "none_allowed"];
/// A call with a prompt of this size may be late on healthy nodes, so its failure alone is no outage.
const LONG_PROMPT_BYTES: usize = 64 << 10;
/// If a call ends this long after its deadline, the client's process was stalled, and may have missed the answer.
const STALL: Duration = Duration::from_millis(20);
/// The largest body that nodes accept with their default settings.
const DEFAULT_MAX_BODY_BYTES: usize = (8 << 20) - (128 << 10);
/// Most models with known engines, and most models with a chooser.
const MAX_MODELS: usize = 1_024;
/// Matched tokens of a conversation's usual engine. With 2, the chooser leaves it at about twice the others' load.
const AFFINITY_TOKENS: i32 = 2;

/// Identifies the engines that can serve a request.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct ModelKey {
    tenant: String,
    pool: String,
    pub(crate) model: Vec<u8>,
}

impl ModelKey {
    pub(crate) fn new(request: &ChooseRequest) -> Self {
        let model = if request.model.is_empty() { body::model(&request.body) } else { request.model.as_bytes() };
        Self { tenant: request.tenant_id.clone(), pool: request.pool.clone(), model: model.to_vec() }
    }
}

/// The known engines, the requests of the fallback, and whether the nodes answer.
#[derive(Default)]
pub(crate) struct Fallback {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    models: HashMap<ModelKey, KnownEngines>,
    /// By the hash of the model's key. Users can name any model, which must not displace the known engines.
    choosers: HashMap<u64, EngineChooser>,
    /// Set while no node answers: the time at which the next request tries them.
    next_probe: Option<Instant>,
    /// The end of the first call that no node has answered since the latest answer.
    unanswered_since: Option<Instant>,
    /// The limit in the latest answer that had one.
    max_body_bytes: Option<usize>,
    logged_errors: HashSet<Code>,
}

struct KnownEngines {
    version: u64,
    engines: Arc<[Engine]>,
    used_at: Instant,
    /// Time of the last answer that had this list or its version.
    listed_at: Instant,
    /// Id of the node that has asked for the next call.
    preferred_node: Option<usize>,
}

impl State {
    /// Returns the chooser of a model. Beyond the limit, it replaces that of any other model.
    fn chooser(&mut self, key: &ModelKey) -> &EngineChooser {
        let hash = self.choosers.hasher().hash_one(key);
        if self.choosers.len() >= MAX_MODELS
            && !self.choosers.contains_key(&hash)
            && let Some(other) = self.choosers.keys().next().copied()
        {
            self.choosers.remove(&other);
        }
        self.choosers.entry(hash).or_default()
    }
}

impl Fallback {
    /// Returns the version of a model's known engines; 0 if there are none.
    pub(crate) fn engines_version(&self, key: &ModelKey, now: Instant) -> u64 {
        let mut state = self.lock();
        let Some(known) = state.models.get_mut(key) else { return 0 };
        known.used_at = now;
        known.version
    }

    /// Returns the known engines of a model.
    pub(crate) fn engines(&self, key: &ModelKey) -> Arc<[Engine]> {
        self.lock().models.get(key).map(|known| Arc::clone(&known.engines)).unwrap_or_default()
    }

    /// Records the answer of a node, and takes, confirms or forgets the model's engines.
    pub(crate) fn record_answer(&self, key: &ModelKey, response: &mut ChooseResponse, now: Instant) {
        let mut state = self.lock();
        state.next_probe = None;
        state.unanswered_since = None;
        if response.max_body_bytes > 0 {
            state.max_body_bytes = Some(response.max_body_bytes as usize);
        }
        if response.engines.is_empty() {
            let Some(known) = state.models.get_mut(key) else { return };
            let is_expired = response.reason == "no_engine" && now >= known.listed_at + EMPTY_CLUSTER_GRACE;
            if response.engines_version != 0 {
                known.listed_at = now;
            } else if is_expired || response.engine.is_some() || REASONS_WITHOUT_ENGINES.contains(&&*response.reason) {
                state.models.remove(key);
            }
            return;
        }
        state.models.remove(key);
        if state.models.len() >= MAX_MODELS
            && let Some(oldest) = state.models.iter().min_by_key(|(_, known)| known.used_at).map(|(key, _)| key.clone())
        {
            state.models.remove(&oldest);
        }
        let engines = std::mem::take(&mut response.engines).into();
        let known = KnownEngines {
            version: response.engines_version,
            engines,
            used_at: now,
            listed_at: now,
            preferred_node: None,
        };
        state.models.insert(key.clone(), known);
    }

    /// Returns the id of the node that has asked for the next call for a model.
    pub(crate) fn preferred_node(&self, key: &ModelKey) -> Option<usize> {
        self.lock().models.get(key)?.preferred_node
    }

    /// Sets [`Fallback::preferred_node`], if the model's engines are known.
    pub(crate) fn set_preferred_node(&self, key: &ModelKey, node: Option<usize>) {
        if let Some(known) = self.lock().models.get_mut(key) {
            known.preferred_node = node;
        }
    }

    /// Returns the size of the largest body that the nodes accept.
    pub(crate) fn max_body_bytes(&self) -> usize {
        self.lock().max_body_bytes.unwrap_or(DEFAULT_MAX_BODY_BYTES)
    }

    /// Records a call that no node has answered. It begins an outage, unless a long prompt or a stall of this process
    /// explains it. In that case, the outage begins with a failed call that still had time left when this one ended.
    pub(crate) fn record_unanswered(&self, prompt_bytes: usize, deadline: Instant, now: Instant) {
        let mut state = self.lock();
        let is_repeated = state.unanswered_since.is_some_and(|since| since < deadline);
        state.unanswered_since.get_or_insert(now);
        if is_repeated || (prompt_bytes < LONG_PROMPT_BYTES && now < deadline + STALL) {
            state.next_probe = Some(now + OUTAGE_PAUSE);
        }
    }

    /// Records that a node has refused a call, which ends an outage.
    pub(crate) fn record_refusal(&self) {
        let mut state = self.lock();
        state.next_probe = None;
        state.unanswered_since = None;
    }

    /// Returns true for the first error with this code.
    pub(crate) fn should_log(&self, code: Code) -> bool {
        self.lock().logged_errors.insert(code)
    }

    /// Returns true if a request shouldn't wait for the nodes. During an outage, only one request at a time does.
    pub(crate) fn skips_nodes(&self, now: Instant, call_timeout: Duration) -> bool {
        let mut state = self.lock();
        let Some(next_probe) = &mut state.next_probe else { return false };
        if now < *next_probe {
            return true;
        }
        *next_probe = now + call_timeout;
        false
    }

    /// Chooses among the known engines, or else among the request's allowed engines. An avoided engine is chosen only
    /// if no other is left.
    pub(crate) fn choose(
        &self,
        key: &ModelKey,
        request: &ChooseRequest,
        avoided: &[String],
    ) -> Option<(Engine, InFlightRequest)> {
        let known = self.engines(key);
        let (listed, unlisted) = allowed_engines(&known, &request.allowed_engines);
        let mut engines = if listed.is_empty() { unlisted.iter().collect() } else { listed };
        let (excluded, avoided) = (Names::new(&request.excluded_engines), Names::new(avoided));
        engines.retain(|engine| !excluded.excludes(engine));
        if engines.iter().any(|engine| !avoided.excludes(engine)) {
            engines.retain(|engine| !avoided.excludes(engine));
        }
        if engines.is_empty() {
            return None;
        }
        // The chooser forgets an idle engine that a request may not use, and takes the first of its new engines.
        let first = rand::random_range(0..engines.len());
        engines.rotate_left(first);
        let conversation = body::conversation_start(&request.body).map(stable_hash);
        let affinity = conversation.and_then(|conversation| affinity(conversation, &engines));
        let mut state = self.lock();
        let chooser = state.chooser(key);
        chooser.set_engines(engines.iter().map(|engine| &engine.replica_id));
        let in_flight = chooser.choose(&request.token_ids, affinity.as_ref(), &[])?;
        let engine = engines.into_iter().find(|engine| engine.replica_id == in_flight.engine())?;
        Some((engine.clone(), in_flight))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a lookup that favors one engine for a conversation, by rendezvous hashing.
fn affinity(conversation: u64, engines: &[&Engine]) -> Option<LookupRouteResponse> {
    let engine = engines.iter().max_by_key(|engine| stable_hash((conversation, &engine.replica_id)))?;
    let score =
        ReplicaScore { replica_id: engine.replica_id.clone(), matched_tokens: AFFINITY_TOKENS, ..Default::default() };
    Some(LookupRouteResponse { reason_code: "PREFIX_MATCH".into(), replica_scores: vec![score], ..Default::default() })
}

/// Returns a hash that is the same in all processes of a gateway.
fn stable_hash(value: impl std::hash::Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

#[cfg(test)]
mod tests;
