//! Snapshots on a full file system.

use std::fs;
use std::io::Write;
use std::path::Path;

use super::*;
use crate::data_dir::disk_free_bytes;
use crate::failure::{FailureKind, kind_of};
use crate::snapshot::tests::{manifest, read, records, take};

fn is_disk_full(error: &SnapshotError) -> bool {
    match error {
        SnapshotError::Io { source, .. } => kind_of(source) == FailureKind::DiskFull,
        SnapshotError::Database { source, .. } => source.is_disk_full(),
        _ => false,
    }
}

fn fill(path: &Path) {
    let mut file = fs::File::create(path).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
}

/// Waits until the files of deleted snapshots are closed: sled's threads do that with a delay.
fn wait_for_free_space(disk: &Path) {
    let begun = std::time::Instant::now();
    while disk_free_bytes(disk).unwrap() < 10 << 20 && begun.elapsed().as_secs() < 60 {
        std::thread::yield_now();
    }
}

#[test]
#[ignore = "needs user namespaces, to mount a small file system"]
fn loses_only_the_new_snapshot_on_a_full_disk() {
    const NAME: &str = "snapshot::small_disk_tests::loses_only_the_new_snapshot_on_a_full_disk";
    let Some(disk) = crate::small_disk::mount(NAME) else { return };
    assert!(disk_free_bytes(&disk).unwrap() < 64 << 20, "not a small file system");
    let dir = disk.join("snapshots");
    let _ = fs::remove_dir_all(&dir);
    let (store, _) = SnapshotStore::open(&dir).unwrap();
    let kept = records(1, 20);
    take(&store, 1, &kept);
    for round in 0..3 {
        let mut writer = store.begin().unwrap();
        let record = vec![7; 60_000];
        let mut count = 0;
        let error = loop {
            match writer.put(&record) {
                Ok(()) => count += 1,
                Err(error) => break error,
            }
            assert!(count < 10_000, "the disk is not full yet");
        };
        println!("round {round}: {count} records, then {error}");
        assert!(is_disk_full(&error), "{error}");
        drop(writer);
        assert_eq!(read(&store.latest().unwrap()).unwrap(), kept);
        wait_for_free_space(&disk);
    }
    // Snapshots can be read without any free space.
    let ballast = disk.join("ballast");
    fill(&ballast);
    assert_eq!(disk_free_bytes(&disk).unwrap(), 0);
    assert_eq!(read(&store.latest().unwrap()).unwrap(), kept);
    let (reopened, set_aside) = SnapshotStore::open(&dir).unwrap();
    assert_eq!(read(&reopened.latest().unwrap()).unwrap(), kept);
    assert!(set_aside.is_empty());
    fs::remove_file(&ballast).unwrap();
    wait_for_free_space(&disk);
    // With free space the same process can write snapshots again.
    let more = records(2, 30);
    take(&store, 2, &more);
    assert_eq!(read(&store.latest().unwrap()).unwrap(), more);
    let writer = store.begin().unwrap();
    writer.seal(manifest(3, 0)).unwrap().publish().unwrap();
    fs::remove_dir_all(&dir).unwrap();
}
