use super::*;
use crate::consensus::state_machine::StateMachine;
use crate::state::apply_thread::{AppliedState, ApplyHandle};
use crate::state::snapshot_load::load_snapshot;
use crate::types::{Entry, Payload, Proposal};
use openraft::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine;
use prefixd_index::command::{Batch, Command, StampedCommand};
use prefixd_index::delta::{Chain, Delta, EntryGroup, Update};
use prefixd_storage::{FileLog, Identity, LogOptions, LogPos, LogStore};
use std::convert::Infallible;
use tempfile::TempDir;

const CLUSTER: u128 = 77;

/// State machine after `updates` updates of 32 blocks each.
async fn machine(updates: u64) -> (TempDir, StateMachine) {
    let dir = tempfile::tempdir().unwrap();
    let (snapshots, _) = SnapshotStore::open(dir.path()).unwrap();
    let start =
        AppliedState { index: Index::new(1), applied: None, membership_at: None, membership: Default::default() };
    let state = ApplyHandle::start(start, &crate::Limits::default(), |why| panic!("{why}")).unwrap();
    let entries = (1..=updates).map(|index| {
        let deltas = vec![Delta::Update(update(index))];
        let batch = Batch { session: 1, sequence: index, deltas };
        let stamped = StampedCommand { stamp_us: 1_000_000 + index, command: Command::Deltas(vec![batch]) };
        Entry {
            log_id: log_id(LogPos { term: 1, index }),
            payload: Payload::Normal(Proposal(entry_codec::encode_command(&stamped).unwrap())),
        }
    });
    state.apply(entries.collect()).await.unwrap();
    let snapshots = Arc::new(snapshots);
    (dir, StateMachine { state, snapshots, cluster_id: CLUSTER, hash_seed: 1, failures: Default::default() })
}

fn update(number: u64) -> Update {
    let hashes: Vec<[u8; 8]> = (0..32u64).map(|block| (number * 1_000 + block).to_be_bytes()).collect();
    let chain = Chain::pack(&hashes, &[16; 32]);
    Update {
        replica: format!("r{}", number % 3),
        tenant: "t".into(),
        model: "m".into(),
        scheme: "s".into(),
        timestamp_us: 0,
        entries: vec![EntryGroup { adapter: "".into(), tier: 1, chain, singles: Default::default() }],
        stats: None,
    }
}

async fn taken(machine: &StateMachine) -> SnapshotFile {
    machine.clone().get_snapshot_builder().await.build_snapshot().await.unwrap().snapshot
}

async fn chunks_of(source: &StateMachine, file: &SnapshotFile) -> Vec<Result<wire::SnapshotChunk, Infallible>> {
    file.chunks(wire::SnapshotHead::default(), source.snapshots.clone()).skip(1).map(Ok).collect().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_round_trips_over_the_wire() {
    let (_dir, source) = machine(200).await;
    let sent = taken(&source).await;
    let target = tempfile::tempdir().unwrap();
    let store = Arc::new(SnapshotStore::open(target.path()).unwrap().0);
    let chunks = futures::stream::iter(chunks_of(&source, &sent).await);
    let got = receive(store.clone(), CLUSTER, &sent.wire_manifest().unwrap(), chunks).await.unwrap();
    assert!(Arc::ptr_eq(&store.latest().unwrap(), &got.0));
    let index = got.load(99).unwrap();
    assert_eq!(index.digest(), source.state.published.summary().digest);
    assert_eq!(index.totals(), source.state.published.summary().totals);
    assert_eq!(got.meta().unwrap(), sent.meta().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_truncated_foreign_and_altered_snapshots() {
    let (_dir, source) = machine(200).await;
    let sent = taken(&source).await;
    let manifest = sent.wire_manifest().unwrap();
    let whole = chunks_of(&source, &sent).await;
    let target = tempfile::tempdir().unwrap();
    let store = Arc::new(SnapshotStore::open(target.path()).unwrap().0);
    let refused = async |cluster: u128, manifest: &[u8], chunks: Vec<Result<wire::SnapshotChunk, Infallible>>| {
        let got = receive(store.clone(), cluster, manifest, futures::stream::iter(chunks)).await;
        got.err().map(|error| error.to_string()).unwrap_or_default()
    };
    assert!(refused(CLUSTER + 1, &manifest, whole.clone()).await.contains("belongs to cluster"));
    let mut truncated = whole.clone();
    truncated[0].as_mut().unwrap().records.pop();
    assert!(refused(CLUSTER, &manifest, truncated).await.contains("ended after"));
    let mut other = sent.0.manifest().clone();
    other.digest ^= 1;
    let other = codec::encode(MANIFEST_MAGIC, MANIFEST_VERSION, &other).unwrap();
    assert!(refused(CLUSTER, &other, whole.clone()).await.contains("digest"));
    let later = codec::encode(MANIFEST_MAGIC, MANIFEST_VERSION + 1, sent.0.manifest()).unwrap();
    assert_ne!(refused(CLUSTER, &later, whole.clone()).await, "");
    let mut doubled = whole.clone();
    let records = &mut doubled[0].as_mut().unwrap().records;
    let (first, last) = (records[0].clone(), records.len() - 1);
    records[last] = first;
    assert_ne!(refused(CLUSTER, &manifest, doubled).await, "");
    let mut flipped = manifest.clone();
    flipped[12] ^= 4;
    assert_ne!(refused(CLUSTER, &flipped, whole).await, "");
    assert!(store.latest().is_none(), "no rejected snapshot is stored");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applies_entries_while_a_snapshot_is_taken() {
    let (_dir, source) = machine(500).await;
    let point = source.state.begin_snapshot().await.unwrap();
    let digest = source.state.published.summary().digest;
    let (state, begun) = (source.state.clone(), point.clone());
    let more = (501..=600).map(|index| {
        let deltas = vec![Delta::Update(update(index % 50))];
        let batch = Batch { session: 1, sequence: index, deltas };
        let stamped = StampedCommand { stamp_us: 9_000_000 + index, command: Command::Deltas(vec![batch]) };
        Entry {
            log_id: log_id(LogPos { term: 1, index }),
            payload: Payload::Normal(Proposal(entry_codec::encode_command(&stamped).unwrap())),
        }
    });
    let first =
        tokio::task::spawn_blocking(move || state.next_slice(&begun).map(|slice| (state, slice))).await.unwrap();
    let Ok((state, first)) = first else { panic!("no first chunk") };
    assert!(!first.done);
    state.apply(more.collect()).await.unwrap();
    assert_ne!(source.state.published.summary().digest, digest);
    let begun = point.clone();
    let rest = tokio::task::spawn_blocking(move || {
        let mut records = first.records;
        loop {
            let slice = state.next_slice(&begun).ok()?;
            records.extend(slice.records);
            if slice.done {
                return Some(records);
            }
        }
    });
    let mut sum = RecordDigest::default();
    for record in rest.await.unwrap().unwrap() {
        sum.push(&record).unwrap();
    }
    assert_eq!((sum.finish(), point.digest, point.at.unwrap().index), (digest, digest, 500));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fails_at_an_unreadable_entry_and_names_it() {
    let (_dir, source) = machine(1).await;
    let later = codec::encode(*b"PXCM", 9, &0u8).unwrap();
    let payload = Payload::Normal(Proposal(later.into()));
    let message =
        source.state.apply(vec![Entry { log_id: log_id(LogPos { term: 1, index: 2 }), payload }]).await.unwrap_err();
    assert!(message.to_string().contains("log entry 2") && message.to_string().contains("never skips"), "{message}");
    assert_eq!(source.state.published.applied_index(), 1, "earlier entries stay applied");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inaccessible_snapshot_is_not_set_aside() {
    let (dir, source) = machine(1).await;
    let database = taken(&source).await.0.path().join("sled");
    std::fs::rename(&database, dir.path().join("moved")).unwrap();
    // Unlike missing permissions, a loop of links also stops root.
    std::os::unix::fs::symlink(&database, &database).unwrap();
    let identity =
        Identity { cluster_id: Some(CLUSTER), node_id: 1, incarnation: 1, store_uuid: 1, node_name: "n0".into() };
    assert!(load_snapshot(&identity, None, &source.snapshots, 1).is_err());
    assert!(source.snapshots.latest().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loads_only_a_snapshot_of_its_own_cluster_that_covers_the_purged_log() {
    let (_dir, source) = machine(5).await;
    taken(&source).await;
    let dir = tempfile::tempdir().unwrap();
    FileLog::create(dir.path(), &LogOptions::new(1)).unwrap();
    let log = FileLog::open(dir.path(), LogOptions::new(1)).unwrap();
    let identity =
        Identity { cluster_id: Some(CLUSTER), node_id: 1, incarnation: 1, store_uuid: 1, node_name: "n0".into() };
    for (index, is_covered) in [(5, true), (6, false)] {
        log.purge(LogPos { term: 1, index }).unwrap();
        let loaded = load_snapshot(&identity, Some(&log), &source.snapshots, 1).unwrap();
        assert_eq!(loaded.check_complete(dir.path()).is_ok(), is_covered, "purged up to {index}");
    }
    let stranger = Identity { cluster_id: Some(CLUSTER + 1), ..identity };
    let loaded = load_snapshot(&stranger, None, &source.snapshots, 1).unwrap();
    assert_eq!((loaded.state.applied, loaded.set_aside_count), (None, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_see_an_installed_snapshot_and_none_of_the_earlier_history() {
    let (_source_dir, source) = machine(5).await;
    let (_target_dir, target) = machine(2).await;
    let published = &target.state.published;
    published.push_audit(2, 1);
    let file = taken(&source).await;
    target.state.install(move || Ok(AppliedState::from_snapshot(file.load(1)?, &file.meta()?))).await.unwrap();
    assert_eq!(published.view.load().status().totals.entries, source.state.published.summary().totals.entries);
    assert_eq!((published.applied_index(), published.changes.since(3, 10).missing_until), (5, Some(5)));
    assert!(published.audits.lock().is_empty());
}
