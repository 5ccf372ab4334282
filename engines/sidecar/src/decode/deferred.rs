//! Moves the events of sparse groups behind the other events of their message.
//!
//! vLLM can announce a state before the blocks that precede it. The parent of the state would then be unknown, as if
//! its event had been missed. The events of each group keep their order, and no event moves across a reset.

use super::Event;
use hashbrown::HashSet;
use std::collections::VecDeque;

/// Memory above which the events don't wait for the end of their message.
const MAX_BYTES: usize = 4 << 20;

/// The events that wait for the end of their message.
#[derive(Default)]
pub(super) struct Deferred {
    events: VecDeque<Event>,
    groups: HashSet<u32>,
    /// Memory of all events since the queue was empty.
    bytes: usize,
}

impl Deferred {
    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// True if the events must be applied before the rest of the message.
    pub(super) fn is_due(&self) -> bool {
        self.bytes > MAX_BYTES || self.events.back() == Some(&Event::Cleared)
    }

    /// Keeps an event that must wait, and returns any other.
    pub(super) fn offer(&mut self, event: Event) -> Option<Event> {
        match &event {
            Event::Stored(stored) if stored.attention.is_sparse() || self.groups.contains(&stored.group) => {
                self.groups.insert(stored.group);
                self.bytes += stored.bytes();
            }
            Event::Removed(removed) if self.groups.contains(&removed.group) => {
                self.bytes += size_of::<Event>() + size_of_val(removed.hashes.as_slice());
            }
            Event::Cleared if !self.is_empty() => {}
            _ => return Some(event),
        }
        self.events.push_back(event);
        None
    }

    /// Takes the earliest event.
    pub(super) fn pop(&mut self) -> Option<Event> {
        let event = self.events.pop_front();
        if self.is_empty() {
            *self = Self::default();
        }
        event
    }
}
