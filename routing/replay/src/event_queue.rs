//! Virtual clock: a queue of future events.

use std::collections::BTreeMap;

/// Events by time. Those with the same time come in the order in which they were added.
pub struct EventQueue<E> {
    /// The key is the time, and the number of the event.
    events: BTreeMap<(u64, u64), E>,
    added: u64,
}

impl<E> EventQueue<E> {
    /// Creates an empty queue.
    pub fn new() -> Self {
        Self { events: BTreeMap::new(), added: 0 }
    }

    /// Adds an event.
    pub fn add(&mut self, at_us: u64, event: E) {
        self.added += 1;
        self.events.insert((at_us, self.added), event);
    }

    /// Removes the next event. Returns it with its time.
    pub fn next(&mut self) -> Option<(u64, E)> {
        self.events.pop_first().map(|((at_us, _), event)| (at_us, event))
    }
}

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
