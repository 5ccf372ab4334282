use std::path::Path;

use super::error::Damage;
use super::*;
use crate::log::LogPos;
use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_64;

fn header() -> BackupHeader {
    BackupHeader {
        cluster_id: 0xc1,
        last: LogPos { term: 3, index: 77 },
        membership: b"members".to_vec(),
        digest: 0xd1 << 100,
        time_us: 1_700_000_000_000_000,
        taken_at_us: 1_700_000_000_500_000,
        feature_level: 1,
        entries: 5,
        prefixes: 4,
        dead_entries: 1,
        stats_rows: 2,
        sessions: 3,
        node_name: "n0".into(),
        release: "0.1.0".into(),
    }
}

fn written(records: &[Vec<u8>]) -> (Vec<u8>, BackupEnd) {
    let mut writer = BackupWriter::begin(Vec::new(), Path::new("out"), &header()).unwrap();
    records.iter().for_each(|record| writer.put(record).unwrap());
    writer.finish().unwrap()
}

fn read(bytes: &[u8]) -> Result<(Vec<Vec<u8>>, BackupEnd), BackupError> {
    let mut reader = BackupReader::new(bytes, Path::new("nightly.pfbk"))?;
    assert_eq!(reader.header(), &header());
    let mut records = Vec::new();
    while let Some(record) = reader.next_record()? {
        records.push(record.to_vec());
    }
    assert!(reader.next_record()?.is_none(), "the end is returned again");
    Ok((records, reader.end().unwrap()))
}

proptest! {
    #![proptest_config(prefixd_test_seeds::proptest_config(32))]
    #[test]
    fn reads_the_records_that_were_written(lengths in proptest::collection::vec(0usize..300_000, 0..12)) {
        let records: Vec<Vec<u8>> = lengths.iter().map(|length| vec![*length as u8; *length]).collect();
        let (bytes, end) = written(&records);
        prop_assert_eq!(end.file_bytes, bytes.len() as u64);
        prop_assert_eq!(end.records, records.len() as u64);
        prop_assert_eq!(read(&bytes).unwrap(), (records, end));
    }
}

#[test]
fn accepts_the_largest_record_and_refuses_a_larger_one() {
    let mut noise = 1u64;
    let largest: Vec<u8> = (0..MAX_RECORD_BYTES)
        .map(|_| {
            noise ^= noise << 13;
            noise ^= noise >> 7;
            noise ^= noise << 17;
            noise as u8
        })
        .collect();
    let records = vec![vec![1; 500_000], largest.clone(), largest];
    assert_eq!(read(&written(&records).0).unwrap().0, records);
    let mut writer = BackupWriter::begin(Vec::new(), Path::new("out"), &header()).unwrap();
    let error = writer.put(&vec![0; MAX_RECORD_BYTES + 1]).unwrap_err();
    assert!(matches!(error, BackupError::TooLarge { .. }), "{error}");
}

/// Returns a backup of two chunks that is small enough to damage every byte.
fn small() -> Vec<u8> {
    let mut records: Vec<Vec<u8>> = (0..20u8).map(|number| vec![number; usize::from(number)]).collect();
    records.push(vec![0; 600_000]);
    records.push(b"the last".to_vec());
    let bytes = written(&records).0;
    assert_eq!(read(&bytes).unwrap().1.chunks, 2);
    bytes
}

#[test]
fn refuses_every_truncated_file_as_incomplete() {
    let bytes = small();
    for length in 0..bytes.len() {
        let error = read(&bytes[..length]).unwrap_err();
        assert!(
            matches!(error, BackupError::Truncated { bytes, .. } if bytes == length as u64),
            "at {length}: {error}"
        );
        assert!(error.to_string().contains("nightly.pfbk: incomplete"), "{error}");
    }
}

#[test]
fn refuses_every_flipped_bit() {
    let bytes = small();
    for at in 0..bytes.len() {
        for bit in 0..8 {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1 << bit;
            let error = read(&flipped).expect_err("a flipped bit was accepted");
            assert!(error.to_string().starts_with("nightly.pfbk: "), "byte {at}, bit {bit}: {error}");
        }
    }
}

/// A restore uses records before it reaches the checksum of the whole file.
#[test]
fn returns_no_record_of_a_damaged_chunk() {
    let record = b"too short to be compressed";
    let mut bytes = written(&[record.to_vec()]).0;
    let at = bytes.windows(record.len()).position(|window| window == record).unwrap();
    bytes[at] ^= 1;
    let error = BackupReader::new(bytes.as_slice(), Path::new("nightly.pfbk")).unwrap().next_record().unwrap_err();
    assert!(matches!(error, BackupError::Damaged { source: Damage::ChunkChecksum { .. }, .. }), "{error}");
}

#[test]
fn refuses_added_reordered_and_missing_chunks() {
    let mut longer = small();
    longer.push(0);
    let error = read(&longer).unwrap_err().to_string();
    assert!(error.contains("bytes after the end"), "{error}");
    // Swap two chunks.
    let half = vec![7; 512 << 10];
    let whole = written(&[half.clone(), vec![9; 512 << 10]]).0;
    let heads: Vec<usize> = (0..whole.len() - 4).filter(|at| whole[*at..].starts_with(b"PFBC")).collect();
    let end = whole.len() - chunk::END_BYTES;
    let swapped = [&whole[..heads[0]], &whole[heads[1]..end], &whole[heads[0]..heads[1]], &whole[end..]].concat();
    let error = read(&swapped).unwrap_err().to_string();
    assert!(error.contains("expected chunk 0"), "{error}");
    // Remove the second chunk.
    let short = [&whole[..heads[1]], &whole[end..]].concat();
    assert!(read(&short).unwrap_err().to_string().contains("the end has"));
}

#[test]
fn refuses_other_files_and_versions() {
    let error = read(b"PK\x03\x04 a zip archive").unwrap_err().to_string();
    assert!(error.contains("nightly.pfbk: not a prefixd backup") && error.contains(r#""PK\x03\x04""#), "{error}");
    let mut damaged = small();
    damaged[4] = 9;
    let error = read(&damaged).unwrap_err().to_string();
    assert!(error.contains("checksum mismatch"), "{error}");
    for version in [0, 9] {
        let other = crate::codec::encode(*damaged.first_chunk::<4>().unwrap(), version, "another header").unwrap();
        let error = read(&other).unwrap_err().to_string();
        assert!(error.contains(&format!("format version {version}")) && error.contains("reads 1 to 2"), "{error}");
    }
    let missing = BackupReader::open(Path::new("/nonexistent/nightly.pfbk")).err().unwrap().to_string();
    assert!(missing.contains("/nonexistent/nightly.pfbk"), "{missing}");
}

#[test]
fn refuses_an_inconsistent_chunk_with_valid_checksums() {
    let bytes = written(&[b"one".to_vec(), b"two".to_vec()]).0;
    let at = (0..bytes.len()).find(|at| bytes[*at..].starts_with(b"PFBC")).unwrap();
    for (place, value) in [(12, 3u32), (12, 1), (16, 13), (16, 1 << 30), (20, 1 << 30)] {
        let mut odd = bytes.clone();
        odd[at + place..at + place + 4].copy_from_slice(&value.to_le_bytes());
        let checksum = xxh3_64(&odd[at..at + 24]);
        odd[at + 24..at + 32].copy_from_slice(&checksum.to_le_bytes());
        let stored = u32::from_le_bytes(*odd[at + 20..].first_chunk().unwrap()) as usize;
        if let Some(body_end) = odd.len().checked_sub(chunk::END_BYTES + 8)
            && stored < odd.len()
        {
            let head = odd[at..at + 32].try_into().unwrap();
            let checksum = chunk::chunk_checksum(&head, &odd[at + 32..body_end]);
            odd[body_end..body_end + 8].copy_from_slice(&checksum.to_le_bytes());
        }
        let error = read(&odd).unwrap_err();
        assert!(matches!(error, BackupError::Damaged { .. }), "{place} = {value}: {error}");
        if let BackupError::Damaged {
            source: Damage::RecordBeyondChunk { chunk } | Damage::BytesAfterRecords { chunk },
            ..
        } = error
        {
            assert_eq!(chunk, 0, "the file has one chunk");
        }
    }
}
