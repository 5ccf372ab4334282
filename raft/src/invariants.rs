//! The conditions whose breach would lose or reorder an acknowledged write. Release builds check them too: a breach
//! takes this node out of Raft before it has answered for the change, and the other nodes go on.
//!
//! They concern only terms and positions in the log, which no client can choose.

use prefixd_storage::{LogPos, LogRecord, LogState, Vote};

/// Beginning of the message of each panic in this module.
pub(crate) const BROKEN: &str = "broken invariant";

/// True if one log can have both positions. The terms in a log never decrease.
pub(crate) fn can_share_log(a: LogPos, b: LogPos) -> bool {
    a.term == b.term || a.term.cmp(&b.term) == a.index.cmp(&b.index)
}

/// Asserts that a node never returns to an earlier term, and supports one candidate in each term. It may still follow
/// the leader that the others have elected.
pub(crate) fn assert_vote_advances(saved: Option<Vote>, vote: Vote) {
    let Some(saved) = saved else { return };
    assert!(vote.term >= saved.term, "{BROKEN}: {vote:?} lowers the term of {saved:?}");
    let changes_candidate = vote.term == saved.term && saved.voted_for.is_some() && saved.voted_for != vote.voted_for;
    let follows_winner = vote.committed && !saved.committed;
    assert!(!changes_candidate || follows_winner, "{BROKEN}: {vote:?} is a second vote after {saved:?}");
}

/// Asserts that new records continue a log, and take the place of no committed entry.
pub(crate) fn assert_records_continue(log: LogState, records: &[LogRecord]) {
    let mut last = log.last;
    for &LogRecord { pos, .. } in records {
        let follows = last.is_none_or(|last| pos.index == last.index + 1 && pos.term >= last.term);
        assert!(follows, "{BROKEN}: {pos:?} is appended after {last:?}");
        if let Some(committed) = log.committed {
            assert!(can_share_log(pos, committed), "{BROKEN}: {pos:?} contradicts the committed {committed:?}");
        }
        last = Some(pos);
    }
}

/// Asserts that entries are applied once and in order.
pub(crate) fn assert_applied_in_order(applied: Option<LogPos>, next: LogPos) {
    let Some(applied) = applied else { return };
    let follows = next.index > applied.index && next.term >= applied.term;
    assert!(follows, "{BROKEN}: {next:?} is applied after {applied:?}");
}

/// Asserts that each caller gets the reply to its own entry.
pub(crate) fn assert_one_reply_each(entries: usize, replies: usize) {
    assert!(entries == replies, "{BROKEN}: {entries} applied entries have {replies} replies");
}

/// Asserts that a snapshot has all entries of the state that it replaces.
pub(crate) fn assert_snapshot_undoes_nothing(applied: Option<LogPos>, snapshot: Option<LogPos>) {
    let index = |pos: Option<LogPos>| pos.map(|pos| pos.index);
    let is_later = snapshot >= applied && index(snapshot) >= index(applied);
    assert!(is_later, "{BROKEN}: the snapshot at {snapshot:?} undoes {applied:?}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::{UnwindSafe, catch_unwind};

    fn holds(assertion: impl FnOnce() + UnwindSafe) -> bool {
        catch_unwind(assertion).is_ok()
    }

    fn pos((term, index): (u64, u64)) -> LogPos {
        LogPos { term, index }
    }

    #[test]
    fn a_node_has_one_vote_in_a_term() {
        let vote = |(term, candidate, committed)| Vote { term, voted_for: Some(candidate), committed };
        for (saved, next, expected) in [
            ((5, 1, true), (6, 2, false), true),
            ((5, 1, false), (5, 2, true), true),
            // A leader that restarts withdraws the flag.
            ((5, 1, true), (5, 1, false), true),
            ((5, 1, false), (4, 1, true), false),
            ((5, 1, false), (5, 2, false), false),
            ((5, 1, true), (5, 2, true), false),
        ] {
            assert_eq!(holds(|| assert_vote_advances(Some(vote(saved)), vote(next))), expected, "{saved:?} {next:?}");
        }
    }

    #[test]
    fn appended_records_agree_with_the_log_and_its_committed_position() {
        for (committed, terms, expected) in [
            ((3, 10), [3, 4], true),
            ((3, 12), [3, 3], true),
            ((3, 10), [2, 3], false),
            ((3, 10), [5, 4], false),
            ((3, 12), [3, 4], false),
        ] {
            let log = LogState { last: Some(pos((3, 10))), committed: Some(pos(committed)), purged: None, vote: None };
            let append = || {
                let record = |(term, index)| LogRecord { pos: LogPos { term, index }, body: vec![0].into() };
                assert_records_continue(log, &Vec::from_iter(terms.into_iter().zip(11..).map(record)));
            };
            assert_eq!(holds(append), expected, "{committed:?} {terms:?}");
        }
    }

    #[test]
    fn the_applied_position_only_advances() {
        let applied = Some(pos((3, 10)));
        for (next, is_next_entry, is_later_snapshot) in [
            ((3, 11), true, true),
            ((4, 11), true, true),
            ((3, 10), false, true),
            ((2, 11), false, false),
            ((4, 9), false, false),
        ] {
            assert_eq!(holds(|| assert_applied_in_order(applied, pos(next))), is_next_entry, "{next:?}");
            let install = || assert_snapshot_undoes_nothing(applied, Some(pos(next)));
            assert_eq!(holds(install), is_later_snapshot, "{next:?}");
        }
    }
}
