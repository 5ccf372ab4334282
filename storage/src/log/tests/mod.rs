//! Tests of [`RedbLog`] with working, failing, full and damaged disks.

mod damage;
mod faults;
mod growth;
mod model;
mod power_loss;
mod small_disk;

use std::path::Path;

use crate::log::conformance::{self, Fixture};
use crate::log::{LogOptions, LogStore as _, RedbLog};

const STORE_UUID: u128 = 0x5705;

fn options() -> LogOptions {
    LogOptions { page_cache_bytes: 1 << 20, ..LogOptions::new(STORE_UUID) }
}

fn create(dir: &Path) {
    RedbLog::create(dir, &options()).unwrap();
}

fn open(dir: &Path) -> RedbLog {
    RedbLog::open(dir, options()).unwrap()
}

/// Returns the number of rounds from an environment variable, or the default.
fn rounds(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

struct RedbFixture {
    dir: tempfile::TempDir,
    options: LogOptions,
}

impl Fixture for RedbFixture {
    type Store = RedbLog;

    fn create() -> RedbFixture {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path());
        RedbFixture { dir, options: options() }
    }

    fn open(&self) -> RedbLog {
        RedbLog::open(self.dir.path(), self.options.clone()).unwrap()
    }
}

/// A log that reads all durable records from disk.
struct UncachedFixture(RedbFixture);

impl Fixture for UncachedFixture {
    type Store = RedbLog;

    fn create() -> UncachedFixture {
        let mut fixture = RedbFixture::create();
        fixture.options.record_cache_bytes = 0;
        UncachedFixture(fixture)
    }

    fn open(&self) -> RedbLog {
        self.0.open()
    }
}

#[test]
fn conforms() {
    conformance::run::<RedbFixture>();
}

#[test]
fn reads_records_from_memory_that_were_appended_since_the_start() {
    let fixture = RedbFixture::create();
    let store = fixture.open();
    conformance::append(&store, conformance::records(1, 0..9)).unwrap();
    store.close().unwrap();
    let store = fixture.open();
    conformance::append(&store, conformance::records(1, 9..12)).unwrap();
    let each = conformance::record(1, 9).body.len();
    assert_eq!(store.read_from_memory(7..12, usize::MAX), None);
    assert_eq!(store.read_from_memory(9..12, each + 1), Some(conformance::records(1, 9..11)));
    assert_eq!(store.read_from_memory(12..20, usize::MAX), Some(Vec::new()));
}

#[test]
fn conforms_without_a_record_cache() {
    conformance::run::<UncachedFixture>();
}
