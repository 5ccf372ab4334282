//! Memory that writing and reading a snapshot takes, which must not grow with its size, and the bytes that it writes.
//! The test has its own process, because the kernel reports both for a whole process.
//! PREFIXD_SNAPSHOT_MIB sets the size of the snapshot.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use prefixd_storage::{SnapshotManifest, SnapshotStore};
use std::time::Instant;

const MIB: u64 = 160;
const RECORD_BYTES: u64 = 60_000;
/// Memory limit: this plus one `MAX_SHARE`th of the snapshot's size.
const MAX_MIB: u64 = 36;
const MAX_SHARE: u64 = 10;
/// Bytes that may be written for each byte of the records.
const MAX_WRITE_AMPLIFICATION: f64 = 2.5;

fn written_bytes() -> f64 {
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    io.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

fn memory_mib(name: &str) -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() / 1024.0
}

fn phase<T>(what: &str, before_mib: f64, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = work();
    println!("{what}: {:?}, peak so far {:.1} MiB above the start", began.elapsed(), memory_mib("VmHWM") - before_mib);
    result
}

#[test]
fn a_snapshot_takes_little_memory_and_few_writes() {
    let mib = std::env::var("PREFIXD_SNAPSHOT_MIB").map_or(MIB, |text| text.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = SnapshotStore::open(dir.path()).unwrap();
    let before_mib = memory_mib("VmHWM");
    let records = (mib << 20) / RECORD_BYTES;
    let mut writer = store.begin().unwrap();
    let mut random = 1u64;
    let mut record = vec![0u8; RECORD_BYTES as usize];
    phase("put", before_mib, || {
        for _ in 0..records {
            for word in record.as_chunks_mut::<8>().0 {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                word.copy_from_slice(&random.to_le_bytes());
            }
            writer.put(&record).unwrap();
        }
    });
    let manifest =
        SnapshotManifest { cluster_id: 1, last: None, membership: Vec::new(), records, digest: 0, time_us: 0 };
    let generation = phase("finish", before_mib, || writer.seal(manifest).unwrap().publish().unwrap());
    let count = phase("read", before_mib, || {
        generation.records().unwrap().try_fold(0, |count, record| record.map(|_| count + 1)).unwrap()
    });
    assert_eq!(count, records);
    println!("{} MiB of records, {} on disk", generation.record_bytes() >> 20, generation.disk_bytes() >> 20);
    let amplification = written_bytes() / generation.record_bytes() as f64;
    println!("{amplification:.2} bytes were written for each byte of the records");
    assert!(amplification <= MAX_WRITE_AMPLIFICATION);
    let peak_mib = memory_mib("VmHWM") - before_mib;
    assert!(peak_mib < (MAX_MIB + mib / MAX_SHARE) as f64, "a snapshot of {mib} MiB took {peak_mib:.1} MiB of memory");
}
