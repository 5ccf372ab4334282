//! Opens a log whose store continues with frames of any content and valid checksums, and then with any bytes. Checks that
//! the log is either refused, or consistent and usable.

use prefixd_storage::{FileLog, LogOptions, LogPos, LogRecord, LogStore, OpenError};
use xxhash_rust::xxh3::xxh3_64;

const SLOT_BYTES: usize = 1024;
/// Length of a frame without records.
const EMPTY_FRAME_BYTES: usize = 144;
/// Flags, and one byte for each of the nine numbers of a state row from the vote to the first index.
const ROW_INPUT_BYTES: usize = 10;
/// Index, term and length of the body, one byte each.
const RECORD_INPUT_BYTES: usize = 3;

fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    bytes
}

/// Returns the frame after `previous`, with a state row and records from the input.
fn next_frame(previous: &[u8], sequence: u64, row_input: &[u8], record_input: &[u8]) -> Vec<u8> {
    let magic_and_version = &previous[16..22];
    let store_uuid = &previous[24..40];
    let mut row = [magic_and_version, &[row_input[0], 0], store_uuid, &sequence.to_le_bytes()].concat();
    let head = 0;
    for number in row_input[1..].iter().chain([&head]) {
        row.extend(u64::from(*number).to_le_bytes());
    }
    let mut records = Vec::new();
    for record in record_input.as_chunks::<RECORD_INPUT_BYTES>().0 {
        records.extend(u64::from(record[0]).to_le_bytes());
        records.extend(u64::from(record[1]).to_le_bytes());
        records.extend(u32::from(record[2]).to_le_bytes());
        records.extend(vec![record[0]; record[2].into()]);
    }
    let length = (EMPTY_FRAME_BYTES + records.len()) as u64;
    with_checksum([&length.to_le_bytes(), &previous[previous.len() - 8..], &with_checksum(row), &records].concat())
}

/// Returns the content of a store that begins with the frame `first`. Each slot links to the next.
fn store(first: &[u8], mut data: &[u8]) -> Vec<u8> {
    let mut stream = first.to_vec();
    let mut frame = first.to_vec();
    for sequence in 1.. {
        let Some((&count, rest)) = data.split_first() else { break };
        let Some((row_input, rest)) = rest.split_at_checked(ROW_INPUT_BYTES) else { break };
        let Some((record_input, rest)) = rest.split_at_checked(usize::from(count) * RECORD_INPUT_BYTES) else { break };
        frame = next_frame(&frame, sequence, row_input, record_input);
        stream.extend(&frame);
        data = rest;
    }
    stream.extend(data);
    let mut file = Vec::new();
    for part in stream.chunks(SLOT_BYTES - 8) {
        let next_slot = file.len() + SLOT_BYTES;
        file.extend(part);
        file.resize(next_slot - 8, 0);
        file.extend((next_slot as u64).to_le_bytes());
    }
    file
}

/// Tests one input. For each frame, it has the number of records, the state row and the records.
pub fn run(data: &[u8]) {
    // Syncs to a real disk would take most of the time.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a folder");
    let options = LogOptions { slot_bytes: SLOT_BYTES as u64, record_cache_bytes: 0, ..LogOptions::new(1) };
    FileLog::create(dir.path(), &options).expect("a new log");
    let path = dir.path().join("log.frames");
    let created = std::fs::read(&path).expect("a store");
    std::fs::write(&path, store(&created[..EMPTY_FRAME_BYTES], data)).expect("a store");
    let log = match FileLog::open(dir.path(), options.clone()) {
        Ok(log) => log,
        Err(OpenError::Refused { .. }) => return,
        Err(error) => panic!("content has caused a failure: {error}"),
    };

    let state = log.state();
    let mut records = log.read(0..u64::MAX, usize::MAX).expect("an opened log is readable");
    assert_eq!(records.last().map(|record| record.pos).or(state.purged), state.last);
    assert!(records.windows(2).all(|pair| pair[0].pos.index + 1 == pair[1].pos.index));

    let pos = LogPos { term: 300, index: state.last.map_or(0, |last| last.index + 1) };
    let record = LogRecord { pos, body: vec![1; SLOT_BYTES].into() };
    log.append(vec![record.clone()], Box::new(|result| result.expect("a durable record"))).expect("a next record");
    records.push(record);
    log.purge(records.remove(0).pos).expect("a purge");
    log.close().expect("a closed log");
    let log = FileLog::open(dir.path(), options).expect("a log that was usable opens again");
    assert_eq!(log.read(0..u64::MAX, usize::MAX).expect("an opened log is readable"), records);
}
