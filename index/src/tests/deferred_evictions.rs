//! Tests deferred eviction: the index evicts once per log entry, the model after each update, and the results must be
//! equal. Most updates add new chains; the others are those that could observe an entry which should already be
//! evicted.

use crate::Index;
use crate::command::{Batch, ClusterMeta, Command, EntryAccesses, StampedCommand};
use crate::delta::{Chain, Delta, EntryGroup, Event, EventKind, PackedHashes, SingleHashes, Update};
use crate::policy::{EvictionPolicy, PolicySet, TenantPolicy};
use crate::tests::TestRng;
use crate::tests::commands::{ADAPTERS, CommandGenerator, REPLICAS, TENANTS};
use crate::tests::model::Model;
use prefixd_test_seeds::{scaled, seeds};

/// Generator of chains, most of them new.
struct Chains {
    made: u64,
    /// One in this many updates is of any tenant.
    other_tenants: u64,
}

fn block(number: u64, at: u64) -> Vec<u8> {
    (number * 16 + at).to_be_bytes().to_vec()
}

impl Chains {
    fn any(&mut self, rng: &mut TestRng) -> Vec<Vec<u8>> {
        let number = match rng.below(8) {
            0 => self.made.saturating_sub(rng.below(12)),
            _ => {
                self.made += 1;
                self.made
            }
        };
        let mut hashes: Vec<_> = (0..1 + rng.below(7)).map(|at| block(number, at)).collect();
        // Sometimes a block of an older chain, or the same block twice.
        if rng.one_in(12) {
            hashes.push(block(self.made.saturating_sub(rng.below(20)), rng.below(7)));
            hashes.push(block(number, 9));
        }
        hashes
    }

    /// Accesses to all blocks of the most recent chains.
    fn entry_accesses(&self, replica: &str) -> EntryAccesses {
        let numbers = self.made.saturating_sub(15)..=self.made;
        let hashes: Vec<_> = numbers.flat_map(|number| (0..7).map(move |at| block(number, at))).collect();
        let [tenant, model, scheme] = [TENANTS[0], "m", "vllm"].map(str::to_owned);
        let (replica, counts) = (replica.to_owned(), vec![1; hashes.len()]);
        let hashes = PackedHashes::pack(&hashes).unwrap();
        EntryAccesses { tenant, model, scheme, adapter: String::new(), replica, hashes, counts }
    }

    /// An update, or sometimes an event about a chain that is about to be evicted.
    fn delta(&mut self, rng: &mut TestRng, now: u64) -> Delta {
        if !rng.one_in(15) {
            return self.update(rng, now);
        }
        let hash = block(self.made.saturating_sub(rng.below(25)), rng.below(7));
        let kind = match rng.below(8) {
            0 => EventKind::AllCleared,
            _ => EventKind::PrefixEvicted { hash, adapter: String::new() },
        };
        let replica = rng.choose(&REPLICAS).to_string();
        Delta::Event(Event { kind, replica, tenant: TENANTS[0].into(), model: "m".into() })
    }

    fn update(&mut self, rng: &mut TestRng, now: u64) -> Delta {
        let entries = (0..1 + rng.below(2)).flat_map(|_| {
            let hashes = self.any(rng);
            let adapter = if rng.one_in(10) { *rng.choose(&ADAPTERS) } else { "" };
            let attributes = |chain, singles| EntryGroup { adapter: adapter.into(), tier: 1, chain, singles };
            match rng.below(4) {
                // One entry per block, as some engines report chains.
                0 => (1i32..)
                    .zip(hashes)
                    .map(|(at, hash)| attributes(None, [(&hash[..], at * 16)].into_iter().collect()))
                    .collect(),
                _ => vec![attributes(Chain::pack(&hashes, &vec![16; hashes.len()]), SingleHashes::default())],
            }
        });
        let entries = entries.collect();
        let timestamp_us = if rng.one_in(15) { now - rng.below(30) } else { 0 };
        let tenant = if rng.one_in(self.other_tenants) { *rng.choose(&TENANTS) } else { TENANTS[0] }.to_owned();
        let replica = rng.choose(&REPLICAS).to_string();
        Delta::Update(Update {
            replica,
            tenant,
            model: "m".into(),
            scheme: "vllm".into(),
            timestamp_us,
            entries,
            stats: None,
        })
    }
}

#[test]
fn deferred_eviction_equals_immediate_eviction() {
    for seed in seeds(scaled(60)) {
        let (mut rng, mut generator, mut chains) =
            (TestRng(seed), CommandGenerator::new(seed), Chains { made: 100, other_tenants: 1 + seed % 6 });
        let (mut index, mut model) = (Index::new(seed), Model::default());
        let cap = *rng.choose(&[8, 20, 40, 90]);
        let slice_entries = *rng.choose(&[1, 4, 2_048]);
        let meta = ClusterMeta { max_entries: cap, default_ttl_us: 1_000_000, slice_entries, ..ClusterMeta::default() };
        let mut apply = |at: u64, stamped: StampedCommand| {
            let got = index.apply(at, &stamped);
            assert_eq!(got, model.apply(at, &stamped), "seed {seed}, command {at}: {stamped:?}");
            assert_eq!(index.digest(), model.digest(), "seed {seed}, command {at}: {stamped:?}");
            assert_eq!(index.totals(), model.totals(), "seed {seed}, command {at}: {stamped:?}");
        };
        apply(0, StampedCommand { stamp_us: generator.now, command: Command::ClusterMeta(meta) });
        apply(0, StampedCommand { stamp_us: generator.now, command: Command::SetEntryWeights(generator.weights()) });
        let is_lfu = rng.one_in(3);
        if is_lfu {
            let policy = TenantPolicy { eviction: EvictionPolicy::Lfu, ..TenantPolicy::default() };
            let policies = [(TENANTS[0].to_owned(), policy)].into();
            let command = Command::SetPolicy(PolicySet { policies, ..PolicySet::default() });
            apply(1, StampedCommand { stamp_us: generator.now, command });
        }
        // Some runs also use all other commands, including LFU policies and quotas.
        let others = *rng.choose(&[0, 0, 8]);
        for at in 2..150 {
            let command = if is_lfu && rng.one_in(3) {
                Command::AccessCounts(REPLICAS.iter().map(|replica| chains.entry_accesses(replica)).collect())
            } else if others > 0 && rng.one_in(others) {
                generator.command()
            } else {
                generator.now += rng.below(3);
                let batches = (0..1 + rng.below(3)).map(|number| Batch {
                    session: 77,
                    sequence: at * 4 + number,
                    deltas: (0..rng.below(6)).map(|_| chains.delta(&mut rng, generator.now)).collect(),
                });
                Command::Deltas(batches.collect())
            };
            apply(at, StampedCommand { stamp_us: generator.now, command });
        }
    }
}
