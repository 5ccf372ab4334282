//! Writes entries. Known keys are refreshed where they are. New keys are appended to the slab of the preceding block
//! if that is the last one there, and otherwise start a new slab. So the blocks of a chain lie side by side even if
//! they are reported one by one.

use crate::digest::EntryDigester;
use crate::store::slab::{self, PARTITION, SHAPE, SPANS, Shape, Slab};
use crate::store::span_list::{Block, EntryAttributes, cut_into_spans, join, push_keeping_accesses};
use crate::store::table::{KeyLocation, SharedStore};
use crate::store::{SlabEdit, SlabRecord, Store};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Owner of the entries to write: partition and replica.
#[derive(Copy, Clone, Debug)]
pub(crate) struct OwnerIds {
    pub(crate) domain: u64,
    /// Id of the partition, and the writer's number for it.
    pub(crate) partition: u64,
    pub(crate) partition_number: u32,
    pub(crate) slot: u32,
}

/// Position and token count of the block that was written last.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChainTail {
    pub(crate) slab: u32,
    pub(crate) position: u32,
    pub(crate) partition_number: u32,
    pub(crate) tokens: i32,
    /// Tokens of that block alone; 0 if unknown.
    pub(crate) step: i32,
}

impl Store {
    /// Writes the blocks of a chain for one replica and returns how many were written.
    ///
    /// - `tail` is the block that they follow, if any, and is updated to the last one written.
    /// - `edits` gets the changes, one element per slab.
    /// - With `stop_at_older` it stops before the first block that the replica already holds with an older last-seen
    ///   time.
    #[expect(clippy::too_many_arguments, reason = "a struct would only be used for this call")]
    pub(crate) fn insert(
        &mut self,
        owner: &OwnerIds,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        tail: &mut Option<ChainTail>,
        digest: &mut EntryDigester,
        edits: &mut Vec<SlabEdit>,
        stop_at_older: bool,
    ) -> usize {
        let mut rest = blocks;
        let done_before = |rest: &[Block<'_>]| blocks.len() - rest.len();
        while let Some(&(hash, _)) = rest.first() {
            let done = match self.find(owner.domain, owner.partition, hash) {
                Some((slab_number, position)) => {
                    let (slab_number, position) = match position {
                        0 if rest.len() > 1 && self.merge_short_slabs(owner, slab_number, rest, *tail) => {
                            let Some(found) = self.find(owner.domain, owner.partition, hash) else {
                                return done_before(rest);
                            };
                            found
                        }
                        _ => (slab_number, position),
                    };
                    let Some(slab) = self.slab(slab_number) else { return done_before(rest) };
                    let count = slab.matching(position, rest, |block| block.0);
                    let (segment, _) = rest.split_at((count.max(1) as usize).min(rest.len()));
                    let end = position + segment.len() as u32;
                    if stop_at_older && self.has_older(slab_number, owner.slot, (position, end), attributes.seen_us) {
                        return done_before(rest);
                    }
                    self.write_spans(slab_number, position, owner, segment, attributes, digest, edits);
                    set_tail(tail, slab_number, position, owner, segment);
                    segment.len()
                }
                None => match self.append_new(owner, rest, attributes, tail, digest, edits) {
                    Some(count) => count,
                    None => return done_before(rest),
                },
            };
            rest = rest.get(done..).unwrap_or(&[]);
        }
        blocks.len()
    }

    /// Makes a replica hold blocks that exist from a position on.
    #[expect(clippy::too_many_arguments, reason = "a struct would only be used for this call")]
    fn write_spans(
        &mut self,
        slab_number: u32,
        position: u32,
        owner: &OwnerIds,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        digest: &mut EntryDigester,
        edits: &mut Vec<SlabEdit>,
    ) {
        let end = position + blocks.len() as u32;
        let edit = self.edit(slab_number, owner.slot, (position, end), Some(digest), |slab, old, new| {
            new.extend(old.iter().filter(|span| span.start < position).map(|s| s.cut(s.start, s.end.min(position))));
            cut_into_spans(owner.slot, position, blocks, attributes, |piece| match old {
                [] => new.push(piece),
                _ => push_keeping_accesses(&piece, old, new),
            });
            new.extend(old.iter().filter(|span| span.end > end).map(|s| s.cut(s.start.max(end), s.end)));
            join(slab, new);
        });
        edits.extend(edit);
    }

    /// Adds the first of `blocks`, which doesn't exist yet, and as many of the following new ones as fit into the
    /// slab. Returns how many; `None` if there is no memory.
    fn append_new(
        &mut self,
        owner: &OwnerIds,
        blocks: &[Block<'_>],
        attributes: EntryAttributes,
        tail: &mut Option<ChainTail>,
        digest: &mut EntryDigester,
        edits: &mut Vec<SlabEdit>,
    ) -> Option<usize> {
        let width = blocks.first()?.0.len() as u32;
        let (slab_number, first, most) = match tail.and_then(|tail| self.append_target(&tail, owner, width)) {
            Some((slab_number, used)) => (Some(slab_number), used, slab::max_positions(width) - used),
            None => (None, 0, slab::max_positions(width)),
        };
        let count = self.count_new(owner, blocks, most as usize);
        let (blocks, _) = blocks.split_at_checked(count)?;
        let slab_number = match slab_number {
            Some(slab_number) => self.grow_slab(slab_number, first + count as u32).map(|()| slab_number)?,
            None => self.new_slab(owner, width, count as u32)?,
        };
        let shared = Arc::clone(&self.shared);
        let SharedStore { memory, table, .. } = &*shared;
        let slab = Slab::at(memory, self.record(slab_number)?.granule);
        for (position, (hash, _)) in (first..).zip(blocks) {
            for (word, bytes) in slab.hash_words(position, 1, width).iter().zip(hash.chunks(8)) {
                word.store(slab::padded_word(bytes), Ordering::Relaxed);
            }
        }
        if first > 0 {
            self.save_preimage(slab_number, &slab, None, 0);
        }
        let used = first + count as u32;
        slab.header[SHAPE].store(Shape { used, ..slab.shape() }.encode(), Ordering::Release);
        self.write_spans(slab_number, first, owner, blocks, attributes, digest, edits);
        let hashes = std::mem::take(&mut self.hashes);
        for (position, &hash) in (first..used).zip(&hashes) {
            let at = KeyLocation { granule: slab.granule, position };
            let _ = self.keys.insert((table, memory, &mut self.allocator), hash, at, &mut self.retired);
        }
        self.hashes = hashes;
        self.retire_old_buckets();
        set_tail(tail, slab_number, first, owner, blocks);
        Some(count)
    }

    /// Slab to which the next block can be appended, and its number of positions.
    fn append_target(&self, tail: &ChainTail, owner: &OwnerIds, width: u32) -> Option<(u32, u32)> {
        let record = self.record(tail.slab)?;
        let shape = self.slab(tail.slab)?.shape();
        let is_last = tail.position + 1 == shape.used && record.partition == owner.partition_number;
        (is_last && shape.width == width && shape.used < slab::max_positions(width)).then_some((tail.slab, shape.used))
    }

    /// Counts the leading `blocks` that don't exist yet, have the same width and are all different; at most `most`.
    /// Leaves their table hashes in `hashes`.
    fn count_new(&mut self, owner: &OwnerIds, blocks: &[Block<'_>], most: usize) -> usize {
        let mut hashes = std::mem::take(&mut self.hashes);
        hashes.clear();
        let SharedStore { memory, table, .. } = &*self.shared;
        let width = blocks.first().map_or(0, |block| block.0.len());
        for (hash, _) in blocks.iter().take(most).take_while(|(hash, _)| hash.len() == width) {
            let hash = table.hash(owner.domain, hash);
            table.prefetch(memory, hash);
            hashes.push(hash);
        }
        // A single hash can't repeat.
        let mut seen = (hashes.len() > 1).then(SeenHashes::new);
        let mut count = 0;
        for (&hash, (bytes, _)) in hashes.iter().zip(blocks) {
            let is_match = |at: KeyLocation| {
                let slab = Slab::at(memory, at.granule);
                slab.partition() == owner.partition && slab.holds(at.position, bytes)
            };
            let repeats = |seen: &Option<SeenHashes>| seen.as_ref().is_some_and(|seen| seen.has(hash, &hashes));
            if count > 0 && (repeats(&seen) || table.find(memory, hash, is_match).is_some()) {
                break;
            }
            seen.iter_mut().for_each(|seen| seen.insert(hash, count));
            count += 1;
        }
        hashes.truncate(count);
        self.hashes = hashes;
        count
    }

    /// Makes room for this many positions in a slab. Moves it if necessary.
    fn grow_slab(&mut self, slab_number: u32, positions: u32) -> Option<()> {
        let record = *self.record(slab_number)?;
        let shared = Arc::clone(&self.shared);
        let SharedStore { memory, table, .. } = &*shared;
        let slab = Slab::at(memory, record.granule);
        let shape = slab.shape();
        if positions <= shape.capacity {
            return Some(());
        }
        let positions = positions.max((shape.used * 3 / 2).min(slab::max_positions(shape.width)));
        let domain = self.slabs.domain(&record);
        let target = self.allocate_slab(slab_number, &record, shape.width, positions)?;
        let new = Slab::at(memory, target);
        for position in 0..shape.used {
            slab::copy_hash(&slab, position, &new, position, shape.width);
        }
        // The spans don't change: copy the one in the header, or the address of the array.
        for word in SPANS..PARTITION {
            new.header[word].store(slab.header[word].load(Ordering::Relaxed), Ordering::Relaxed);
        }
        new.header[SHAPE].store(Shape { used: shape.used, ..new.shape() }.encode(), Ordering::Release);
        if let Some(record) = self.slabs.get_mut(slab_number) {
            record.granule = target;
        }
        for position in 0..shape.used {
            let hash = table.hash(domain, &slab.hash(position));
            let at = |granule| KeyLocation { granule, position };
            self.keys.repoint(table, memory, hash, (at(record.granule), at(target)));
        }
        self.retire(record.granule, slab::granules(shape.capacity, shape.width));
        Some(())
    }

    /// Allocates an empty slab with this number and room for the given positions.
    pub(super) fn allocate_slab(
        &mut self,
        slab_number: u32,
        record: &SlabRecord,
        width: u32,
        positions: u32,
    ) -> Option<u32> {
        let granules = self.allocator.rounded(slab::granules(positions, width));
        let capacity = slab::capacity(granules, width);
        let granule = self.allocator.allocate(&self.shared.memory, slab::granules(capacity, width))?;
        let slab = Slab::at(&self.shared.memory, granule);
        let partition = match self.slab(slab_number) {
            Some(old) => old.partition(),
            None => 0,
        };
        debug_assert!(record.granule == 0 || partition != 0);
        slab.header[SPANS].store(0, Ordering::Relaxed);
        slab.header[PARTITION].store(partition, Ordering::Relaxed);
        slab.header[SHAPE].store(Shape { number: slab_number, width, capacity, used: 0 }.encode(), Ordering::Relaxed);
        Some(granule)
    }

    /// Creates an empty slab.
    fn new_slab(&mut self, owner: &OwnerIds, width: u32, positions: u32) -> Option<u32> {
        let slab_number = self.slabs.next()?;
        let record = SlabRecord { granule: 0, partition: owner.partition_number, held: 0, bytes: 0 };
        let granule = self.allocate_slab(slab_number, &record, width, positions)?;
        Slab::at(&self.shared.memory, granule).header[PARTITION].store(owner.partition, Ordering::Relaxed);
        if let Some(preimages) = &mut self.preimages {
            preimages.save(slab_number, 0, || None);
        }
        self.slabs.set_domain(owner.partition_number, owner.domain);
        self.slabs.insert(SlabRecord { granule, ..record });
        Some(slab_number)
    }
}

/// Updates `tail` to the last of some blocks.
fn set_tail(tail: &mut Option<ChainTail>, slab_number: u32, first: u32, owner: &OwnerIds, blocks: &[Block<'_>]) {
    let Some(&(_, tokens)) = blocks.last() else { return };
    let before = match blocks {
        [.., (_, before), _] => Some(*before),
        _ => tail.as_ref().map(|tail| tail.tokens),
    };
    let step = before.map_or(0, |before| tokens.wrapping_sub(before));
    let position = first + blocks.len() as u32 - 1;
    *tail = Some(ChainTail { slab: slab_number, position, partition_number: owner.partition_number, tokens, step });
}

/// Small hash set of the table hashes in `hashes`, to find repeated blocks.
struct SeenHashes([u16; 512]);

impl SeenHashes {
    fn new() -> Self {
        Self([0; 512])
    }

    fn place(hash: u64) -> usize {
        hash as usize % 512
    }

    fn has(&self, hash: u64, hashes: &[u64]) -> bool {
        let mut at = Self::place(hash);
        while self.0[at] != 0 {
            if hashes.get(usize::from(self.0[at]) - 1) == Some(&hash) {
                return true;
            }
            at = (at + 1) % 512;
        }
        false
    }

    /// Adds the hash with index `slab_number`, which is below 255.
    fn insert(&mut self, hash: u64, slab_number: usize) {
        let mut at = Self::place(hash);
        while self.0[at] != 0 {
            at = (at + 1) % 512;
        }
        self.0[at] = slab_number as u16 + 1;
    }
}
