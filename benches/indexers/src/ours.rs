//! prefixd's index. Like a node, it decodes each log entry, applies it, and keeps its changes for watchers.

use crate::traffic::{Changes, ENGINES, Run, START_US, Tick};
use crate::{Indexer, timed};
use prefixd_index::command::{Batch, ClusterMeta, Command, StampedCommand};
use prefixd_index::delta::{Chain, Delta, EngineDelta, EntryGroup, PackedHashes, RemovedHashes, Update};
use prefixd_index::engine::{EngineInfo, Registration, ReplicaId};
use prefixd_index::{Index, LookupRequest, LookupScratch, RankConfig, RecordedChanges};
use std::collections::VecDeque;
use std::time::Duration;

/// The leader makes a log entry every 50 ms.
const ENGINES_PER_ENTRY: usize = ENGINES / 2;
const KEPT_CHANGES: usize = 250_000;
const BLOCK_TOKENS: i32 = 16;
const GPU_TIER: i32 = 1;

pub struct Ours {
    index: Index,
    history: VecDeque<RecordedChanges>,
    kept_changes: usize,
    epochs: Vec<u64>,
}

fn id(engine: usize) -> ReplicaId {
    ReplicaId { tenant: "default".into(), model: "m".into(), replica: format!("vllm-decode-7d9f8c6b5-{engine:05}") }
}

impl Ours {
    pub fn new(max_entries: u64) -> Self {
        let mut ours = Self { index: Index::new(7), history: VecDeque::new(), kept_changes: 0, epochs: Vec::new() };
        ours.commit(START_US, Command::ClusterMeta(ClusterMeta { max_entries, ..ClusterMeta::default() }));
        for engine in 0..ENGINES {
            let info = EngineInfo { block_tokens: BLOCK_TOKENS as u32, scheme: "vllm".into(), ..EngineInfo::default() };
            let registration = Registration { number: 1, cluster_id: 1, id: id(engine), is_new_cache: true, info };
            ours.commit(START_US, Command::RegisterEngine(Box::new(registration)));
            ours.epochs.push(ours.index.applied_index());
        }
        ours
    }

    fn commit(&mut self, stamp_us: u64, command: Command) -> Duration {
        let entry = bincode::serialize(&StampedCommand { stamp_us, command }).expect("a command can be encoded");
        timed(|| {
            let command = bincode::deserialize(&entry).expect("it was just encoded");
            let applied = self.index.apply(self.index.applied_index() + 1, &command);
            assert_eq!(applied.refused + applied.stale_reports, 0);
            let changes = self.index.take_changes();
            self.kept_changes += changes.len();
            self.history.push_back(changes);
            while let Some(oldest) = self.history.pop_front_if(|_| self.kept_changes > KEPT_CHANGES) {
                self.kept_changes -= oldest.len();
            }
        })
    }

    fn report(&self, period_us: u64, engine: usize, changes: &Changes) -> Delta {
        let adapter = "".into();
        let mut entries = Vec::new();
        for run in &changes.reported {
            let hashes: Vec<[u8; 8]> = run.hashes().map(u64::to_be_bytes).collect();
            if run.depths.start == 0 {
                let chain = Chain::pack(&hashes, &vec![BLOCK_TOKENS; hashes.len()]);
                EntryGroup::add(&mut entries, &adapter, GPU_TIER, chain, None);
                continue;
            }
            for (depth, hash) in run.depths.clone().zip(&hashes) {
                EntryGroup::add(
                    &mut entries,
                    &adapter,
                    GPU_TIER,
                    None,
                    Some((hash, BLOCK_TOKENS * (depth as i32 + 1))),
                );
            }
        }
        let removed: Vec<[u8; 8]> = changes.removed.iter().map(|hash| hash.to_be_bytes()).collect();
        let removed = PackedHashes::pack(&removed).filter(|hashes| !hashes.is_empty());
        let ReplicaId { tenant, model, replica } = id(engine);
        Delta::Engine(Box::new(EngineDelta {
            epoch: self.epochs[engine],
            sequence: self.index.applied_index(),
            period_us,
            is_cleared: false,
            removed: Vec::from_iter(removed.map(|hashes| RemovedHashes { adapter, hashes })),
            update: Update { replica, tenant, model, scheme: "vllm".into(), timestamp_us: 0, entries, stats: None },
            is_leaving: false,
        }))
    }
}

impl Indexer for Ours {
    fn play(&mut self, tick: &Tick) -> Duration {
        let engines: Vec<_> = tick.engines.iter().enumerate().collect();
        let mut time = Duration::ZERO;
        for engines in engines.chunks(ENGINES_PER_ENTRY) {
            let deltas =
                engines.iter().map(|(engine, changes)| self.report(tick.period_us, *engine, changes)).collect();
            let batch = Batch { session: 1, sequence: self.index.applied_index(), deltas };
            time += self.commit(tick.time_us, Command::Deltas(vec![batch]));
        }
        time
    }

    fn depth(&self, engine: usize, prompt: &Run) -> u32 {
        let hashes: Vec<[u8; 8]> = prompt.hashes().map(u64::to_be_bytes).collect();
        let counts = vec![BLOCK_TOKENS; hashes.len()];
        let request = LookupRequest {
            tenant: "default",
            model: "m",
            scheme: "vllm",
            block_hashes: &hashes[..],
            block_token_counts: &counts,
            ..LookupRequest::default()
        };
        let (config, mut scratch) = (RankConfig::default(), LookupScratch::default());
        self.index.view().with_answer(&request, self.index.time_us(), &config, &mut scratch, &|| false, |answer| {
            let own = answer.scores().find(|score| **score.replica == *id(engine).replica);
            own.map_or(0, |score| (score.matched_tokens / BLOCK_TOKENS) as u32)
        })
    }
}
