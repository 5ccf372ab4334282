//! The number of replicas that a pool needs for its current traffic. See docs/scale-engines.md.

use crate::pick::capacity::Capacity;
use crate::pick::ledger::Ledger;
use crate::pick::measured::Measured;
use crate::pick::reservations::HIGH_WATERMARK;
use crate::pick::resource::Resource;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Least growth of a pool in which requests wait for every replica, whatever the model of its capacity says.
const MIN_GROWTH: f64 = 1.25;
/// Share of a replica's time that prefills can take within the targets.
const USABLE_PREFILL_SHARE: f64 = 0.5;
/// Wait in the queue that is more than a burst.
const LONG_WAIT_US: u64 = 5_000_000;
/// Largest factor by which the arrivals are believed to exceed the answers.
const MAX_OVERLOAD: f64 = 10.0;
/// Further work delays later requests only when the utilization is close to 1.
const SATURATION_EXPONENT: i32 = 4;

/// The demand on a pool.
#[derive(Copy, Clone, Debug, Default)]
pub struct Demand {
    /// Replicas of the pool's mean size that are needed.
    pub replicas: f64,
    /// The resource that needs most replicas.
    pub resource: Resource,
    /// True if requests keep waiting for all replicas.
    pub is_saturated: bool,
}

/// A working replica of a pool.
pub(crate) struct Member {
    pub(crate) name: Arc<str>,
    /// As in [`crate::pick::Candidate`].
    pub(crate) slots: u32,
    pub(crate) capacity_tokens: u32,
}

impl Ledger {
    /// The speed and the limits of a replica; `None` if the replica is unknown.
    pub(crate) fn measured(&self, now_us: u64, replica: &str) -> Option<Measured> {
        let replica = self.replicas.get(replica)?;
        let typical = self.pools.get(&replica.pool)?.statistics.typical(now_us);
        Some(replica.capacity.measured(now_us, &typical))
    }

    /// Updates what the replicas of each pool have in common.
    pub(super) fn refresh_pools(&mut self, now_us: u64) {
        let mut members: BTreeMap<u64, Vec<&Capacity>> = BTreeMap::new();
        for replica in self.replicas.values_mut() {
            replica.capacity.samples.decay(now_us);
            members.entry(replica.pool).or_default().push(&replica.capacity);
        }
        for (key, replicas) in members {
            let pool = self.pools.entry(key).or_default();
            let count = replicas.len() as f64;
            let samples: Vec<_> = replicas.iter().map(|replica| &replica.samples).collect();
            pool.statistics.refresh(now_us, &samples);
            pool.prefill_rate.counted = replicas.iter().map(|replica| replica.computed_rate(now_us)).sum();
            pool.prefill_rate.possible = count * 1e6 / pool.statistics.step_time.token_us();
            pool.keys.sweep(now_us, pool.prefill_rate.possible);
            let typical = pool.statistics.typical(now_us);
            let measured = replicas.iter().filter(|replica| replica.pace(&typical).is_some());
            let used: f64 = measured.map(|replica| replica.utilization(now_us, &typical, 0).0).sum();
            pool.saturation = (used / count).min(1.0).powi(SATURATION_EXPONENT);
        }
    }

    /// The demand on the replicas of one pool and model.
    pub(crate) fn demand(&self, now_us: u64, members: &[Member]) -> Demand {
        let key = self.pool_of(members.first().map(|first| &*first.name));
        let Some(pool) = self.pools.get(&key) else { return Demand::default() };
        let typical = pool.statistics.typical(now_us);
        let count = members.len() as f64;
        let mut demand = Demand { is_saturated: true, ..Demand::default() };
        let mut is_bottleneck = false;
        let mut largest_use = 0.0;
        let mut answers_per_s = 0.0;
        for member in members {
            let Some(capacity) = self.replicas.get(&member.name).map(|replica| &replica.capacity) else { continue };
            let (used, resource) = capacity.utilization(now_us, &typical, member.slots);
            if used > largest_use {
                largest_use = used;
                demand.resource = resource;
            }
            demand.replicas += used.min(MAX_OVERLOAD);
            demand.is_saturated &= capacity.has_lasting_queue(now_us);
            is_bottleneck |= member.slots > 0 || capacity.is_limited(now_us);
            answers_per_s += capacity.answer_rate(now_us);
        }
        let capacity_tokens: f64 = members.iter().map(|member| f64::from(member.capacity_tokens)).sum();
        let waiting_tokens: f64 = self.queue.of_pool(key).map(|waiting| waiting.need).sum();
        let is_cache_short = capacity_tokens > 0.0 && waiting_tokens > 0.0;
        // The replicas of another role share the queue, and may be its cause.
        let waiting_long = self.queue.of_pool(key).filter(|waiting| now_us >= waiting.since_us + LONG_WAIT_US);
        demand.is_saturated |= (is_bottleneck || is_cache_short) && waiting_long.count() > members.len();
        if demand.is_saturated {
            // The replicas' counters show only the work that they have managed.
            let overload = if answers_per_s > 0.0 { pool.arrivals.rate(now_us) / answers_per_s } else { 1.0 };
            demand.replicas = (demand.replicas * overload.clamp(1.0, MAX_OVERLOAD)).max(MIN_GROWTH * count);
        }

        let reuse = self.reservations.reuse(now_us, key);
        let live_tokens = reuse.kept_tokens + waiting_tokens.min(capacity_tokens);
        let for_keeping = count * live_tokens / (HIGH_WATERMARK * capacity_tokens);
        // After long pauses, computing the turns again needs fewer replicas than keeping them.
        let recomputing = reuse.tokens_per_second * pool.statistics.step_time.token_us() / 1e6;
        let for_recomputing = demand.replicas + recomputing / USABLE_PREFILL_SHARE;
        let for_cache = if is_cache_short { for_keeping } else { for_keeping.min(for_recomputing) };
        if is_cache_short || capacity_tokens > 0.0 && for_cache > demand.replicas {
            demand.replicas = demand.replicas.max(for_cache);
            demand.resource = Resource::Cache;
        }
        demand
    }
}
