//! Conformance tests of [`LogStore`]. To test an implementation, write a [`Fixture`] for it and call [`run`].

use std::sync::Arc;
use std::sync::mpsc::channel;

use crate::log::{LogError, LogPos, LogRecord, LogState, LogStore, OnDurable, Vote};

/// A directory in which a store can be opened several times.
pub(super) trait Fixture {
    type Store: LogStore;
    /// Creates an empty log.
    fn create() -> Self;
    /// Opens the log, after the previously opened store was closed.
    fn open(&self) -> Self::Store;
}

/// Runs all cases.
pub(super) fn run<F: Fixture>() {
    type Case<F> = (&'static str, fn(F));
    let cases: [Case<F>; 10] = [
        ("starts empty", starts_empty),
        ("keeps records", keeps_records),
        ("reads pending records", reads_pending_records),
        ("limits the bytes of a read", limits_the_bytes_of_a_read),
        ("keeps the vote", keeps_the_vote),
        ("keeps the committed position", keeps_committed),
        ("refuses gaps", refuses_gaps),
        ("truncates", truncates),
        ("purges", purges),
        ("closes", closes),
    ];
    for (name, case) in cases {
        println!("case: {name}");
        case(F::create());
    }
}

pub(super) fn pos(term: u64, index: u64) -> LogPos {
    LogPos { term, index }
}

/// Returns a record with unique content. Some are large, so that a store may split them.
pub(super) fn record(term: u64, index: u64) -> LogRecord {
    let mut body = format!("record {index} of term {term}");
    // The first records stay small for the tests that count bytes.
    let is_large = index >= 13 && index % 7 == 6;
    if is_large {
        // The numbers are arbitrary, and only vary the size.
        body = body.repeat(300 + (index * 113 % 800) as usize);
    }
    LogRecord { pos: pos(term, index), body: Arc::from(body.into_bytes()) }
}

/// Returns the records of a term with these indexes.
pub(super) fn records(term: u64, indexes: std::ops::Range<u64>) -> Vec<LogRecord> {
    indexes.map(|index| record(term, index)).collect()
}

/// Appends records and waits until they are durable.
pub(super) fn append(store: &dyn LogStore, records: Vec<LogRecord>) -> Result<(), LogError> {
    let (sender, receiver) = channel();
    store.append(records, Box::new(move |result| sender.send(result).unwrap()))?;
    receiver.recv().unwrap()
}

/// Reads all records of the log.
pub(super) fn all(store: &dyn LogStore) -> Vec<LogRecord> {
    store.read(0..u64::MAX, usize::MAX).unwrap()
}

fn starts_empty<F: Fixture>(disk: F) {
    let store = disk.open();
    assert_eq!(store.state(), LogState::default());
    assert!(all(&store).is_empty());
    append(&store, Vec::new()).unwrap();
    store.truncate_after(None).unwrap();
    assert_eq!(store.state(), LogState::default());
    assert_eq!(store.stats().records, 0);
}

fn keeps_records<F: Fixture>(disk: F) {
    let store = disk.open();
    append(&store, records(1, 0..3)).unwrap();
    append(&store, records(2, 3..5)).unwrap();
    let expected: Vec<_> = records(1, 0..3).into_iter().chain(records(2, 3..5)).collect();
    assert_eq!(all(&store), expected);
    assert_eq!(store.read(1..4, usize::MAX).unwrap(), expected[1..4]);
    assert!(store.read(5..9, usize::MAX).unwrap().is_empty());
    let reversed = std::ops::Range { start: 4, end: 2 };
    assert!(store.read(reversed, usize::MAX).unwrap().is_empty());
    store.close().unwrap();
    let store = disk.open();
    assert_eq!(store.state(), LogState { last: Some(pos(2, 4)), ..LogState::default() });
    assert_eq!(all(&store), expected);
    append(&store, records(2, 5..6)).unwrap();
    assert_eq!(store.read(3..9, usize::MAX).unwrap(), records(2, 3..6));
    assert_eq!(store.stats().records, 6);
}

fn reads_pending_records<F: Fixture>(disk: F) {
    let store = disk.open();
    let (sender, receiver) = channel();
    for index in 0..200 {
        let sender = sender.clone();
        let done: OnDurable = Box::new(move |result| sender.send((index, result)).unwrap());
        store.append(records(1, index..index + 1), done).unwrap();
        assert_eq!(store.state().last, Some(pos(1, index)));
        assert_eq!(store.read(index..index + 1, usize::MAX).unwrap(), records(1, index..index + 1));
    }
    for index in 0..200 {
        let (reported, result) = receiver.recv().unwrap();
        result.unwrap();
        assert_eq!(reported, index, "callbacks are called in order");
    }
    assert_eq!(store.stats().pending_bytes, 0);
}

fn limits_the_bytes_of_a_read<F: Fixture>(disk: F) {
    let store = disk.open();
    append(&store, records(1, 0..9)).unwrap();
    let record_bytes = record(1, 0).body.len();
    assert_eq!(store.read(0..9, 0).unwrap(), records(1, 0..1));
    assert_eq!(store.read(2..9, record_bytes + 1).unwrap(), records(1, 2..4));
    assert_eq!(store.read(2..9, record_bytes * 2).unwrap(), records(1, 2..4));
    store.close().unwrap();
    let store = disk.open();
    append(&store, records(1, 9..12)).unwrap();
    // A range that is partly on disk and partly in memory.
    assert_eq!(store.read(7..12, record_bytes * 3 + 1).unwrap(), records(1, 7..11));
    // A store may keep any records in memory, but must return all of the range or nothing.
    for (range, max_bytes) in [(7..12, usize::MAX), (9..12, record_bytes + 1), (12..20, usize::MAX)] {
        if let Some(found) = store.read_from_memory(range.clone(), max_bytes) {
            assert_eq!(found, store.read(range, max_bytes).unwrap());
        }
    }
}

fn keeps_the_vote<F: Fixture>(disk: F) {
    let votes = [
        Vote { term: 3, voted_for: None, committed: false },
        Vote { term: 3, voted_for: Some(u64::MAX), committed: true },
        Vote { term: 4, voted_for: Some(0), committed: false },
    ];
    for vote in votes {
        let store = disk.open();
        store.save_vote(vote).unwrap();
        assert_eq!(store.state().vote, Some(vote));
        store.close().unwrap();
        let store = disk.open();
        assert_eq!(store.state().vote, Some(vote));
        store.close().unwrap();
    }
}

fn keeps_committed<F: Fixture>(disk: F) {
    let store = disk.open();
    store.save_committed(Some(pos(1, 1)));
    append(&store, records(1, 0..3)).unwrap();
    store.save_committed(Some(pos(1, 2)));
    assert_eq!(store.state().committed, Some(pos(1, 2)));
    store.close().unwrap();
    let store = disk.open();
    assert_eq!(store.state().committed, Some(pos(1, 2)));
    store.save_committed(None);
    store.close().unwrap();
    assert_eq!(disk.open().state().committed, None);
}

fn refuses_gaps<F: Fixture>(disk: F) {
    let store = disk.open();
    append(&store, records(1, 5..7)).unwrap();
    assert!(matches!(append(&store, records(1, 8..9)), Err(LogError::NotContiguous { expected: 7, found: 8 })));
    assert!(matches!(append(&store, records(1, 6..7)), Err(LogError::NotContiguous { expected: 7, found: 6 })));
    let with_gap = vec![record(1, 7), record(1, 9)];
    assert!(matches!(append(&store, with_gap), Err(LogError::NotContiguous { expected: 8, found: 9 })));
    // A purge must reach at least the index before the first record.
    assert!(matches!(store.purge(pos(1, 2)), Err(LogError::NotContiguous { expected: 4, found: 2 })));
    assert_eq!(all(&store), records(1, 5..7));
    store.purge(pos(1, 4)).unwrap();
    append(&store, records(1, 7..8)).unwrap();
    store.close().unwrap();
    let store = disk.open();
    assert_eq!(all(&store), records(1, 5..8));
    assert_eq!(store.state().purged, Some(pos(1, 4)));
}

fn truncates<F: Fixture>(disk: F) {
    let store = disk.open();
    append(&store, records(1, 0..10)).unwrap();
    for beyond in [9, 10, u64::MAX] {
        store.truncate_after(Some(beyond)).unwrap();
    }
    assert_eq!(store.state().last, Some(pos(1, 9)));
    store.truncate_after(Some(6)).unwrap();
    append(&store, records(2, 7..9)).unwrap();
    store.close().unwrap();
    let store = disk.open();
    assert_eq!(all(&store), [records(1, 0..7), records(2, 7..9)].concat());
    // Records that are only on disk.
    store.truncate_after(Some(3)).unwrap();
    assert_eq!(store.state().last, Some(pos(1, 3)));
    store.purge(pos(1, 1)).unwrap();
    store.truncate_after(None).unwrap();
    let empty = LogState { purged: Some(pos(1, 1)), last: Some(pos(1, 1)), ..LogState::default() };
    assert_eq!(store.state(), empty);
    store.close().unwrap();
    let store = disk.open();
    assert_eq!(store.state(), empty);
    append(&store, records(3, 2..4)).unwrap();
    store.truncate_after(Some(0)).unwrap();
    assert_eq!(store.state(), empty, "an index before the purge position removes all records");
}

fn purges<F: Fixture>(disk: F) {
    let store = disk.open();
    append(&store, records(1, 0..10)).unwrap();
    store.purge(pos(1, 3)).unwrap();
    // An earlier or repeated purge changes nothing.
    store.purge(pos(1, 2)).unwrap();
    store.purge(pos(1, 3)).unwrap();
    assert_eq!(store.state().purged, Some(pos(1, 3)));
    assert_eq!(all(&store), records(1, 4..10));
    store.close().unwrap();
    let store = disk.open();
    assert_eq!(all(&store), records(1, 4..10));
    assert_eq!(store.read(0..6, usize::MAX).unwrap(), records(1, 4..6));
    store.purge(pos(1, 9)).unwrap();
    assert_eq!(store.state(), LogState { purged: Some(pos(1, 9)), last: Some(pos(1, 9)), ..LogState::default() });
    append(&store, records(1, 10..12)).unwrap();
    // A purge beyond the last record, as after installing a snapshot.
    store.purge(pos(4, 100)).unwrap();
    assert_eq!(store.state(), LogState { purged: Some(pos(4, 100)), last: Some(pos(4, 100)), ..LogState::default() });
    assert!(matches!(append(&store, records(4, 12..13)), Err(LogError::NotContiguous { expected: 101, found: 12 })));
    append(&store, records(4, 101..103)).unwrap();
    store.close().unwrap();
    let store = disk.open();
    assert_eq!(all(&store), records(4, 101..103));
    assert_eq!(store.stats().records, 2);
}

fn closes<F: Fixture>(disk: F) {
    let store = disk.open();
    let (sender, receiver) = channel();
    store.append(records(1, 0..3), Box::new(move |result| sender.send(result).unwrap())).unwrap();
    store.close().unwrap();
    receiver.try_recv().expect("the callbacks are called before close returns").unwrap();
    store.close().unwrap();
    assert!(matches!(append(&store, records(1, 3..4)), Err(LogError::Closed)));
    assert!(matches!(store.read(0..1, 1), Err(LogError::Closed)));
    let vote = Vote { term: 1, voted_for: None, committed: false };
    assert!(matches!(store.save_vote(vote), Err(LogError::Closed)));
    drop(store);
    // Dropping the store without closing it loses nothing.
    let store = disk.open();
    store.append(records(1, 3..5), Box::new(|result| result.unwrap())).unwrap();
    drop(store);
    assert_eq!(all(&disk.open()), records(1, 0..5));
}
