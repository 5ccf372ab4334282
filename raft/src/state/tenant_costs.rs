//! What the reports of each tenant cost the apply thread of this node. It is measured, and no part of the state.

use prefixd_index::command::Batch;
use prefixd_index::delta::Delta;
use std::collections::{BTreeMap, HashMap};

/// Size of a delta apart from its blocks, in blocks.
const DELTA_OVERHEAD_BLOCKS: u64 = 8;
/// Microseconds for a block of a tenant that hasn't been measured.
const ASSUMED_US_PER_BLOCK: f64 = 2.0;
/// Time constant with which measurements decay, in microseconds.
const DECAY_US: f64 = 1e6;
/// Time after its last report for which a tenant counts as active, in microseconds.
const ACTIVE_US: u64 = 60_000_000;
/// Most tenants that are measured.
const MAX_TENANTS: usize = 10_000;

/// Recent work of a tenant, as sums that decay.
#[derive(Copy, Clone, Debug, Default)]
struct Work {
    blocks: f64,
    took_us: f64,
    /// Blocks that this node has submitted.
    own_blocks: f64,
    updated_at_us: u64,
}

impl Work {
    fn decay(&mut self, now_us: u64) -> &mut Self {
        // The ratios must survive a long pause.
        let kept = (-(now_us.saturating_sub(self.updated_at_us) as f64) / DECAY_US).exp().max(1e-3);
        let Self { blocks, took_us, own_blocks, .. } = *self;
        *self = Self {
            blocks: blocks * kept,
            took_us: took_us * kept,
            own_blocks: own_blocks * kept,
            updated_at_us: now_us,
        };
        self
    }
}

/// Costs of the active tenants. Times are those of the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct TenantCosts {
    tenants: HashMap<String, Work>,
    pruned_at_us: u64,
}

impl TenantCosts {
    /// Records the time of a log entry. It is divided between its tenants by their estimated costs.
    pub(crate) fn record(&mut self, batches: &[Batch], began_us: u64, now_us: u64) {
        let mut sizes: BTreeMap<&str, f64> = BTreeMap::new();
        for delta in batches.iter().flat_map(|batch| &batch.deltas) {
            *sizes.entry(delta.names().0).or_default() += cost_in_blocks(delta) as f64;
        }
        let estimated: f64 = sizes.iter().map(|(tenant, blocks)| blocks * self.us_per_block(tenant)).sum();
        for (tenant, blocks) in sizes {
            let took_us = now_us.saturating_sub(began_us) as f64 * blocks * self.us_per_block(tenant) / estimated;
            if let Some(work) = self.work(tenant, now_us) {
                work.blocks += blocks;
                work.took_us += took_us;
            }
        }
    }

    /// Records that this node submits blocks of a tenant.
    pub(crate) fn record_own(&mut self, tenant: &str, blocks: u64, now_us: u64) {
        self.work(tenant, now_us).into_iter().for_each(|work| work.own_blocks += blocks as f64);
    }

    /// Microseconds that a block of a tenant takes; above 0.
    pub(crate) fn us_per_block(&self, tenant: &str) -> f64 {
        let measured = self.tenants.get(tenant).filter(|work| work.took_us > 0.0);
        measured.map_or(ASSUMED_US_PER_BLOCK, |work| work.took_us / work.blocks)
    }

    /// Share of a tenant's blocks that come through this node.
    pub(crate) fn own_share(&self, tenant: &str) -> f64 {
        self.tenants.get(tenant).map_or(0.0, |work| (work.own_blocks / work.blocks.max(1.0)).min(1.0))
    }

    /// True if another tenant than this one is active.
    pub(crate) fn has_others(&self, tenant: &str) -> bool {
        self.tenants.len() > usize::from(self.tenants.contains_key(tenant))
    }

    fn work(&mut self, tenant: &str, now_us: u64) -> Option<&mut Work> {
        if now_us >= self.pruned_at_us + ACTIVE_US / 8 {
            self.tenants.retain(|_, work| now_us < work.updated_at_us + ACTIVE_US);
            self.pruned_at_us = now_us;
        }
        if !self.tenants.contains_key(tenant) && self.tenants.len() < MAX_TENANTS {
            self.tenants.insert(tenant.to_owned(), Work::default());
        }
        self.tenants.get_mut(tenant).map(|work| work.decay(now_us))
    }
}

/// Size of a delta in blocks, to which its cost is taken to be proportional.
pub(crate) fn cost_in_blocks(delta: &Delta) -> u64 {
    let blocks = match delta {
        Delta::Update(update) => update.blocks(),
        Delta::Event(_) => 0,
        Delta::Engine(report) => {
            report.update.blocks() + report.removed.iter().map(|removed| removed.hashes.len()).sum::<usize>()
        }
    };
    DELTA_OVERHEAD_BLOCKS + blocks as u64
}
