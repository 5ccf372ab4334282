//! What a ledger needs because its tenant has several: they share the tenant's limits, and can be merged.

use crate::pick::ledger::Ledger;

/// The use of the limits that apply to a whole tenant.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct LedgerUsage {
    pub(crate) requests: usize,
    reservation_bytes: usize,
}

impl Ledger {
    pub(crate) fn usage(&self) -> LedgerUsage {
        LedgerUsage { requests: self.requests.len(), reservation_bytes: self.reservations.bytes() }
    }

    /// Lowers this ledger's limits by what the tenant's other ledgers use.
    pub(crate) fn set_usage_of_others<'u>(&mut self, others: impl Iterator<Item = &'u LedgerUsage> + Clone) {
        self.requests_elsewhere = others.clone().map(|usage| usage.requests).sum();
        self.reservations.bytes_elsewhere = others.map(|usage| usage.reservation_bytes).sum();
    }

    pub(crate) fn has_replica(&self, name: &str) -> bool {
        self.replicas.contains_key(name)
    }

    /// Takes over the replicas of another ledger with all their work, and leaves that ledger empty.
    pub(crate) fn absorb(&mut self, other: &mut Self) {
        // Names every field, so that a new one can't be forgotten.
        let Self {
            tuning: _,
            sessions,
            popularity,
            recorded,
            mut replicas,
            requests,
            requests_elsewhere: _,
            pools,
            swept_us: _,
            reservations,
            queue,
            estimates: _,
        } = std::mem::take(other);
        self.sessions.absorb(sessions);
        self.popularity.absorb(popularity);
        self.recorded = self.recorded.max(recorded);
        self.replicas.append(&mut replicas);
        self.requests.extend(requests);
        self.pools.extend(pools);
        self.reservations.absorb(reservations);
        self.queue.absorb(queue);
    }
}
