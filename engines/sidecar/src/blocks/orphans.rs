//! Recovers blocks whose parent was stored before the sidecar started.
//!
//! An engine announces a block only once, so a system prompt that stays in use would hide all blocks after it. The nodes
//! know the prompts that they have routed, and can tell which prefix an event continues. The event then proves that the
//! engine holds all of that prefix.

use super::BlockMap;
use super::block::INFERRED;
use super::store::{Continuation, content_hash};
use crate::decode::{Adapter, ExtraKey, Stored};
use hashbrown::HashMap;
use prefixd_proto::engines::{MAX_ORPHAN_BLOCKS, MAX_ORPHANS};
use std::collections::BTreeMap;

/// Maximum number of events that wait for their parent, and their memory limit.
const MAX_EVENTS: usize = 4_096;
const MAX_BYTES: usize = 16 << 20;
/// Memory of a name in an event and in the table of names.
const NAME_BYTES: usize = 32;
/// How often the nodes are asked about an event. They may still be tokenizing its prompt the first time.
const MAX_ATTEMPTS: u8 = 2;

/// Stored blocks whose parent is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Orphan {
    /// The engine's name of the first block.
    pub name: u64,
    /// Adapter; empty for the base model.
    pub adapter: String,
    /// Content hashes of the first blocks.
    pub content_hashes: Vec<u64>,
}

/// Events that wait for their parent.
#[derive(Debug, Default)]
pub(super) struct Orphans {
    /// Events in their order, with the attempts that are left.
    events: BTreeMap<u64, (Stored, u8)>,
    /// Key in `events` by the name of a block.
    by_name: HashMap<u64, u64>,
    /// False if no attempt is left.
    is_due: bool,
    added: u64,
    bytes: usize,
}

impl Orphans {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn add(&mut self, event: &Stored) {
        let bytes = event_bytes(event);
        if bytes > MAX_BYTES {
            return;
        }
        // The event that has the parent is asked about instead.
        let has_parent = event.parent.is_some_and(|parent| self.by_name.contains_key(&parent));
        event.hashes.iter().for_each(|name| self.remove(*name));
        self.added += 1;
        self.is_due |= !has_parent;
        self.bytes += bytes;
        self.by_name.extend(event.hashes.iter().map(|name| (*name, self.added)));
        self.events.insert(self.added, (event.clone(), if has_parent { 0 } else { MAX_ATTEMPTS }));
        while (self.events.len() > MAX_EVENTS || self.bytes > MAX_BYTES)
            && let Some(oldest) = self.events.keys().next().copied()
        {
            self.take(oldest);
        }
    }

    /// Forgets the event that has a block, because the engine has removed the block.
    pub(super) fn remove(&mut self, name: u64) {
        if let Some(key) = self.by_name.get(&name) {
            self.take(*key);
        }
    }

    fn take(&mut self, key: u64) -> Option<Stored> {
        let (event, _) = self.events.remove(&key)?;
        event.hashes.iter().for_each(|name| _ = self.by_name.remove(name));
        self.bytes -= event_bytes(&event);
        if self.by_name.len() < self.by_name.capacity() / 4 {
            self.by_name.shrink_to_fit();
        }
        Some(event)
    }
}

/// Estimated memory of an event that waits.
fn event_bytes(event: &Stored) -> usize {
    let mut bytes = 2 * size_of::<Stored>() + event.hashes.len() * NAME_BYTES;
    bytes += size_of_val(event.tokens.as_slice()) + size_of_val(event.extra_keys.as_slice());
    bytes += event.salt.as_ref().map_or(0, String::len);
    if let Adapter::Named(name) = &event.adapter {
        bytes += name.len();
    }
    for key in event.extra_keys.iter().flatten() {
        bytes += size_of::<ExtraKey>();
        if let ExtraKey::Text(text) | ExtraKey::Media { id: text, .. } = key {
            bytes += text.len();
        }
    }
    bytes
}

impl BlockMap {
    /// Returns the next orphans to ask the nodes about, the newest first.
    pub fn take_orphans(&mut self) -> Vec<Orphan> {
        if !self.orphans.is_due {
            return Vec::new();
        }
        let due = self.orphans.events.values_mut().rev().filter(|(_, attempts)| *attempts > 0).take(MAX_ORPHANS);
        let orphan = |(event, attempts): &mut (Stored, u8)| {
            *attempts -= 1;
            let blocks = event.tokens.chunks(event.block_size as usize).take(MAX_ORPHAN_BLOCKS).enumerate();
            Some(Orphan {
                name: *event.hashes.first()?,
                adapter: if let Adapter::Named(name) = &event.adapter { name.clone() } else { String::new() },
                content_hashes: blocks.map_while(|(position, tokens)| content_hash(event, position, tokens)).collect(),
            })
        };
        let orphans: Vec<Orphan> = due.filter_map(orphan).collect();
        self.orphans.is_due = !orphans.is_empty();
        orphans
    }

    /// Stores an orphan after these prefix hashes, and then the events that waited for any of its blocks. Returns the
    /// number of blocks that are held in addition.
    pub fn adopt(&mut self, orphan: &Orphan, ancestors: &[u64]) -> usize {
        let held = self.held;
        if self.store_ancestors(orphan, ancestors).is_some() {
            for key in self.orphans.events.keys().copied().collect::<Vec<_>>() {
                let parent = self.orphans.events.get(&key).and_then(|(event, _)| self.find(event.parent?));
                if let Some(event) = parent.and_then(|_| self.orphans.take(key))
                    && event.block_size == self.block_size
                    && let Ok(at) = self.continuation(&event)
                {
                    // Its blocks were counted as dropped when it arrived.
                    _ = self.store_after(at, &event, 1);
                }
            }
        }
        self.enforce_limits();
        self.held.saturating_sub(held)
    }

    fn store_ancestors(&mut self, orphan: &Orphan, ancestors: &[u64]) -> Option<()> {
        let (event, _) = self.orphans.events.get(self.orphans.by_name.get(&orphan.name)?)?;
        let name = event.parent.filter(|name| self.find(*name).is_none())?;
        let (parent, before) = ancestors.split_last()?;
        let mut at = Continuation::start(self.adapter(&orphan.adapter).ok()?, None);
        for hash in before {
            let slot = self.append(&mut at, None, *hash).ok()?;
            // The block has a name if the engine names its blocks by their prefix hashes.
            if self.blocks[slot as usize].gpu_copies == 0 {
                self.change_one(slot, |block| _ = block.set(INFERRED));
            }
        }
        let slot = self.append(&mut at, Some(name), *parent).ok()?;
        let block = &self.blocks[slot as usize];
        if block.has(INFERRED) || block.gpu_copies == 0 {
            self.store_in_gpu(slot);
        }
        Some(())
    }
}
