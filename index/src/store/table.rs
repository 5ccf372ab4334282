//! Hash table from keys to slab positions. It is open-addressed, with 4,096 shards that grow and shrink one by one.
//!
//! - A bucket is a cache line: seven slots and eight overflow counts. Each counts the keys with certain tags that are
//!   stored further on because this bucket was full. A search ends at a bucket whose count for its tag is 0, so
//!   deletions need no tombstones.
//! - A slot has the address of the key and 28 bits of its hash (the tag). The caller compares the key itself in the
//!   slab.
//! - The tag determines the home bucket, so resizing a shard reads no keys.

use crate::limits::MAX_INDEX_BYTES;
use crate::store::allocator::Allocator;
use crate::store::epoch::Readers;
use crate::store::memory::{CHUNK_GRANULES, GRANULE_BITS, GRANULE_WORDS, Line, Memory};
use std::sync::atomic::{AtomicU64, Ordering};

const SHARD_BITS: u32 = 12;
const SHARDS: usize = 1 << SHARD_BITS;
const TAG_BITS: u32 = 28;
const TAG_MASK: u64 = (1 << TAG_BITS) - 1;
/// Slots of a bucket.
const SLOTS: usize = GRANULE_WORDS - 1;
/// Word of a bucket with its overflow counts, a byte each.
const OVERFLOW: usize = SLOTS;
const BUCKET_BITS: u32 = 24;
/// Share of the slots in use above which a shard grows. Keys don't move back when others are removed, so while keys are
/// replaced a search for an absent one reads 1.4 buckets at this load, and 14 at 86%.
const MAX_LOAD_PERCENT: u64 = 70;
/// Memory of a key, on average: a bucket of 64 bytes has between 3.9 and 4.9.
pub(crate) const KEY_BYTES: u64 = 15;

// A shard can't be larger than a chunk, so it stops growing at four fifths of one or more. By then the table must have
// room for the keys of the largest index, each with a hash of at least one word.
const _: () = {
    let slots = SHARDS as u64 * (CHUNK_GRANULES as u64 * 4 / 5) * SLOTS as u64;
    assert!(MAX_INDEX_BYTES / (KEY_BYTES + 8) <= slots * 3 / 4);
};

/// Address of a key: first granule of its slab, and position.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyLocation {
    pub(crate) granule: u32,
    pub(crate) position: u32,
}

fn encode_slot(location: KeyLocation, tag: u64) -> u64 {
    (u64::from(location.granule) << (64 - GRANULE_BITS)) | (u64::from(location.position) << TAG_BITS) | tag
}

fn decode_slot(slot: u64) -> KeyLocation {
    KeyLocation { granule: (slot >> (64 - GRANULE_BITS)) as u32, position: (slot >> TAG_BITS) as u32 & 0xff }
}

fn tag(hash: u64) -> u64 {
    (hash >> (64 - SHARD_BITS - TAG_BITS)) & TAG_MASK
}

/// Part of the table that readers use.
pub(crate) struct Table {
    /// First granule and number of buckets of each shard; 0 if it is empty.
    shards: Box<[AtomicU64; SHARDS]>,
    seed: u64,
}

#[derive(Copy, Clone)]
struct Shard {
    granule: u32,
    buckets: u32,
}

impl Shard {
    fn home_bucket(&self, tag: u64) -> u32 {
        // Less than `buckets`, because the tag is less than 2^TAG_BITS.
        ((tag * u64::from(self.buckets)) >> TAG_BITS) as u32
    }

    fn next_bucket(&self, bucket: u32) -> u32 {
        if bucket + 1 == self.buckets { 0 } else { bucket + 1 }
    }

    fn bucket<'m>(&self, memory: &'m Memory, bucket: u32) -> &'m Line {
        memory.line(self.granule + bucket)
    }
}

impl Table {
    pub(crate) fn new(seed: u64) -> Self {
        Self { shards: Box::new([const { AtomicU64::new(0) }; SHARDS]), seed }
    }

    /// Table hash of a block hash. It is seeded, because clients choose the block hashes.
    #[inline]
    pub(crate) fn hash(&self, domain: u64, hash: &[u8]) -> u64 {
        let seed = folded_multiply(self.seed ^ domain, 0xd6e8_feb8_6659_fd93);
        match <[u8; 8]>::try_from(hash) {
            Ok(bytes) => folded_multiply(
                folded_multiply(u64::from_le_bytes(bytes) ^ seed, 0x9e37_79b9_7f4a_7c15 ^ seed.rotate_left(32)),
                seed | 1,
            ),
            Err(_) => xxhash_rust::xxh3::xxh3_64_with_seed(hash, seed),
        }
    }

    #[inline]
    fn shard(&self, hash: u64) -> Shard {
        let word = self.shards[(hash >> (64 - SHARD_BITS)) as usize].load(Ordering::Acquire);
        Shard { granule: (word >> BUCKET_BITS) as u32, buckets: word as u32 & ((1 << BUCKET_BITS) - 1) }
    }

    /// Prefetches the home bucket of a hash.
    #[inline]
    pub(crate) fn prefetch(&self, memory: &Memory, hash: u64) {
        let shard = self.shard(hash);
        memory.prefetch(shard.granule + shard.home_bucket(tag(hash)));
    }

    /// Prefetches the home bucket of a hash and the next one, where the search for an absent key often goes on.
    #[inline]
    pub(crate) fn prefetch_search(&self, memory: &Memory, hash: u64) {
        let shard = self.shard(hash);
        memory.prefetch_row::<2>(shard.granule + shard.home_bucket(tag(hash)));
    }

    /// First slot with a matching tag in the home bucket: a guess, for prefetching.
    #[inline]
    pub(crate) fn first_candidate(&self, memory: &Memory, hash: u64) -> Option<KeyLocation> {
        let (shard, tag) = (self.shard(hash), tag(hash));
        let line = shard.bucket(memory, shard.home_bucket(tag));
        candidates(line, tag).next()
    }

    /// Address of a key: the first one with a matching tag that `is_match` accepts.
    #[inline]
    pub(crate) fn find(
        &self,
        memory: &Memory,
        hash: u64,
        mut is_match: impl FnMut(KeyLocation) -> bool,
    ) -> Option<KeyLocation> {
        let (shard, tag) = (self.shard(hash), tag(hash));
        let mut bucket = shard.home_bucket(tag);
        for _ in 0..shard.buckets {
            let line = shard.bucket(memory, bucket);
            if let Some(found) = candidates(line, tag).find(|&at| is_match(at)) {
                return Some(found);
            }
            if overflow_count(line[OVERFLOW].load(Ordering::Acquire), tag) == 0 {
                return None;
            }
            bucket = shard.next_bucket(bucket);
        }
        None
    }

    /// Calls `each` with every address in a shard.
    pub(crate) fn scan(&self, memory: &Memory, shard_number: usize, mut each: impl FnMut(KeyLocation)) {
        let Some(word) = self.shards.get(shard_number) else { return };
        let word = word.load(Ordering::Acquire);
        let shard = Shard { granule: (word >> BUCKET_BITS) as u32, buckets: word as u32 & ((1 << BUCKET_BITS) - 1) };
        for bucket in 0..shard.buckets {
            let slots = shard.bucket(memory, bucket)[..SLOTS].iter().map(|word| word.load(Ordering::Acquire));
            slots.filter(|&word| word != 0).for_each(|word| each(decode_slot(word)));
        }
    }

    /// Granules of all shards.
    pub(crate) fn granules(&self) -> u64 {
        self.shards.iter().map(|word| word.load(Ordering::Relaxed) & ((1 << BUCKET_BITS) - 1)).sum()
    }

    /// Number of shards.
    pub(crate) fn shards(&self) -> usize {
        self.shards.len()
    }
}

/// Addresses in the slots of a bucket that have a tag. Compares all slots at once, since a branch for each can't be
/// predicted.
#[inline]
fn candidates(bucket: &Line, tag: u64) -> impl Iterator<Item = KeyLocation> {
    let slots: [u64; SLOTS] = std::array::from_fn(|at| bucket[at].load(Ordering::Acquire));
    let mut matching = slots.iter().rev().fold(0u32, |bits, slot| bits << 1 | u32::from(slot & TAG_MASK == tag));
    let with_tag = std::iter::from_fn(move || {
        let slot = *slots.get(matching.trailing_zeros() as usize)?;
        matching &= matching - 1;
        Some(slot)
    });
    with_tag.filter(|&slot| slot != 0).map(decode_slot)
}

/// Position of the overflow count of a tag in its word. The lowest bits choose it, which the home bucket hardly depends
/// on.
fn overflow_shift(tag: u64) -> u64 {
    tag % 8 * 8
}

fn overflow_count(counts: u64, tag: u64) -> u8 {
    (counts >> overflow_shift(tag)) as u8
}

fn folded_multiply(a: u64, b: u64) -> u64 {
    let wide = u128::from(a) * u128::from(b);
    (wide >> 64) as u64 ^ wide as u64
}

/// Part of the table that only the writer uses: number of keys, by shard.
pub(crate) struct TableWriter {
    counts: Vec<u32>,
    total: u64,
}

/// Retired memory: first granule and number of granules.
pub(crate) type RetiredMemory = (u32, u32);

impl TableWriter {
    pub(crate) fn new() -> Self {
        Self { counts: vec![0; SHARDS], total: 0 }
    }

    /// Number of keys.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Inserts a key that isn't in the table; returns false if there is no memory. If the shard grows, its old
    /// buckets are added to `retired`.
    pub(crate) fn insert(
        &mut self,
        (table, memory, allocator): (&Table, &Memory, &mut Allocator),
        hash: u64,
        location: KeyLocation,
        retired: &mut Vec<RetiredMemory>,
    ) -> bool {
        let shard_number = (hash >> (64 - SHARD_BITS)) as usize;
        let shard = table.shard(hash);
        let count = self.counts[shard_number] + 1;
        if u64::from(count) * 100 > u64::from(shard.buckets) * SLOTS as u64 * MAX_LOAD_PERCENT {
            let buckets = shard.buckets * 5 / 4 + 1;
            if !rebuild((table, memory, allocator), shard_number, buckets, retired)
                && count >= shard.buckets * SLOTS as u32
            {
                return false;
            }
        }
        store_slot(memory, table.shard(hash), encode_slot(location, tag(hash)));
        self.counts[shard_number] = count;
        self.total += 1;
        true
    }

    /// Removes the key that is stored at `location`.
    pub(crate) fn remove(
        &mut self,
        (table, memory, allocator): (&Table, &Memory, &mut Allocator),
        hash: u64,
        location: KeyLocation,
        retired: &mut Vec<RetiredMemory>,
    ) {
        let shard_number = (hash >> (64 - SHARD_BITS)) as usize;
        let (shard, word) = (table.shard(hash), encode_slot(location, tag(hash)));
        let Some((bucket, index)) = find_slot(memory, shard, word) else {
            debug_assert!(false, "a key isn't at its address");
            return;
        };
        shard.bucket(memory, bucket)[index].store(0, Ordering::Release);
        change_overflow(memory, shard, tag(hash), bucket, u64::wrapping_sub);
        self.counts[shard_number] -= 1;
        self.total -= 1;
        let count = self.counts[shard_number];
        if count == 0 {
            table.shards[shard_number].store(0, Ordering::Release);
            retired.push((shard.granule, shard.buckets));
        } else if shard.buckets > 8 && u64::from(count) * 100 < u64::from(shard.buckets) * SLOTS as u64 * 25 {
            rebuild((table, memory, allocator), shard_number, count / 4 + 1, retired);
        }
    }

    /// Changes the address of a key.
    pub(crate) fn repoint(
        &mut self,
        table: &Table,
        memory: &Memory,
        hash: u64,
        (old, new): (KeyLocation, KeyLocation),
    ) {
        let (shard, tag) = (table.shard(hash), tag(hash));
        match find_slot(memory, shard, encode_slot(old, tag)) {
            Some((bucket, index)) => {
                shard.bucket(memory, bucket)[index].store(encode_slot(new, tag), Ordering::Release)
            }
            None => debug_assert!(false, "a key isn't at its address"),
        }
    }
}

/// Finds a slot by its value. Returns its bucket and its index in that.
fn find_slot(memory: &Memory, shard: Shard, word: u64) -> Option<(u32, usize)> {
    let tag = word & TAG_MASK;
    let mut bucket = shard.home_bucket(tag);
    for _ in 0..shard.buckets {
        let line = shard.bucket(memory, bucket);
        let found = line[..SLOTS].iter().position(|slot| slot.load(Ordering::Relaxed) == word);
        if let Some(index) = found {
            return Some((bucket, index));
        }
        if overflow_count(line[OVERFLOW].load(Ordering::Relaxed), tag) == 0 {
            return None;
        }
        bucket = shard.next_bucket(bucket);
    }
    None
}

/// Changes the overflow counts of a tag from its home bucket up to, but not including, `bucket`. A count that has
/// reached its maximum stays there until the shard is rebuilt.
fn change_overflow(memory: &Memory, shard: Shard, tag: u64, bucket: u32, change: fn(u64, u64) -> u64) {
    let mut at = shard.home_bucket(tag);
    while at != bucket {
        let overflow = &shard.bucket(memory, at)[OVERFLOW];
        let counts = overflow.load(Ordering::Relaxed);
        if overflow_count(counts, tag) < u8::MAX {
            overflow.store(change(counts, 1 << overflow_shift(tag)), Ordering::Release);
        }
        at = shard.next_bucket(at);
    }
}

/// Stores a value in the first free slot from its home bucket on. The shard must have one.
fn store_slot(memory: &Memory, shard: Shard, word: u64) {
    let tag = word & TAG_MASK;
    let mut bucket = shard.home_bucket(tag);
    for _ in 0..shard.buckets {
        let free = shard.bucket(memory, bucket)[..SLOTS].iter().find(|slot| slot.load(Ordering::Relaxed) == 0);
        if let Some(free) = free {
            // The overflow counts come first: otherwise a reader could stop its search before this slot.
            change_overflow(memory, shard, tag, bucket, u64::wrapping_add);
            free.store(word, Ordering::Release);
            return;
        }
        bucket = shard.next_bucket(bucket);
    }
    debug_assert!(false, "a shard is full");
}

/// Moves a shard to at least `buckets` buckets; returns false if there is no memory for them.
fn rebuild(
    (table, memory, allocator): (&Table, &Memory, &mut Allocator),
    shard_number: usize,
    buckets: u32,
    retired: &mut Vec<RetiredMemory>,
) -> bool {
    let word = table.shards[shard_number].load(Ordering::Relaxed);
    let old = Shard { granule: (word >> BUCKET_BITS) as u32, buckets: word as u32 & ((1 << BUCKET_BITS) - 1) };
    let buckets = allocator.rounded(buckets);
    let Some(granule) = allocator.allocate(memory, buckets) else { return false };
    let new = Shard { granule, buckets };
    for bucket in 0..buckets {
        new.bucket(memory, bucket).iter().for_each(|word| word.store(0, Ordering::Relaxed));
    }
    for bucket in 0..old.buckets {
        let slots = old.bucket(memory, bucket)[..SLOTS].iter().map(|word| word.load(Ordering::Relaxed));
        slots.filter(|&word| word != 0).for_each(|word| store_slot(memory, new, word));
    }
    table.shards[shard_number].store((u64::from(granule) << BUCKET_BITS) | u64::from(buckets), Ordering::Release);
    if old.buckets > 0 {
        retired.push((old.granule, old.buckets));
    }
    true
}

/// Part of the store that readers use.
pub(crate) struct SharedStore {
    pub(crate) memory: Memory,
    pub(crate) table: Table,
    pub(crate) readers: Readers,
}

impl SharedStore {
    pub(crate) fn new(seed: u64) -> Self {
        Self { memory: Memory::new(), table: Table::new(seed), readers: Readers::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn behaves_like_a_map() {
        let (shared, mut allocator, mut keys) = (SharedStore::new(5), Allocator::new(), TableWriter::new());
        let mut rng = crate::tests::TestRng(8);
        let mut held: BTreeMap<u64, KeyLocation> = BTreeMap::new();
        let mut retired = Vec::new();
        for step in 0..60_000u64 {
            // Few distinct high bits, so that some shards fill up while others stay empty.
            let hash = shared.table.hash(1, &rng.below(9_000).to_le_bytes()) & !(0x7ff << 53);
            let parts = (&shared.table, &shared.memory, &mut allocator);
            let is_growing = step % 20_000 < 12_000;
            match held.get(&hash).copied() {
                None if is_growing => {
                    let location =
                        KeyLocation { granule: 1 + rng.below(1 << 27) as u32, position: rng.below(256) as u32 };
                    assert!(keys.insert(parts, hash, location, &mut retired));
                    held.insert(hash, location);
                }
                Some(location) if rng.one_in(3) || !is_growing => {
                    keys.remove(parts, hash, location, &mut retired);
                    held.remove(&hash);
                }
                Some(location) => {
                    let new = KeyLocation { position: rng.below(256) as u32, ..location };
                    keys.repoint(&shared.table, &shared.memory, hash, (location, new));
                    held.insert(hash, new);
                }
                None => {}
            }
            retired.drain(..).for_each(|(granule, granules)| allocator.free(&shared.memory, granule, granules));
            let found = shared.table.find(&shared.memory, hash, |at| held.get(&hash) == Some(&at));
            assert_eq!(found, held.get(&hash).copied());
            assert_eq!(keys.total(), held.len() as u64);
        }
        let mut seen = 0;
        (0..shared.table.shards()).for_each(|shard| shared.table.scan(&shared.memory, shard, |_| seen += 1));
        assert_eq!(seen, held.len());
    }

    /// A table whose keys are all in the first shard.
    struct OneShard(SharedStore, Allocator, TableWriter);

    impl OneShard {
        fn new() -> Self {
            Self(SharedStore::new(5), Allocator::new(), TableWriter::new())
        }

        fn hash(&self, key: u32) -> u64 {
            self.0.table.hash(1, &key.to_le_bytes()) >> SHARD_BITS
        }

        fn insert(&mut self, hash: u64, granule: u32) {
            let Self(SharedStore { table, memory, .. }, allocator, keys) = self;
            assert!(keys.insert((table, memory, allocator), hash, KeyLocation { granule, position: 0 }, &mut vec![]));
        }

        fn remove(&mut self, hash: u64, granule: u32) {
            let Self(SharedStore { table, memory, .. }, allocator, keys) = self;
            keys.remove((table, memory, allocator), hash, KeyLocation { granule, position: 0 }, &mut vec![]);
        }

        /// Number of buckets that the search for an absent key reads.
        fn buckets_read(&self, hash: u64) -> usize {
            let (shard, tag) = (self.0.table.shard(hash), tag(hash));
            let counts = |bucket| shard.bucket(&self.0.memory, bucket)[OVERFLOW].load(Ordering::Relaxed);
            let buckets = std::iter::successors(Some(shard.home_bucket(tag)), |&at| Some(shard.next_bucket(at)));
            1 + buckets.take(shard.buckets as usize).take_while(|&at| overflow_count(counts(at), tag) > 0).count()
        }
    }

    #[test]
    fn searches_stay_short_while_keys_are_replaced() {
        // These sizes span a step of the growth.
        for size in (8_000..10_500).step_by(250) {
            let mut table = OneShard::new();
            for key in 1..5 * size {
                table.insert(table.hash(key), key);
                if key > size {
                    table.remove(table.hash(key - size), key - size);
                }
            }
            let read: usize = (0..1_000).map(|key| table.buckets_read(table.hash(!key))).sum();
            assert!(read < 2_000, "1,000 searches among {size} keys read {read} buckets");
        }
    }

    #[test]
    fn finds_more_keys_with_one_tag_than_an_overflow_count_holds() {
        let mut table = OneShard::new();
        let hash = table.hash(0);
        (1..=400).for_each(|granule| table.insert(hash, granule));
        // Few enough that the shard isn't rebuilt.
        (100..=236).for_each(|granule| table.remove(hash, granule));
        let is_found = |granule: &u32| table.0.table.find(&table.0.memory, hash, |at| at.granule == *granule).is_some();
        assert!((1..=400).filter(is_found).eq((1..100).chain(237..=400)));
    }
}
