//! A file that holds one stream of bytes in reusable *slots* of equal size.
//!
//! The last 8 bytes of a slot are its *link*: the offset of the slot in which the stream continues. The stream grows at
//! its *tail*, and is cut off at its *head*. Slots before the head are free, and are reused. Unlike a growing file, a
//! reused slot needs no change of the file system's metadata, which makes a sync faster.
//!
//! A slot isn't cleared when it is freed. The [frames](super::store) in the stream tell where it ends.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BufMut;

use crate::failure::StorageFailure;
use crate::log::device::Device;

const LINK_BYTES: u64 = 8;
/// Size of a page of the kernel's cache on most systems.
const PAGE_BYTES: u64 = 4096;
/// Space that a small write allocates in a new slot, so that the next writes change no metadata.
const ALLOCATION_STEP_BYTES: u64 = 16 * PAGE_BYTES;
/// A write of this size allocates only its own space. Zeros would double its bytes, and save few changes of metadata.
const LARGE_WRITE_BYTES: usize = 2 * PAGE_BYTES as usize;
/// Free slots keep at most this much disk space, and no more than the used slots.
const MAX_SPARE_BYTES: u64 = 128 << 20;

/// The file, which any thread may read.
pub(super) struct SlotFile {
    pub device: Device,
    slot_bytes: u64,
    /// Size of the slots whose space was returned to the file system.
    released_bytes: AtomicU64,
}

/// A position in the stream.
pub(super) struct Cursor {
    /// Offset in the file.
    pub offset: u64,
    /// The slots that the cursor has entered through a link, in order.
    pub entered_slots: Vec<u64>,
}

impl Cursor {
    pub fn at(offset: u64) -> Cursor {
        Cursor { offset, entered_slots: Vec::new() }
    }
}

impl SlotFile {
    pub fn new(device: Device, slot_bytes: u64) -> Result<SlotFile, StorageFailure> {
        assert!(slot_bytes > LINK_BYTES, "a slot of {slot_bytes} bytes has no room for the stream");
        // The device remembers the length from here on.
        device.len_bytes()?;
        Ok(SlotFile { device, slot_bytes, released_bytes: AtomicU64::new(0) })
    }

    /// Returns the disk space that the file takes.
    pub fn disk_bytes(&self) -> u64 {
        self.device.cached_len_bytes().saturating_sub(self.released_bytes.load(Ordering::Relaxed))
    }

    /// Returns the offset after the last complete slot.
    pub fn end(&self) -> u64 {
        self.slot_of(self.device.cached_len_bytes())
    }

    /// Returns the offset of the slot that contains `offset`.
    fn slot_of(&self, offset: u64) -> u64 {
        offset - offset % self.slot_bytes
    }

    /// Returns the offset of the link of the slot that contains `offset`.
    fn link_of(&self, offset: u64) -> u64 {
        self.slot_of(offset) + self.slot_bytes - LINK_BYTES
    }

    /// Appends the stream at the cursor to `bytes`, until they have this `length`. Returns false if the cursor or a link
    /// doesn't lead into a slot.
    pub fn read(&self, cursor: &mut Cursor, bytes: &mut Vec<u8>, length: usize) -> Result<bool, StorageFailure> {
        while bytes.len() < length {
            if cursor.offset >= self.end() || cursor.offset > self.link_of(cursor.offset) {
                return Ok(false);
            }
            let room = self.link_of(cursor.offset) - cursor.offset;
            if room == 0 {
                let mut link = [0; LINK_BYTES as usize];
                self.device.read_exact_at(&mut link, cursor.offset)?;
                cursor.offset = u64::from_le_bytes(link);
                if cursor.offset != self.slot_of(cursor.offset) {
                    return Ok(false);
                }
                cursor.entered_slots.push(cursor.offset);
                continue;
            }
            let start = bytes.len();
            let count = (length - start).min(room as usize);
            bytes.resize(start + count, 0);
            self.device.read_exact_at(&mut bytes[start..], cursor.offset)?;
            cursor.offset += count as u64;
        }
        Ok(true)
    }
}

/// Writes the stream. Each slot of the file is in exactly one of `used`, `spare` and `released`.
pub(super) struct SlotWriter {
    file: Arc<SlotFile>,
    tail: u64,
    /// Offset up to which the slot of the tail has disk space; `None` if all of it has.
    allocated_end: Option<u64>,
    /// The slots from the head to the tail; never empty.
    used: VecDeque<u64>,
    /// Free slots that still take disk space.
    spare: BTreeSet<u64>,
    /// Free slots that take none.
    released: BTreeSet<u64>,
}

impl SlotWriter {
    /// Continues a stream that begins at `head`, and that `tail` has followed from there to its end.
    pub fn new(file: Arc<SlotFile>, head: u64, tail: Cursor) -> SlotWriter {
        let mut used = VecDeque::from(tail.entered_slots);
        used.push_front(file.slot_of(head));
        let mut spare: BTreeSet<u64> = (0..file.end()).step_by(file.slot_bytes as usize).collect();
        for slot in &used {
            spare.remove(slot);
        }
        SlotWriter { file, tail: tail.offset, allocated_end: None, used, spare, released: BTreeSet::new() }
    }

    /// Returns the offset at which the next write begins.
    pub fn tail(&self) -> u64 {
        self.tail
    }

    /// Returns true if `offset` is in a slot of the stream.
    pub fn is_used(&self, offset: u64) -> bool {
        self.used.contains(&self.file.slot_of(offset))
    }

    /// Appends to the stream, with one write for each slot. Nothing is synced.
    pub fn write(&mut self, mut rest: &[u8]) -> Result<(), StorageFailure> {
        let file = Arc::clone(&self.file);
        let is_large = rest.len() >= LARGE_WRITE_BYTES;
        loop {
            assert_eq!(self.used.back(), Some(&file.slot_of(self.tail)), "the tail is in the last used slot");
            let offset = self.tail;
            let slot_end = file.slot_of(offset) + file.slot_bytes;
            if slot_end > file.end() {
                file.device.set_len(slot_end)?;
                self.allocated_end = Some(offset);
            }
            let room = (file.link_of(offset) - offset) as usize;
            if rest.len() <= room {
                self.tail += rest.len() as u64;
                // Zeros complete the page, so that the kernel needn't read it, or allocate space for later writes.
                let allocates = !is_large && self.allocated_end.is_some_and(|end| end < self.tail);
                let step = if allocates { ALLOCATION_STEP_BYTES } else { PAGE_BYTES };
                let end = self.tail.next_multiple_of(step).min(slot_end);
                self.allocated_end = self.allocated_end.map(|allocated_end| allocated_end.max(end));
                let mut bytes = rest.to_vec();
                bytes.resize((end - offset) as usize, 0);
                return file.device.write_all_at(&bytes, offset);
            }
            let lacks_space = self.spare.is_empty();
            self.tail = self.take_free_slot();
            self.allocated_end = lacks_space.then_some(self.tail);
            let mut bytes = rest[..room].to_vec();
            bytes.put_u64_le(self.tail);
            file.device.write_all_at(&bytes, offset)?;
            rest = &rest[room..];
        }
    }

    /// Adds a slot to `used`, and returns it. It may lie at the end of the file. Low slots come first, so that the file
    /// can shrink.
    fn take_free_slot(&mut self) -> u64 {
        let free = self.spare.pop_first().or_else(|| self.released.pop_first());
        let slot = free.unwrap_or(self.file.end());
        self.used.push_back(slot);
        self.publish_released_bytes();
        slot
    }

    /// Frees the slots before the one that contains `head`. Any later call may destroy their content.
    pub fn free_before(&mut self, head: u64) {
        let head_slot = self.file.slot_of(head);
        while let Some(slot) = self.used.pop_front_if(|slot| *slot != head_slot) {
            self.spare.insert(slot);
        }
        assert!(!self.used.is_empty(), "the head {head} is in a used slot");
    }

    /// Returns the space of the highest spare slot to the file system, if there are too many or a lower slot is
    /// released. The stream thus moves to the start of the file. Returns false if no slot was released.
    pub fn release_spare_slot(&mut self) -> Result<bool, StorageFailure> {
        let slot_bytes = self.file.slot_bytes;
        let max_spare = self.used.len().min((MAX_SPARE_BYTES / slot_bytes) as usize);
        let Some(&slot) = self.spare.last() else { return Ok(false) };
        let is_above_released = self.released.first().is_some_and(|released| *released < slot);
        if self.spare.len() <= max_spare && !is_above_released {
            return Ok(false);
        }
        self.spare.remove(&slot);
        if let Err(failure) = self.file.device.punch_hole(slot, slot_bytes) {
            // Some file systems have no holes. They get the space once the slot is at the end of the file.
            tracing::debug!(%failure, "could not release a slot of the log");
        }
        self.released.insert(slot);
        let mut end = self.file.end();
        while self.released.remove(&(end - slot_bytes)) {
            end -= slot_bytes;
        }
        if end < self.file.end() {
            self.file.device.set_len(end)?;
        }
        self.publish_released_bytes();
        Ok(true)
    }

    fn publish_released_bytes(&self) {
        self.file.released_bytes.store(self.released.len() as u64 * self.file.slot_bytes, Ordering::Relaxed);
    }
}
