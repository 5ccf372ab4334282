//! Benchmark of the reports of registered engines whose caches are full, so that each stored block evicts another.

use super::meter::{cpu_seconds, print_result};
use super::sets::{Log, TestRng, singles, update};
use prefixd_index::command::Command;
use prefixd_index::delta::{Delta, EngineDelta, PackedHashes, RemovedHashes};
use prefixd_index::engine::{EngineInfo, Registration, ReplicaId};
use std::collections::VecDeque;

const BLOCK_TOKENS: i32 = 16;
/// Blocks in the cache of an engine.
const CAPACITY: usize = 10_000;
/// Reports in a log entry.
const BATCH: usize = 8;

struct Engine {
    number: u64,
    epoch: u64,
    sequence: u64,
    /// Hashes of each report that is still cached, the oldest first.
    cached: VecDeque<Vec<[u8; 8]>>,
}

impl Engine {
    fn register(log: &mut Log, number: u64) -> Self {
        let id = ReplicaId { tenant: "tenant".into(), model: "model".into(), replica: format!("replica-{number}") };
        let info = EngineInfo { block_tokens: BLOCK_TOKENS as u32, scheme: "vllm".into(), ..EngineInfo::default() };
        let registration = Registration { number, cluster_id: 1, id, is_new_cache: true, info };
        log.apply(Command::RegisterEngine(Box::new(registration)));
        Self { number, epoch: log.index.applied_index(), sequence: 0, cached: VecDeque::new() }
    }

    /// Stores the end of a prompt and, as a fifth of the blocks, single blocks of answers. Evicts the oldest report.
    fn report(&mut self, blocks: usize, rng: &mut TestRng) -> Delta {
        let hashes: Vec<[u8; 8]> = (0..blocks).map(|_| rng.below(u64::MAX).to_be_bytes()).collect();
        let mut position = |at| if at < blocks * 4 / 5 { 128 + at as i32 } else { 256 + rng.below(3_840) as i32 };
        let group = singles(hashes.iter().enumerate().map(|(at, hash)| (&hash[..], position(at) * BLOCK_TOKENS)));
        let Delta::Update(update) = update(self.number, vec![group]) else { unreachable!() };
        self.cached.push_back(hashes);
        let evicted = (self.cached.len() * blocks > CAPACITY).then(|| self.cached.pop_front()).flatten();
        let removed = evicted.and_then(|mut hashes| {
            hashes.reverse();
            Some(RemovedHashes { adapter: "".into(), hashes: PackedHashes::pack(&hashes)? })
        });
        self.sequence += 1;
        Delta::Engine(Box::new(EngineDelta {
            epoch: self.epoch,
            sequence: self.sequence,
            period_us: 0,
            is_cleared: false,
            removed: removed.into_iter().collect(),
            update,
            is_leaving: false,
        }))
    }
}

/// Fills the caches of fleets, and replaces their content three times. The sizes span one step of the table's growth.
pub fn full_caches() {
    for (size, blocks) in [(200, 50), (200, 160), (215, 160), (230, 160), (245, 160)] {
        let (mut log, mut rng) = (Log::new(0), TestRng(1));
        let mut engines: Vec<Engine> = (0..size).map(|number| Engine::register(&mut log, number)).collect();
        let rounds = CAPACITY / blocks;
        let mut replace_content = || {
            let mut commands = Vec::new();
            for _ in 0..rounds {
                for engines in engines.chunks_mut(BATCH) {
                    commands.push(log.command(engines.iter_mut().map(|e| e.report(blocks, &mut rng)).collect()));
                }
            }
            cpu_seconds(|| log.replay(commands)).0 * 1e9 / (rounds * blocks * engines.len()) as f64
        };
        let [first, _, _, last] = std::array::from_fn(|_| replace_content());
        let name = format!("{size} engines, reports of {blocks}");
        print_result(&format!("{name}, store"), first, "CPU-ns a block");
        print_result(&format!("{name}, and evict"), last, "CPU-ns a block");
    }
}
