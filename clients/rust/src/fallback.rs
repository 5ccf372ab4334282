//! What a client remembers between choices, and its own choice of an engine when the nodes make none. It does no IO.
//! The rules are in `docs/index/client-failover.md`.

use crate::{EngineChooser, InFlightRequest, body};
use prefixd_api::gateway::{ChooseRequest, ChooseResponse, Engine};
use prefixd_api::inferencecache::{LookupRouteResponse, ReplicaScore};
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// Time for which all requests avoid an engine that has failed.
const FAILURE_MEMORY: Duration = Duration::from_secs(10);
/// Time for which requests skip the nodes after none of them has answered.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);
/// Time after their last listing for which engines serve although the nodes know none. An emptied cluster learns them
/// again.
const EMPTY_CLUSTER_GRACE: Duration = Duration::from_secs(60);
/// Most models whose engines are remembered.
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

/// The known engines, the failed engines, and whether the nodes answer.
#[derive(Default)]
pub(crate) struct Fallback {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    models: HashMap<ModelKey, KnownEngines>,
    /// Chooser for the requests whose model has no known engines.
    chooser: EngineChooser,
    /// Time of the latest failure, by tenant and replica id.
    failures: HashMap<(String, String), Instant>,
    /// Set while no node answers: the time at which the next request tries them.
    next_probe: Option<Instant>,
    logged_errors: HashSet<Code>,
}

struct KnownEngines {
    version: u64,
    engines: Vec<Engine>,
    chooser: EngineChooser,
    used_at: Instant,
    /// Time of the last answer that had this list or its version.
    listed_at: Instant,
    /// Id of the node that has asked for the next call.
    preferred_node: Option<usize>,
}

impl Fallback {
    /// Returns the version of a model's known engines; 0 if there are none.
    pub(crate) fn engines_version(&self, key: &ModelKey, now: Instant) -> u64 {
        let mut state = self.lock();
        let Some(known) = state.models.get_mut(key) else { return 0 };
        known.used_at = now;
        known.version
    }

    /// Records the answer of a node, and takes, confirms or forgets the model's engines.
    pub(crate) fn record_answer(&self, key: &ModelKey, response: &mut ChooseResponse, now: Instant) {
        let mut state = self.lock();
        state.next_probe = None;
        if response.engines.is_empty() {
            let Some(known) = state.models.get_mut(key) else { return };
            let is_expired = response.reason == "no_engine" && now >= known.listed_at + EMPTY_CLUSTER_GRACE;
            if response.engines_version != 0 {
                known.listed_at = now;
            } else if is_expired || response.reason == "unknown_model" {
                state.models.remove(key);
            }
            return;
        }
        let chooser = state.models.remove(key).map(|known| known.chooser).unwrap_or_default();
        if state.models.len() >= MAX_MODELS
            && let Some(oldest) = state.models.iter().min_by_key(|(_, known)| known.used_at).map(|(key, _)| key.clone())
        {
            state.models.remove(&oldest);
        }
        let engines = std::mem::take(&mut response.engines);
        let known = KnownEngines {
            version: response.engines_version,
            engines,
            chooser,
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

    /// Records a failed call. Returns true for the first error with this code.
    pub(crate) fn record_error(&self, code: Code, is_outage: bool, now: Instant) -> bool {
        let mut state = self.lock();
        state.next_probe = is_outage.then(|| now + OUTAGE_PAUSE);
        state.logged_errors.insert(code)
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

    pub(crate) fn record_engine_failure(&self, tenant: &str, replica_id: &str, now: Instant) {
        self.lock().failures.insert((tenant.to_owned(), replica_id.to_owned()), now);
    }

    /// Returns the engines of a tenant that have failed recently.
    pub(crate) fn failed_engines(&self, tenant: &str, now: Instant) -> Vec<String> {
        let mut state = self.lock();
        state.failures.retain(|_, failed_at| now < *failed_at + FAILURE_MEMORY);
        let of_tenant = state.failures.keys().filter(|(failed_tenant, _)| failed_tenant == tenant);
        of_tenant.map(|(_, replica_id)| replica_id.clone()).collect()
    }

    /// Chooses among the known engines, or else among the request's allowed engines. An engine in `failed` is chosen
    /// only if no other is left.
    pub(crate) fn choose(
        &self,
        key: &ModelKey,
        request: &ChooseRequest,
        failed: &[String],
    ) -> Option<(Engine, InFlightRequest)> {
        let conversation = body::conversation_start(&request.body).map(stable_hash);
        let state = self.lock();
        let known = state.models.get(key);
        let mut engines = allowed_engines(known.map_or(&[], |known| &known.engines), &request.allowed_engines);
        engines.retain(|engine| !is_listed(engine, &request.excluded_engines));
        if engines.iter().any(|engine| !is_listed(engine, failed)) {
            engines.retain(|engine| !is_listed(engine, failed));
        }
        let chooser = known.map_or(&state.chooser, |known| &known.chooser);
        chooser.set_engines(engines.iter().map(|engine| &engine.replica_id));
        let affinity = conversation.and_then(|conversation| affinity(conversation, &engines));
        let in_flight = chooser.choose(&request.token_ids, affinity.as_ref(), &[])?;
        let engine = engines.into_iter().find(|engine| engine.replica_id == in_flight.engine())?;
        Some((engine, in_flight))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the known engines that are allowed. If there are none, the allowed names themselves are the engines.
fn allowed_engines(known: &[Engine], allowed: &[String]) -> Vec<Engine> {
    let mut engines = known.to_vec();
    engines.retain(|engine| allowed.is_empty() || is_listed(engine, allowed));
    if engines.is_empty() {
        for name in allowed {
            engines.push(Engine { replica_id: name.clone(), url: url_of_name(name), ..Default::default() });
        }
    }
    engines
}

/// Returns the URL of an engine that is named by a URL or as HOST:PORT; empty for any other name.
fn url_of_name(name: &str) -> String {
    if name.contains("://") {
        return name.trim_end_matches('/').to_owned();
    }
    let has_port = name.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if has_port { format!("http://{name}") } else { String::new() }
}

/// Returns true if one of the names is the engine's replica id, URL or HOST:PORT.
fn is_listed(engine: &Engine, names: &[String]) -> bool {
    let address = host_and_port(&engine.url);
    names.iter().any(|name| *name == engine.replica_id || (!address.is_empty() && host_and_port(name) == address))
}

fn host_and_port(url: &str) -> &str {
    // A replica id such as HOST:PORT/1 names one rank of an engine, so only a URL loses its path.
    let Some((_, rest)) = url.split_once("://") else { return url };
    rest.split_once('/').map_or(rest, |(address, _)| address)
}

/// Returns a lookup that favors one engine for a conversation, by rendezvous hashing.
fn affinity(conversation: u64, engines: &[Engine]) -> Option<LookupRouteResponse> {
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
