//! Replays recorded logs and compares the digest after each command. This test
//! fails if the meaning of a log entry changes. testdata/logs explains how they were made; `PREFIXD_RECORD_LOGS=1`
//! records missing ones and never overwrites a file.

use crate::Index;
use crate::applied::Applied;
use crate::command::{Batch, ClusterMeta, Command, StampedCommand};
use crate::delta::{Chain, Delta, EngineDelta, EntryGroup, PackedHashes, RemovedHashes, Update};
use crate::engine::{EngineInfo, Registration, ReplicaId};
use crate::tests::TestRng;
use crate::tests::commands::CommandGenerator;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

/// Recorded log.
#[derive(Default, Serialize, Deserialize)]
struct Recorded {
    commands: Vec<StampedCommand>,
    digests: Vec<u128>,
}

const SEEDS: [u64; 4] = [5_001, 5_002, 5_003, 5_004];
const STEPS: usize = 120;
/// The cap in the logs of a full index. A batch then has three entries.
const FULL_ENTRIES: u64 = 12_500;
/// Number of reports in those logs.
const FULL_STEPS: u64 = 360;
const BLOCK_TOKENS: i32 = 16;

impl Recorded {
    fn apply(&mut self, index: &mut Index, stamped: StampedCommand) {
        index.apply(self.commands.len() as u64, &stamped);
        self.digests.push(index.digest());
        self.commands.push(stamped);
    }
}

fn record(seed: u64) -> Recorded {
    let (mut generator, mut index) = (CommandGenerator::new(seed), Index::new(seed));
    let mut recorded = Recorded::default();
    for _ in 0..STEPS {
        recorded.apply(&mut index, StampedCommand { command: generator.command(), stamp_us: generator.now });
    }
    recorded
}

/// Records engines that report more blocks than the index has room for. They begin, continue and evict prompts.
fn record_full_index(seed: u64, names_periods: bool) -> Recorded {
    let mut rng = TestRng(seed);
    let mut index = Index::new(seed);
    let mut recorded = Recorded::default();
    let meta = ClusterMeta { max_entries: FULL_ENTRIES, ..ClusterMeta::default() };
    recorded.apply(&mut index, StampedCommand { command: Command::ClusterMeta(meta), stamp_us: 1 });
    let engines = ["a", "b", "c"].map(|name| ReplicaId { tenant: "t".into(), model: "m".into(), replica: name.into() });
    for id in engines.clone() {
        let info = EngineInfo { block_tokens: BLOCK_TOKENS as u32, scheme: "s".into(), ..EngineInfo::default() };
        let registration = Registration { number: 1, cluster_id: 1, id, is_new_cache: true, info };
        let command = Command::RegisterEngine(Box::new(registration));
        recorded.apply(&mut index, StampedCommand { command, stamp_us: 1 });
    }
    for sequence in 1..=FULL_STEPS {
        let id = rng.choose(&engines).clone();
        let epoch = index.view().engine(&id).unwrap().engine.epoch;
        let period_us = if names_periods { index.view().status().period.start_us } else { 0 };
        let mut removed = Vec::new();
        if rng.one_in(10) {
            let hashes = PackedHashes::pack(&prompt_hashes(rng.below(sequence), 20..30)).unwrap();
            removed.push(RemovedHashes { adapter: "".into(), hashes });
        }
        let ReplicaId { tenant, model, replica } = id;
        let entries = random_entries(&mut rng, sequence);
        let update = Update { tenant, model, replica, scheme: "s".into(), timestamp_us: 0, entries, stats: None };
        let delta = if rng.one_in(20) {
            // Any producer can report under the name of a registered engine.
            Delta::Update(update)
        } else {
            let delta =
                EngineDelta { epoch, sequence, period_us, is_cleared: false, removed, update, is_leaving: false };
            Delta::Engine(Box::new(delta))
        };
        let command = Command::Deltas(vec![Batch { session: 1, sequence, deltas: vec![delta] }]);
        // Several reports have the same time.
        recorded.apply(&mut index, StampedCommand { command, stamp_us: 1_000 * (1 + sequence / 3) });
    }
    recorded
}

fn prompt_hashes(prompt: u64, positions: Range<u64>) -> Vec<[u8; 8]> {
    positions.map(|position| TestRng(prompt << 32 | position).next().to_be_bytes()).collect()
}

/// Returns the beginning of a new or recent prompt, and sometimes its next blocks as single entries.
fn random_entries(rng: &mut TestRng, newest_prompt: u64) -> Vec<EntryGroup> {
    let prompt = if rng.one_in(5) { newest_prompt.saturating_sub(rng.below(20)) } else { newest_prompt };
    let blocks = 10 + rng.below(120);
    let hashes = prompt_hashes(prompt, 0..blocks);
    let mut entries = Vec::new();
    EntryGroup::add(&mut entries, &"".into(), 1, Chain::pack(&hashes, &vec![BLOCK_TOKENS; hashes.len()]), None);
    if rng.one_in(3) {
        let positions = blocks..blocks + rng.below(20);
        for (position, hash) in positions.clone().zip(prompt_hashes(prompt, positions)) {
            EntryGroup::add(&mut entries, &"".into(), 1, None, Some((&hash, BLOCK_TOKENS * (position as i32 + 1))));
        }
    }
    entries
}

/// Replays a log, and passes each command to `observe` with its outcome and the index after it.
fn replay(seed: u64, record: impl Fn() -> Recorded, mut observe: impl FnMut(&Command, &Applied, &Index)) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/logs/{seed}.bin"));
    if std::env::var_os("PREFIXD_RECORD_LOGS").is_some() && !path.exists() {
        std::fs::write(&path, bincode::serialize(&record()).unwrap()).unwrap();
    }
    let recorded: Recorded = bincode::deserialize(&std::fs::read(&path).unwrap()).unwrap();
    assert_eq!(recorded.commands.len(), recorded.digests.len());
    let mut index = Index::new(seed);
    for (at, (stamped, digest)) in (0..).zip(recorded.commands.iter().zip(&recorded.digests)) {
        let applied = index.apply(at, stamped);
        assert_eq!(index.digest(), *digest, "log {seed}, command {at}: {stamped:?}");
        observe(&stamped.command, &applied, &index);
    }
}

#[test]
fn recorded_logs_still_give_the_same_digests() {
    let mut has_weights = false;
    for seed in SEEDS {
        replay(seed, || record(seed), |command, _, _| has_weights |= matches!(command, Command::SetEntryWeights(_)));
    }
    assert!(has_weights, "the log in tests/fixtures has all other commands, but relies on these logs for the weights");
}

#[test]
fn a_full_index_still_evicts_the_same_batches() {
    for (seed, names_periods) in [(5_005, true), (5_006, false)] {
        let mut batches = 0;
        let mut periods = BTreeSet::new();
        let observe = |command: &Command, applied: &Applied, index: &Index| {
            // Only a batch evicts more entries than the index has too many.
            if applied.evictions.lru_cap > 0 && index.capped_entries() < FULL_ENTRIES {
                batches += 1;
            }
            if let Command::Deltas(reports) = command
                && let Delta::Engine(delta) = &reports[0].deltas[0]
            {
                periods.insert(delta.period_us);
            }
        };
        replay(seed, || record_full_index(seed, names_periods), observe);
        assert!(batches >= 30, "log {seed}: {batches} commands have ended with a batch");
        assert_eq!(periods.len() > 4, names_periods, "log {seed}: {periods:?}");
    }
}
