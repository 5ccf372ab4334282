//! Distinguishes a cut link from a stopped peer. A *sign* that a peer is running is its status request to this node, or
//! its answer to another peer. If the signs continue while the peer doesn't answer this node, the link is cut.

use crate::transport::peer_statuses::Contact;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Longest gap between two signs of a peer that keeps running.
const MAX_GAP: Duration = Duration::from_secs(2);
/// Time that this node gets to reconnect to a peer that has started. It must also cover the time for which others
/// still report a stopped peer, which is twice the age of a [recent](super::peer_statuses::PeerStatuses::recent)
/// status.
const RECONNECT_TIME: Duration = Duration::from_secs(4);

/// The peers that were recently seen running, by name.
#[derive(Default)]
pub(crate) struct RunningPeers(Mutex<BTreeMap<String, Signs>>);

/// A series of signs of one peer, with gaps of at most [`MAX_GAP`].
struct Signs {
    first: Instant,
    last: Instant,
    /// The last sign at which the peer was also answering this node.
    last_answering: Option<Instant>,
}

impl RunningPeers {
    /// Records a sign that a known peer runs.
    pub(crate) fn record(&self, name: &str, contact: Contact, now: Instant) {
        let mut peers = self.0.lock();
        // A gap ends a series, so that a restarted peer gets the full time to reconnect.
        peers.retain(|_, signs| now.saturating_duration_since(signs.last) <= MAX_GAP);
        let signs = peers.entry(name.to_owned()).or_insert(Signs { first: now, last: now, last_answering: None });
        signs.last = now;
        if contact == Contact::Answering {
            signs.last_answering = Some(now);
        }
    }

    /// Names of the peers that keep running, but don't answer this node.
    pub(crate) fn not_answering(&self, now: Instant) -> Vec<String> {
        let mut names = Vec::new();
        for (name, signs) in self.0.lock().iter() {
            let is_running = now.saturating_duration_since(signs.last) <= MAX_GAP;
            let unanswered_for = signs.last.saturating_duration_since(signs.last_answering.unwrap_or(signs.first));
            if is_running && unanswered_for >= RECONNECT_TIME {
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
    fn names_only_peers_that_keep_running_without_answering() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let peers = RunningPeers::default();
        for second in 0..=10 {
            peers.record("healthy", Contact::Answering, at(second));
            let contact = if second < 3 { Contact::Answering } else { Contact::NotAnswering };
            peers.record("cut off", contact, at(second));
            if second < 6 {
                peers.record("stopped", Contact::NotAnswering, at(second));
            }
            if !(2..8).contains(&second) {
                peers.record("restarted", Contact::NotAnswering, at(second));
            }
        }
        assert_eq!(peers.not_answering(at(10)), ["cut off"]);
        assert!(peers.not_answering(at(13)).is_empty());
    }
}
