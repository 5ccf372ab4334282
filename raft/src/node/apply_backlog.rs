//! Limits the log entries that a follower has received but not applied. openraft reads up to 1,024 committed entries
//! into memory at once, whatever their size, and a follower that catches up receives entries faster than it applies
//! them.

use prefixd_proto::node::AppendEntriesRequest;
use std::collections::VecDeque;

/// The requests of one append stream whose entries may not be applied yet.
#[derive(Default)]
pub(super) struct ApplyBacklog {
    requests: VecDeque<ReceivedRequest>,
    /// Total size of the entries of `requests`.
    bytes: usize,
    /// The leader's commit index in the latest request.
    commit_index: Option<u64>,
}

struct ReceivedRequest {
    last_index: u64,
    bytes: usize,
}

impl ApplyBacklog {
    /// Records the commit index of a request, and its entries if it has any.
    pub(super) fn push(&mut self, request: &AppendEntriesRequest) {
        self.commit_index = request.commit.map(|commit| commit.index);
        if let Some(last) = request.entries.last() {
            let bytes = request.entries.iter().map(|entry| entry.body.len()).sum();
            self.requests.push_back(ReceivedRequest { last_index: last.index, bytes });
            self.bytes += bytes;
        }
    }

    /// Removes the applied requests, and as many further ones as bring the backlog within `max_bytes`. Returns the log
    /// index that must be applied before the next request is read. Uncommitted requests stay: waiting for them would
    /// deadlock, because only a later request can commit them.
    pub(super) fn trim(&mut self, applied_index: u64, max_bytes: usize) -> u64 {
        let mut required_index = applied_index;
        while let Some(oldest) = self.requests.front() {
            let is_applied = oldest.last_index <= applied_index;
            let is_committed = self.commit_index.is_some_and(|commit_index| oldest.last_index <= commit_index);
            let must_wait = self.bytes > max_bytes && is_committed;
            if !is_applied && !must_wait {
                break;
            }
            required_index = required_index.max(oldest.last_index);
            self.bytes -= oldest.bytes;
            self.requests.pop_front();
        }
        required_index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten requests of 100 bytes each, with the log indexes 1 to 10.
    fn committed_up_to(commit_index: u64) -> ApplyBacklog {
        let requests = (1..=10).map(|last_index| ReceivedRequest { last_index, bytes: 100 }).collect();
        ApplyBacklog { requests, bytes: 1_000, commit_index: Some(commit_index) }
    }

    #[test]
    fn a_follower_waits_only_for_committed_entries_above_the_limit() {
        let max_bytes = 300;
        assert_eq!(committed_up_to(10).trim(0, max_bytes), 7, "three requests fit the limit");
        assert_eq!(committed_up_to(4).trim(0, max_bytes), 4, "uncommitted requests stay");
        assert_eq!(committed_up_to(10).trim(9, max_bytes), 9, "applied requests don't count");
    }
}
