//! A simple engine with random requests, evictions, copies, tiers, resets, restarts and lost messages, against the index as the
//! reports leave it. Every second engine uses speculative decoding. Each failure prints its seed.

use crate::index_model::Index;
use crate::index_node::Node;
use prefixd_index::fingerprint;
use prefixd_proto::engine::ReportRequest;
use prefixd_proto::engine::report_response::Result as ReportResult;
use prefixd_proto::inferencecache::RegisteredReplica;
use prefixd_sidecar::blocks::BlockMap;
use prefixd_sidecar::decode::{Adapter, Attention, Batch, Event, ExtraKey, Medium, Removed, Stored};
use prefixd_sidecar::reporter::{Identity, Reporter, Step};
use prefixd_sidecar::subscription::{Position, Update};
use prefixd_storage::codec;
use prefixd_test_seeds::{scaled, seeds};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const BLOCK: usize = 4;
const GPU_BLOCKS: usize = 40;
/// Storage in the second tier.
const OFFLOAD_MEDIA: [Medium; 2] = [Medium::Host, Medium::BackendHost];

/// What the engine's name of a block stands for: adapter, salt, and all tokens up to its end and its lookahead.
type Content = (String, Option<String>, Vec<u32>);

/// An engine that names blocks by numbers.
struct Engine {
    random: StdRng,
    /// Number of tokens after a block that its name depends on.
    lookahead: usize,
    names: BTreeMap<Content, u64>,
    /// Number of copies in the GPU.
    gpu: BTreeMap<Content, usize>,
    /// Offloaded blocks, each with its position in [`OFFLOAD_MEDIA`].
    host: BTreeSet<(Content, usize)>,
    events: Vec<Event>,
}

impl Engine {
    fn new(seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        let lookahead = usize::from(seed % 2 == 1);
        Self {
            random,
            lookahead,
            names: BTreeMap::new(),
            gpu: BTreeMap::new(),
            host: BTreeSet::new(),
            events: Vec::new(),
        }
    }

    fn name(&mut self, content: &Content) -> u64 {
        let next = self.names.len() as u64 + 1;
        *self.names.entry(content.clone()).or_insert(next)
    }

    /// Processes a prompt: stores the blocks that are missing, and sometimes a second copy of the last one.
    fn request(&mut self) {
        let adapter = ["", "", "sql"][self.random.random_range(0..3)].to_owned();
        let salt = [None, None, Some("s")][self.random.random_range(0..3)].map(str::to_owned);
        let blocks = self.random.random_range(1..8);
        // Few different tokens, so that prompts share their beginnings.
        let tokens: Vec<u32> = (0..=blocks).flat_map(|_| [self.random.random_range(0..3); BLOCK]).collect();
        let ends = (1..=blocks).map(|blocks| blocks * BLOCK + self.lookahead);
        let contents: Vec<Content> = ends.map(|end| (adapter.clone(), salt.clone(), tokens[..end].to_vec())).collect();
        let mut first = contents.iter().take_while(|content| self.gpu.contains_key(*content)).count();
        if first == blocks && self.random.random_bool(0.3) {
            first = blocks - 1;
        }
        self.make_room(blocks - first, &contents);
        if first < blocks {
            self.store(&contents, first);
        }
    }

    fn store(&mut self, contents: &[Content], first: usize) {
        let (adapter, salt, tokens) = contents.last().unwrap().clone();
        let mut key: Vec<Vec<ExtraKey>> = contents[first..].iter().map(|_| Vec::new()).collect();
        if !adapter.is_empty() {
            key.iter_mut().for_each(|key| key.push(ExtraKey::Text(adapter.clone())));
        }
        if let (Some(salt), 0) = (salt, first) {
            key[0].push(ExtraKey::Text(salt));
        }
        let stored = Stored {
            hashes: contents[first..].iter().map(|content| self.name(content)).collect(),
            parent: first.checked_sub(1).map(|parent| self.name(&contents[parent])),
            tokens: tokens[first * BLOCK..contents.len() * BLOCK].to_vec(),
            block_size: u32::try_from(BLOCK).unwrap(),
            adapter: if adapter.is_empty() { Adapter::Base } else { Adapter::Named(adapter) },
            extra_keys: key,
            attention: Attention::WholePrefix,
            ..Stored::default()
        };
        // Another group of layers has the same names, and forgets them at once.
        let window = Stored { group: 1, attention: Attention::Other, ..stored.clone() };
        let removed = Removed { hashes: stored.hashes.clone(), group: 1, ..Removed::default() };
        self.events.extend([Event::Stored(stored), Event::Stored(window), Event::Removed(removed)]);
        for content in &contents[first..] {
            *self.gpu.entry(content.clone()).or_default() += 1;
        }
    }

    /// Removes blocks that no other one follows, except those of the current prompt.
    fn make_room(&mut self, blocks: usize, current: &[Content]) {
        while self.gpu.values().sum::<usize>() + blocks > GPU_BLOCKS {
            let is_last = |content: &Content| {
                let follows =
                    |other: &Content| other.2.len() == content.2.len() + BLOCK && other.2.starts_with(&content.2);
                !self.gpu.keys().any(|other| (&other.0, &other.1) == (&content.0, &content.1) && follows(other))
            };
            let candidates = self.gpu.keys().filter(|content| !current.contains(content) && is_last(content));
            let Some(content) = candidates.choose(&mut self.random).cloned() else { return };
            self.remove(&content);
        }
    }

    fn remove(&mut self, content: &Content) {
        let copies = self.gpu.get_mut(content).unwrap();
        *copies -= 1;
        if *copies == 0 {
            self.gpu.remove(content);
        }
        let hashes = vec![self.name(content)];
        self.events.push(Event::Removed(Removed { hashes, ..Removed::default() }));
    }

    /// Copies a block to the memory of the machine, or removes it there. The event has no tokens.
    fn offload(&mut self) {
        let Some(content) = self.gpu.keys().choose(&mut self.random).cloned() else { return };
        let hashes = vec![self.name(&content)];
        let position = self.random.random_range(0..OFFLOAD_MEDIA.len());
        let medium = OFFLOAD_MEDIA[position];
        if self.host.insert((content.clone(), position)) {
            // The event may come after the GPU has removed the block.
            if self.random.random_bool(0.5) && self.gpu[&content] == 1 {
                self.remove(&content);
            }
            let block_size = u32::try_from(BLOCK).unwrap();
            self.events.push(Event::Stored(Stored { hashes, block_size, medium, ..Stored::default() }));
        } else {
            self.host.remove(&(content, position));
            self.events.push(Event::Removed(Removed { hashes, medium, ..Removed::default() }));
        }
    }

    fn clear(&mut self) {
        self.gpu.clear();
        self.host.clear();
        self.events.push(Event::Cleared);
    }

    /// What the index should have.
    fn truth(&self) -> Index {
        let hash = |(adapter, salt, tokens): &Content| {
            let root = salt.as_deref().map(fingerprint::salt_root);
            (adapter.clone(), fingerprint::chain_from(root, tokens, BLOCK).last().unwrap())
        };
        let host = self.host.iter().map(|(content, _)| (hash(content), 2));
        Index(host.chain(self.gpu.keys().map(|content| (hash(content), 1))).collect())
    }
}

fn run(seed: u64) {
    let mut engine = Engine::new(seed);
    let (mut map, mut index) = (BlockMap::default(), Index::default());
    // After lost events, the index may have less than the truth, but never more.
    let mut has_lost = false;
    for step in 0..300 {
        match engine.random.random_range(0..200) {
            0 => {
                engine.clear();
                has_lost = false;
            }
            1 => {
                let next_seed = engine.random.random();
                engine = Engine::new(next_seed);
                map.restart();
                has_lost = false;
            }
            2 => {
                engine.request();
                engine.request();
                engine.events.clear();
                map.lose_track();
                has_lost = true;
            }
            3 => {
                // The cluster forgot the engine.
                index = Index::default();
                map.report_all();
            }
            4..8 => {
                // The sidecar restarts with its state file.
                let file = codec::encode(*b"TEST", 1, &map).unwrap();
                map = codec::decode::<BlockMap>(*b"TEST", 1..=1, &file).unwrap().restored();
            }
            8..44 => engine.offload(),
            _ => engine.request(),
        }
        engine.events.drain(..).for_each(|event| map.apply(&event));
        let limit = engine.random.random_range(0..640);
        let changes = map.take_changes(limit);
        index.apply(&changes, &map);
        if step % 7 == 0 {
            index.take_all(&mut map);
            let truth = engine.truth();
            if has_lost {
                let wrong = index.0.iter().find(|(prefix, _)| !truth.0.contains_key(*prefix));
                assert_eq!(wrong, None, "seed {seed}, step {step}: reported, but not held");
            } else {
                assert_eq!(index, truth, "seed {seed}, step {step}");
                assert_eq!(map.held(), truth.0.len(), "seed {seed}, step {step}");
            }
        }
    }
}

/// Reports an engine to the index of a node, with repeated and late reports.
struct Sidecar {
    reporter: Reporter,
    node: Node,
    now: Instant,
    sent: Vec<ReportRequest>,
}

impl Sidecar {
    fn new() -> Self {
        let replica = RegisteredReplica { replica_id: "r".into(), hash_scheme: "vllm".into(), ..Default::default() };
        let identity = Identity { tenant_id: "t".into(), model_id: "m".into(), replica, ..Identity::default() };
        let now = Instant::now();
        let mut reporter = Reporter::new(identity, now);
        reporter.update(&Update::Current, now);
        Self { reporter, node: Node::new(), now, sent: Vec::new() }
    }

    fn update(&mut self, update: &Update) {
        self.reporter.update(update, self.now);
    }

    /// Makes the next call, if one is due before `until`. Returns false otherwise.
    fn call(&mut self, until: Instant, random: &mut StdRng) -> bool {
        match self.reporter.next(self.now) {
            Step::Register(request) => {
                let response = self.node.register(*request);
                self.reporter.on_registered(&response);
            }
            Step::Report(report) => {
                self.sent.push((*report).clone());
                match self.node.report(*report) {
                    ReportResult::Accepted => self.reporter.set_period(self.sent.len() as u64 / 5),
                    result => panic!("{result:?}"),
                }
                if random.random_bool(0.2) {
                    let earlier = self.sent[self.sent.len().saturating_sub(5)..].iter().choose(random).unwrap();
                    self.node.report(earlier.clone());
                }
            }
            Step::Wait(Some(next)) if next <= until => {
                self.node.time_us += u64::try_from((next - self.now).as_micros()).unwrap();
                self.now = next;
            }
            Step::Wait(_) => return false,
        }
        true
    }

    /// Makes all calls of the next seconds.
    fn call_all(&mut self, random: &mut StdRng) {
        let until = self.now + Duration::from_secs(3);
        while self.call(until, random) {}
    }
}

/// The same with the index of a node and the messages between it and the sidecar.
fn run_with_node(seed: u64) {
    let (mut engine, mut sidecar) = (Engine::new(seed), Sidecar::new());
    let mut random = StdRng::seed_from_u64(seed);
    let mut known = BTreeSet::new();
    let mut has_lost = false;
    for step in 0..150 {
        match engine.random.random_range(0..100) {
            0 => {
                engine.clear();
                has_lost = false;
            }
            1 => {
                let next_seed = engine.random.random();
                engine = Engine::new(next_seed);
                sidecar.update(&Update::Restarted);
                has_lost = false;
            }
            2 => {
                engine.request();
                engine.events.clear();
                sidecar.update(&Update::Lost);
                has_lost = true;
            }
            3 => {
                // Another sidecar continues, with the events from the beginning.
                sidecar.reporter.on_forgotten();
            }
            4..20 => engine.offload(),
            _ => engine.request(),
        }
        let batch = Batch { events: std::mem::take(&mut engine.events), ..Batch::default() };
        sidecar.update(&Update::Events(batch, Position::default()));
        sidecar.call(sidecar.now, &mut random);
        let truth = engine.truth().0;
        known.extend(truth.keys().cloned());
        if step % 7 == 0 {
            sidecar.call_all(&mut random);
            for prefix in &known {
                let (found, held) = (sidecar.node.tier(&prefix.0, prefix.1), truth.get(prefix));
                let held = held.map(|tier| i32::from(*tier));
                // After lost events, the index may not know a block, or not its copy in the GPU.
                let is_unknown = found.is_none_or(|tier| held.is_some_and(|held| tier > held));
                let is_right = found == held || has_lost && is_unknown;
                assert!(is_right, "seed {seed}, step {step}: the index has {found:?}, the engine {held:?}");
            }
        }
    }
}

fn each_seed(run: fn(u64)) {
    for seed in seeds(scaled(200)) {
        run(seed);
    }
}

#[test]
fn reports_match_the_engine() {
    each_seed(run);
}

#[test]
fn lookups_match_the_engine() {
    each_seed(run_with_node);
}
