//! The copies in vLLM's offload tiers: which survive a reset, and which blocks have none.
//!
//! A *reset* is the event `AllBlocksCleared`. It never empties a secondary tier, such as a folder. It empties the host
//! memory only on request, and its event is the same either way. Copies in host memory are therefore withheld until the
//! engine evicts one of them, which proves that all have survived.

use super::block::{FREE, LOST, MAYBE_IN_HOST, Slot};
use super::{BlockMap, slot_of};
use crate::decode::{Event, Medium};
use prefixd_index::fingerprint::{GPU_ONLY_STRIDE, gpu_only_mark};

/// The storage that a reset leaves alone.
const SECONDARY_TIERS: [Medium; 5] =
    [Medium::Disk, Medium::Remote, Medium::BackendHost, Medium::BackendDisk, Medium::BackendRemote];

/// Progress of the events after a reset.
///
/// The message with the reset may end with host evictions that happened before it, so only evictions in later messages
/// prove anything. Messages list GPU events first, so a GPU event after a host event belongs to a later message.
#[derive(Copy, Clone, Debug)]
pub(super) enum Reset {
    BeforeHostEvent,
    AfterHostEvent,
    InLaterMessage,
}

impl BlockMap {
    /// Sets whether peers can pull offloaded blocks. If so, the index is told which blocks aren't offloaded.
    pub fn declare_peer_tier(&mut self, has_peer_tier: bool) {
        self.has_peer_tier = has_peer_tier;
    }

    /// Adds or removes the marker that tells the index that peers can't pull a block. Only one block in every
    /// [`GPU_ONLY_STRIDE`] has such a marker.
    pub(super) fn update_gpu_only_mark(&mut self, slot: Slot) {
        let block = &self.blocks[slot as usize];
        let stride_tokens = self.block_size.saturating_mul(GPU_ONLY_STRIDE);
        if self.has_peer_tier && !block.has(FREE) && block.end_tokens.is_multiple_of(stride_tokens) {
            let copies = u16::from(self.twins.residency(block).lacks_host_copy);
            self.change_synthetic(gpu_only_mark(block.fingerprint), block.end_tokens, block.adapter, |_| copies);
        }
    }

    /// Forgets the copies that a reset may have removed.
    pub(super) fn apply_reset(&mut self) {
        // Only vLLM's own tiers announce chunks without a size.
        let has_offload_tiers = self.chunk_blocks > 0;
        if !has_offload_tiers || self.hybrid.has_groups() || self.is_full() {
            return self.clear();
        }
        let mut persistent = Vec::new();
        for (slot, block) in self.blocks.iter_mut().enumerate() {
            block.unset(MAYBE_IN_HOST);
            // Otherwise the blocks of all earlier resets would be kept.
            if block.unset(LOST) {
                self.lost -= 1;
            }
            if block.is_in(Medium::Host) {
                block.set(MAYBE_IN_HOST);
            }
            for medium in SECONDARY_TIERS {
                if block.is_in(medium) {
                    persistent.push((slot_of(slot), medium));
                }
            }
        }
        self.mark_held_blocks_lost();
        for (slot, medium) in persistent {
            self.change_one(slot, |block| block.add_copy(medium));
            self.update_gpu_only_mark(slot);
        }
        self.limit_unheld();
        self.reset = Some(Reset::BeforeHostEvent);
    }

    /// Looks at an event, before it is applied, for proof of what the latest reset has done to the host memory.
    pub(super) fn observe_after_reset(&mut self, event: &Event) {
        let Some(reset) = self.reset else { return };
        let (medium, names) = match event {
            Event::Stored(stored) => (stored.medium, &stored.hashes),
            Event::Removed(removed) => (removed.medium, &removed.hashes),
            Event::Cleared => return,
        };
        match (reset, medium) {
            (Reset::BeforeHostEvent, Medium::Host) => self.reset = Some(Reset::AfterHostEvent),
            (Reset::AfterHostEvent, Medium::Gpu) => self.reset = Some(Reset::InLaterMessage),
            _ => {}
        }
        if medium != Medium::Host {
            return;
        }
        for name in names {
            let Some(slot) = self.find(*name) else { continue };
            if !self.blocks[slot as usize].has(MAYBE_IN_HOST) {
                continue;
            }
            match (event, reset) {
                (Event::Removed(_), Reset::InLaterMessage) => return self.restore_host_copies(),
                (Event::Removed(_), _) => self.change_chunk(slot, |block| _ = block.unset(MAYBE_IN_HOST)),
                // The engine stores no copy twice, so the reset has emptied the host memory.
                _ => self.reset = None,
            }
        }
    }

    fn restore_host_copies(&mut self) {
        self.reset = None;
        for slot in 0..slot_of(self.blocks.len()) {
            let block = &mut self.blocks[slot as usize];
            if block.unset(MAYBE_IN_HOST) && !block.is_in(Medium::Host) {
                self.change_one(slot, |block| block.add_copy(Medium::Host));
                self.update_gpu_only_mark(slot);
            }
        }
    }
}
