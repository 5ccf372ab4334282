//! Remembers the latest state of each member's disk, to detect an outdated copy: a disk that was restored from a volume
//! snapshot, or that two processes use.
//!
//! Such a disk lacks entries or votes that it has acknowledged, so the cluster could lose committed entries. Each node
//! sends the state of its disk to its peers at its start, and again with every status request. A peer that remembers a
//! later state rejects the disk, and the node stops. A log that has lost only uncommitted entries is accepted.
//!
//! Any copy can call this node, also one that runs in a staging cluster. A request therefore changes the history only
//! during the caller's start, when its log is checked too. All other records come from the answers of members.
//!
//! The history is also stored on disk, because a copy is most often restored while all nodes are stopped.

use crate::types::{TypeConfig, log_pos, pos_from_wire, pos_to_wire};
use openraft::{RaftMetrics, ServerState};
use parking_lot::Mutex;
use prefixd_proto::node as wire;
use prefixd_storage::{LogPos, PeerDisk};
use std::collections::BTreeMap;
use tokio::sync::Notify;

/// One *record* for each disk, with its latest known state, by node id.
#[derive(Debug, Default)]
pub(crate) struct DiskHistory {
    records: Mutex<BTreeMap<u64, PeerDisk>>,
    /// Notifies the task that stores the history when a new start of a member has been recorded.
    pub(crate) start_recorded: Notify,
}

/// State of a disk, as its node presents it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskState {
    pub(crate) node_id: u64,
    /// Number of starts, this one included.
    pub(crate) incarnation: u64,
    /// Random id of this start.
    pub(crate) start_id: u64,
    /// Term of the stored vote.
    pub(crate) vote_term: u64,
    /// Last entry of the log or the snapshot.
    pub(crate) last: Option<LogPos>,
    /// True until Raft runs. The vote and the log are checked only at the start, because this state isn't updated while
    /// they advance.
    pub(crate) is_starting: bool,
}

/// The evidence that a disk is an outdated copy. `known` is the term or log index in the history, and `found` the
/// one on the disk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutdatedDisk {
    #[error("it is an older copy of a disk that was started {starts} times, or another process runs with a copy of it")]
    MissedStart { starts: u64 },
    #[error("it is an older copy: the disk has voted in term {known}, but this one only up to term {found}")]
    LostVote { known: u64, found: u64 },
    #[error(
        "it is an older copy: the disk has acknowledged the committed log entry {known}, but this one ends at {found}"
    )]
    LostEntries { known: u64, found: u64 },
}

impl DiskHistory {
    /// Checks a disk against its history. Records the start of a disk that is starting.
    pub(crate) fn check(&self, disk: &DiskState) -> Result<(), OutdatedDisk> {
        let mut records = self.records.lock();
        let record = record_of(&mut records, disk.node_id);
        // Two copies of a disk count the same number of starts, but draw different ids.
        let is_second_copy = disk.incarnation == record.incarnation && disk.start_id != record.start_id;
        if disk.incarnation < record.incarnation || is_second_copy {
            return Err(OutdatedDisk::MissedStart { starts: record.incarnation });
        }
        if disk.is_starting && disk.vote_term < record.vote_term {
            return Err(OutdatedDisk::LostVote { known: record.vote_term, found: disk.vote_term });
        }
        // Positions compare by term and then by index, as in an election. `None`, an empty log, is the lowest.
        if disk.is_starting && disk.last < record.committed {
            let index = |pos: Option<LogPos>| pos.map_or(0, |pos| pos.index);
            return Err(OutdatedDisk::LostEntries { known: index(record.committed), found: index(disk.last) });
        }
        if disk.is_starting {
            self.record_start(record, disk.incarnation, disk.start_id);
        }
        Ok(())
    }

    /// True if the disk has the recorded start, or if no start is recorded. A later start may be that of a clone.
    pub(crate) fn is_latest_copy(&self, disk: &DiskState) -> bool {
        let Some(record) = self.records.lock().get(&disk.node_id).copied() else { return true };
        disk.start_id == record.start_id || record.incarnation == 0
    }

    /// True if the disk has a higher incarnation than its record, and its log reaches the recorded committed entry.
    pub(crate) fn is_later_start(&self, disk: &DiskState) -> bool {
        let Some(record) = self.records.lock().get(&disk.node_id).copied() else { return false };
        disk.incarnation > record.incarnation && disk.last >= record.committed
    }

    fn record_start(&self, record: &mut PeerDisk, incarnation: u64, start_id: u64) {
        if incarnation > record.incarnation {
            record.incarnation = incarnation;
            record.start_id = start_id;
            self.start_recorded.notify_one();
        }
    }

    /// Records a vote that a peer granted.
    pub(crate) fn record_vote(&self, node_id: u64, term: u64) {
        let mut records = self.records.lock();
        let record = record_of(&mut records, node_id);
        record.vote_term = record.vote_term.max(term);
    }

    /// Records a committed entry that a peer acknowledged.
    pub(crate) fn record_committed(&self, node_id: u64, pos: LogPos) {
        let mut records = self.records.lock();
        let record = record_of(&mut records, node_id);
        record.committed = record.committed.max(Some(pos));
    }

    /// On a leader, records the committed entries that each member has acknowledged. This includes the leader's own
    /// disk, so that its peers can check that disk later.
    pub(crate) fn record_replication(&self, metrics: &RaftMetrics<TypeConfig>) {
        if metrics.state == ServerState::Leader {
            self.record_vote(metrics.id, metrics.current_term);
        }
        let Some(committed) = metrics.cluster_committed.as_ref().map(log_pos) else { return };
        // Only a leader has replication metrics.
        for (id, matched) in metrics.replication.iter().flatten() {
            if let Some(matched) = matched {
                self.record_committed(*id, log_pos(matched).min(committed));
            }
        }
    }

    /// Merges a peer's history into this history.
    pub(crate) fn merge(&self, peer_records: &[wire::DiskRecord]) {
        let mut records = self.records.lock();
        for theirs in peer_records {
            let record = record_of(&mut records, theirs.node_id);
            self.record_start(record, theirs.incarnation, theirs.start_id);
            record.vote_term = record.vote_term.max(theirs.vote_term);
            record.committed = record.committed.max(pos_from_wire(theirs.committed));
        }
    }

    /// Returns the history for a status response.
    pub(crate) fn to_wire(&self) -> Vec<wire::DiskRecord> {
        let records = self.records.lock();
        let to_wire = |record: &PeerDisk| wire::DiskRecord {
            node_id: record.node_id,
            incarnation: record.incarnation,
            start_id: record.start_id,
            vote_term: record.vote_term,
            committed: pos_to_wire(record.committed),
        };
        records.values().map(to_wire).collect()
    }

    /// Returns the history for storage.
    pub(crate) fn disks(&self) -> Vec<PeerDisk> {
        self.records.lock().values().copied().collect()
    }

    /// Loads a stored history.
    pub(crate) fn load(&self, disks: Vec<PeerDisk>) {
        self.records.lock().extend(disks.into_iter().map(|disk| (disk.node_id, disk)));
    }
}

/// Returns the record of a disk. A new record has no start, vote or entry, so any started disk passes its check.
fn record_of(records: &mut BTreeMap<u64, PeerDisk>, node_id: u64) -> &mut PeerDisk {
    records.entry(node_id).or_insert(PeerDisk { node_id, ..Default::default() })
}

impl DiskState {
    pub(crate) fn to_wire(self) -> wire::DiskState {
        wire::DiskState {
            node_id: self.node_id,
            incarnation: self.incarnation,
            start_id: self.start_id,
            vote_term: self.vote_term,
            last: pos_to_wire(self.last),
            is_starting: self.is_starting,
        }
    }

    pub(crate) fn from_wire(disk: &wire::DiskState) -> Self {
        Self {
            node_id: disk.node_id,
            incarnation: disk.incarnation,
            start_id: disk.start_id,
            vote_term: disk.vote_term,
            last: pos_from_wire(disk.last),
            is_starting: disk.is_starting,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: u64 = 7;

    fn pos(term: u64, index: u64) -> LogPos {
        LogPos { term, index }
    }

    /// The third start of a disk that voted in term 5 and whose log ends at entry 40 of term 4.
    fn disk() -> DiskState {
        let last = Some(pos(4, 40));
        DiskState { node_id: NODE, incarnation: 3, start_id: 33, vote_term: 5, last, is_starting: true }
    }

    /// A peer that knows the third start, a vote in term 5 and entry 38 of term 4.
    fn history() -> DiskHistory {
        let history = DiskHistory::default();
        history.check(&disk()).unwrap();
        history.record_vote(NODE, 5);
        history.record_committed(NODE, pos(4, 38));
        history
    }

    #[test]
    fn accepts_disks_that_kept_everything() {
        let next = DiskState { incarnation: 4, start_id: 44, ..disk() };
        history().check(&next).unwrap();
        // The same process asks again, and knows less than its peer by now.
        history().check(&DiskState { is_starting: false, vote_term: 1, last: None, ..disk() }).unwrap();
        // Entries 39 and 40 were never committed, and another leader replaced them.
        history().check(&DiskState { last: Some(pos(4, 38)), ..next }).unwrap();
        history().check(&DiskState { last: Some(pos(6, 30)), ..next }).unwrap();
        history().check(&DiskState { node_id: 8, incarnation: 1, ..disk() }).unwrap();
    }

    #[test]
    fn rejects_disks_that_went_back_in_time() {
        let next = DiskState { incarnation: 4, start_id: 44, ..disk() };
        let cases = [
            (DiskState { incarnation: 2, ..disk() }, "started 3 times"),
            (DiskState { start_id: 34, ..disk() }, "another process"),
            (DiskState { start_id: 34, is_starting: false, ..disk() }, "another process"),
            (DiskState { vote_term: 4, ..next }, "voted in term 5"),
            (DiskState { last: Some(pos(4, 37)), ..next }, "log entry 38, but this one ends at 37"),
            (DiskState { last: None, ..next }, "ends at 0"),
        ];
        for (disk, expected) in cases {
            let history = history();
            let error = history.check(&disk).unwrap_err().to_string();
            assert!(error.contains(expected), "{disk:?}: {error}");
            // The true disk is still accepted.
            history.check(&next).unwrap();
        }
    }

    #[test]
    fn learns_from_other_peers() {
        let other = DiskHistory::default();
        other.merge(&history().to_wire());
        assert_eq!(other.to_wire(), history().to_wire());
        other.merge(&[wire::DiskRecord { node_id: NODE, incarnation: 1, start_id: 11, ..Default::default() }]);
        assert_eq!(other.to_wire(), history().to_wire());
        let error = other.check(&DiskState { incarnation: 2, ..disk() }).unwrap_err();
        assert!(matches!(error, OutdatedDisk::MissedStart { starts: 3 }), "{error}");
    }

    #[test]
    fn a_copy_that_has_started_elsewhere_does_not_displace_the_disk() {
        let history = history();
        let copy = DiskState { incarnation: 4, start_id: 44, last: Some(pos(4, 20)), is_starting: false, ..disk() };
        history.check(&copy).unwrap();
        assert!(!history.is_latest_copy(&copy));
        assert!(!history.is_later_start(&copy), "the copy lacks committed entries");
        history.check(&disk()).unwrap();
        assert!(history.is_latest_copy(&disk()));
        assert!(!history.is_latest_copy(&DiskState { last: disk().last, ..copy }), "the clone of an idle cluster");
    }
}
