//! Measures how long the apply thread takes for the deltas of each tenant, so that the write path can share that thread
//! fairly. The measurements are local to this node, and not part of the replicated state.

use prefixd_index::command::Batch;
use prefixd_index::delta::Delta;
use std::collections::{BTreeMap, HashMap};

/// Fixed cost of a delta, expressed in blocks.
const DELTA_OVERHEAD_BLOCKS: u64 = 8;
/// Microseconds for a block of a tenant that hasn't been measured.
const ASSUMED_US_PER_BLOCK: f64 = 2.0;
/// Time constant with which measurements decay, in microseconds.
const DECAY_US: f64 = 1e6;
/// Smallest factor of one decay. The sums must not reach 0 during a long pause, or their ratios would be lost.
const MIN_DECAY_FACTOR: f64 = 1e-3;
/// Time after its last delta for which a tenant counts as active, in microseconds.
const ACTIVE_US: u64 = 60_000_000;
/// Interval at which inactive tenants are removed, in microseconds.
const PRUNE_INTERVAL_US: u64 = ACTIVE_US / 8;
/// Maximum number of tenants that are measured.
const MAX_TENANTS: usize = 10_000;

/// Recent work of a tenant, as sums that decay.
#[derive(Copy, Clone, Debug, Default)]
struct Work {
    /// Blocks that were applied, whichever node submitted them.
    blocks: f64,
    /// Time that applying them took.
    took_us: f64,
    /// Blocks that this node has submitted.
    own_blocks: f64,
    updated_at_us: u64,
}

impl Work {
    fn decay(&mut self, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.updated_at_us) as f64;
        let factor = (-elapsed_us / DECAY_US).exp().max(MIN_DECAY_FACTOR);
        self.blocks *= factor;
        self.took_us *= factor;
        self.own_blocks *= factor;
        self.updated_at_us = now_us;
    }
}

/// Costs of the active tenants. Times are those of the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct TenantCosts {
    tenants: HashMap<String, Work>,
    pruned_at_us: u64,
}

impl TenantCosts {
    /// Records the time that a log entry took, and divides it among its tenants in proportion to their estimated costs.
    pub(crate) fn record(&mut self, batches: &[Batch], began_us: u64, now_us: u64) {
        let mut blocks_by_tenant: BTreeMap<&str, f64> = BTreeMap::new();
        for delta in batches.iter().flat_map(|batch| &batch.deltas) {
            *blocks_by_tenant.entry(delta.tenant()).or_default() += cost_in_blocks(delta) as f64;
        }
        let entry_us = now_us.saturating_sub(began_us) as f64;
        let estimated_us: f64 =
            blocks_by_tenant.iter().map(|(tenant, blocks)| blocks * self.us_per_block(tenant)).sum();
        // Each delta has a cost, so `estimated_us` is above 0 in this loop.
        for (tenant, blocks) in blocks_by_tenant {
            let took_us = entry_us * blocks * self.us_per_block(tenant) / estimated_us;
            if let Some(work) = self.mark_active(tenant, now_us) {
                work.blocks += blocks;
                work.took_us += took_us;
            }
        }
    }

    /// Records that this node submits blocks of a tenant.
    pub(crate) fn record_own(&mut self, tenant: &str, blocks: u64, now_us: u64) {
        if let Some(work) = self.mark_active(tenant, now_us) {
            work.own_blocks += blocks as f64;
        }
    }

    /// Microseconds that a block of a tenant takes; above 0.
    pub(crate) fn us_per_block(&self, tenant: &str) -> f64 {
        let measured = self.tenants.get(tenant).filter(|work| work.took_us > 0.0);
        measured.map_or(ASSUMED_US_PER_BLOCK, |work| work.took_us / work.blocks)
    }

    /// Share of a tenant's blocks that come through this node, from 0 to 1.
    pub(crate) fn own_share(&self, tenant: &str) -> f64 {
        let Some(work) = self.tenants.get(tenant) else { return 0.0 };
        // Blocks are submitted before they are applied, so `blocks` can be below `own_blocks`, or even 0.
        (work.own_blocks / work.blocks.max(1.0)).min(1.0)
    }

    /// True if any other tenant is active. An inactive tenant counts until a later measurement prunes it.
    pub(crate) fn has_others(&self, tenant: &str) -> bool {
        let own_records = usize::from(self.tenants.contains_key(tenant));
        self.tenants.len() > own_records
    }

    fn prune_if_due(&mut self, now_us: u64) {
        if now_us >= self.pruned_at_us + PRUNE_INTERVAL_US {
            self.tenants.retain(|_, work| now_us < work.updated_at_us + ACTIVE_US);
            self.pruned_at_us = now_us;
        }
    }

    /// Returns the tenant's work as of `now_us`, or `None` if the tenant is new and there is no room for it.
    fn mark_active(&mut self, tenant: &str, now_us: u64) -> Option<&mut Work> {
        self.prune_if_due(now_us);
        if !self.tenants.contains_key(tenant) && self.tenants.len() < MAX_TENANTS {
            self.tenants.insert(tenant.to_owned(), Work::default());
        }
        let work = self.tenants.get_mut(tenant)?;
        work.decay(now_us);
        Some(work)
    }
}

/// Size of a delta in blocks, to which its cost is taken to be proportional.
pub(crate) fn cost_in_blocks(delta: &Delta) -> u64 {
    let blocks = match delta {
        Delta::Update(update) => update.blocks(),
        Delta::Event(_) => 0,
        Delta::Engine(engine) => {
            engine.update.blocks() + engine.removed.iter().map(|removed| removed.hashes.len()).sum::<usize>()
        }
    };
    DELTA_OVERHEAD_BLOCKS + blocks as u64
}
