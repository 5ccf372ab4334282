//! The copies in vLLM's offload tiers: which survive a reset, and which blocks have none.
//!
//! A reset never empties a secondary tier, such as a folder. It empties the host memory only on request, and its event
//! is the same either way. Copies in host memory are therefore withheld until the engine evicts one of them, which
//! proves that all have survived.

use super::block::{FREE, LOST, MAYBE_IN_HOST, Slot};
use super::{BlockMap, slot_of};
use crate::decode::{Event, Medium};
use prefixd_index::fingerprint::{GPU_ONLY_STRIDE, gpu_only_mark};

/// The storage that a reset leaves alone.
const SECONDARY_TIERS: [Medium; 5] =
    [Medium::Disk, Medium::Remote, Medium::BackendHost, Medium::BackendDisk, Medium::BackendRemote];

/// The events since a reset. The message of a reset may end with earlier evictions from host memory. Each message
/// begins with the events of the GPU, so one of those after an event of the host memory is from a later message.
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

    pub(super) fn update_gpu_only_mark(&mut self, slot: Slot) {
        let block = &self.blocks[slot as usize];
        let stride_tokens = self.block_size.saturating_mul(GPU_ONLY_STRIDE);
        if self.has_peer_tier && !block.has(FREE) && block.end_tokens.is_multiple_of(stride_tokens) {
            self.set_synthetic(
                gpu_only_mark(block.fingerprint),
                block.end_tokens,
                block.adapter,
                self.twins.residency(block).lacks_host_copy,
            );
        }
    }

    /// Forgets the copies that a reset may have removed.
    pub(super) fn apply_reset(&mut self) {
        // Only vLLM's own tiers announce chunks without a size.
        if self.chunk_blocks == 0 || self.hybrid.has_groups() || self.is_full() {
            return self.clear();
        }
        let mut persistent = Vec::new();
        for (slot, block) in self.blocks.iter_mut().enumerate() {
            block.unset(MAYBE_IN_HOST);
            // Otherwise the blocks of all earlier resets would be kept.
            self.lost -= usize::from(block.unset(LOST));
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
            let Some(slot) = self.find(*name).filter(|slot| self.blocks[*slot as usize].has(MAYBE_IN_HOST)) else {
                continue;
            };
            match (event, reset) {
                (Event::Removed(_), Reset::InLaterMessage) => return self.restore_host_copies(),
                (Event::Removed(_), _) => self.change_chunk(slot, |block| _ = block.unset(MAYBE_IN_HOST)),
                // The engine stores no copy twice.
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
