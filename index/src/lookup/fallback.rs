//! Answers to lookups without a prefix match: the replicas with a good hit rate (TENANT_HOT), or one that is chosen by
//! the hash of the prompt (AFFINITY_HINT).
//!
//! A *scope* is a tenant, model and hash scheme. A replica *serves* a scope if it has entries in it. A registered
//! engine that isn't active is *hidden* from lookups.

use crate::catalog::engines::SharedEngine;
use crate::catalog::names::{Replica, Scope};
use crate::delta::TimedStats;
use crate::lookup::affinity::Seed;
use crate::lookup::config::LookupRules;
use crate::lookup::request::ReplicaScore;
use crate::lookup::resolve::{LookupKeys, ResolvedKeys};
use crate::lookup::search::Search;
use crate::lookup::{scoring, thresholds};
use std::sync::Arc;

impl<B: AsRef<[u8]>> Search<'_, '_, B> {
    /// Replicas of the scope with recent stats and a good hit rate, best first.
    pub(crate) fn tenant_hot(&self, serving: &[Arc<Replica>]) -> Vec<ReplicaScore> {
        let mut scores: Vec<_> = serving.iter().filter_map(|replica| self.tenant_hot_score(replica)).collect();
        scores.sort_unstable_by(|a, b| b.score.total_cmp(&a.score).then_with(|| a.replica.cmp(&b.replica)));
        scores
    }

    fn tenant_hot_score(&self, replica: &Replica) -> Option<ReplicaScore> {
        let config = self.config;
        let TimedStats { stats, at_us } = replica.live_stats.get().or_else(|| replica.timed_logged_stats())?;
        let recency = scoring::recency(self.now_us, at_us, config.tenant_hot_max_age_us);
        if recency <= 0.0 || stats.hit_rate < config.tenant_hot_min_hit_rate || replica.is_cleared() {
            return None;
        }
        let score = stats.hit_rate
            * recency
            * scoring::pressure_factor(config.pressure_weight, stats.pressure)
            * scoring::slo_factor(scoring::slo_weight(config, self.request.ttft_ms), recency);
        let unmatched = ReplicaScore::unmatched(Arc::clone(&replica.name));
        Some(ReplicaScore { score: scoring::sortable(score), hit_prob: stats.hit_rate, ..unmatched })
    }

    /// Affinity pick for a request without a better answer. The candidates are the replicas that serve the scope, and
    /// the active registered engines that have no entry yet.
    pub(crate) fn affinity(
        &self,
        resolved: &ResolvedKeys<'_, B>,
        rules: &LookupRules,
        scope: Option<&Scope>,
    ) -> Option<ReplicaScore> {
        if !thresholds::allows_affinity(rules, self.request) {
            return None;
        }
        let serving = scope.map(|scope| scope.serving.load());
        let serving = serving.as_ref().map_or(&[][..], |serving| serving.as_slice());
        let engines = self.tables.engines.load();
        let registered = engines.of_scope(self.scope_names());
        let empty = empty_engines(registered, serving);
        let candidate_count = serving.len() + empty.len();
        if candidate_count == 0 {
            return None;
        }
        let seed = match resolved.keys {
            LookupKeys::Chain { hashes, .. } => Seed::of_chain(hashes.iter().map(AsRef::as_ref)),
            LookupKeys::ComputedChain { hashes, .. } => Seed::of_chain(hashes.iter().map(AsRef::as_ref)),
            LookupKeys::Exact(hash) => Seed::of_hash(hash),
        }?;
        candidate_at(seed.pick(candidate_count)?, serving, &empty).map(ReplicaScore::unmatched)
    }
}

/// Active registered engine that has no entry in its scope.
struct EmptyEngine<'a> {
    replica: &'a str,
    /// Position among all candidates of the scope, which are sorted by replica.
    position: usize,
}

/// Returns the active engines of `registered` that aren't in `serving`. Both lists must be sorted by replica.
fn empty_engines<'a>(registered: &'a [Arc<SharedEngine>], serving: &[Arc<Replica>]) -> Vec<EmptyEngine<'a>> {
    let mut empty = Vec::new();
    let mut serving_before = 0;
    for engine in registered {
        let replica = engine.id().replica.as_str();
        while serving.get(serving_before).is_some_and(|next| *next.name < *replica) {
            serving_before += 1;
        }
        let is_serving = serving.get(serving_before).is_some_and(|next| *next.name == *replica);
        if !is_serving && engine.is_active() {
            empty.push(EmptyEngine { replica, position: serving_before + empty.len() });
        }
    }
    empty
}

/// Returns the replica at a position among all candidates, without building the merged list.
fn candidate_at(position: usize, serving: &[Arc<Replica>], empty: &[EmptyEngine<'_>]) -> Option<Arc<str>> {
    match empty.binary_search_by_key(&position, |engine| engine.position) {
        Ok(found) => Some(Arc::from(empty[found].replica)),
        Err(empty_before) => Some(Arc::clone(&serving.get(position - empty_before)?.name)),
    }
}
