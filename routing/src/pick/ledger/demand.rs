//! The number of replicas that a pool needs for its current traffic. See docs/queue-requests.md.

use crate::pick::capacity::Capacity;
use crate::pick::ledger::{Ledger, PoolWork};
use crate::pick::measured::Measured;
use crate::pick::queue::Obstacle;
use crate::pick::reservations::HIGH_WATERMARK;
use crate::pick::resource::Resource;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A saturated pool needs at least this many times its current replicas, whatever the capacity model says.
const MIN_GROWTH: f64 = 1.25;
/// Share of a replica's time that prefills can take while requests still meet their targets.
const USABLE_PREFILL_SHARE: f64 = 0.5;
/// A request that has waited this long in the queue shows an overload instead of a burst.
const LONG_WAIT_US: u64 = 5_000_000;
/// Cap on the utilization of a replica, and on the ratio of arriving to answered requests.
const MAX_OVERLOAD: f64 = 10.0;
/// The saturation of a pool is this power of its utilization, since further work delays later requests only when the
/// utilization is close to 1.
const SATURATION_EXPONENT: i32 = 4;

/// The demand on a pool.
#[derive(Copy, Clone, Debug, Default)]
pub struct Demand {
    /// Number of replicas that the pool needs, if they have the mean size of its current replicas.
    pub replicas: f64,
    /// The resource that needs the most replicas.
    pub resource: Resource,
    /// True if requests keep waiting for all replicas.
    pub is_saturated: bool,
}

/// A working replica of a pool.
pub(crate) struct Member {
    pub(crate) name: Arc<str>,
    /// See [`crate::pick::Slots::count`].
    pub(crate) slots: u32,
    /// See [`crate::pick::Candidate::capacity_tokens`].
    pub(crate) capacity_tokens: u32,
}

impl Ledger {
    /// The speed and the limits of a replica; `None` if the replica is unknown.
    pub(crate) fn measured(&self, now_us: u64, replica: &str) -> Option<Measured> {
        let replica = self.replicas.get(replica)?;
        let typical = self.pools.get(&replica.pool)?.statistics.typical(now_us);
        Some(replica.capacity.measured(now_us, &typical))
    }

    /// Updates the statistics of each pool from those of its replicas.
    pub(super) fn refresh_pools(&mut self, now_us: u64) {
        let mut members: BTreeMap<u64, Vec<&Capacity>> = BTreeMap::new();
        for replica in self.replicas.values_mut() {
            replica.capacity.samples.decay(now_us);
            members.entry(replica.pool).or_default().push(&replica.capacity);
        }
        for (hash, replicas) in members {
            self.pools.entry(hash).or_default().refresh(now_us, &replicas);
        }
    }

    /// The demand on the replicas of one pool and model.
    pub(crate) fn demand(&self, now_us: u64, members: &[Member]) -> Demand {
        let hash = self.pool_of(members.first().map(|first| &*first.name));
        let Some(pool) = self.pools.get(&hash) else { return Demand::default() };
        let pool_size = members.len() as f64;
        let capacity_tokens: f64 = members.iter().map(|member| f64::from(member.capacity_tokens)).sum();
        let waiting_tokens: f64 = self.queue.of_pool(hash).map(|waiting| waiting.need).sum();
        let is_cache_short = capacity_tokens > 0.0 && waiting_tokens > 0.0;
        let mut demand = self.demand_for_work(now_us, hash, pool, members, is_cache_short);

        let reuse = self.reservations.reuse(now_us, hash);
        let live_tokens = reuse.kept_tokens + waiting_tokens.min(capacity_tokens);
        let replicas_to_keep_turns = pool_size * live_tokens / (HIGH_WATERMARK * capacity_tokens);
        // With long pauses between turns, computing the turns again needs fewer replicas than keeping them cached.
        let recomputing_time_share = reuse.tokens_per_second * pool.statistics.step_time.token_us() / 1e6;
        let replicas_to_recompute_turns = demand.replicas + recomputing_time_share / USABLE_PREFILL_SHARE;
        let replicas_for_cache = if is_cache_short {
            replicas_to_keep_turns
        } else {
            replicas_to_keep_turns.min(replicas_to_recompute_turns)
        };
        if is_cache_short || (capacity_tokens > 0.0 && replicas_for_cache > demand.replicas) {
            demand.replicas = demand.replicas.max(replicas_for_cache);
            // A request that needs cache may be waiting for something else.
            if !demand.is_saturated || self.queue.of_pool(hash).any(|waiting| waiting.obstacle == Obstacle::Cache) {
                demand.resource = Resource::Cache;
            }
        }
        demand
    }

    /// The demand for computing time, slots and memory, without the cache that conversations need between their turns.
    /// `is_cache_short` is true if requests wait for that cache.
    fn demand_for_work(
        &self,
        now_us: u64,
        hash: u64,
        pool: &PoolWork,
        members: &[Member],
        is_cache_short: bool,
    ) -> Demand {
        let typical = pool.statistics.typical(now_us);
        let mut demand = Demand::default();
        let mut highest_utilization = 0.0;
        let mut do_all_have_queues = true;
        let mut is_any_limited = false;
        let mut answers_per_second = 0.0;
        for member in members {
            let Some(replica) = self.replicas.get(&member.name) else { continue };
            let (utilization, resource) = replica.capacity.utilization(now_us, &typical, member.slots);
            if utilization > highest_utilization {
                highest_utilization = utilization;
                demand.resource = resource;
            }
            demand.replicas += utilization.min(MAX_OVERLOAD);
            do_all_have_queues &= replica.capacity.has_lasting_queue(now_us);
            is_any_limited |= member.slots > 0 || replica.capacity.is_limited(now_us);
            answers_per_second += replica.capacity.answer_rate(now_us);
        }

        let long_waits = self.queue.of_pool(hash).filter(|waiting| now_us >= waiting.since_us + LONG_WAIT_US).count();
        // The replicas of all roles share the router's queue, so long waits count only if these replicas are at a
        // limit.
        let causes_long_waits = (is_any_limited || is_cache_short) && long_waits > members.len();
        demand.is_saturated = do_all_have_queues || causes_long_waits;
        if demand.is_saturated {
            // The engines' counters show only the work that was done, and not the work that is waiting.
            let arrivals_per_second = pool.arrivals.rate(now_us);
            let overload = if answers_per_second > 0.0 { arrivals_per_second / answers_per_second } else { 1.0 };
            let min_replicas = MIN_GROWTH * members.len() as f64;
            demand.replicas = (demand.replicas * overload.clamp(1.0, MAX_OVERLOAD)).max(min_replicas);
        }
        demand
    }
}

impl PoolWork {
    /// Updates the step time, the prefill rate, the shares of the keys and the saturation.
    fn refresh(&mut self, now_us: u64, replicas: &[&Capacity]) {
        let pool_size = replicas.len() as f64;
        let samples: Vec<_> = replicas.iter().map(|replica| &replica.samples).collect();
        self.statistics.refresh(now_us, &samples);
        let typical = self.statistics.typical(now_us);
        let total_speed: f64 = replicas.iter().map(|replica| 1.0 / replica.prefill_slowdown(now_us, &typical)).sum();
        self.prefill_rate.counted = replicas.iter().map(|replica| replica.computed_rate(now_us)).sum();
        self.prefill_rate.possible = total_speed * 1e6 / self.statistics.step_time.token_us();
        self.prefill_rate.replicas = pool_size;
        let is_unreliable = |replica: &Capacity| replica.has_partial_metrics(now_us) || replica.has_other_clients();
        let unreliable_replicas = replicas.iter().filter(|replica| is_unreliable(replica)).count();
        self.prefill_rate.is_unreliable = 2 * unreliable_replicas >= replicas.len();
        self.keys.sweep(now_us, self.prefill_rate.possible);

        let mut total_utilization = 0.0;
        for replica in replicas {
            let is_measured = replica.pace(&typical).is_some();
            if is_measured {
                let (utilization, _) = replica.utilization(now_us, &typical, 0);
                total_utilization += utilization;
            }
        }
        self.saturation = (total_utilization / pool_size).min(1.0).powi(SATURATION_EXPONENT);
    }
}
