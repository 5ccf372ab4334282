//! Finds out whether the engines accept a key that prefixd only passes on.
//!
//! The chosen engine, the routing latency and the admission delay all reveal information about other clients' prompts.
//! A prompt is therefore examined only after its key has been validated.

use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::inventory::Pools;
use crate::engines::probe::Probe;
use crate::recent::Recent;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prefixd_net::environment;
use prefixd_net::http_client::HttpClient;
use rand::seq::IteratorRandom;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

/// Maximum number of cached accepted keys, and of cached rejected keys.
const MAX_KEYS: usize = 10_000;
/// Times after which the engines are asked again about an accepted key, and about a refused key.
const ACCEPTED_LIMIT: Duration = Duration::from_secs(60);
const REFUSED_LIMIT: Duration = Duration::from_secs(10);
/// Engines that are asked about a key, since one may have an old key.
const ASKED_ENGINES: usize = 3;
/// Maximum number of concurrent checks, and the maximum wait for a check.
const MAX_CHECKS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the engines accept a client's key.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    /// An engine takes requests without a key.
    NotRequired,
    Accepted,
    /// No engine has accepted the key yet.
    Doubtful,
}

/// A client's key for the engines of a model.
#[derive(Copy, Clone)]
pub(crate) struct PassedKey<'a> {
    /// The exact header, since engines don't accept every spelling of a key.
    pub(crate) authorization: Option<&'a str>,
    /// Empty for any model.
    pub(crate) model: &'a str,
}

impl PassedKey<'_> {
    fn digest(self) -> u128 {
        xxh3_128_with_seed(self.authorization.unwrap_or_default().as_bytes(), xxh3_64(self.model.as_bytes()))
    }
}

/// The keys that the engines of a tenant have accepted or refused, by their digests.
pub(crate) struct ClientKeys {
    accepted_at: Recent<u128, Instant>,
    refused_at: Recent<u128, Instant>,
    checks: Semaphore,
}

impl Default for ClientKeys {
    fn default() -> Self {
        Self {
            accepted_at: Recent::new(MAX_KEYS),
            refused_at: Recent::new(MAX_KEYS),
            checks: Semaphore::new(MAX_CHECKS),
        }
    }
}

impl ClientKeys {
    /// Judges a key. If the engines don't answer in time, their last answer holds.
    pub(crate) async fn check(&self, key: PassedKey<'_>, pools: &Pools, client: &HttpClient) -> Validity {
        if !require_key(pools, key.model) {
            return Validity::NotRequired;
        }
        if let Some(known) = self.known(key) {
            return known;
        }
        match Box::pin(tokio::time::timeout(TIMEOUT, self.ask(key, pools, client))).await {
            Ok(validity) => validity,
            Err(_) if self.accepted_at.get(&key.digest()).is_some() => Validity::Accepted,
            Err(_) => Validity::Doubtful,
        }
    }

    /// Records that an engine has accepted a key.
    pub(crate) fn accept(&self, key: PassedKey<'_>) {
        for key in [key, PassedKey { model: "", ..key }] {
            self.refused_at.remove(&key.digest());
            self.accepted_at.insert(key.digest(), Instant::now());
        }
    }

    /// Has a key checked again, after the engines have refused a request.
    pub(crate) fn forget(&self, key: PassedKey<'_>) {
        for key in [key, PassedKey { model: "", ..key }] {
            self.accepted_at.remove(&key.digest());
        }
    }

    fn known(&self, key: PassedKey<'_>) -> Option<Validity> {
        let digest = key.digest();
        if self.accepted_at.get(&digest).is_some_and(|at| at.elapsed() < ACCEPTED_LIMIT) {
            return Some(Validity::Accepted);
        }
        (self.refused_at.get(&digest)?.elapsed() < REFUSED_LIMIT).then_some(Validity::Doubtful)
    }

    async fn ask(&self, key: PassedKey<'_>, pools: &Pools, client: &HttpClient) -> Validity {
        let _permit = self.checks.acquire().await;
        if let Some(known) = self.known(key) {
            return known;
        }
        let mut answers = FuturesUnordered::new();
        for engine in environment::with_rng(|rng| healthy_engines(pools, key.model).sample(rng, ASKED_ENGINES)) {
            answers.extend(engine.probe_with(client, key.authorization).map(Probe::models));
        }
        while let Some(models) = answers.next().await {
            if models.is_ok() {
                self.accept(key);
                return Validity::Accepted;
            }
        }
        self.accepted_at.remove(&key.digest());
        self.refused_at.insert(key.digest(), Instant::now());
        Validity::Doubtful
    }
}

/// True if an engine is known or configured to check keys.
pub(crate) fn checks_keys(engine: &Engine) -> bool {
    engine.needs_key() || engine.key().is_some()
}

/// True if all working engines of a model check keys.
fn require_key(pools: &Pools, model: &str) -> bool {
    let mut healthy = healthy_engines(pools, model).peekable();
    healthy.peek().is_some() && healthy.all(checks_keys)
}

/// The working engines that may serve a model. If the operator has listed engines, no other gets a key to check.
fn healthy_engines<'a>(pools: &'a Pools, model: &'a str) -> impl Iterator<Item = &'a Engine> {
    let registered = if pools.defined.is_empty() { &pools.registered[..] } else { &[] };
    let replicas = pools.defined.values().flatten().chain(registered);
    let serving = replicas.filter(move |replica| model.is_empty() || replica.has_served(model) != Some(false));
    serving.map(|replica| &*replica.engine).filter(|engine| engine.condition() == Condition::Healthy)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: PassedKey<'_> = PassedKey { authorization: Some("Bearer key"), model: "m" };

    #[test]
    fn a_key_is_accepted_for_its_model_until_it_is_forgotten() {
        let keys = ClientKeys::default();
        let valid = [KEY, PassedKey { model: "", ..KEY }];
        let others = [PassedKey { model: "other", ..KEY }, PassedKey { authorization: None, ..KEY }];
        keys.accept(KEY);
        assert_eq!(valid.map(|key| keys.known(key)), [Some(Validity::Accepted); 2]);
        assert_eq!(others.map(|key| keys.known(key)), [None; 2]);
        keys.forget(KEY);
        assert_eq!(valid.map(|key| keys.known(key)), [None; 2]);
    }

    #[test]
    fn the_answers_of_engines_expire() {
        let keys = ClientKeys::default();
        keys.accepted_at.insert(KEY.digest(), Instant::now() - ACCEPTED_LIMIT);
        keys.refused_at.insert(KEY.digest(), Instant::now() - REFUSED_LIMIT);
        assert_eq!(keys.known(KEY), None);
        keys.refused_at.insert(KEY.digest(), Instant::now());
        assert_eq!(keys.known(KEY), Some(Validity::Doubtful));
    }
}
