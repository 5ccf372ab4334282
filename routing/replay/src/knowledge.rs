//! What the picker knows of the engines: an index of their caches, which lags behind, and a report of each engine
//! every second.

use prefixd_routing::pick::LoadReport;
use prefixd_simulator::model::{CacheChange, Totals};
use rand::{RngExt, rngs::StdRng};
use std::collections::HashSet;

/// Time between two reports of an engine.
pub const REPORT_INTERVAL_US: u64 = 1_000_000;
/// Shortest and longest delay until the index has a change of a cache.
const DELAY_US: (f64, f64) = (10_000.0, 100_000.0);

/// Load that an engine reported last.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
pub struct Report {
    /// Its requests. The time of the report is 0 if there was none.
    pub load: LoadReport,
    /// The counters of the engine.
    pub totals: Totals,
}

/// Index and reports.
pub struct Knowledge {
    /// Blocks on the GPUs of each engine.
    index: Vec<HashSet<u64>>,
    /// Blocks in the host tier of each engine.
    host_index: Vec<HashSet<u64>>,
    /// Newest report of each engine.
    pub reports: Vec<Report>,
    /// Time at which the index has the newest change of each engine.
    last_change_us: Vec<u64>,
}

impl Knowledge {
    /// Creates the knowledge of engines that have reported nothing.
    pub fn new(engines: usize) -> Self {
        Self {
            index: vec![HashSet::new(); engines],
            host_index: vec![HashSet::new(); engines],
            reports: vec![Report::default(); engines],
            last_change_us: vec![0; engines],
        }
    }

    /// Returns when the index gets a change that an engine makes now. Changes of an engine stay in order.
    pub fn arrival_us(&mut self, now_us: u64, engine: usize, rng: &mut StdRng) -> u64 {
        let (shortest, longest) = DELAY_US;
        let delay = shortest * (longest / shortest).powf(rng.random::<f64>());
        let last = &mut self.last_change_us[engine];
        *last = (*last).max(now_us + delay as u64);
        *last
    }

    /// Changes what the index has of an engine.
    pub fn apply(&mut self, engine: usize, change: &CacheChange) {
        apply(&mut self.index[engine], change);
    }

    /// Changes what the index has of an engine's host tier.
    pub fn apply_to_host(&mut self, engine: usize, change: &CacheChange) {
        apply(&mut self.host_index[engine], change);
    }

    /// Returns true if an engine has a block in any tier, according to the index.
    pub fn has(&self, engine: usize, block: u64) -> bool {
        [&self.index, &self.host_index].iter().any(|tier| tier.get(engine).is_some_and(|all| all.contains(&block)))
    }

    /// Returns for each engine how many leading blocks of a prompt its GPUs have, according to the index.
    pub fn cached_blocks(&self, prompt: &[u64]) -> Vec<u32> {
        leading_blocks(&self.index, prompt)
    }

    /// Like [`Knowledge::cached_blocks`], for the host tiers.
    pub fn host_blocks(&self, prompt: &[u64]) -> Vec<u32> {
        leading_blocks(&self.host_index, prompt)
    }
}

fn apply(blocks: &mut HashSet<u64>, change: &CacheChange) {
    for block in &change.evicted {
        blocks.remove(block);
    }
    for stored in &change.stored {
        blocks.extend(&stored.prompt[stored.new.clone()]);
    }
}

fn leading_blocks(tier: &[HashSet<u64>], prompt: &[u64]) -> Vec<u32> {
    let run = |blocks: &HashSet<u64>| prompt.iter().take_while(|block| blocks.contains(block)).count() as u32;
    tier.iter().map(run).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_simulator::model::StoredBlocks;
    use rand::SeedableRng;

    #[test]
    fn changes_of_an_engine_arrive_late_and_in_order() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut knowledge = Knowledge::new(2);
        let times: Vec<u64> = (0..1_000).map(|at| knowledge.arrival_us(at * 10_000, 0, &mut rng)).collect();
        assert!(times.is_sorted());
        for (at, time) in times.iter().enumerate() {
            let delay = time - at as u64 * 10_000;
            assert!((10_000..=100_000).contains(&delay), "{delay}");
        }
        assert!(knowledge.arrival_us(0, 1, &mut rng) <= 100_000, "engines don't wait for each other");
    }

    #[test]
    fn index_counts_leading_blocks() {
        let mut knowledge = Knowledge::new(2);
        let stored = |prompt: &[u64], new| vec![StoredBlocks { request: 0, prompt: prompt.into(), new }];
        knowledge.apply(1, &CacheChange { evicted: vec![], stored: stored(&[1, 2, 3], 0..3) });
        knowledge.apply(1, &CacheChange { evicted: vec![2], stored: stored(&[9, 4], 1..2) });
        assert_eq!(knowledge.cached_blocks(&[1, 2, 3]), [0, 1]);
        assert_eq!(knowledge.cached_blocks(&[3, 4, 5]), [0, 2]);
        assert!(
            knowledge.has(1, 4)
                && !knowledge.has(1, 9)
                && !knowledge.has(1, 2)
                && !knowledge.has(0, 4)
                && !knowledge.has(9, 4)
        );
    }
}
