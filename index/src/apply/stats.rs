//! Stats of replicas, from their first report until they expire or the replica is cleared. New stats replace all
//! earlier values; a keep-alive only postpones the expiry.

use crate::apply::Index;
use crate::apply::order::eviction_order::StatsKey;
use crate::apply::registry::CatalogGuard;
use crate::catalog::names::{LoggedStats, Replica};
use crate::catalog::pressure_cell::TimedPressure;
use crate::delta::{EngineLoad, Stats};
use crate::digest;
use std::sync::Arc;

impl Index {
    /// Applies the stats that a replica reported at `at_us`. Older stats never bring the expiry forward.
    pub(crate) fn replace_stats(&mut self, replica: &Arc<Replica>, stats: &Stats, at_us: u64) {
        self.changes.record_updated(replica);
        let liveness_us = replica.logged_stats.load().as_ref().map_or(at_us, |old| old.liveness_us.max(at_us));
        self.set_logged_stats(replica, Some(LoggedStats { stats: finite(stats), reported_us: at_us, liveness_us }));
    }

    /// Postpones the expiry of a replica's stats, if it has any.
    pub(crate) fn confirm_alive(&mut self, replica: &Arc<Replica>, at_us: u64) {
        let Some(old) = replica.logged_stats.load_full() else { return };
        self.changes.record_updated(replica);
        if at_us > old.liveness_us {
            self.set_logged_stats(replica, Some(LoggedStats { liveness_us: at_us, ..*old }));
        }
    }

    /// Stores or removes stats, and updates what is derived from them: digest, expiry order, lists and pressure.
    pub(crate) fn set_logged_stats(&mut self, replica: &Arc<Replica>, new: Option<LoggedStats>) {
        let name_hash = self.replicas[replica.number].name_hash;
        let digest_of =
            |logged: &LoggedStats| digest::stats(&name_hash, &logged.stats, logged.reported_us, logged.liveness_us);
        let old = replica.logged_stats.load_full();
        let ttl = self.tenants[replica.domain.tenant.number].ttl;
        if let Some(old) = &old {
            self.digest = self.digest.wrapping_sub(digest_of(old));
            self.orders.stats.remove(ttl, &expiry_key(replica, old));
            self.totals.stats_rows -= 1;
        }
        if let Some(new) = &new {
            self.digest = self.digest.wrapping_add(digest_of(new));
            self.orders.stats.insert(ttl, expiry_key(replica, new));
            self.totals.stats_rows += 1;
        }
        match (&old, &new) {
            (None, Some(_)) => self.add_reporting(replica),
            (Some(_), None) => self.remove_reporting(replica),
            (None, None) | (Some(_), Some(_)) => {}
        }
        // Store the stats first: a reader that finds the pressure cell changing reads the stats instead.
        replica.logged_stats.store(new.map(Arc::new));
        replica
            .logged_pressure
            .set(new.map(|new| TimedPressure { pressure: new.stats.pressure, at_us: new.reported_us }));
    }

    /// Removes the stats of a replica, and the replica if it has no entries.
    pub(crate) fn expire_stats(&mut self, guard: &CatalogGuard<'_>, number: u32) {
        let replica = Arc::clone(&self.replicas[number].shared);
        self.set_logged_stats(&replica, None);
        self.remove_replica_if_empty(guard, number);
    }
}

/// Returns the key of a replica's stats in the expiry order.
pub(crate) fn expiry_key(replica: &Replica, logged: &LoggedStats) -> StatsKey {
    StatsKey {
        liveness_us: logged.liveness_us,
        tenant: Arc::clone(&replica.domain.tenant.name),
        model: Arc::clone(&replica.domain.model),
        replica: Arc::clone(&replica.name),
        replica_number: replica.number,
    }
}

/// Replaces NaN and infinities by 0, or by `None` in optional fields.
fn finite(stats: &Stats) -> Stats {
    let or_zero = |value: f32| if value.is_finite() { value } else { 0.0 };
    let load = EngineLoad { kv_usage: stats.load.kv_usage.filter(|usage| usage.is_finite()), ..stats.load };
    Stats { hit_rate: or_zero(stats.hit_rate), pressure: or_zero(stats.pressure), load, ..*stats }
}
