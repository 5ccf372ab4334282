//! Remembers which peers poll this node. A peer that keeps calling but doesn't answer is running, and the link to it
//! works in only one direction.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Longest gap between two polls of a peer that keeps calling.
const MAX_GAP: Duration = Duration::from_secs(2);
/// Time that this node gets to reconnect to a peer that has begun to call.
const RECONNECT_TIME: Duration = Duration::from_secs(4);

/// The peers that have polled this node recently, by name.
#[derive(Default)]
pub(crate) struct Callers(Mutex<BTreeMap<String, Calls>>);

/// A series of polls without a gap.
struct Calls {
    first: Instant,
    last: Instant,
    /// The last poll at which the peer was also answering this node.
    last_answering: Option<Instant>,
}

impl Callers {
    /// Records a poll by a known peer. `is_answering` is true if the peer has recently answered this node.
    pub(crate) fn record(&self, name: &str, is_answering: bool, now: Instant) {
        let mut callers = self.0.lock();
        callers.retain(|_, calls| now.saturating_duration_since(calls.last) <= MAX_GAP);
        let calls = callers.entry(name.to_owned()).or_insert(Calls { first: now, last: now, last_answering: None });
        calls.last = now;
        if is_answering {
            calls.last_answering = Some(now);
        }
    }

    /// Names of the peers that keep calling this node, but don't answer it.
    pub(crate) fn not_answering(&self, now: Instant) -> Vec<String> {
        let mut names = Vec::new();
        for (name, calls) in self.0.lock().iter() {
            let is_calling = now.saturating_duration_since(calls.last) <= MAX_GAP;
            let unanswered_for = calls.last.saturating_duration_since(calls.last_answering.unwrap_or(calls.first));
            if is_calling && unanswered_for >= RECONNECT_TIME {
                names.push(name.clone());
            }
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_only_peers_that_keep_calling_without_answering() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let callers = Callers::default();
        for second in 0..=10 {
            callers.record("healthy", true, at(second));
            callers.record("one-way", second < 3, at(second));
            if second < 6 {
                callers.record("stopped", false, at(second));
            }
            if !(2..8).contains(&second) {
                callers.record("restarted", false, at(second));
            }
        }
        assert_eq!(callers.not_answering(at(10)), ["one-way"]);
        assert!(callers.not_answering(at(13)).is_empty());
    }
}
