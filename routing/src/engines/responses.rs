//! Which engine has a stored response of the Responses API. An engine keeps these in its own memory, so any other one
//! answers 404.
//!
//! A node remembers the ids that gateways show it. For any other id it asks the engines, which works whichever node
//! routed the first request, and after a restart.

use crate::engines::engine::Engine;
use crate::engines::probe::Probe;
use crate::recent::Recent;
use futures::StreamExt;
use prefixd_net::http_client::HttpClient;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Most ids that are remembered for a tenant.
const MAX_IDS: usize = 100_000;
/// Most requests to engines at a time, for all searches of a tenant and for one.
const MAX_REQUESTS: usize = 256;
const MAX_REQUESTS_PER_SEARCH: usize = 32;
/// Longest search. Gateways wait about a second for the picker.
const TIMEOUT: Duration = Duration::from_millis(600);

/// Owners of a tenant's stored responses.
pub(crate) struct StoredResponses {
    owners: Recent<Box<str>, Arc<str>>,
    requests: Semaphore,
}

impl Default for StoredResponses {
    fn default() -> Self {
        Self { owners: Recent::new(MAX_IDS), requests: Semaphore::new(MAX_REQUESTS) }
    }
}

/// True if a text can be the id of a response. An id becomes part of a path.
pub(crate) fn is_id(text: &str) -> bool {
    (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

impl StoredResponses {
    pub(crate) fn remember(&self, id: &str, owner: &Engine) {
        if is_id(id) {
            self.owners.insert(id.into(), Arc::clone(&owner.id));
        }
    }

    /// The one of these engines that has a response; `None` if none says so in time.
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
        let remembered = self.owners.get(id);
        if let Some(owner) = engines.iter().find(|engine| Some(&engine.id) == remembered.as_ref()) {
            return Some(Arc::clone(owner));
        }
        let ask = |engine: Arc<Engine>| async move {
            let _permit = self.requests.acquire().await.ok()?;
            let has_response = Probe { client, url: &engine.url, authorization }.has_response(id).await;
            has_response.then_some(engine)
        };
        let answers = futures::stream::iter(engines).map(ask).buffer_unordered(MAX_REQUESTS_PER_SEARCH);
        let mut owners = answers.filter_map(std::future::ready);
        let owner = tokio::time::timeout(TIMEOUT, owners.next()).await.ok()??;
        self.remember(id, &owner);
        Some(owner)
    }
}
