//! Virtual clock: a queue of future events.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// Events by time. Those with the same time come in the order in which they were added.
pub struct EventQueue<E> {
    events: BinaryHeap<Entry<E>>,
    added: u64,
}

struct Entry<E> {
    at_us: u64,
    number: u64,
    event: E,
}

impl<E> EventQueue<E> {
    /// Creates an empty queue.
    pub fn new() -> Self {
        Self { events: BinaryHeap::new(), added: 0 }
    }

    /// Adds an event.
    pub fn add(&mut self, at_us: u64, event: E) {
        self.added += 1;
        self.events.push(Entry { at_us, number: self.added, event });
    }

    /// Removes the next event. Returns it with its time.
    pub fn next(&mut self) -> Option<(u64, E)> {
        self.events.pop().map(|entry| (entry.at_us, entry.event))
    }
}

impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        // The heap returns the greatest entry first.
        (other.at_us, other.number).cmp(&(self.at_us, self.number))
    }
}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<E> Eq for Entry<E> {}

#[cfg(test)]
mod tests {
    use super::EventQueue;

    #[test]
    fn events_come_by_time_and_then_in_order() {
        let mut queue = EventQueue::new();
        for (at_us, event) in [(5, 'c'), (3, 'a'), (5, 'd'), (3, 'b')] {
            queue.add(at_us, event);
        }
        let events: Vec<_> = std::iter::from_fn(|| queue.next()).collect();
        assert_eq!(events, [(3, 'a'), (3, 'b'), (5, 'c'), (5, 'd')]);
    }
}
