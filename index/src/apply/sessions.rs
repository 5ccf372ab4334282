//! Ingest sessions. Remembers the last sequence number of each, so that a batch that is sent again after a timeout
//! isn't applied twice. At most [`MAX_SESSIONS`] are kept; the one that was idle longest is removed first.

use crate::limits::MAX_SESSIONS;
use crate::snapshot::SessionRow;
use std::collections::{BTreeMap, BTreeSet};

/// Remembered sessions.
#[derive(Clone, Default)]
pub(crate) struct Sessions {
    /// Sessions by id.
    rows: BTreeMap<u128, SessionRow>,
    by_stamp: BTreeSet<IdleKey>,
}

/// Orders sessions by the time of their last batch, longest idle first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct IdleKey {
    stamp_us: u64,
    session: u128,
}

impl Sessions {
    pub(crate) fn len(&self) -> u64 {
        self.rows.len() as u64
    }

    /// Records a batch. Returns true if it must be applied, that is, if its number is above the session's last one.
    pub(crate) fn accept(&mut self, session: u128, sequence: u64, stamp_us: u64) -> bool {
        let last = self.rows.get(&session).map(|row| row.sequence);
        let is_new = last.is_none_or(|last| sequence > last);
        // A repeated batch also keeps the session from expiring.
        let highest = last.map_or(sequence, |last| last.max(sequence));
        self.insert(SessionRow { session, sequence: highest, stamp_us });
        is_new
    }

    /// Adds or replaces a session. Removes the longest idle one if there are too many.
    pub(crate) fn insert(&mut self, row: SessionRow) {
        if let Some(old) = self.rows.insert(row.session, row) {
            self.by_stamp.remove(&IdleKey { stamp_us: old.stamp_us, session: old.session });
        }
        self.by_stamp.insert(IdleKey { stamp_us: row.stamp_us, session: row.session });
        while self.rows.len() > MAX_SESSIONS {
            self.remove_longest_idle();
        }
    }

    /// Removes at most `limit` sessions that have been idle for longer than `ttl_us`. Returns how many.
    pub(crate) fn expire(&mut self, now_us: u64, ttl_us: u64, limit: u64) -> u64 {
        let mut removed = 0;
        while removed < limit && self.by_stamp.first().is_some_and(|key| now_us.saturating_sub(key.stamp_us) > ttl_us) {
            self.remove_longest_idle();
            removed += 1;
        }
        removed
    }

    /// Iterates over all sessions by id.
    pub(crate) fn rows(&self) -> impl Iterator<Item = SessionRow> + '_ {
        self.rows.values().copied()
    }

    fn remove_longest_idle(&mut self) {
        if let Some(IdleKey { session, .. }) = self.by_stamp.pop_first() {
            self.rows.remove(&session);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_repeated_batches() {
        let mut sessions = Sessions::default();
        assert!(sessions.accept(7, 3, 10));
        assert!(!sessions.accept(7, 3, 11), "the same sequence number");
        assert!(!sessions.accept(7, 2, 12), "an earlier sequence number");
        assert!(sessions.accept(7, 4, 12));
    }

    #[test]
    fn removes_the_longest_idle_sessions_first() {
        let mut sessions = Sessions::default();
        assert!(sessions.accept(7, 3, 10));
        assert!(!sessions.accept(7, 2, 12));
        assert!(sessions.accept(7, 4, 12));
        for session in 0..MAX_SESSIONS as u128 {
            assert!(sessions.accept(1_000 + session, 0, 13));
        }
        assert_eq!(sessions.len(), MAX_SESSIONS as u64);
        assert!(sessions.accept(7, 1, 14), "7 was idle longest and was removed");
        assert!(sessions.accept(1_000, 0, 14), "of equally idle sessions the smallest id is removed first");

        let ttl_us = 9;
        let now_us = 14 + ttl_us;
        assert_eq!(sessions.expire(now_us, ttl_us, 2), 2, "stops at the limit");
        assert_eq!(sessions.expire(now_us, ttl_us, u64::MAX), MAX_SESSIONS as u64 - 4, "two are gone, two stay");
        assert_eq!(sessions.expire(now_us, ttl_us, u64::MAX), 0, "sessions idle for exactly the TTL stay");
    }
}
