use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use super::*;
use crate::log::{FaultHook, LogFile, LogStore, Vote};

const UUID: u128 = 0xabc;

fn identity() -> Identity {
    Identity { cluster_id: None, node_id: 5, incarnation: 0, store_uuid: UUID, node_name: "node-0".into() }
}

fn options(store_uuid: u128) -> LogOptions {
    LogOptions::new(store_uuid)
}

/// Returns the directory of a node that has voted.
fn used_dir() -> tempfile::TempDir {
    let home = tempfile::tempdir().unwrap();
    let mut dir = DataDir::open(home.path()).unwrap();
    assert!(dir.presence().is_unused());
    dir.create(&identity(), &options(UUID)).unwrap();
    let (found, log) = dir.load(options).unwrap();
    assert_eq!(found, Identity { incarnation: 1, ..identity() });
    log.save_vote(Vote { term: 1, voted_for: Some(5), committed: false }).unwrap();
    log.close().unwrap();
    home
}

/// Returns the name of the file that a refused directory lacks.
fn missing(path: &Path) -> &'static str {
    match DataDir::open(path) {
        Err(DataDirError::Incomplete { missing, .. }) => missing,
        other => panic!("{:?}", other.map(|dir| dir.presence())),
    }
}

#[test]
fn counts_incarnations() {
    let home = used_dir();
    for incarnation in 2..4 {
        let dir = DataDir::open(home.path()).unwrap();
        assert_eq!(dir.presence(), Presence { witness: true, store: true, identity: true, snapshots: false });
        let (found, log) = dir.load(options).unwrap();
        assert_eq!(found.incarnation, incarnation);
        assert_eq!(log.state().vote.unwrap().term, 1);
    }
    let mut dir = DataDir::open(home.path()).unwrap();
    assert!(matches!(dir.create(&identity(), &options(UUID)), Err(DataDirError::WrongState { .. })));
}

#[test]
fn the_error_names_a_damaged_identity() {
    let home = used_dir();
    std::fs::write(home.path().join(IDENTITY_FILE_NAME), "damaged").unwrap();
    let error = DataDir::open(home.path()).unwrap().load(options).err().unwrap().to_string();
    assert!(error.contains("/identity: "), "{error}");
}

#[test]
fn restores_into_a_directory_only() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let error = DataDir::open_for_restore(file.path()).unwrap_err().to_string();
    assert!(error.contains("this is a file; --data-dir must be"), "{error}");
}

#[test]
fn refuses_a_directory_that_is_in_use() {
    let home = tempfile::tempdir().unwrap();
    let first = DataDir::open(home.path()).unwrap();
    let error = DataDir::open(home.path()).unwrap_err();
    assert!(matches!(error, DataDirError::InUse { .. }));
    assert!(error.to_string().contains(home.path().to_str().unwrap()));
    drop(first);
    DataDir::open(home.path()).unwrap();
}

#[test]
fn repeats_an_interrupted_creation() {
    // After each step: an incomplete witness, a witness, an incomplete store, a store.
    for step in 0..4 {
        let home = tempfile::tempdir().unwrap();
        drop(DataDir::open(home.path()).unwrap());
        let (witness, store) = (home.path().join(WITNESS_FILE_NAME), home.path().join(STORE_FILE_NAME));
        match step {
            0 => fs::write(&witness, [0; 100]).unwrap(),
            _ => FileLog::create(home.path(), &options(1)).unwrap(),
        }
        match step {
            1 => fs::remove_file(&store).unwrap(),
            2 => fs::write(&store, [1, 2, 3]).unwrap(),
            _ => {}
        }
        let mut dir = DataDir::open(home.path()).unwrap();
        assert!(dir.presence().is_unused());
        assert!(matches!(dir.load(options), Err(DataDirError::WrongState { .. })));
        dir.create(&identity(), &options(UUID)).unwrap();
        dir.load(options).unwrap();
    }
}

/// Fault that allows a number of changes to the log's files and fails all later ones.
struct PassOnly(AtomicI64);

impl PassOnly {
    fn pass(&self) -> io::Result<()> {
        if self.0.fetch_sub(1, Ordering::SeqCst) > 0 { Ok(()) } else { Err(io::Error::other("stopped here")) }
    }
}

impl FaultHook for PassOnly {
    fn write(&self, _: LogFile, _: u64, _: &[u8]) -> io::Result<()> {
        self.pass()
    }
    fn set_len(&self, _: LogFile, _: u64) -> io::Result<()> {
        self.pass()
    }
    fn sync(&self, _: LogFile) -> io::Result<()> {
        self.pass()
    }
}

#[test]
fn repeats_a_creation_that_failed_at_any_write() {
    let mut stops = 0;
    loop {
        let home = tempfile::tempdir().unwrap();
        let mut dir = DataDir::open(home.path()).unwrap();
        let hook = Arc::new(PassOnly(AtomicI64::new(stops)));
        let stopping = LogOptions { fault_hook: Some(hook), ..options(1) };
        let other_identity = Identity { store_uuid: 1, ..identity() };
        if dir.create(&other_identity, &stopping).is_ok() {
            break;
        }
        drop(dir);
        let mut dir = DataDir::open(home.path()).unwrap();
        assert!(dir.presence().is_unused(), "after {stops} changes");
        dir.create(&identity(), &options(UUID)).unwrap();
        dir.load(options).unwrap();
        stops += 1;
    }
    assert!(stops >= 5, "only {stops} changes");
}

#[test]
fn refuses_a_directory_with_a_missing_file() {
    for name in [WITNESS_FILE_NAME, STORE_FILE_NAME, IDENTITY_FILE_NAME] {
        let home = used_dir();
        fs::remove_file(home.path().join(name)).unwrap();
        assert_eq!(missing(home.path()), name);
    }
    // Witness and identity.
    let home = used_dir();
    fs::remove_file(home.path().join(WITNESS_FILE_NAME)).unwrap();
    fs::remove_file(home.path().join(IDENTITY_FILE_NAME)).unwrap();
    assert_eq!(missing(home.path()), WITNESS_FILE_NAME);
    // Everything except the snapshots.
    let home = used_dir();
    fs::create_dir(home.path().join("snapshots/gen-00000000000000000001")).unwrap();
    for name in [WITNESS_FILE_NAME, STORE_FILE_NAME, IDENTITY_FILE_NAME] {
        fs::remove_file(home.path().join(name)).unwrap();
    }
    let error = DataDir::open(home.path()).unwrap_err().to_string();
    assert!(error.contains("identity is missing, but snapshots exists"), "{error}");
}

#[test]
fn refuses_the_log_of_another_node() {
    let (home, other) = (used_dir(), tempfile::tempdir().unwrap());
    let mut dir = DataDir::open(other.path()).unwrap();
    let other_identity = Identity { store_uuid: 0xdef, ..identity() };
    dir.create(&other_identity, &options(0xdef)).unwrap();
    for name in [WITNESS_FILE_NAME, STORE_FILE_NAME] {
        let home = used_dir();
        fs::copy(other.path().join(name), home.path().join(name)).unwrap();
        let error = DataDir::open(home.path()).unwrap().load(options).map(|_| ()).unwrap_err().to_string();
        assert!(error.contains("belongs to store 00000000000000000000000000000def"), "{error}");
        assert!(error.contains(name), "{error}");
    }
    DataDir::open(home.path()).unwrap().load(options).unwrap();
}

#[test]
fn refuses_a_store_that_is_older_than_its_witness() {
    let home = used_dir();
    let store = home.path().join(STORE_FILE_NAME);
    let old = fs::read(&store).unwrap();
    {
        let (_, log) = DataDir::open(home.path()).unwrap().load(options).unwrap();
        log.save_vote(Vote { term: 9, voted_for: Some(6), committed: false }).unwrap();
    }
    fs::write(&store, old).unwrap();
    let identity = fs::read(identity_path(home.path())).unwrap();
    let error = DataDir::open(home.path()).unwrap().load(options).map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("the log is older than its commit witness"), "{error}");
    assert_eq!(fs::read(identity_path(home.path())).unwrap(), identity);
}

#[test]
fn a_log_of_a_later_release_needs_no_rejoin() {
    let home = used_dir();
    let path = home.path().join(WITNESS_FILE_NAME);
    let mut witness = fs::read(&path).unwrap();
    for slot in [0, 4096] {
        witness[slot + 4] = 9;
        let checksum = xxhash_rust::xxh3::xxh3_64(&witness[slot..slot + 504]);
        witness[slot + 504..slot + 512].copy_from_slice(&checksum.to_le_bytes());
    }
    fs::write(&path, witness).unwrap();
    let error = DataDir::open(home.path()).unwrap().load(options).map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("format version 9 is not readable") && error.contains("start the release"), "{error}");
}

#[test]
fn moves_no_files_aside_without_space_for_new_ones() {
    let home = used_dir();
    let sparse_store = File::create(home.path().join(STORE_FILE_NAME)).unwrap();
    sparse_store.set_len(disk_free_bytes(home.path()).unwrap() * 2).unwrap();
    let error = move_damaged_files(home.path()).unwrap_err();
    assert!(matches!(error, DataDirError::WrongState { problem: DirProblem::NoSpaceForNewFiles, .. }), "{error}");
    assert!(identity_path(home.path()).exists());
}

#[test]
fn old_moves_need_attention_only_if_no_further_move_is_possible() {
    let home = used_dir();
    for is_last in [false, false, true] {
        let moved_to = move_damaged_files(home.path()).unwrap();
        assert!(damaged_dirs_need_attention(home.path()));
        File::open(moved_to).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(damaged_dirs_need_attention(home.path()), is_last);
    }
}

#[test]
fn an_identity_of_a_later_release_is_refused_and_kept() {
    let home = used_dir();
    let path = home.path().join(IDENTITY_FILE_NAME);
    let later = crate::codec::encode(*b"PFID", 3, &identity()).unwrap();
    fs::write(&path, &later).unwrap();
    let loaded = DataDir::open(home.path()).and_then(|dir| dir.load(options));
    let error = loaded.map(|_| ()).unwrap_err().to_string();
    assert!(error.contains("format version 3 is not readable"), "{error}");
    assert_eq!(fs::read(&path).unwrap(), later);
}

#[test]
fn reads_the_free_bytes_of_a_file_system() {
    assert!(disk_free_bytes(std::env::temp_dir().as_path()).unwrap() > 0);
    assert!(disk_free_bytes(Path::new("/nowhere/at/all")).is_err());
}

#[test]
fn refuses_an_unfinished_restore_until_it_is_repeated() {
    let root = tempfile::tempdir().unwrap();
    let home = root.path().join("data");
    let restoring = DataDir::open_for_restore(&home).unwrap();
    assert!(matches!(DataDir::open_for_restore(&home), Err(DataDirError::InUse { .. })));
    fs::write(home.join("identity"), b"half of one").unwrap();
    fs::write(home.join("snapshots/half"), b"of one").unwrap();
    drop(restoring);
    let error = DataDir::open(&home).unwrap_err().to_string();
    assert!(error.contains("did not finish") && error.contains("prefixd restore FILE --data-dir"), "{error}");
    // The next restore begins again.
    let mut restoring = DataDir::open_for_restore(&home).unwrap();
    assert!(!home.join("identity").exists() && !home.join("snapshots/half").exists());
    restoring.create(&identity(), &options(UUID)).unwrap();
    restoring.finish_restore().unwrap();
    assert!(DataDir::open(&home).unwrap().presence().identity);
    let error = DataDir::open_for_restore(&home).map(drop).unwrap_err().to_string();
    assert!(error.contains("not empty: it contains identity"), "{error}");
}

#[test]
fn a_new_volume_for_the_snapshots_counts_as_empty() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir_all(home.path().join("snapshots/lost+found")).unwrap();
    assert!(!DataDir::open(home.path()).unwrap().presence().snapshots);
}

#[test]
fn an_aborted_restore_leaves_an_empty_directory() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join("lost+found")).unwrap();
    let restoring = DataDir::open_for_restore(home.path()).unwrap();
    fs::write(home.path().join("log.mark"), b"half").unwrap();
    restoring.abort_restore().unwrap();
    let left: Vec<_> = fs::read_dir(home.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["lost+found"]);
    DataDir::open_for_restore(home.path()).unwrap();
    let other = tempfile::tempdir().unwrap();
    fs::write(other.path().join("letter.txt"), b"dear").unwrap();
    let error = DataDir::open_for_restore(other.path()).map(drop).unwrap_err().to_string();
    assert!(error.contains("letter.txt") && error.contains("another --data-dir"), "{error}");
    assert_eq!(fs::read_dir(other.path()).unwrap().count(), 1, "no file was created in it");
}
