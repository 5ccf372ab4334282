//! Answers to lookups without a prefix match: the replicas with a good hit rate (TENANT_HOT), or one that is chosen by the
//! hash of the prompt (AFFINITY_HINT).

use crate::catalog::names::{Replica, Scope};
use crate::delta::Stats;
use crate::lookup::affinity::Seed;
use crate::lookup::config::LookupRules;
use crate::lookup::request::ReplicaScore;
use crate::lookup::resolve::{LookupKeys, ResolvedKeys};
use crate::lookup::search::Search;
use crate::lookup::{scoring, thresholds};
use std::cmp::Ordering;
use std::sync::Arc;

impl<B: AsRef<[u8]>> Search<'_, '_, B> {
    /// Replicas of the scope with recent stats and a good hit rate, best first.
    pub(crate) fn tenant_hot(&self, serving: &[Arc<Replica>]) -> Vec<ReplicaScore> {
        let (config, max_age_us) = (self.config, self.config.tenant_hot_max_age_us);
        let mut scores: Vec<ReplicaScore> = serving
            .iter()
            .filter_map(|replica| {
                let logged = || replica.stats.load().as_ref().map(|report| (report.stats, report.payload_us));
                let (Stats { hit_rate, pressure, .. }, reported_us) = replica.live.get().or_else(logged)?;
                let recency = scoring::recency(self.now_us, reported_us, max_age_us);
                if recency <= 0.0 || hit_rate < config.tenant_hot_min_hit_rate || replica.is_cleared() {
                    return None;
                }
                let score = hit_rate
                    * recency
                    * scoring::pressure_factor(config.pressure_weight, pressure)
                    * scoring::slo_bias(config, self.request.ttft_ms, recency);
                let replica = Arc::clone(&replica.name);
                Some(ReplicaScore {
                    replica,
                    score: scoring::sortable(score),
                    matched_tokens: 0,
                    hit_prob: hit_rate,
                    tier: 0,
                })
            })
            .collect();
        scores.sort_unstable_by(|a, b| best_first(a.score, b.score).then_with(|| a.replica.cmp(&b.replica)));
        scores
    }

    /// Affinity pick for a request without a better answer.
    pub(crate) fn affinity(
        &self,
        resolved: &ResolvedKeys<'_, B>,
        rules: &LookupRules,
        scope: Option<&Scope>,
    ) -> Option<ReplicaScore> {
        if !thresholds::allows_affinity(rules, self.request) {
            return None;
        }
        let serving = scope?.serving.load();
        if serving.is_empty() {
            return None;
        }
        let seed = match resolved.keys {
            LookupKeys::Chain { hashes, .. } => Seed::of_chain(hashes.iter().map(AsRef::as_ref)),
            LookupKeys::Blocks { hashes, .. } => Seed::of_chain(hashes.iter().map(AsRef::as_ref)),
            LookupKeys::Exact(hash) => Seed::of_hash(hash),
        }?;
        let replica = Arc::clone(&serving.get(seed.pick(serving.len())?)?.name);
        Some(ReplicaScore { replica, score: 0.0, matched_tokens: 0, hit_prob: 0.0, tier: 0 })
    }
}

/// Descending order of scores. NaN must have been replaced, see [`scoring::sortable`].
fn best_first(a: f32, b: f32) -> Ordering {
    b.total_cmp(&a)
}
