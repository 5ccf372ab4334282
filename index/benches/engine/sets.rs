//! Data sets, and a log that fills an index with them. Each chain is on one random replica of 64.
//!
//! - A: 16,384 chains of 64 blocks. Groups of 16 share the first 32.
//! - B: 4,096 chains of 256 blocks. Groups of 16 share the first 64.
//! - C: chains with a prompt of 64 blocks that all replicas have, and 60 blocks of their own.

use super::meter::Stopwatch;
use prefixd_index::command::{Batch, ClusterMeta, Command, StampedCommand};
use prefixd_index::delta::{Chain, Delta, EntryGroup, Event, EventKind, SingleHashes, Stats, Update};
use prefixd_index::{Applied, Index, fingerprint};
use std::time::Duration;

pub const NOW_US: u64 = 1_700_000_000_000_000;

/// Parameters of a data set.
#[derive(Copy, Clone)]
pub struct Set {
    pub name: &'static str,
    pub chains: u64,
    pub shared: usize,
    pub own: usize,
    /// Number of chains that share their first blocks. 0 if all chains do; then every replica has the shared blocks.
    pub family: u64,
    pub replicas: u64,
    pub width: usize,
}

pub const A: Set = Set { name: "A", chains: 16_384, shared: 32, own: 32, family: 16, replicas: 64, width: 8 };
pub const B: Set = Set { name: "B", chains: 4_096, shared: 64, own: 192, family: 16, ..A };
pub const C: Set = Set { name: "C", chains: 16_384, shared: 64, own: 60, family: 0, ..A };
pub const A_WIDE: Set = Set { name: "A, 32-byte hashes", width: 32, ..A };
pub const LARGE: Set = Set { name: "A, 10 M entries", chains: 163_840, ..A };

/// Pseudo-random number generator.
pub struct TestRng(pub u64);

impl TestRng {
    pub fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_add(1);
        mix(self.0, 77) % n
    }
}

fn mix(a: u64, b: u64) -> u64 {
    fingerprint::chained(a.wrapping_mul(0x9e37_79b9_7f4a_7c15), b)
}

/// Hash with the number (a, b).
pub fn hash(a: u64, b: u64, width: usize) -> Vec<u8> {
    (0u64..).flat_map(|part| mix(a ^ (part << 60), b).to_be_bytes()).take(width).collect()
}

impl Set {
    pub fn replica(&self, chain: u64) -> u64 {
        mix(chain, 5) % self.replicas
    }

    pub fn hashes(&self, chain: u64) -> Vec<Vec<u8>> {
        let family = chain.checked_div(self.family).unwrap_or(u64::MAX >> 8);
        let shared = (0..self.shared).map(|at| hash(family, at as u64, self.width));
        shared.chain((0..self.own).map(|at| hash(!chain, at as u64, self.width))).collect()
    }

    /// Reports that fill the index: replica and hashes of each.
    pub fn reports(self) -> impl Iterator<Item = (u64, Vec<Vec<u8>>)> {
        let prompts = if self.family == 0 { 0..self.replicas } else { 0..0 };
        let prompt = move |replica| (replica, self.hashes(0).into_iter().take(self.shared).collect());
        prompts.map(prompt).chain((0..self.chains).map(move |chain| (self.replica(chain), self.hashes(chain))))
    }
}

/// Update with entries of one replica.
pub fn update(replica: u64, entries: Vec<EntryGroup>) -> Delta {
    Delta::Update(Update {
        replica: format!("replica-{replica}"),
        tenant: "tenant".into(),
        model: "model".into(),
        scheme: "vllm".into(),
        timestamp_us: 0,
        entries,
        stats: None,
    })
}

/// Update with nothing but a replica's pressure.
pub fn pressure(replica: u64) -> Delta {
    let stats = Some(Stats { pressure: 0.1 + (replica % 64) as f32 / 100.0, ..Stats::default() });
    match update(replica, Vec::new()) {
        Delta::Update(update) => Delta::Update(Update { stats, ..update }),
        other => other,
    }
}

pub fn chain(hashes: &[Vec<u8>]) -> EntryGroup {
    let chain = Chain::pack(hashes, &vec![16; hashes.len()]);
    EntryGroup { adapter: "".into(), tier: 1, chain, singles: SingleHashes::default() }
}

/// Hashes that are reported one by one, as the edge groups them.
pub fn singles<'h>(hashes: impl IntoIterator<Item = (&'h [u8], i32)>) -> EntryGroup {
    EntryGroup { adapter: "".into(), tier: 1, chain: None, singles: hashes.into_iter().collect() }
}

pub fn event(replica: u64, kind: EventKind) -> Delta {
    Delta::Event(Event { kind, replica: format!("replica-{replica}"), tenant: "tenant".into(), model: "model".into() })
}

pub fn evicted(replica: u64, hash: &[u8]) -> Delta {
    event(replica, EventKind::PrefixEvicted { hash: hash.to_vec(), adapter: String::new() })
}

/// Index with the commands that fill it.
pub struct Log {
    pub index: Index,
    at: u64,
    pub later_us: u64,
    /// Longest time that a command took, without waiting for a CPU.
    pub longest: Duration,
    watch: Stopwatch,
}

impl Log {
    pub fn new(max_entries: u64) -> Self {
        let mut log =
            Self { index: Index::new(7), at: 0, later_us: 0, longest: Duration::ZERO, watch: Stopwatch::new() };
        log.apply(Command::ClusterMeta(ClusterMeta { max_entries, ..ClusterMeta::default() }));
        log
    }

    pub fn apply(&mut self, command: Command) -> Applied {
        self.apply_and_keep(command).0
    }

    fn apply_and_keep(&mut self, command: Command) -> (Applied, Command) {
        self.at += 1;
        self.later_us += 1;
        let stamped = StampedCommand { stamp_us: NOW_US + self.later_us, command };
        let (took, applied) = self.watch.time(|| self.index.apply(self.at, &stamped));
        self.longest = self.longest.max(took);
        (applied, stamped.command)
    }

    pub fn deltas(&mut self, deltas: Vec<Delta>) -> Applied {
        let command = self.command(deltas);
        self.apply(command)
    }

    /// Creates the next command from reports.
    pub fn command(&self, deltas: Vec<Delta>) -> Command {
        Command::Deltas(vec![Batch { session: 1, sequence: self.at + 1, deltas }])
    }

    /// Applies prepared commands, after setting their sequence numbers. Returns them, so that the time to free them
    /// isn't measured.
    pub fn replay(&mut self, mut commands: Vec<Command>) -> Vec<Command> {
        for place in &mut commands {
            let mut command = std::mem::replace(place, Command::Sweep);
            if let Command::Deltas(batches) = &mut command {
                batches.iter_mut().for_each(|batch| batch.sequence = self.at + 1);
            }
            let (applied, command) = self.apply_and_keep(command);
            std::hint::black_box(applied);
            *place = command;
        }
        commands
    }

    /// Fills an index: one chain in each update, eight updates in each command. Then one minute passes.
    pub fn filled(set: &Set) -> Self {
        let mut log = Self::new(0);
        let mut reports = set.reports().peekable();
        while reports.peek().is_some() {
            let eight = reports.by_ref().take(8);
            log.deltas(eight.map(|(replica, hashes)| update(replica, vec![chain(&hashes)])).collect());
        }
        log.later_us += 60_000_000;
        log
    }
}
