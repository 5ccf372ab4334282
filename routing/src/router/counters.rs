//! Counters of the choices, for the metrics page. Requests never wait for them.

use crate::router::route::{NoRoute, Reason, Route};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Most replicas that are counted separately.
const MAX_REPLICAS: usize = 1_000;

/// Model and replica.
pub type ModelReplica = (Arc<str>, Arc<str>);

/// Counters of a node.
#[derive(Debug, Default)]
pub struct Counters {
    reasons: [AtomicU64; Reason::ALL.len()],
    refusals: [AtomicU64; NoRoute::ALL.len()],
    prompt_tokens: AtomicU64,
    cached_tokens: AtomicU64,
    best_cached_tokens: AtomicU64,
    tokenizations: AtomicU64,
    failed_tokenizations: AtomicU64,
    tokenization_us: AtomicU64,
    replicas: Mutex<BTreeMap<ModelReplica, u64>>,
}

/// Totals since the start of the node.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Choices by reason, and requests without a choice by reason.
    pub reasons: Vec<(&'static str, u64)>,
    /// Tokens of all prompts.
    pub prompt_tokens: u64,
    /// Those of them that the chosen engine had.
    pub cached_tokens: u64,
    /// Those of them that any engine had.
    pub best_cached_tokens: u64,
    /// Prompts that a request waited for, those that failed, and the seconds that all took.
    pub tokenizations: (u64, u64, f64),
    /// Choices by model and replica.
    pub replicas: Vec<(ModelReplica, u64)>,
}

impl Counters {
    pub(crate) fn chosen(&self, route: &Route) {
        if let Some(count) = self.reasons.get(route.reason as usize) {
            count.fetch_add(1, Relaxed);
        }
        // The size of other bodies says nothing about their prompts.
        if route.reason != Reason::UnknownBody {
            self.prompt_tokens.fetch_add(route.prompt_tokens.into(), Relaxed);
        }
        self.cached_tokens.fetch_add(route.cached_tokens.into(), Relaxed);
        self.best_cached_tokens.fetch_add(route.best_cached_tokens.into(), Relaxed);
        let mut replicas = self.replicas.lock();
        let key = (Arc::clone(&route.model), Arc::clone(&route.endpoint.replica));
        if let Some(count) = replicas.get_mut(&key) {
            *count += 1;
        } else if replicas.len() < MAX_REPLICAS {
            replicas.insert(key, 1);
        }
    }

    pub(crate) fn refused(&self, reason: NoRoute) {
        if let Some(count) = self.refusals.get(reason as usize) {
            count.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn tokenized(&self, duration: Duration) {
        self.tokenizations.fetch_add(1, Relaxed);
        self.tokenization_us.fetch_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    pub(crate) fn tokenization_failed(&self) {
        self.failed_tokenizations.fetch_add(1, Relaxed);
    }

    /// Returns all totals.
    pub fn totals(&self) -> Totals {
        let chosen = Reason::ALL.into_iter().zip(&self.reasons).map(|(reason, n)| (reason.as_str(), n.load(Relaxed)));
        let refused =
            NoRoute::ALL.into_iter().zip(&self.refusals).map(|(reason, n)| (reason.as_str(), n.load(Relaxed)));
        let replicas = self.replicas.lock();
        Totals {
            reasons: chosen.chain(refused).collect(),
            prompt_tokens: self.prompt_tokens.load(Relaxed),
            cached_tokens: self.cached_tokens.load(Relaxed),
            best_cached_tokens: self.best_cached_tokens.load(Relaxed),
            tokenizations: (
                self.tokenizations.load(Relaxed),
                self.failed_tokenizations.load(Relaxed),
                Duration::from_micros(self.tokenization_us.load(Relaxed)).as_secs_f64(),
            ),
            replicas: replicas.iter().map(|(key, count)| (key.clone(), *count)).collect(),
        }
    }
}
