//! The published indexers of Dynamo and SMG.

use crate::traffic::{ENGINES, Run, Tick, mix};
use crate::{Indexer, timed};
use cpu_time::ProcessTime;
use dynamo_kv_router::indexer::concurrent_radix_tree_compressed::ConcurrentRadixTreeCompressed;
use dynamo_kv_router::indexer::{SyncIndexer, WorkerTask};
use dynamo_kv_router::protocols::{
    ExternalSequenceBlockHash, KvCacheEvent, KvCacheEventData, KvCacheRemoveData, KvCacheStoreData,
    KvCacheStoredBlockData, LocalBlockHash, RouterEvent,
};
use kv_index::{ChainBlockMap, ChainIndex, ContentHash, SequenceHash, StoredBlock};
use std::sync::Arc;
use std::time::Duration;

/// The hash of a block's own tokens, which both take beside the engine's name of the block.
fn content(hash: u64) -> u64 {
    mix(!hash)
}

/// Dynamo's compressed radix tree with one worker thread, whose CPU time counts.
pub struct Dynamo {
    tree: Arc<ConcurrentRadixTreeCompressed>,
    tasks: flume::Sender<WorkerTask>,
}

impl Dynamo {
    pub fn new() -> Self {
        let tree = Arc::new(ConcurrentRadixTreeCompressed::new());
        let (tasks, queue) = flume::unbounded();
        let worker = Arc::clone(&tree);
        std::thread::spawn(move || worker.worker(queue, None));
        Self { tree, tasks }
    }
}

fn stored_event(run: &Run) -> KvCacheEventData {
    let block = |hash| KvCacheStoredBlockData {
        block_hash: ExternalSequenceBlockHash(hash),
        tokens_hash: LocalBlockHash(content(hash)),
        mm_extra_info: None,
    };
    KvCacheEventData::Stored(KvCacheStoreData {
        parent_hash: run.parent().map(ExternalSequenceBlockHash),
        start_position: Some(run.depths.start),
        blocks: run.hashes().map(block).collect(),
    })
}

impl Indexer for Dynamo {
    fn play(&mut self, tick: &Tick) -> Duration {
        let mut tasks = Vec::new();
        for (engine, changes) in (0..).zip(&tick.engines) {
            let block_hashes = changes.removed.iter().copied().map(ExternalSequenceBlockHash).collect();
            let removed =
                (!changes.removed.is_empty()).then_some(KvCacheEventData::Removed(KvCacheRemoveData { block_hashes }));
            for data in removed.into_iter().chain(changes.stored.iter().map(stored_event)) {
                tasks.push(WorkerTask::Event(RouterEvent::new(engine, KvCacheEvent { event_id: 0, dp_rank: 0, data })));
            }
        }
        let (flush, flushed) = tokio::sync::oneshot::channel();
        tasks.push(WorkerTask::Flush(flush));
        let started = ProcessTime::now();
        let own_time = timed(|| {
            assert!(tasks.into_iter().all(|task| self.tasks.send(task).is_ok()));
            flushed.blocking_recv().expect("the worker runs");
        });
        started.elapsed().saturating_sub(own_time)
    }

    fn depth(&self, engine: usize, prompt: &Run) -> u32 {
        let hashes: Vec<_> = prompt.hashes().map(content).map(LocalBlockHash).collect();
        let found = self.tree.find_matches(&hashes, false);
        found.scores.iter().find(|(worker, _)| worker.worker_id == engine as u64).map_or(0, |(_, depth)| *depth)
    }
}

/// SMG's chain index.
pub struct Smg {
    index: ChainIndex,
    workers: Vec<(u32, ChainBlockMap)>,
}

impl Smg {
    pub fn new() -> Self {
        let index = ChainIndex::with_max_workers(ENGINES.next_multiple_of(64));
        let id = |engine: usize| index.intern_worker(&engine.to_string()).expect("there is room for each engine");
        let workers = (0..ENGINES).map(|engine| (id(engine), ChainBlockMap::default())).collect();
        Self { index, workers }
    }
}

impl Indexer for Smg {
    fn play(&mut self, tick: &Tick) -> Duration {
        let block = |hash| StoredBlock { seq_hash: SequenceHash(hash), content_hash: ContentHash(content(hash)) };
        let mut inputs = Vec::new();
        for changes in &tick.engines {
            let removed: Vec<_> = changes.removed.iter().copied().map(SequenceHash).collect();
            let convert = |run: &Run| (run.parent().map(SequenceHash), Vec::from_iter(run.hashes().map(block)));
            inputs.push((removed, Vec::from_iter(changes.stored.iter().map(convert))));
        }
        timed(|| {
            for ((id, blocks), (removed, stored)) in self.workers.iter_mut().zip(&inputs) {
                self.index.apply_removed(*id, removed, blocks);
                for (parent, run) in stored {
                    self.index.apply_stored(*id, run, *parent, blocks).expect("the parent is known");
                }
            }
        })
    }

    fn depth(&self, engine: usize, prompt: &Run) -> u32 {
        let hashes: Vec<u64> = prompt.hashes().collect();
        let mut found = 0;
        let record = |worker, depth| {
            if worker == self.workers[engine].0 {
                found = depth;
            }
        };
        self.index.score_into(&hashes, |hash| content(*hash), false, record);
        found
    }
}
