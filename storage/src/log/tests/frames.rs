//! Frames that are intact, but don't belong to the log, and the order in which slots are reused.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};

use crate::log::conformance::{all, append, pos, records};
use crate::log::frame::{self, Frame};
use crate::log::state_row::StateRow;
use crate::log::tests::{STORE_UUID, create, open, options};
use crate::log::{FaultHook, FileLog, LogFile, LogOptions, LogStore, OpenError, STORE_FILE_NAME, WITNESS_FILE_NAME};

/// Returns the frame that appends the first two records to a new log, whose only frame has this checksum.
fn first_append(previous_checksum: u64) -> Frame {
    let row = StateRow { seq: 1, first: Some(0), last: Some(pos(1, 1)), ..StateRow::initial(STORE_UUID) };
    Frame { previous_checksum, row, records: records(1, 0..2) }
}

/// Opens a new log whose store also has the [`first_append`] after a `change`.
fn open_with(change: fn(&mut Frame)) -> Result<usize, OpenError> {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path());
    let first = Frame { previous_checksum: 0, row: StateRow::initial(STORE_UUID), records: Vec::new() }.encode();
    let mut second = first_append(frame::checksum(&first));
    change(&mut second);
    let frames = [first, second.encode()].concat();
    let path = dir.path().join(STORE_FILE_NAME);
    let mut bytes = fs::read(&path).unwrap();
    bytes[..frames.len()].copy_from_slice(&frames);
    fs::write(path, bytes).unwrap();
    FileLog::open(dir.path(), options()).map(|log| all(&log).len())
}

#[test]
fn only_a_frame_that_follows_the_last_frame_continues_the_log() {
    assert_eq!(open_with(|_| {}).unwrap(), 2);
    assert_eq!(open_with(|frame| frame.previous_checksum ^= 1).unwrap(), 0);
    assert_eq!(open_with(|frame| frame.row.seq = 2).unwrap(), 0);
    assert_eq!(open_with(|frame| frame.records.reverse()).unwrap(), 0);
}

#[test]
fn a_state_row_that_contradicts_its_log_is_refused() {
    let changes: [fn(&mut Frame); 7] = [
        |frame| frame.row.head = 1 << 20,
        |frame| frame.row.store_uuid += 1,
        |frame| frame.row.last = Some(pos(1, 2)),
        |frame| frame.row.last = Some(pos(2, 1)),
        |frame| frame.row.first = None,
        |frame| frame.row.purged = Some(pos(1, 0)),
        |frame| drop(frame.records.remove(0)),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        assert!(matches!(open_with(change), Err(OpenError::Refused { .. })), "change {number}");
    }
}

/// An offset within each slot of the witness.
const WITNESS_SLOT_CONTENTS: [usize; 2] = [200, 4_096 + 200];

/// After each change of the store, opens copies of it with each slot of the witness as it was at its last sync.
struct OldWitness {
    dir: std::path::PathBuf,
    synced_witness: Mutex<Vec<u8>>,
    refusals: Mutex<Vec<String>>,
}

impl OldWitness {
    fn check(&self, copy: &Path, damaged_offset: usize) {
        fs::copy(self.dir.join(STORE_FILE_NAME), copy.join(STORE_FILE_NAME)).unwrap();
        let mut witness = self.synced_witness.lock().unwrap().clone();
        witness[damaged_offset] ^= 1;
        fs::write(copy.join(WITNESS_FILE_NAME), witness).unwrap();
        if let Err(error) = FileLog::open(copy, options()) {
            self.refusals.lock().unwrap().push(error.to_string());
        }
    }
}

impl FaultHook for OldWitness {
    fn sync(&self, _file: LogFile) -> io::Result<()> {
        for damaged_offset in WITNESS_SLOT_CONTENTS {
            self.check(tempfile::tempdir()?.path(), damaged_offset);
        }
        Ok(())
    }

    fn synced(&self, file: LogFile) {
        if file == LogFile::CommitWitness {
            *self.synced_witness.lock().unwrap() = fs::read(self.dir.join(WITNESS_FILE_NAME)).unwrap();
        }
    }
}

#[test]
fn no_slot_is_reused_while_the_synced_witness_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path());
    let synced_witness = Mutex::new(fs::read(dir.path().join(WITNESS_FILE_NAME)).unwrap());
    let hook = Arc::new(OldWitness { dir: dir.path().to_owned(), synced_witness, refusals: Mutex::default() });
    let log = FileLog::open(dir.path(), LogOptions { fault_hook: Some(hook.clone()), ..options() }).unwrap();
    for start in (0..1_000).step_by(200) {
        append(&log, records(1, start..start + 100)).unwrap();
        append(&log, records(1, start + 100..start + 200)).unwrap();
        log.purge(pos(1, start + 150)).unwrap();
    }
    drop(log);
    assert_eq!(*hook.refusals.lock().unwrap(), [""; 0]);
    assert_eq!(all(&open(dir.path())), records(1, 951..1_000));
}

#[test]
fn either_slot_of_the_witness_opens_the_log_after_a_purge() {
    for damaged_offset in WITNESS_SLOT_CONTENTS {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path());
        let log = open(dir.path());
        for start in (0..1_000).step_by(100) {
            append(&log, records(1, start..start + 100)).unwrap();
        }
        log.purge(pos(1, 998)).unwrap();
        // This reuses the freed slots, and changes only one slot of the witness.
        append(&log, records(1, 1_000..1_500)).unwrap();
        log.close().unwrap();
        let path = dir.path().join(WITNESS_FILE_NAME);
        let mut witness = fs::read(&path).unwrap();
        witness[damaged_offset] ^= 1;
        fs::write(path, witness).unwrap();
        assert_eq!(all(&open(dir.path())), records(1, 999..1_500));
    }
}

#[derive(Copy, Clone, Debug, PartialEq)]
enum WitnessEvent {
    Read,
    Write { offset: u64 },
    Sync,
}

#[derive(Default)]
struct WitnessEvents(Mutex<Vec<WitnessEvent>>);

impl WitnessEvents {
    fn record(&self, file: LogFile, event: WitnessEvent) -> io::Result<()> {
        if file == LogFile::CommitWitness {
            self.0.lock().unwrap().push(event);
        }
        Ok(())
    }
}

impl FaultHook for WitnessEvents {
    fn read(&self, file: LogFile) -> io::Result<()> {
        self.record(file, WitnessEvent::Read)
    }

    fn write(&self, file: LogFile, offset: u64, _data: &[u8]) -> io::Result<()> {
        self.record(file, WitnessEvent::Write { offset })
    }

    fn sync(&self, file: LogFile) -> io::Result<()> {
        self.record(file, WitnessEvent::Sync)
    }
}

#[test]
fn the_witness_always_has_a_synced_slot() {
    use WitnessEvent::{Read, Sync, Write};

    let dir = tempfile::tempdir().unwrap();
    create(dir.path());
    let events = Arc::new(WitnessEvents::default());
    let log = FileLog::open(dir.path(), LogOptions { fault_hook: Some(events.clone()), ..options() }).unwrap();
    assert_eq!(*events.0.lock().unwrap(), [Sync, Read, Write { offset: 0 }, Sync, Write { offset: 4_096 }, Sync]);
    for index in 0..20 {
        append(&log, records(1, index..index + 1)).unwrap();
    }
    for pair in events.0.lock().unwrap().windows(2) {
        if let [Write { offset }, Write { offset: next_offset }] = pair {
            assert_eq!(offset, next_offset, "both slots are unsynced");
        }
    }
}

#[test]
fn an_append_does_not_share_the_frame_of_a_queued_truncation() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path());
    let log = open(dir.path());
    let (blocked_tx, blocked_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel::<()>();
    let block_writer = move |_| {
        blocked_tx.send(()).unwrap();
        _ = release_rx.recv();
    };
    log.append(records(1, 0..1), Box::new(block_writer)).unwrap();
    blocked_rx.recv().unwrap();
    log.append(records(1, 1..3), Box::new(|_| {})).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| log.truncate_after(Some(1)).unwrap());
        while log.state().last != Some(pos(1, 1)) {
            std::thread::yield_now();
        }
        log.append(records(2, 2..3), Box::new(|_| {})).unwrap();
        drop(release_tx);
    });
    log.close().unwrap();
    assert_eq!(all(&open(dir.path())), [records(1, 0..2), records(2, 2..3)].concat());
}
