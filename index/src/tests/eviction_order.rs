//! Tests that the order of eviction doesn't depend on the layout of the store. Two members apply the same commands to a
//! full index. One keeps running, and the other reloads its snapshot at random moments, which gives it other slabs and
//! new heaps. They must agree after every command.

use crate::command::{Batch, ClusterMeta, Command, EntryAccesses, StampedCommand};
use crate::delta::{Chain, Delta, EngineDelta, EntryGroup, Event, EventKind, PackedHashes, RemovedHashes, Update};
use crate::engine::{EngineInfo, Registration, ReplicaId};
use crate::policy::{EvictionPolicy, PolicySet, TenantPolicy};
use crate::tests::{TestRng, snapshots};
use crate::{Index, LookupRequest, LookupScratch, SnapshotLoader};
use prefixd_test_seeds::{scaled, seeds};
use std::ops::Range;

const TENANT: &str = "t";
const REPLICAS: [&str; 3] = ["a", "b", "c"];
const BLOCK_TOKENS: i32 = 16;
const STEPS: u64 = 400;

/// Consecutive blocks of a prompt.
#[derive(Clone)]
struct Blocks {
    prompt: u64,
    positions: Range<u64>,
}

impl Blocks {
    fn hashes(&self) -> Vec<[u8; 8]> {
        self.positions.clone().map(|position| TestRng(self.prompt << 32 | position).next().to_be_bytes()).collect()
    }

    /// Adds the blocks as single entries, each with the tokens of the prompt up to its end.
    fn add_singles(&self, entries: &mut Vec<EntryGroup>) {
        for (position, hash) in self.positions.clone().zip(self.hashes()) {
            EntryGroup::add(entries, &"".into(), 1, None, Some((&hash, BLOCK_TOKENS * (position as i32 + 1))));
        }
    }

    fn add_chain(&self, entries: &mut Vec<EntryGroup>) {
        let hashes = self.hashes();
        EntryGroup::add(entries, &"".into(), 1, Chain::pack(&hashes, &vec![BLOCK_TOKENS; hashes.len()]), None);
    }
}

fn update(replica: &str, timestamp_us: u64, entries: Vec<EntryGroup>) -> Update {
    let [tenant, model, replica, scheme] = [TENANT, "m", replica, "s"].map(str::to_owned);
    Update { tenant, model, replica, scheme, timestamp_us, entries, stats: None }
}

/// Returns an update with one chain, or with single entries if the blocks don't begin the prompt.
fn report(replica: &str, timestamp_us: u64, prompt: u64, positions: Range<u64>) -> Delta {
    let mut entries = Vec::new();
    let blocks = Blocks { prompt, positions };
    if blocks.positions.start == 0 {
        blocks.add_chain(&mut entries);
    } else {
        blocks.add_singles(&mut entries);
    }
    Delta::Update(update(replica, timestamp_us, entries))
}

fn replica_id(replica: &str) -> ReplicaId {
    ReplicaId { tenant: TENANT.into(), model: "m".into(), replica: replica.into() }
}

/// Two members of a cluster, and the random producers that report to them.
struct Run {
    seed: u64,
    rng: TestRng,
    running: Index,
    reloading: Index,
    now_us: u64,
    /// Sequence number of the latest batch or engine delta.
    sequence: u64,
    replicas: &'static [&'static str],
    /// Number of the latest prompt.
    last_prompt: u64,
    /// Number of recent prompts that the producers report.
    live_prompts: u64,
    prompt_blocks: u64,
    /// On average, the time advances after this many commands.
    commands_per_tick: u64,
    names_periods: bool,
    evicted_entries: u64,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = TestRng(seed);
        Self {
            seed,
            running: Index::new(seed),
            reloading: Index::new(!seed),
            now_us: 1_000,
            sequence: 0,
            replicas: &REPLICAS[..1 + rng.below(3) as usize],
            last_prompt: 1_000,
            live_prompts: *rng.choose(&[2, 5, 30]),
            prompt_blocks: *rng.choose(&[4, 10, 40]),
            commands_per_tick: *rng.choose(&[1, 5, 100]),
            names_periods: rng.one_in(2),
            evicted_entries: 0,
            rng,
        }
    }

    fn apply(&mut self, command: Command) {
        let log_index = self.running.applied_index() + 1;
        let stamped = StampedCommand { stamp_us: self.now_us, command };
        let applied = self.running.apply(log_index, &stamped);
        let at = format!("seed {}, command {log_index}", self.seed);
        assert_eq!(self.reloading.apply(log_index, &stamped), applied, "{at}: {stamped:?}");
        assert_eq!(self.reloading.digest(), self.running.digest(), "{at}: {stamped:?}");
        let evictions = applied.evictions;
        self.evicted_entries += evictions.lru_cap + evictions.lfu_cap + evictions.over_quota.values().sum::<u64>();
    }

    fn apply_deltas(&mut self, deltas: Vec<Delta>) {
        self.sequence += 1;
        self.apply(Command::Deltas(vec![Batch { session: 1, sequence: self.sequence, deltas }]));
    }

    fn reload(&mut self) {
        let (digest, records) = snapshots::records(&mut self.reloading);
        let mut loader = SnapshotLoader::new(self.rng.next());
        for record in records {
            loader.push(record).unwrap();
        }
        self.reloading = loader.finish(self.running.applied_index(), digest).unwrap();
    }

    fn set_cap(&mut self, max_entries: u64) {
        self.apply(Command::ClusterMeta(ClusterMeta { max_entries, ..ClusterMeta::default() }));
    }

    fn set_cap_and_random_limits(&mut self, max_entries: u64) {
        let slice_entries = *self.rng.choose(&[3, 2_048, 2_048]);
        let default_ttl_us = *self.rng.choose(&[40, 1 << 40, 1 << 40]);
        let meta = ClusterMeta { max_entries, slice_entries, default_ttl_us, ..ClusterMeta::default() };
        self.apply(Command::ClusterMeta(meta));
    }

    fn set_policy(&mut self, eviction: EvictionPolicy, quota: Option<u64>) {
        let mut policies = PolicySet::default();
        policies.policies.insert(TENANT.into(), TenantPolicy { eviction, ..TenantPolicy::default() });
        policies.quotas.extend(quota.map(|quota| (TENANT.into(), quota)));
        self.apply(Command::SetPolicy(policies));
    }

    fn register(&mut self, replica: &str) {
        let info = EngineInfo { block_tokens: BLOCK_TOKENS as u32, scheme: "s".into(), ..EngineInfo::default() };
        let registration = Registration { number: 1, cluster_id: 1, id: replica_id(replica), is_new_cache: true, info };
        self.apply(Command::RegisterEngine(Box::new(registration)));
    }

    /// Returns a registered engine's delta, or `None` if the replica isn't registered.
    fn engine_delta(&mut self, update: Update, period_us: u64, removed: Vec<RemovedHashes>) -> Option<Delta> {
        let epoch = self.running.view().engine(&replica_id(&update.replica))?.engine.epoch;
        self.sequence += 1;
        let sequence = self.sequence;
        let delta = EngineDelta { epoch, sequence, period_us, is_cleared: false, removed, update, is_leaving: false };
        Some(Delta::Engine(Box::new(delta)))
    }

    /// Adds entries that make the tenant large enough for batches. They have the current time as their period, so
    /// they outlast the blocks that are reported without a period.
    fn add_ballast(&mut self, count: u64) {
        self.register("ballast");
        let mut entries = Vec::new();
        for prompt in 0..count / 100 {
            Blocks { prompt, positions: 0..100 }.add_singles(&mut entries);
        }
        let delta = self.engine_delta(update("ballast", 0, entries), u64::MAX, Vec::new());
        self.apply_deltas(Vec::from_iter(delta));
    }

    /// Returns a whole recent prompt or any part of it.
    fn random_blocks(&mut self) -> Blocks {
        let prompt = self.last_prompt - self.rng.below(self.live_prompts);
        let start = self.rng.below(self.prompt_blocks);
        let positions = match self.rng.below(6) {
            0 => 0..self.prompt_blocks,
            1 => 0..start + 1,
            2 => start..self.prompt_blocks,
            3 => start..start + 2,
            _ => start..start + 1,
        };
        Blocks { prompt, positions }
    }

    fn random_entries(&mut self) -> Vec<EntryGroup> {
        let mut entries = Vec::new();
        let max_parts = *self.rng.choose(&[1, 1, 3, 30]);
        for _ in 0..=self.rng.below(max_parts) {
            self.last_prompt += u64::from(self.rng.one_in(10));
            let blocks = self.random_blocks();
            if blocks.positions.start == 0 && self.rng.one_in(2) {
                blocks.add_chain(&mut entries);
            } else {
                blocks.add_singles(&mut entries);
            }
        }
        entries
    }

    fn random_report(&mut self) -> Delta {
        let replica = *self.rng.choose(self.replicas);
        let timestamp_us = if self.rng.one_in(8) { self.now_us - self.rng.below(4) } else { 0 };
        let update = update(replica, timestamp_us, self.random_entries());
        let mut removed = Vec::new();
        if self.rng.one_in(10) {
            let hashes = PackedHashes::pack(&self.random_blocks().hashes()).unwrap();
            removed.push(RemovedHashes { adapter: "".into(), hashes });
        }
        let period_us = if self.names_periods { self.running.view().status().period.start_us } else { 0 };
        // Any producer can report under the name of a registered engine.
        let is_from_engine = !self.rng.one_in(6);
        match self.engine_delta(update.clone(), period_us, removed) {
            Some(delta) if is_from_engine => delta,
            _ => Delta::Update(update),
        }
    }

    fn random_delta(&mut self) -> Delta {
        let kind = match self.rng.below(200) {
            0 => EventKind::AllCleared,
            1..15 => EventKind::PrefixEvicted { hash: self.random_blocks().hashes()[0].into(), adapter: String::new() },
            _ => return self.random_report(),
        };
        let ReplicaId { tenant, model, replica } = replica_id(self.rng.choose::<&str>(self.replicas));
        Delta::Event(Event { kind, tenant, model, replica })
    }

    fn random_accesses(&mut self) -> EntryAccesses {
        let ReplicaId { tenant, model, replica } = replica_id(self.rng.choose::<&str>(self.replicas));
        let hashes = self.random_blocks().hashes();
        let counts = vec![1; hashes.len()];
        let hashes = PackedHashes::pack(&hashes).unwrap();
        EntryAccesses { tenant, model, scheme: "s".into(), adapter: String::new(), replica, hashes, counts }
    }

    fn step(&mut self) {
        self.now_us += u64::from(self.rng.one_in(self.commands_per_tick));
        match self.rng.below(20) {
            0 => self.apply(Command::Sweep),
            1 => {
                let accesses = self.random_accesses();
                self.apply(Command::AccessCounts(vec![accesses]));
            }
            _ => {
                let count = *self.rng.choose(&[1, 1, 1, 4]);
                let deltas = (0..count).map(|_| self.random_delta()).collect();
                self.apply_deltas(deltas);
            }
        }
    }

    /// Applies random commands, and reloads the snapshot once in `steps_per_reload` on average.
    fn play(&mut self, steps_per_reload: u64) {
        for _ in 0..STEPS {
            self.step();
            if self.rng.one_in(steps_per_reload) {
                self.reload();
            }
        }
    }
}

#[test]
fn a_member_that_reloads_snapshots_evicts_the_same_entries() {
    let mut evicted_entries = 0;
    for seed in seeds(scaled(200)) {
        let mut run = Run::new(seed);
        let cap = *run.rng.choose(&[6, 20, 60, 200, 600]);
        run.set_cap_and_random_limits(cap);
        let eviction = *run.rng.choose(&[EvictionPolicy::Lru, EvictionPolicy::Lru, EvictionPolicy::Lfu]);
        let quota = run.rng.one_in(4).then_some(cap / 2);
        run.set_policy(eviction, quota);
        for replica in run.replicas {
            if run.rng.one_in(2) {
                run.register(replica);
            }
        }
        run.play(10);
        evicted_entries += run.evicted_entries;
    }
    assert!(evicted_entries > 0);
}

#[test]
fn a_member_that_reloads_snapshots_evicts_the_same_batches() {
    let mut evicted_entries = 0;
    for seed in seeds(scaled(8)) {
        let mut run = Run::new(seed);
        // A batch has two or three entries.
        let ballast = *run.rng.choose(&[8_200, 12_300]);
        let room = *run.rng.choose(&[20, 200, 600]);
        run.set_cap_and_random_limits(ballast + room);
        for replica in run.replicas {
            run.register(replica);
        }
        run.add_ballast(ballast);
        run.play(50);
        evicted_entries += run.evicted_entries;
    }
    assert!(evicted_entries > 0);
}

#[test]
fn a_deeper_block_is_evicted_first_after_a_heap_was_compacted() {
    let mut run = Run::new(0);
    run.set_cap(144);
    run.apply_deltas(vec![report("a", 900, 1, 0..1), report("b", 900, 2, 0..2)]);
    run.apply(Command::Sweep);
    // With so many slabs, the heap of the replica is compacted.
    run.apply_deltas((10..80).map(|prompt| report("a", 0, prompt, 0..2)).collect());
    run.reload();
    run.apply_deltas(vec![report("a", 900, 1, 0..3)]);
    assert_eq!(run.evicted_entries, 1);
}

#[test]
fn a_slab_that_another_replica_splits_keeps_its_order() {
    let mut run = Run::new(0);
    run.set_cap(10);
    run.set_policy(EvictionPolicy::Lfu, None);
    run.apply_deltas(vec![report("b", 0, 2, 0..1), report("c", 0, 3, 0..1)]);
    // The two oldest entries are at the opposite ends of a slab.
    run.apply_deltas(vec![report("a", 903, 1, 0..8), report("a", 901, 1, 0..1), report("a", 902, 1, 7..8)]);
    run.apply(Command::Sweep);
    run.reload();
    run.apply_deltas(vec![report("b", 0, 1, 3..5)]);
    assert_eq!(run.evicted_entries, 2);
    let block_hashes = &Blocks { prompt: 1, positions: 1..8 }.hashes();
    let request = LookupRequest { tenant: TENANT, model: "m", scheme: "s", block_hashes, ..LookupRequest::default() };
    let held = run.running.view().matches(
        &request,
        crate::MatchRule::LeadingRun,
        None,
        run.now_us,
        &mut LookupScratch::default(),
        |all| all.get("a"),
    );
    assert_eq!(held.map(|held| held.blocks), Some(6), "only the blocks between the two ends remain");
}

#[test]
fn a_batch_follows_the_last_unregistered_entry_of_a_replica() {
    let mut run = Run::new(0);
    run.add_ballast(8_200);
    run.register("a");
    // The first report of an engine clears its replica.
    let first_report = run.engine_delta(update("a", 0, Vec::new()), 1, Vec::new());
    run.apply_deltas(Vec::from_iter(first_report));
    run.apply_deltas(vec![report("a", 0, 100, 5..6)]);
    run.apply_deltas((101..171).map(|prompt| report("a", 0, prompt, 0..2)).collect());
    run.apply(Command::Sweep);
    // The engine takes over all entries but one. Their outdated keys make the oldest group look too large to search.
    let mut entries = Vec::new();
    for prompt in 101..171 {
        Blocks { prompt, positions: 0..2 }.add_chain(&mut entries);
    }
    let delta = run.engine_delta(update("a", 0, entries), 1, Vec::new());
    run.apply_deltas(Vec::from_iter(delta));
    run.reload();
    run.set_cap(run.running.totals().entries - 2);
    run.apply(Command::Sweep);
    assert_eq!(run.evicted_entries, 1 + 2, "the unregistered entry and one batch");
}
