//! The observed state of one engine: its health, its load, and the models that it serves.

mod condition;
pub(super) mod features;
mod keys;
mod models;
mod outcomes;
mod polling;
mod ranks;
mod reading;
mod tiers;
mod tokenizing;
mod uncontacted;

pub(crate) use condition::EngineView;
pub(crate) use models::Serves;

use crate::engines::discovery::Discovered;
use crate::engines::failures::Outcomes;
use crate::engines::health::{Condition, Health};
use crate::engines::load::{Load, RankLoad};
use crate::engines::probe::Probe;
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
use ranks::RankNumbers;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokenizing::TokenizerBackoff;
use tokio::time::Instant;
use uncontacted::Stated;

/// Longest prompt in a usage that is believed.
const MAX_PROMPT_TOKENS: u32 = 2 << 20;
/// Time after which a path is tried again that the engine didn't have.
const ABSENT_PATH_LIMIT: Duration = Duration::from_secs(60);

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

    /// The administrative state.
    pub(crate) fn service(&self) -> Service {
        self.state.lock().service
    }

    pub(super) fn set_service(&self, service: Service) {
        self.state.lock().service = service;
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
}
