//! Peers that reject log entries because their disks are low on space.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// Metadata key that marks a status as "no disk space". tonic uses the same code for other errors.
const NO_SPACE_KEY: &str = "prefixd-no-room";
/// Time after which a rejection that was not repeated is ignored.
const REJECTION_TTL: Duration = Duration::from_secs(3);

/// The status with which a node rejects log entries for lack of disk space.
pub(crate) fn no_space_status(why: &str) -> Status {
    let mut status = Status::resource_exhausted(why);
    status.metadata_mut().insert(NO_SPACE_KEY, MetadataValue::from_static("1"));
    status
}

/// True for a status made by [`no_space_status`].
pub(crate) fn is_no_space(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.metadata().contains_key(NO_SPACE_KEY)
}

/// Peers that rejected log entries for lack of space, with the time of the last rejection.
#[derive(Debug, Default)]
pub(crate) struct PeersWithoutSpace(Mutex<BTreeMap<u64, Instant>>);

impl PeersWithoutSpace {
    /// Records a rejection. Returns true if it is the peer's first since it last accepted entries.
    pub(crate) fn record_no_space(&self, peer: u64, now: Instant) -> bool {
        self.0.lock().insert(peer, now).is_none()
    }

    /// Records that the peer accepted entries. Returns true if that ends a series of rejections.
    pub(crate) fn record_has_space(&self, peer: u64) -> bool {
        self.0.lock().remove(&peer).is_some()
    }

    /// Returns how many of `peers` have rejected entries within [`REJECTION_TTL`].
    pub(crate) fn count(&self, peers: impl Iterator<Item = u64>, now: Instant) -> usize {
        let rejections = self.0.lock();
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < REJECTION_TTL;
        peers.filter(|peer| rejections.get(peer).is_some_and(is_recent)).count()
    }

    /// True if no rejection is recorded, not even an expired one. A cheap check before [`Self::count`].
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_no_space_from_other_errors() {
        assert!(is_no_space(&no_space_status("disk full")));
        assert!(!is_no_space(&Status::resource_exhausted("too many streams")));
        assert!(!is_no_space(&Status::unavailable("connection closed")));
    }

    #[test]
    fn forgets_rejections_that_are_not_repeated() {
        let peers = PeersWithoutSpace::default();
        let now = Instant::now();
        assert!(peers.record_no_space(1, now));
        assert!(!peers.record_no_space(1, now));
        assert!(peers.record_no_space(2, now));
        assert_eq!(peers.count([1, 2, 3].into_iter(), now), 2);
        assert!(peers.record_has_space(2));
        assert!(!peers.record_has_space(2));
        assert_eq!(peers.count([1, 2, 3].into_iter(), now), 1);
        assert_eq!(peers.count([1, 2, 3].into_iter(), now + REJECTION_TTL), 0);
    }
}
