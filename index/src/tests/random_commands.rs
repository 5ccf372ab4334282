//! Applies random commands to the index and to the model, and compares everything after each one: digest, sizes,
//! report, aggregates and lookups. Now and then a snapshot is taken while commands are applied, and the test
//! continues with the index that was loaded from it. Listings run all the time, one page after each command.
//!
//! `PREFIXD_INDEX_STEPS` sets the number of commands for each seed.

use crate::catalog::engines::EngineSummary;
use crate::command::{ClusterMeta, Command, StampedCommand};
use crate::delta::{Delta, Heartbeat, Stats};
use crate::engine::{RegisteredEngine, SilentEngine};
use crate::lookup::config::RankConfig;
use crate::policy::PolicySet;
use crate::snapshot::SnapshotSlice;
use crate::template::TemplateChange;
use crate::tests::commands::{ADAPTERS, CommandGenerator, MODELS, REPLICAS, SCHEMES, TENANTS};
use crate::tests::explain;
use crate::tests::model::{Key, Model, PROBE};
use crate::tests::{TestRng, setting};
use crate::{
    CacheChange, ChangeKind, ChangedPrefix, EntryFilter, Gate, Index, InputKind, Listing, LookupRequest, LookupScratch,
    MatchRule, Prompt, Reason, RecordDigest, ReplicaMatch, SnapshotAborted, SnapshotLoader, Totals,
};
use prefixd_test_seeds::{scaled, seeds};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// (seed, steps) that failed before. Failures found with earlier versions of the generator are kept in testdata/cases
/// ("with a TTL of 0 stats are ignored").
const CASES: [(u64, u64); 0] = [];

#[test]
fn index_matches_the_model() {
    let steps = setting("PREFIXD_INDEX_STEPS", 250);
    let drawn = seeds(scaled(60)).map(|seed| (seed, steps));
    for (seed, steps) in CASES.into_iter().chain(drawn) {
        RandomRun::new(seed).run(steps);
    }
}

struct RandomRun {
    seed: u64,
    step: u64,
    generator: CommandGenerator,
    index: Index,
    /// The index of another node, which applies the same commands and also receives heartbeats.
    peer: Index,
    model: Model,
    config: RankConfig,
    scratch: LookupScratch,
    snapshot: Option<Snapshot>,
    /// Prefixes and replicas according to the changes alone.
    held: BTreeSet<(Key, String)>,
    /// Listing in progress, and the prefixes and replicas according to its pages and the changes since its start.
    listing: Option<Listing>,
    listed: BTreeSet<(Key, String)>,
    reasons: BTreeMap<Reason, u64>,
}

/// Snapshot in progress, and the commands applied since it began.
struct Snapshot {
    digest: u128,
    at: u64,
    records: Vec<crate::SnapshotRecord>,
    since: Vec<(u64, StampedCommand, u128, Vec<CacheChange>)>,
}

impl RandomRun {
    fn new(seed: u64) -> Self {
        Self {
            seed,
            step: 0,
            generator: CommandGenerator::new(seed),
            index: Index::new(seed ^ 0xabcd),
            peer: Index::new(seed),
            model: Model::default(),
            config: RankConfig::default(),
            scratch: LookupScratch::default(),
            snapshot: None,
            held: BTreeSet::new(),
            listing: None,
            listed: BTreeSet::new(),
            reasons: BTreeMap::new(),
        }
    }

    fn run(&mut self, steps: u64) {
        for _ in 0..steps {
            self.step += 1;
            let mut command = self.generator.command();
            self.number_reports(&mut command);
            // Timestamps mostly rise, but after a change of leader one may be lower.
            let behind = if self.generator.rng.one_in(15) { self.generator.rng.below(50) } else { 0 };
            self.apply(StampedCommand { stamp_us: self.generator.now - behind, command });
            if self.generator.rng.one_in(10) {
                self.silence_one();
            }
            self.compare();
            for _ in 0..4 {
                self.lookup();
            }
            self.list();
            self.snapshot();
        }
        self.drain();
    }

    /// Hides one of the registered engines.
    fn silence_one(&mut self) {
        let engines = self.index.view().engines();
        if !engines.is_empty() {
            let EngineSummary { engine, state, .. } = self.generator.rng.choose(&engines).clone();
            self.silence(engine, state.sequence);
        }
    }

    fn silence(&mut self, engine: RegisteredEngine, sequence: u64) {
        let since_us = self.generator.rng.below(2) * self.generator.now;
        let silent = SilentEngine { id: engine.registration.id, epoch: engine.epoch, sequence, since_us };
        self.step += 1;
        self.apply(StampedCommand { stamp_us: self.generator.now, command: Command::SilenceEngine(silent) });
    }

    /// Gives reports of engines the epoch of their registration and the next sequence number, and sometimes wrong ones.
    fn number_reports(&mut self, command: &mut Command) {
        let Command::Deltas(batches) = command else { return };
        for delta in batches.iter_mut().flat_map(|batch| &mut batch.deltas) {
            if let Delta::Engine(report) = delta
                && let Some(EngineSummary { engine, state, .. }) = self.index.view().engine(&report.replica_id())
            {
                let rng = &mut self.generator.rng;
                report.epoch = engine.epoch - u64::from(rng.one_in(10));
                report.sequence = state.sequence + *rng.choose(&[0, 1, 1, 1, 1, 1, 3]);
            }
        }
    }

    /// Lets everything expire. Nothing may be left, not even names.
    fn drain(&mut self) {
        self.snapshot = None;
        for EngineSummary { engine, state, .. } in self.index.view().engines() {
            self.silence(engine, state.sequence);
        }
        for template in self.index.view().templates() {
            self.step += 1;
            let change = TemplateChange { id: template.id.clone(), text: None };
            self.apply(StampedCommand { stamp_us: self.generator.now, command: Command::ChangeTemplate(change) });
        }
        let meta = ClusterMeta { slice_entries: 7, session_ttl_us: 1, ..ClusterMeta::default() };
        self.generator.now += 1 << 40;
        let no_weights = Command::SetEntryWeights(Default::default());
        for command in
            [Command::ClusterMeta(meta), Command::SetPolicy(PolicySet::default()), no_weights, Command::Sweep]
        {
            self.step += 1;
            self.apply(StampedCommand { stamp_us: self.generator.now, command });
        }
        while self.index.wants_sweep() {
            self.step += 1;
            self.apply(StampedCommand { stamp_us: self.generator.now, command: Command::Sweep });
        }
        assert_eq!((self.index.totals(), self.index.digest()), (Totals::default(), 0), "seed {}", self.seed);
        assert_eq!(self.index.view().status().bytes, self.index.store.bytes(), "seed {}", self.seed);
        let (tables, replicas) = (&self.index.tables, &self.index.replicas);
        let store = &self.index.store;
        assert_eq!((tables.names.len(), store.keys(), replicas.iter().count()), (0, 0, 0), "seed {}", self.seed);
        assert!((0..store.slab_end()).all(|slab| store.partition_number(slab).is_none()));
        assert_eq!(self.index.partitions.iter().count(), 0, "seed {}", self.seed);
        assert_eq!(tables.block_sizes.len(), 0, "seed {}", self.seed);
    }

    /// Gives the peer a random heartbeat of each engine.
    fn send_heartbeats(&self) {
        let mut rng = TestRng(self.seed ^ self.step);
        let view = self.peer.view();
        for EngineSummary { engine, .. } in view.engines() {
            let at_us = self.generator.now + rng.below(100);
            let heartbeat = Heartbeat {
                epoch: engine.epoch,
                at_us,
                current_us: at_us.saturating_sub(rng.below(100)),
                is_cache_incomplete: rng.one_in(2),
                stats: rng.one_in(2).then(|| Stats { pressure: 0.5, ..Stats::default() }),
                ..Heartbeat::default()
            };
            view.record_heartbeat(&engine.registration.id, heartbeat).unwrap();
        }
    }

    fn apply(&mut self, stamped: StampedCommand) {
        self.send_heartbeats();
        let at = || format!("seed {} step {}: {:?}", self.seed, self.step, stamped);
        let ours = self.index.apply(self.step, &stamped);
        let theirs = self.model.apply(self.step, &stamped);
        assert_eq!(ours, theirs, "{}", at());
        assert_eq!(self.index.time_us(), self.model.time, "{}", at());
        assert_eq!(self.index.totals(), self.model.totals(), "{}", at());
        assert_eq!(self.index.digest(), self.model.digest(), "{}", at());
        assert_eq!(self.index.wants_sweep(), self.model.wants_sweep(), "{}", at());
        let published = self.index.view().status();
        assert_eq!((published.digest, published.totals), (self.index.digest(), self.index.totals()));
        assert_eq!((published.applied_index, published.time_us), (self.step, self.index.time_us()));
        let changes = self.index.take_changes().sorted();
        assert_eq!(self.peer.apply(self.step, &stamped), ours, "with heartbeats, {}", at());
        assert_eq!(self.peer.digest(), self.index.digest(), "with heartbeats, {}", at());
        assert_eq!(self.peer.take_changes().sorted(), changes, "with heartbeats, {}", at());
        follow(&mut self.held, &changes);
        follow(&mut self.listed, &changes);
        assert!(self.model.live.keys().filter(|(key, _)| key.0 != PROBE).eq(&self.held), "{}: {changes:?}", at());
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.since.push((self.step, stamped, self.index.digest(), changes));
        }
    }

    /// Compares the aggregates.
    fn compare(&self) {
        let at = format!("seed {} step {}", self.seed, self.step);
        let view = self.index.view();
        let engines = view.engines().into_iter().map(|summary| (summary.engine, summary.state));
        assert!(engines.eq(self.model.engines.values().cloned()), "{at}");
        assert!(view.templates().iter().map(|template| &**template).eq(self.model.templates.values()), "{at}");
        for tenant in TENANTS.iter().chain(&[PROBE, "nobody"]) {
            for model in MODELS {
                let state = view.cache_state(tenant, model);
                let ours = |name: &str| name != PROBE;
                let prefixes = self.model.prefixes();
                let count = prefixes.iter().filter(|key| ours(tenant) && key.0 == *tenant && key.1 == model).count();
                assert_eq!(state.total_prefixes, count as u64, "{at}");
                let rows: Vec<(&str, Stats)> =
                    state.replicas.iter().map(|(replica, stats)| (&**replica, *stats)).collect();
                let expected: Vec<(&str, Stats)> = self
                    .model
                    .stats
                    .iter()
                    .filter(|((t, m, _), _)| t == tenant && m == model)
                    .map(|((_, _, replica), row)| (replica.as_str(), row.stats))
                    .collect();
                assert_eq!(rows, expected, "{at}");
            }
        }
        let mut models: BTreeMap<&str, u64> = BTreeMap::new();
        let prefixes = self.model.prefixes();
        for key in prefixes.iter().filter(|key| key.0 != PROBE) {
            *models.entry(&key.1).or_default() += 1;
        }
        for (_, model, _) in self.model.stats.keys() {
            models.entry(model).or_default();
        }
        let ours: Vec<(String, u64)> =
            view.prefixes_by_model().iter().map(|(model, n)| (model.to_string(), *n)).collect();
        let theirs: Vec<(String, u64)> = models.iter().map(|(model, n)| (model.to_string(), *n)).collect();
        assert_eq!(ours, theirs, "{at}");
        for model in MODELS {
            assert_eq!(view.has_model(model), models.contains_key(model), "{at}");
        }
        self.compare_rows(&at);
    }

    fn compare_rows(&self, at: &str) {
        let rows = self.index.view().summary();
        let mut expected: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
        let mut by_model: BTreeMap<(&str, &str, &str), (u64, u64)> = BTreeMap::new();
        for ((key, replica), entry) in self.model.live.iter().filter(|((key, _), _)| key.0 != PROBE) {
            let row = by_model.entry((&key.0, &key.1, replica)).or_default();
            *row = (row.0 + 1, row.1.max(entry.seen));
        }
        for ((tenant, model, replica), (entries, seen)) in by_model {
            let reported = || self.model.engines[&(tenant.into(), model.into(), replica.into())].1.last_report_us;
            let row = expected.entry((tenant, replica)).or_default();
            *row = (row.0 + entries, row.1.max(if seen >> 63 == 1 { reported() } else { seen }));
        }
        let mut stats: BTreeMap<(&str, &str), (u64, std::cmp::Reverse<&str>)> = BTreeMap::new();
        for ((tenant, model, replica), row) in &self.model.stats {
            expected.entry((tenant, replica)).or_default();
            let latest = stats.entry((tenant, replica)).or_insert((row.liveness, std::cmp::Reverse(model)));
            *latest = (*latest).max((row.liveness, std::cmp::Reverse(model)));
        }
        let ours: Vec<_> = rows
            .replicas
            .iter()
            .map(|row| (&*row.tenant, &*row.replica, row.entries, row.last_event_us.unwrap_or(0)))
            .collect();
        let theirs: Vec<_> = expected.iter().map(|((t, r), (n, newest))| (*t, *r, *n, *newest)).collect();
        assert_eq!(ours, theirs, "{at}");
        let mut counted: BTreeMap<(String, String), u64> = BTreeMap::new();
        for row in self.index.view().replicas().into_iter().filter(|row| row.entries > 0 || row.stats.is_some()) {
            *counted.entry((row.id.tenant, row.id.replica)).or_default() += row.entries;
        }
        let counted = counted.iter().map(|((tenant, replica), entries)| (&**tenant, &**replica, *entries));
        assert!(counted.eq(ours.iter().map(|(tenant, replica, entries, _)| (*tenant, *replica, *entries))), "{at}");
        for row in &rows.replicas {
            let ours = row.stats.as_ref().map(|stats| (stats.liveness_us, &*stats.model));
            let theirs = stats.get(&(&*row.tenant, &*row.replica)).map(|(liveness, model)| (*liveness, model.0));
            assert_eq!(ours, theirs, "{at}");
        }
        let tenants: std::collections::BTreeSet<&str> = expected.keys().map(|(tenant, _)| *tenant).collect();
        assert!(rows.prefixes_by_tenant.keys().map(|tenant| &**tenant).eq(tenants), "{at}");
    }

    fn lookup(&mut self) {
        let generator = &mut self.generator;
        let names = |generator: &mut CommandGenerator, from: &[&'static str], odd: u64| match generator.rng.below(odd) {
            0 => "",
            1 => "nobody",
            _ => generator.name(from),
        };
        let tenant = if generator.rng.one_in(25) { PROBE } else { names(generator, &TENANTS, 30) };
        let (model, scheme) = (names(generator, &MODELS, 30), names(generator, &SCHEMES, 20));
        let adapter = generator.name(&ADAPTERS);
        let kind = generator.rng.below(10);
        let prefix_hash = if kind < 4 { generator.hash() } else { vec![] };
        let mut block_hashes = if (3..9).contains(&kind) { generator.chain() } else { vec![] };
        let rng = &mut generator.rng;
        let mut block_token_counts: Vec<i32> = block_hashes.iter().map(|_| 16).collect();
        match rng.below(25) {
            0 => drop(block_token_counts.pop()),
            1 => block_token_counts.fill(i32::MAX),
            2 => block_token_counts.iter_mut().for_each(|count| *count = *rng.choose(&[-16, 16, 0, 40])),
            3 => block_hashes.iter_mut().rev().take(1).for_each(Vec::clear),
            4 => block_token_counts.push(1),
            _ => {}
        }
        let tokens: Vec<u32> = (0..rng.below(40) as u32).collect();
        let token_ids: &[u32] = if kind == 9 || rng.one_in(20) { &tokens } else { &[] };
        let prompt = *rng.choose(&[Prompt::Absent, Prompt::Absent, Prompt::Untokenized, Prompt::Tokens(&tokens)]);
        let request = LookupRequest {
            tenant,
            model,
            scheme,
            adapter,
            prefix_hash: &prefix_hash,
            prefix_token_count: *rng.choose(&[0, 40, 120]),
            block_hashes: &block_hashes,
            block_token_counts: &block_token_counts,
            token_ids,
            cache_salt: rng.choose::<&str>(&["", "", "salt"]),
            media: &[],
            count_gpu_tokens: false,
            prompt,
            ttft_ms: *rng.choose(&[0, 50, 200]),
        };
        let config = RankConfig {
            tenant_hot_max_age_us: *rng.choose(&[0, 40, 300]),
            minimum_matched_tokens: *rng.choose(&[0, 16, 64]),
            block_size: *rng.choose(&[None, Some(7)]),
            ..self.config.clone()
        };
        let now = self.index.time_us() + rng.below(60) - rng.below(2).min(self.index.time_us());
        self.check_lookup(&request, now, &config);
        // A repeated hash ends the search for the deepest block only if the store still has its key.
        let has_repeats = block_hashes.iter().enumerate().any(|(at, hash)| block_hashes[..at].contains(hash));
        if !has_repeats && !block_hashes.is_empty() {
            self.check_lookup(&request, now, &RankConfig { match_rule: MatchRule::DeepestBlock, ..config });
        }
    }

    fn check_lookup(&mut self, request: &LookupRequest<'_, Vec<u8>>, now: u64, config: &RankConfig) {
        let ours = self.index.view().lookup(request, now, config, &mut self.scratch);
        let theirs = self.model.lookup(request, now, config);
        let at =
            format!("seed {} step {}: {request:?} at {now}: {ours:?}, not {:?}", self.seed, self.step, theirs.scores);
        let explanation = self.index.view().explain(request, now, config);
        assert_eq!(explanation.reported_block_tokens, self.model.reported_block_tokens(request), "{at}");
        explain::check(&explanation, (request, &ours), (&self.model, now), &at);
        let has_chain = explanation.input.is_some_and(|input| input.kind == InputKind::BlockHashes);
        if has_chain {
            let view = self.index.view();
            let matches: BTreeMap<_, _> =
                view.matches(request, config.match_rule, None, now, &mut self.scratch, |holders| {
                    assert!(holders.iter().all(|(replica, held)| holders.get(replica) == Some(held)), "{at}");
                    holders.iter().map(|(replica, held)| (Arc::clone(replica), held.blocks)).collect()
                });
            let is_active =
                |found: &&ReplicaMatch| found.matched_blocks > 0 && found.gate != Some(Gate::InactiveReplica);
            let expected = explanation.replicas.iter().filter(is_active);
            let expected = expected.map(|found| (Arc::clone(&found.replica), found.matched_blocks)).collect();
            assert_eq!(matches, expected, "{at}");
        }
        if theirs.near_floor {
            return;
        }
        *self.reasons.entry(ours.reason).or_default() += 1;
        assert_eq!(ours.reason, theirs.reason, "{at}");
        assert_eq!(ours.adapter_echo, theirs.echo, "{at}");
        assert_eq!(ours.scores.len(), theirs.scores.len(), "{at}");
        let ordered = ours.scores.windows(2).all(|w| {
            w[0].score > w[1].score || (w[0].score == w[1].score && w[0].replica.as_bytes() < w[1].replica.as_bytes())
        });
        assert!(ordered, "{at}");
        let by_name: BTreeMap<&str, &super::model_lookup::Score> =
            theirs.scores.iter().map(|score| (score.replica.as_str(), score)).collect();
        for score in &ours.scores {
            let expected = by_name.get(&*score.replica).unwrap_or_else(|| panic!("{at}"));
            let close = |a: f32, b: f64| (f64::from(a) - b).abs() <= 1e-5 * b.abs().max(1e-6);
            assert!(close(score.score, expected.score) && close(score.hit_prob, expected.prob), "{at}");
            assert_eq!((score.matched_tokens, score.tier), (expected.tokens, expected.tier), "{at}");
        }
        let is_counted = ours.reason == Reason::PrefixMatch && self.model.is_lfu(request.tenant);
        assert_eq!(ours.accesses.len(), if is_counted { ours.scores.len() } else { 0 }, "{at}");
        for entry_accesses in &ours.accesses {
            let hashes: Vec<&[u8]> = entry_accesses.hashes.iter().collect();
            assert_eq!(hashes, by_name[entry_accesses.replica.as_str()].accesses, "{at}");
            assert!(
                entry_accesses.counts.iter().all(|&n| n == 1) && entry_accesses.counts.len() == hashes.len(),
                "{at}"
            );
            assert_eq!(
                (entry_accesses.tenant.as_str(), entry_accesses.adapter.as_str()),
                (request.tenant, request.adapter),
                "{at}"
            );
        }
    }

    /// Reads a page of the listing. After the last page, the reader must know exactly the entries of the index.
    fn list(&mut self) {
        let at = format!("seed {} step {}", self.seed, self.step);
        let listing = self.listing.take().unwrap_or_else(|| {
            self.listed.clear();
            Listing::new(EntryFilter::default())
        });
        let page = self.index.list(listing, 1 + self.step as usize % 8);
        assert_eq!(page.log_index, self.step, "{at}");
        for entry in page.entries() {
            let [tenant, model, scheme, adapter] =
                [entry.tenant, entry.model, entry.scheme, entry.adapter].map(str::to_owned);
            self.listed.insert(((tenant, model, scheme, adapter, entry.hash.to_vec()), entry.replica.to_owned()));
        }
        assert!(self.listed.is_subset(&self.held), "{at}");
        self.listing = page.rest;
        if self.listing.is_none() {
            assert_eq!(self.listed, self.held, "{at}");
        }
    }

    /// Begins, continues or finishes a snapshot, and replaces the index by the loaded one.
    fn snapshot(&mut self) {
        let Some(snapshot) = &mut self.snapshot else {
            if self.generator.rng.one_in(20) {
                let info = self.index.begin_snapshot();
                let at = self.step;
                self.snapshot = Some(Snapshot { digest: info.digest, at, records: vec![], since: vec![] });
            }
            return;
        };
        let SnapshotSlice { records, done } =
            self.index.snapshot_slice(1 + self.generator.rng.below(8) as usize).unwrap();
        snapshot.records.extend(records);
        if !done {
            return;
        }
        let Some(snapshot) = self.snapshot.take() else { return };
        assert_eq!(self.index.snapshot_slice(1), Err(SnapshotAborted));
        let at = format!("seed {} step {}, snapshot of step {}", self.seed, self.step, snapshot.at);
        let mut check = RecordDigest::default();
        let mut loader = SnapshotLoader::new(self.generator.rng.next());
        for record in snapshot.records {
            check.push(&record).unwrap();
            let bytes = bincode::serialize(&record).unwrap();
            assert!(bytes.len() <= crate::snapshot::MAX_RECORD_BYTES);
            loader.push(bincode::deserialize(&bytes).unwrap()).unwrap();
        }
        assert_eq!(check.finish(), snapshot.digest, "{at}");
        let mut loaded = loader.finish(snapshot.at, snapshot.digest).unwrap_or_else(|e| panic!("{at}: {e}"));
        assert_eq!((loaded.applied_index(), loaded.digest()), (snapshot.at, snapshot.digest));
        for (index, stamped, digest, changes) in &snapshot.since {
            loaded.apply(*index, stamped);
            assert_eq!(loaded.digest(), *digest, "{at}, replayed to {index}");
            assert_eq!(loaded.take_changes().sorted(), *changes, "{at}, replayed to {index}");
        }
        assert_eq!(loaded.totals(), self.index.totals(), "{at}");
        assert_eq!(loaded.wants_sweep(), self.index.wants_sweep(), "{at}");
        assert_eq!((loaded.meta(), loaded.policies()), (self.index.meta(), self.index.policies()), "{at}");
        self.index = loaded;
        self.compare();
    }
}

/// Applies changes as a reader does.
fn follow(held: &mut BTreeSet<(Key, String)>, changes: &[CacheChange]) {
    for CacheChange { kind, tenant, model, replica, prefix } in changes {
        let ChangedPrefix { scheme, adapter, hash } = prefix.clone().unwrap_or_default();
        let names = [tenant, model, &scheme, &adapter].map(|name| name.to_string());
        let [tenant, model, scheme, adapter] = names;
        match kind {
            ChangeKind::Cleared => {
                held.retain(|(key, holder)| (&key.0, &key.1, &**holder) != (&tenant, &model, &**replica))
            }
            ChangeKind::Updated => {}
            ChangeKind::Added => {
                _ = held.insert(((tenant, model, scheme, adapter, hash.to_vec()), replica.to_string()))
            }
            ChangeKind::Removed => {
                _ = held.remove(&((tenant, model, scheme, adapter, hash.to_vec()), replica.to_string()))
            }
        }
    }
}

/// The random test is only useful if it covers every reason code.
#[test]
fn random_lookups_cover_every_reason() {
    let mut reasons: BTreeMap<Reason, u64> = BTreeMap::new();
    for seed in 1_000..1_012 {
        let mut run = RandomRun::new(seed);
        run.run(150);
        for (reason, count) in run.reasons {
            *reasons.entry(reason).or_default() += count;
        }
    }
    for reason in Reason::ALL.into_iter().filter(|reason| *reason != Reason::Timeout) {
        assert!(reasons.get(&reason).is_some_and(|count| *count > 5), "{reason:?} in {reasons:?}");
    }
    assert!(REPLICAS.len() > 2);
}
