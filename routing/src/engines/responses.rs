//! Locates stored responses of the Responses API. An engine stores responses in its own memory, so all other engines
//! return 404.
//!
//! A node remembers the response ids that it observes, and queries the engines for unknown ids. The query also works
//! after a restart, or if another node routed the first request. For engines that they may not query, the nodes share the
//! ids through the live state.
//!
//! At the proxy, a response belongs to the client that created it. For a tenant token the proxy proposes a *tagged* id,
//! which contains a hash of the client and so needs no memory. For all other ids, the nodes share the client through
//! the live state.

use crate::engines::engine::Engine;
use crate::recent::Recent;
use futures::StreamExt;
use prefixd_net::environment;
use prefixd_net::http_client::HttpClient;
use prefixd_net::keys::{self, ClientId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

/// Memory of an id in both tables.
const ID_BYTES: usize = 320;
/// Beginning of a tagged id, and the hexadecimal digits of its random part.
const TAGGED: &str = "resp_pd";
const NONCE_DIGITS: usize = 24;
/// Names below `/v1/responses` that are no ids.
const OPERATIONS: [&str; 3] = ["compact", "input_tokens", "render"];
/// Maximum number of requests to engines at a time, for all searches of a tenant and for one.
const MAX_REQUESTS: usize = 256;
const MAX_REQUESTS_PER_SEARCH: usize = 32;
/// Longest search. Gateways wait about a second for the picker.
const TIMEOUT: Duration = Duration::from_millis(600);
/// Longest wait for a gateway's report of an id. The client's next request can arrive before that report.
const REPORT_WAIT: Duration = Duration::from_millis(100);

/// Owners of a tenant's stored responses.
pub(crate) struct StoredResponses {
    owners: Recent<Box<str>, Arc<str>>,
    clients: Recent<Box<str>, ClientId>,
    requests: Semaphore,
    /// Notified when an owner is recorded.
    has_new_owner: Notify,
}

/// Generates a response id that identifies its client.
pub(crate) fn tagged_id(client: ClientId) -> String {
    let random = format!("{:032x}", environment::random::<u128>());
    tag(&random[..NONCE_DIGITS], client)
}

fn tag(nonce: &str, client: ClientId) -> String {
    let hash = keys::hash(&[nonce.as_bytes(), &client.0.to_be_bytes()]) as u64;
    format!("{TAGGED}{nonce}{hash:016x}")
}

/// The id of the stored response that a path refers to.
pub(crate) fn id_in_path(path: &str) -> Option<&str> {
    let (_, rest) = path.split_once("/v1/responses/")?;
    rest.split(['/', '?']).next().filter(|name| !OPERATIONS.contains(name))
}

/// True if a text can be the id of a response. An id becomes part of a path.
pub(crate) fn is_id(text: &str) -> bool {
    text.len() <= 128 && is_plain_segment(text)
}

/// True for a segment of a path that means the same to every server: it has no escapes or parameters, and isn't empty,
/// `.` or `..`.
pub(crate) fn is_plain_segment(segment: &str) -> bool {
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~:@+".contains(&byte);
    segment.bytes().all(is_unreserved) && segment.bytes().any(|byte| byte != b'.')
}

impl StoredResponses {
    pub(super) fn new(max_bytes: usize) -> Self {
        let max_ids = max_bytes / ID_BYTES;
        Self {
            owners: Recent::new(max_ids),
            clients: Recent::new(max_ids),
            requests: Semaphore::new(MAX_REQUESTS),
            has_new_owner: Notify::new(),
        }
    }

    /// True if no engine and no client of a response is recorded.
    pub(super) fn is_empty(&self) -> bool {
        self.owners.is_empty() && self.clients.is_empty()
    }

    /// Whether `client` created the response; `None` if the creator is unknown.
    pub(crate) fn is_made_by(&self, id: &str, client: ClientId) -> Option<bool> {
        match id.strip_prefix(TAGGED) {
            Some(rest) => Some(rest.get(..NONCE_DIGITS).is_some_and(|nonce| tag(nonce, client) == id)),
            None => Some(self.clients.get(id)? == client),
        }
    }

    /// Records the client of a response, unless that is known. Returns true if it was recorded.
    pub(crate) fn assign(&self, id: &str, client: ClientId) -> bool {
        let is_new = is_id(id) && self.is_made_by(id, client).is_none();
        if is_new {
            self.clients.insert(id.into(), client);
        }
        is_new
    }

    /// The recorded clients, by the id of their response.
    pub(crate) fn clients(&self) -> impl Iterator<Item = (Box<str>, ClientId)> {
        self.clients.iter()
    }

    /// The recorded ids of engines, by the id of their response.
    pub(crate) fn owners(&self) -> impl Iterator<Item = (Box<str>, Arc<str>)> {
        self.owners.iter()
    }

    /// Records the id of the engine that stores a response.
    pub(crate) fn remember(&self, id: &str, owner: &Arc<str>) {
        if is_id(id) {
            self.owners.insert(id.into(), Arc::clone(owner));
            self.has_new_owner.notify_waiters();
        }
    }

    /// Returns the recorded owner of a response, and waits for its report until the deadline.
    async fn recorded_owner(&self, id: &str, engines: &[Arc<Engine>], deadline: Instant) -> Option<Arc<Engine>> {
        loop {
            let new_owner = self.has_new_owner.notified();
            if let Some(owner) = self.owners.get(id) {
                return engines.iter().find(|engine| engine.id == owner).cloned();
            }
            if Instant::now() >= deadline {
                return None;
            }
            _ = tokio::time::timeout_at(deadline, new_owner).await;
        }
    }

    /// Finds the engine that stores a response; `None` if no engine confirms it in time.
    pub(crate) async fn owner(
        &self,
        id: &str,
        engines: Vec<Arc<Engine>>,
        client: &HttpClient,
        authorization: Option<&str>,
    ) -> Option<Arc<Engine>> {
        if !is_id(id) {
            return None;
        }
        let reported_by = Instant::now() + REPORT_WAIT;
        let may_ask_all = engines.iter().all(|engine| engine.may_be_contacted());
        let asks_at = if may_ask_all { Instant::now() } else { reported_by };
        if let Some(owner) = self.recorded_owner(id, &engines, asks_at).await {
            return Some(owner);
        }
        let ask = |engine: Arc<Engine>| async move {
            let _permit = self.requests.acquire().await.ok()?;
            let key = engine.key();
            let authorization = key.as_deref().or(authorization);
            let has_response = engine.probe_with(client, authorization)?.has_response(id).await;
            has_response.then_some(engine)
        };
        let answers = futures::stream::iter(engines.clone()).map(ask).buffer_unordered(MAX_REQUESTS_PER_SEARCH);
        let mut owners = answers.filter_map(std::future::ready);
        let Ok(Some(owner)) = tokio::time::timeout(TIMEOUT, owners.next()).await else {
            // An engine may refuse the query, and the report may still arrive.
            return self.recorded_owner(id, &engines, reported_by).await;
        };
        self.remember(id, &owner.id);
        Some(owner)
    }
}
