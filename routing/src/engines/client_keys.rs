//! Finds out whether the engines accept a key that prefixd only passes on.
//!
//! The choice of an engine, the time that it takes and the wait for admission all depend on the prompts of other clients.
//! So a prompt is only examined once its key is known to be valid.

use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::inventory::Pools;
use crate::engines::probe::Probe;
use crate::keys::ClientId;
use crate::recent::Recent;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prefixd_net::http_client::HttpClient;
use rand::seq::IteratorRandom;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Most accepted keys, and most refused keys, that are remembered.
const MAX_KEYS: usize = 10_000;
/// Time after which the engines are asked again about a refused key.
const REFUSED_LIMIT: Duration = Duration::from_secs(10);
/// Engines that are asked about a key, since one may have an old key.
const ASKED_ENGINES: usize = 3;
/// Most checks at a time, and the longest wait for one.
const MAX_CHECKS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(1);

/// What the engines think of a client's key.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    /// An engine takes requests without a key.
    NotRequired,
    Accepted,
    /// No engine has accepted it so far.
    Doubtful,
}

/// The keys that the engines of a tenant have accepted or refused.
pub(crate) struct ClientKeys {
    accepted: Recent<ClientId, ()>,
    refused_at: Recent<ClientId, Instant>,
    checks: Semaphore,
}

impl Default for ClientKeys {
    fn default() -> Self {
        Self { accepted: Recent::new(MAX_KEYS), refused_at: Recent::new(MAX_KEYS), checks: Semaphore::new(MAX_CHECKS) }
    }
}

impl ClientKeys {
    /// Judges the key of a client, who has sent this Authorization header.
    pub(crate) async fn check(
        &self,
        id: ClientId,
        authorization: Option<&str>,
        pools: &Pools,
        client: &HttpClient,
    ) -> Validity {
        if !require_key(pools) {
            return Validity::NotRequired;
        }
        if let Some(known) = self.known(id) {
            return known;
        }
        let asked = Box::pin(tokio::time::timeout(TIMEOUT, self.ask(id, authorization, pools, client)));
        asked.await.unwrap_or(Validity::Doubtful)
    }

    /// Records that an engine has accepted a client's key.
    pub(crate) fn accept(&self, id: ClientId) {
        self.refused_at.remove(&id);
        self.accepted.insert(id, ());
    }

    /// Has a client's key checked again, after the engines have refused a request.
    pub(crate) fn forget(&self, id: ClientId) {
        self.accepted.remove(&id);
    }

    fn known(&self, id: ClientId) -> Option<Validity> {
        if self.accepted.get(&id).is_some() {
            return Some(Validity::Accepted);
        }
        (self.refused_at.get(&id)?.elapsed() < REFUSED_LIMIT).then_some(Validity::Doubtful)
    }

    async fn ask(&self, id: ClientId, authorization: Option<&str>, pools: &Pools, client: &HttpClient) -> Validity {
        let _permit = self.checks.acquire().await;
        if let Some(known) = self.known(id) {
            return known;
        }
        let mut answers = FuturesUnordered::new();
        for engine in healthy_engines(pools).sample(&mut rand::rng(), ASKED_ENGINES) {
            answers.push(Probe { client, url: &engine.url, authorization }.models());
        }
        while let Some(models) = answers.next().await {
            if models.is_ok() {
                self.accept(id);
                return Validity::Accepted;
            }
        }
        self.refused_at.insert(id, Instant::now());
        Validity::Doubtful
    }
}

/// True if all engines that work have a key.
fn require_key(pools: &Pools) -> bool {
    let mut healthy = healthy_engines(pools).peekable();
    healthy.peek().is_some() && healthy.all(|engine| engine.needs_key() || engine.key().is_some())
}

/// The engines that work. If the operator has listed engines, no other gets a key to check.
fn healthy_engines(pools: &Pools) -> impl Iterator<Item = &Engine> {
    let registered = if pools.defined.is_empty() { &pools.registered[..] } else { &[] };
    let engines = pools.defined.values().flatten().chain(registered).map(|replica| &*replica.engine);
    engines.filter(|engine| engine.condition() == Condition::Healthy)
}
