//! Compares the store with a naive map under random writes: chains with forks, gaps, repeated blocks and several hash
//! widths are inserted, removed and accessed. After each step both must agree on keys, replicas, eviction order,
//! counts and matched runs. Readers that run beside the writer are tested in `crate::tests::readers`.

use crate::block_hash::{Block, BlockHash};
use crate::digest::{EntryDigester, EntryFields, NameHash, entry};
use crate::lookup::scoring;
use crate::store::chain_lookup::{ChainProbe, Match};
use crate::store::work_limit::WorkLimit;
use crate::store::{
    ChainTail, DomainSlot, EntryAttributes, Insertion, MAX_RETIRED_GRANULES, OnOlderEntry, OwnerIds, PositionRange,
    RankBy, RankedEntry, SharedStore, SlabEdit, SlabPosition, Store,
};
use crate::tests::{TestRng, setting};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

const SLOTS: u64 = 5;
const NOW_US: u64 = 1_000;
const TTL_US: u64 = 600;

impl Store {
    /// Number of keys, including those that no replica holds.
    pub(crate) fn keys(&self) -> u64 {
        self.keys.key_count()
    }

    /// Number of spans of a slab.
    pub(crate) fn spans_in(&self, number: u32) -> usize {
        self.spans(number).count()
    }

    /// Hash at a position of a slab.
    fn hash_at(&self, number: u32, position: u32) -> Option<BlockHash> {
        self.slab(number).map(|slab| BlockHash::new(&slab.hash(position)))
    }
}

#[derive(Clone, Debug, PartialEq)]
struct Entry {
    seen_us: u64,
    tokens: i32,
    tier: i32,
    accesses: u32,
}

type Key = (u64, Vec<u8>);

fn insertion<'a>(
    owner: OwnerIds,
    attributes: EntryAttributes,
    digester: &'a mut EntryDigester,
    edits: &'a mut Vec<SlabEdit>,
) -> Insertion<'a> {
    Insertion { owner, attributes, on_older: OnOlderEntry::Refresh, tail: None, digester, edits }
}

struct StoreTest {
    rng: TestRng,
    store: Store,
    shared: Arc<SharedStore>,
    map: BTreeMap<Key, BTreeMap<u32, Entry>>,
    tails: Vec<Option<ChainTail>>,
    digest: u128,
}

impl StoreTest {
    fn new(seed: u64) -> Self {
        let shared = Arc::new(SharedStore::new(seed));
        let store = Store::new(Arc::clone(&shared));
        let tails = vec![None; SLOTS as usize];
        Self { rng: TestRng(seed), store, shared, map: BTreeMap::new(), tails, digest: 0 }
    }

    fn hash(family: u64, at: u64) -> Vec<u8> {
        let width = [8, 8, 8, 32, 3][family as usize % 5];
        let mut hash = vec![family as u8; width];
        hash[0] = at as u8;
        hash[1] = (at >> 8) as u8;
        hash
    }

    /// Part of a random chain. Some chains share their first blocks.
    fn chain(&mut self) -> Vec<Vec<u8>> {
        let family = self.rng.below(10);
        let most = if self.rng.one_in(10) { 400 } else { 40 };
        let len = 1 + self.rng.below(most);
        let fork = self.rng.below(30);
        let mut chain: Vec<_> =
            (0..len).map(|at| Self::hash(if at > fork { family } else { family % 5 }, at)).collect();
        if self.rng.one_in(12) {
            let repeat = chain[self.rng.below(len) as usize].clone();
            chain.push(repeat);
        }
        if self.rng.one_in(12) {
            chain.push(Self::hash(3, 900));
        }
        let from = if self.rng.one_in(3) { self.rng.below(chain.len() as u64) as usize } else { 0 };
        chain.split_off(from)
    }

    fn owner(&mut self) -> OwnerIds {
        let partition_number = self.rng.below(2) as u32;
        let slot = self.rng.below(SLOTS) as u32;
        OwnerIds { domain: 5, partition: 40 + u64::from(partition_number), partition_number, slot }
    }

    fn digest_of(slot: u32, partition: u64) -> (NameHash, NameHash) {
        ([slot as u8; 16], [partition as u8; 16])
    }

    fn put(&mut self) {
        let (owner, chain) = (self.owner(), self.chain());
        let seen_us = *self.rng.choose(&[NOW_US, NOW_US - 1, 700, 300, 900]);
        let attributes = EntryAttributes { seen_us, tier: *self.rng.choose(&[1, 1, 1, 2]), accesses: 0 };
        let step = *self.rng.choose(&[16, 16, 16, 0, 7]);
        let mut tokens = self.rng.below(3) as i32 * 16;
        let mut blocks = Vec::new();
        for hash in &chain {
            tokens += if self.rng.one_in(30) { 3 } else { step };
            blocks.push(Block { hash, tokens });
        }
        let (replica, partition) = Self::digest_of(owner.slot, owner.partition);
        let mut digest = EntryDigester::new(&replica, &partition);
        let mut last = if self.rng.one_in(2) { self.tails[owner.slot as usize] } else { None };
        let mut edits: Vec<SlabEdit> = Vec::new();
        // Sometimes one block per call.
        let by = if self.rng.one_in(3) { 1 } else { blocks.len() };
        for blocks in blocks.chunks(by) {
            let mut insertion = Insertion { tail: last, ..insertion(owner, attributes, &mut digest, &mut edits) };
            self.store.insert(&mut insertion, blocks);
            last = insertion.tail;
        }
        self.tails[owner.slot as usize] = last;
        let (mut added, mut prefixes_added) = (0, 0);
        for Block { hash, tokens } in blocks {
            let holders = self.map.entry((owner.partition, hash.to_vec())).or_default();
            prefixes_added += u32::from(holders.is_empty());
            let accesses = holders.get(&owner.slot).map(|entry| entry.accesses);
            added += u32::from(accesses.is_none());
            let EntryAttributes { seen_us, tier, .. } = attributes;
            holders.insert(owner.slot, Entry { seen_us, tokens, tier, accesses: accesses.unwrap_or(0) });
        }
        let sum = |of: fn(&SlabEdit) -> u32| edits.iter().map(of).sum::<u32>();
        assert_eq!((sum(|e| e.added), sum(|e| e.prefixes_added), sum(|e| e.removed)), (added, prefixes_added, 0));
        self.digest = edits.iter().fold(self.digest, |all, edit| all.wrapping_add(edit.digest_change));
    }

    fn some_key(&mut self) -> Option<Key> {
        let at = self.rng.below(self.map.len().max(1) as u64) as usize;
        self.map.keys().nth(at).cloned()
    }

    fn remove_or_add_accesses(&mut self) {
        let Some((partition, hash)) = self.some_key() else { return };
        let slot = self.rng.below(SLOTS) as u32;
        let SlabPosition { slab: number, position } = self.store.find(5, partition, &hash).unwrap();
        let (replica, name) = Self::digest_of(slot, partition);
        let mut digest = EntryDigester::new(&replica, &name);
        // Neighbouring positions, whatever they hold.
        let slab = self.store.image(number).unwrap();
        let used = slab.spans.iter().map(|span| span.end).max().unwrap();
        let end = (position + 1 + self.rng.below(5) as u32).min(used.max(position + 1));
        let keys: Vec<Key> = (position..end).map(|at| (partition, slab.hash(at).to_vec())).collect();
        if self.rng.one_in(3) {
            let edit =
                self.store.add_accesses(number, slot, PositionRange::new(position, end), 2, &mut digest).unwrap();
            for key in keys {
                if let Some(entry) = self.map.get_mut(&key).and_then(|holders| holders.get_mut(&slot))
                    && entry.tokens != 0
                {
                    entry.accesses += 2;
                }
            }
            self.digest = self.digest.wrapping_add(edit.digest_change);
            return;
        }
        let edit = self.store.remove(number, slot, &[PositionRange::new(position, end)], Some(&mut digest)).unwrap();
        let (mut removed, mut prefixes_removed) = (0, 0);
        for key in keys {
            let Some(holders) = self.map.get_mut(&key) else { continue };
            if holders.remove(&slot).is_some() {
                removed += 1;
                if holders.is_empty() {
                    prefixes_removed += 1;
                    self.map.remove(&key);
                }
            }
        }
        assert_eq!(
            (edit.removed, edit.prefixes_removed, edit.added, edit.prefixes_added),
            (removed, prefixes_removed, 0, 0)
        );
        self.digest = self.digest.wrapping_add(edit.digest_change);
    }

    fn check_state(&self) {
        let mut all = 0u128;
        for ((partition, hash), holders) in &self.map {
            let SlabPosition { slab: number, position } =
                self.store.find(5, *partition, hash).unwrap_or_else(|| panic!("{hash:?} is missing"));
            assert_eq!(self.store.hash_at(number, position).unwrap().as_bytes(), hash);
            assert_eq!(self.store.slots_at(number, position), holders.keys().copied().collect::<Vec<_>>());
            for (&slot, held) in holders {
                let span = self.store.span(number, slot, position).unwrap();
                let (seen_us, tier, accesses) = (span.seen_us, span.tier, span.accesses);
                assert_eq!(*held, Entry { seen_us, tokens: span.tokens(position), tier, accesses });
                let (replica, name) = Self::digest_of(slot, *partition);
                let fields = EntryFields { hash, last_seen_us: seen_us, tokens: held.tokens, tier, accesses };
                all = all.wrapping_add(entry(&replica, &name, &fields));
            }
        }
        assert_eq!(all, self.digest);
        for number in 0..self.store.slab_end() {
            let Some(partition) = self.store.partition_number(number).map(|at| 40 + u64::from(at)) else { continue };
            let slab = self.store.image(number).unwrap();
            for slot in 0..SLOTS as u32 {
                for rank_by in [RankBy::Age, RankBy::Accesses] {
                    let held = slab.spans.iter().filter(|span| span.slot == slot);
                    let entries = held.flat_map(|span| (span.start..span.end).map(|at| slab.hash(at).to_vec()));
                    let first = entries.map(|hash| {
                        let entry = &self.map[&(partition, hash.clone())][&slot];
                        (
                            if rank_by == RankBy::Accesses { entry.accesses } else { 0 },
                            entry.seen_us,
                            Reverse(entry.tokens),
                            hash,
                        )
                    });
                    let found = self.store.next_to_evict(number, DomainSlot { domain: 5, slot }, rank_by);
                    let found = found.map(|RankedEntry { rank, hash, .. }| {
                        (rank.accesses, rank.seen_us, rank.tokens, hash.as_bytes().to_vec())
                    });
                    assert_eq!(found, first.min());
                }
            }
        }
    }

    fn check_runs(&mut self) {
        let (owner, chain) = (self.owner(), self.chain());
        let probe = ChainProbe {
            domain: 5,
            partition: owner.partition,
            oldest_us: scoring::Freshness::new(NOW_US, TTL_US).oldest_us(),
            max_coldness: ChainProbe::ALL_TIERS,
        };
        let mut matches = Vec::new();
        self.store.publish_pending();
        let _pin = self.shared.readers.pin(1);
        probe.chain(&self.shared, &chain, &mut matches, &mut WorkLimit::new(&|| false));
        let mut expected: Vec<Match> = Vec::new();
        // A repeated hash ends all runs.
        let mut seen = std::collections::BTreeSet::new();
        let distinct = &chain[..chain.iter().take_while(|hash| seen.insert(*hash)).count()];
        for slot in 0..SLOTS as u32 {
            let held = distinct.iter().map_while(|hash| {
                let entry = self.map.get(&(owner.partition, hash.clone()))?.get(&slot)?;
                (scoring::Freshness::new(NOW_US, TTL_US).of(entry.seen_us) > 0.0).then_some(entry)
            });
            let run: Vec<&Entry> = held.collect();
            if let Some(seen_us) = run.iter().map(|entry| entry.seen_us).min() {
                let coldness = run.iter().map(|entry| crate::store::span::coldness(entry.tier)).max().unwrap();
                expected.push(Match { slot, coldness, tokens: 0, depth: run.len() as u32, seen_us });
            }
        }
        assert_eq!(matches, expected, "{chain:?}");
        probe.exact(&self.shared, &chain[0], &mut matches);
        for found in &matches {
            assert_eq!(self.map[&(owner.partition, chain[0].clone())][&found.slot].tokens, found.tokens);
        }
        assert_eq!(matches.len(), expected.len());
    }
}

/// Chains that grow in turn, one block at a time, get one slab per block; reporting a chain as a whole merges them.
#[test]
fn merges_slabs_of_chains_reported_block_by_block() {
    const CHAINS: u64 = 40;
    const BLOCKS: u64 = 50;
    let shared = Arc::new(SharedStore::new(3));
    let mut store = Store::new(Arc::clone(&shared));
    let owner = OwnerIds { domain: 5, partition: 9, partition_number: 0, slot: 2 };
    let hash = |chain: u64, at: u64| (chain << 32 | at).to_le_bytes();
    let mut digest = EntryDigester::new(&[0; 16], &[1; 16]);
    let (mut sum, mut held) = (0u128, 0);
    let mut put = |store: &mut Store, seen_us: u64, blocks: &[([u8; 8], i32)]| {
        let blocks: Vec<_> = blocks.iter().map(|(hash, tokens)| Block { hash, tokens: *tokens }).collect();
        let mut edits = Vec::new();
        let attributes = EntryAttributes { seen_us, tier: 1, accesses: 0 };
        store.insert(&mut insertion(owner, attributes, &mut digest, &mut edits), &blocks);
        sum = edits.iter().fold(sum, |sum, edit| sum.wrapping_add(edit.digest_change));
        held = edits.iter().fold(held, |held, edit| held + edit.added - edit.removed);
        sum
    };
    let tokens = |at: u64| at as i32 * 16 + 16;
    for at in 0..BLOCKS {
        for chain in 0..CHAINS {
            put(&mut store, 100 + chain % 3, &[(hash(chain, at), tokens(at))]);
        }
    }
    let slabs =
        |store: &Store| (0..store.slab_end()).filter(|number| store.partition_number(*number).is_some()).count() as u64;
    assert_eq!((slabs(&store), store.keys()), (CHAINS * BLOCKS, CHAINS * BLOCKS));
    store.reclaim();
    let without_table = |store: &Store| store.allocator.used_granules() - shared.table.granules();
    let before = without_table(&store);
    let mut last = 0;
    for chain in 0..CHAINS {
        let blocks: Vec<([u8; 8], i32)> = (0..BLOCKS).map(|at| (hash(chain, at), tokens(at))).collect();
        last = put(&mut store, 200, &blocks);
    }
    assert_eq!((slabs(&store), store.keys(), u64::from(held)), (CHAINS, CHAINS * BLOCKS, CHAINS * BLOCKS));
    store.reclaim();
    let used = without_table(&store);
    assert!(used * 4 < before, "{used} of {before} granules left");
    let mut fresh = Store::new(Arc::new(SharedStore::new(4)));
    let whole = (0..CHAINS).fold(0u128, |sum, chain| {
        let hashes: Vec<[u8; 8]> = (0..BLOCKS).map(|at| hash(chain, at)).collect();
        let blocks: Vec<_> = (0..).zip(&hashes).map(|(at, hash)| Block { hash, tokens: tokens(at) }).collect();
        let mut edits = Vec::new();
        let attributes = EntryAttributes { seen_us: 200, tier: 1, accesses: 0 };
        let mut digest = EntryDigester::new(&[0; 16], &[1; 16]);
        fresh.insert(&mut insertion(owner, attributes, &mut digest, &mut edits), &blocks);
        edits.iter().fold(sum, |sum, edit| sum.wrapping_add(edit.digest_change))
    });
    assert_eq!(last, whole, "digest differs from that of chains reported as a whole");
}

/// Memory stays limited during a log entry that changes a slab many times: each change replaces the spans.
#[test]
fn frees_replaced_spans_before_the_log_entry_ends() {
    let mut store = Store::new(Arc::new(SharedStore::new(3)));
    let write = |store: &mut Store, slot: u32, tier: i32| {
        let owner = OwnerIds { domain: 5, partition: 9, partition_number: 0, slot };
        let attributes = EntryAttributes { seen_us: 100, tier, accesses: 0 };
        let mut digest = EntryDigester::new(&[0; 16], &[1; 16]);
        let mut edits = Vec::new();
        store
            .insert(&mut insertion(owner, attributes, &mut digest, &mut edits), &[Block { hash: b"block", tokens: 0 }]);
        assert!(edits.iter().all(|edit| edit.changed));
    };
    (0..2).for_each(|slot| write(&mut store, slot, 1));
    store.reclaim();
    let before = store.allocator.used_granules();
    for change in 0..3 * MAX_RETIRED_GRANULES {
        write(&mut store, 1, 2 + change as i32 % 2);
        assert!(store.allocator.used_granules() < before + 2 * MAX_RETIRED_GRANULES, "after {change} changes");
    }
    assert!(store.retired_granules > 0 && store.retired_granules <= 2 * MAX_RETIRED_GRANULES);
    store.reclaim();
    assert_eq!((store.retired_granules, store.allocator.used_granules()), (0, before));
}

/// A slab with many spans is copied once, however often a log entry changes it.
#[test]
fn publishes_slabs_with_many_spans_once() {
    let mut test = StoreTest::new(5);
    let hash = [7; 8];
    let owner = |slot| OwnerIds { domain: 5, partition: 40, partition_number: 0, slot };
    let mut digest = EntryDigester::new(&[0; 16], &[1; 16]);
    let mut write = |store: &mut Store, slot| {
        let attributes = EntryAttributes { seen_us: NOW_US, tier: 1, accesses: 0 };
        store.insert(
            &mut insertion(owner(slot), attributes, &mut digest, &mut Vec::new()),
            &[Block { hash: &hash, tokens: 16 }],
        );
    };
    let found = |shared: &SharedStore| {
        let (mut matches, probe) =
            (Vec::new(), ChainProbe { domain: 5, partition: 40, oldest_us: 0, max_coldness: ChainProbe::ALL_TIERS });
        let _pin = shared.readers.pin(1);
        probe.exact(shared, &hash, &mut matches);
        matches.iter().map(|found| found.slot).collect::<Vec<_>>()
    };
    (0..4).for_each(|slot| write(&mut test.store, slot));
    test.store.publish_pending();
    assert_eq!(found(&test.shared), [0, 1, 2, 3]);
    test.store.reclaim();
    (4..50).for_each(|slot| write(&mut test.store, slot));
    let SlabPosition { slab: number, .. } = test.store.find(5, 40, &hash).unwrap();
    test.store.remove(number, 0, &[PositionRange::new(0, 1)], None).unwrap();
    assert_eq!((test.store.spans_in(number), test.store.retired_granules), (49, 0));
    assert_eq!(found(&test.shared), [0, 1, 2, 3], "lookups still read the old spans");
    test.store.publish_pending();
    assert_eq!(found(&test.shared), (1..50).collect::<Vec<_>>());
    assert!(test.store.retired_granules > 0);
}

#[test]
fn store_behaves_like_a_map() {
    for seed in prefixd_test_seeds::seeds(6) {
        println!("seed {seed}");
        let mut test = StoreTest::new(seed);
        let steps = setting("PREFIXD_INDEX_STEPS", 250) / 2;
        for step in 0..steps * 4 {
            let shrinking = step % steps > steps / 2;
            match test.rng.below(10) {
                0..3 if !shrinking => test.put(),
                3..9 => test.remove_or_add_accesses(),
                _ => test.check_runs(),
            }
            if step % 8 == 0 {
                test.store.publish_pending();
                test.store.compact_sparse();
                test.store.reclaim();
                test.check_state();
            }
        }
        while let Some((partition, hash)) = test.some_key() {
            let SlabPosition { slab: number, .. } = test.store.find(5, partition, &hash).unwrap();
            for slot in 0..SLOTS as u32 {
                let edit = test.store.remove(number, slot, &[PositionRange::new(0, 255)], None);
                assert!(edit.is_none_or(|edit| edit.added == 0));
            }
            test.map.retain(|(partition, hash), _| test.store.find(5, *partition, hash).is_some());
        }
        test.store.reclaim();
        assert_eq!(test.store.keys(), 0);
        assert!((0..test.store.slab_end()).all(|number| test.store.partition_number(number).is_none()));
        assert_eq!(test.store.allocator.used_granules(), 0, "memory leaked");
    }
}
