use super::*;
use crate::atomic_file::{SYNCED_ENTRIES, tests::entries};
use crate::data_dir::{DataDir, DataDirError, move_damaged_files};
use crate::fixture_tests::{LARGE_BYTES_IN_REDB, check, copy, fixtures};
use crate::small_disk;
use std::ffi::OsStr;
use tempfile::TempDir;

fn old_dir() -> TempDir {
    let home = tempfile::tempdir().unwrap();
    copy(&fixtures().join("redb-identity-2"), home.path());
    home
}

fn assert_converts(home: &Path) {
    check(home, LARGE_BYTES_IN_REDB);
    assert!(!home.join(OLD_STORE_FILE_NAME).exists() && !home.join(DRAFT_DIR_NAME).exists());
}

fn change_file(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn is_refused(home: &Path) -> bool {
    matches!(DataDir::open(home), Err(DataDirError::Log(OpenError::Refused { .. })))
}

#[test]
fn finishes_after_each_step() {
    let converted = old_dir();
    convert_old_log(converted.path()).unwrap();
    let new_files = [STORE_FILE_NAME, WITNESS_FILE_NAME];
    for moved in 0..=new_files.len() {
        let home = old_dir();
        let draft = home.path().join(DRAFT_DIR_NAME);
        fs::create_dir(&draft).unwrap();
        for (position, name) in new_files.into_iter().enumerate() {
            let target = if position < moved { home.path() } else { &draft };
            fs::copy(converted.path().join(name), target.join(name)).unwrap();
        }
        assert_converts(home.path());
    }
}

#[test]
fn each_step_is_durable_before_the_next() {
    let home = old_dir();
    let before = entries(home.path());
    convert_old_log(home.path()).unwrap();
    let mut steps = Vec::new();
    for (_, synced) in SYNCED_ENTRIES.take().into_iter().filter(|(dir, _)| dir == home.path()) {
        let has_changed = |name: &str| synced.get(OsStr::new(name)) != before.get(OsStr::new(name));
        steps.push([STORE_FILE_NAME, WITNESS_FILE_NAME, OLD_STORE_FILE_NAME].map(has_changed));
    }
    steps.dedup();
    assert_eq!(steps, [[false; 3], [true, false, false], [true, true, false], [true, true, true]]);
}

#[test]
fn refuses_a_store_that_is_older_than_its_witness() {
    let home = old_dir();
    change_file(&home.path().join(WITNESS_FILE_NAME), |witness| {
        let row = witnessed_row(witness).unwrap().next();
        let old_row = &mut witness[ROW_OFFSET..ROW_OFFSET + OLD_ROW_BYTES];
        old_row.copy_from_slice(&row.encode()[..OLD_ROW_BYTES]);
        write_trailing_checksum(old_row);
        write_trailing_checksum(&mut witness[..SLOT_BYTES]);
    });
    let error = DataDir::open(home.path()).unwrap_err().to_string();
    assert!(error.contains("log.redb: the log is older than its commit witness"), "{error}");
}

#[test]
fn a_damaged_log_is_refused_and_can_be_moved_aside() {
    type Damage = fn(&mut Vec<u8>);
    let damages: [(&str, Damage); 4] = [
        (OLD_STORE_FILE_NAME, Vec::clear),
        (OLD_STORE_FILE_NAME, |store| store.truncate(store.len() / 2)),
        (WITNESS_FILE_NAME, |witness| witness.fill(1)),
        (WITNESS_FILE_NAME, |witness| witness.push(0)),
    ];
    for (name, damage) in damages {
        let home = old_dir();
        change_file(&home.path().join(name), damage);
        assert!(is_refused(home.path()), "{name}");
        assert!(move_damaged_files(home.path()).unwrap().join(OLD_STORE_FILE_NAME).exists());
        assert!(DataDir::open(home.path()).unwrap().presence().is_unused());
    }
}

#[test]
fn a_changed_page_is_refused_or_unused() {
    let store_bytes = fs::metadata(old_dir().path().join(OLD_STORE_FILE_NAME)).unwrap().len() as usize;
    let mut refused = 0;
    for offset in (40..store_bytes).step_by(4_096) {
        let home = old_dir();
        change_file(&home.path().join(OLD_STORE_FILE_NAME), |store| store[offset] ^= 0x10);
        if is_refused(home.path()) {
            refused += 1;
        } else {
            assert_converts(home.path());
        }
    }
    assert!(refused > 0);
}

#[test]
#[ignore = "needs user namespaces"]
fn finishes_once_the_disk_has_space() {
    let Some(disk) = small_disk::mount("log::conversion::tests::finishes_once_the_disk_has_space") else { return };
    let home = disk.join("data");
    copy(&fixtures().join("redb-identity-2"), &home);
    let filler = disk.join("filler");
    assert!(fs::write(&filler, vec![0; 32 << 20]).is_err());
    let filler = File::options().write(true).open(filler).unwrap();
    let mut failures = 0;
    while let Err(error) = DataDir::open(&home) {
        assert!(error.is_disk_full(), "{error}");
        failures += 1;
        filler.set_len(filler.metadata().unwrap().len() - 4_096).unwrap();
    }
    assert!(failures > 2);
    filler.set_len(0).unwrap();
    assert_converts(&home);
}
