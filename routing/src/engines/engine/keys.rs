//! The operator's API key, which only listed engines get.

use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::probe::{NoModels, Probe};
use prefixd_net::http_client::HttpClient;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which an engine keeps the operator's key after it has left the pools, for requests that are being routed to
/// it.
const UNLISTED_GRACE: Duration = Duration::from_secs(5);

impl Engine {
    /// Records whether the operator lists the engine, and the operator's key.
    pub(in crate::engines) fn set_listed(&self, is_listed: bool, key: Option<&Arc<str>>) {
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

    /// True if the engine is in one of the operator's pools.
    pub(crate) fn is_listed(&self) -> bool {
        self.state.lock().listed_at.is_some()
    }

    /// Authorization header with the operator's key; `None` if there is none, or the engine isn't listed.
    pub(crate) fn key(&self) -> Option<Arc<str>> {
        self.state.lock().key.clone()
    }

    /// True if the engine refuses requests with the operator's key, or without a key if there is none.
    pub(crate) fn needs_key(&self) -> bool {
        self.state.lock().needs_key
    }

    /// True if the engine is healthy, and still gets the operator's previous key.
    pub(crate) fn has_previous_key(&self) -> bool {
        self.condition() == Condition::Healthy && self.state.lock().next_key.is_some()
    }

    /// Switches to the operator's new key, unless the engine accepts only the previous key.
    pub(super) async fn rotate_key(&self, client: &HttpClient) {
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
}
