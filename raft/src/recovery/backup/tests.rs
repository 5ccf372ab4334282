//! Tests of writing, checking and restoring backups.

use super::*;
use crate::entry_codec::{self, encode_command};
use crate::recovery::backup::take::{Source, SpoolResult, spool, write_spool};
use crate::runtime::wall_us;
use crate::state::apply_thread::{AppliedState, ApplyHandle};
use crate::test_nodes::{PATIENCE, config, ready, started};
use crate::types::{Entry, Payload, Proposal, log_id};
use crate::{Node, NodeConfig};
use prefixd_index::Index;
use prefixd_index::command::{Batch, ClusterMeta, Command, EntryAccesses, StampedCommand};
use prefixd_index::delta::{Chain, Delta, EngineLoad, EntryGroup, Event, EventKind, PackedHashes, Stats, Update};
use prefixd_index::policy::{EvictionPolicy, PolicySet, TenantPolicy};
use prefixd_storage::codec;
use prefixd_storage::{BackupHeader, BackupReader, BackupWriter, DataDir, LogPos};
use std::fs::File;
use std::io::Seek;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;
use tokio_stream::StreamExt;

const CLUSTER: u128 = 0xc1;

fn update(tenant: &str, replica: &str, chain: u64) -> Delta {
    let hashes: Vec<[u8; 8]> = (0..16u64).map(|block| (chain * 1_000 + block).to_be_bytes()).collect();
    let load = EngineLoad { running_requests: Some(3), ..EngineLoad::default() };
    let stats = Stats { hit_rate: 0.5, pressure: 0.25, load, ..Stats::default() };
    Delta::Update(Update {
        replica: replica.into(),
        tenant: tenant.into(),
        model: "m".into(),
        scheme: "s".into(),
        timestamp_us: 0,
        entries: vec![EntryGroup {
            adapter: "".into(),
            tier: 1,
            chain: Chain::pack(&hashes, &[16; 16]),
            singles: Default::default(),
        }],
        stats: Some(stats),
    })
}

/// Commands that create state of all kinds: an LFU tenant with access counts, a quota, dead entries.
fn commands(chains: u64) -> Vec<Command> {
    let mut set = PolicySet::default();
    set.policies.insert("lfu".into(), TenantPolicy { eviction: EvictionPolicy::Lfu, ..TenantPolicy::default() });
    set.quotas.insert("lru".into(), 1_000_000);
    let mut commands = vec![
        Command::ClusterMeta(ClusterMeta { max_entries: 0, slice_entries: 4, ..ClusterMeta::default() }),
        Command::SetPolicy(set),
    ];
    for chain in 0..chains {
        let deltas = vec![
            update("lru", &format!("r{}", chain % 3), chain),
            update("lfu", "r0", chain),
            update("x", "r1", chain),
        ];
        commands.push(Command::Deltas(vec![Batch { session: 7, sequence: chain + 1, deltas }]));
    }
    let entry_accesses = EntryAccesses {
        tenant: "lfu".into(),
        model: "m".into(),
        scheme: "s".into(),
        adapter: String::new(),
        replica: "r0".into(),
        hashes: PackedHashes::pack(&[1u64.to_be_bytes()]).unwrap(),
        counts: vec![9],
    };
    commands.push(Command::AccessCounts(vec![entry_accesses]));
    let cleared = Event { kind: EventKind::AllCleared, replica: "r1".into(), tenant: "x".into(), model: "m".into() };
    let deltas = vec![Delta::Event(cleared)];
    commands.push(Command::Deltas(vec![Batch { session: 8, sequence: 1, deltas }]));
    commands
}

/// A state with these commands applied, from index 1 of term 3 on. They are recent, so that nothing expires later.
async fn state(chains: u64) -> ApplyHandle {
    core_at(chains, wall_us() - 1_000_000).await
}

async fn core_at(chains: u64, time_us: u64) -> ApplyHandle {
    let start =
        AppliedState { index: Index::new(1), applied: None, membership_at: None, membership: Default::default() };
    let state = ApplyHandle::start(start, &crate::Limits::default(), |why| panic!("{why}")).unwrap();
    let entries = (1..).zip(commands(chains)).map(|(index, command)| {
        let stamped = StampedCommand { stamp_us: time_us + index, command };
        Entry {
            log_id: log_id(LogPos { term: 3, index }),
            payload: Payload::Normal(Proposal(encode_command(&stamped).unwrap())),
        }
    });
    state.apply(entries.collect()).await.unwrap();
    state
}

fn header(point: &crate::state::apply_thread::SnapshotPoint) -> BackupHeader {
    BackupHeader {
        cluster_id: CLUSTER,
        last: point.at.unwrap(),
        membership: entry_codec::encode_members(point.membership_at, &point.membership).unwrap(),
        digest: point.digest,
        time_us: point.time_us,
        taken_at_us: 1_700_000_009_000_000,
        feature_level: point.feature_level,
        entries: point.totals.entries,
        prefixes: point.totals.prefixes,
        dead_entries: point.totals.dead_entries,
        stats_rows: point.totals.stats_rows,
        sessions: point.totals.sessions,
        node_name: "n1".into(),
        release: "0.1.0".into(),
    }
}

/// A backup of `chains` chains in a new directory.
async fn backed_up(chains: u64) -> (TempDir, PathBuf, ApplyHandle) {
    written(chains, wall_us() - 1_000_000).await
}

/// A backup of a state whose time starts at `time_us`.
pub(crate) async fn written(chains: u64, time_us: u64) -> (TempDir, PathBuf, ApplyHandle) {
    let (dir, state) = (tempfile::tempdir().unwrap(), core_at(chains, time_us).await);
    let point = state.begin_snapshot_if_idle().await.unwrap().unwrap();
    let (at, walked, spool) = (header(&point), state.clone(), dir.path().join("spool"));
    let (send, _receive) = tokio::sync::mpsc::channel(1);
    let walked = tokio::task::spawn_blocking(move || write_spool(&walked, &point, &at, &spool, &send)).await.unwrap();
    let SpoolResult::Complete(mut file) = walked.unwrap() else {
        panic!("nothing changed, yet the walk was not whole")
    };
    file.rewind().unwrap();
    let path = dir.path().join("b.pfbk");
    std::io::copy(&mut file, &mut File::create(&path).unwrap()).unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "the spool has no name any more");
    (dir, path, state)
}

async fn start(dir: &std::path::Path) -> Node {
    let began = std::time::Instant::now();
    loop {
        let config = NodeConfig { node_name: "n7".into(), ..config(dir) };
        match Node::start(config, TcpListener::bind("127.0.0.1:0").unwrap()).await {
            Ok(node) => return node,
            Err(error) => assert!(began.elapsed() < PATIENCE, "{error}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_a_backup_under_a_new_cluster_id() {
    let (dir, path, state) = backed_up(40).await;
    let before = state.published.summary();
    let contents = verify(&path).unwrap();
    assert_eq!((contents.header.digest, contents.policies, contents.quotas), (before.digest, 1, 1));
    assert!(contents.header.dead_entries > 0 && contents.header.sessions == 2, "{contents:?}");
    assert_eq!(contents.tenants["lru"].entries, 40 * 16);
    let home = dir.path().join("data");
    let restored = restore(&path, &home, "n7", Ids::random()).unwrap();
    assert_ne!(restored.cluster_id, CLUSTER);
    assert_eq!((restored.digest, &restored.header), (before.digest, &contents.header));
    for opened in 1..3 {
        let node = start(&home).await;
        ready(&node).await;
        let status = node.status();
        assert_eq!((status.cluster_id, status.incarnation), (Some(restored.cluster_id), opened));
        assert_eq!(node.digest_at(before.applied.unwrap().index), Some(before.digest));
        assert!(status.term > 3 && status.members.len() == 1, "{status:?}");
        if opened == 1 {
            assert_eq!((node.totals().entries, node.totals().sessions), (before.totals.entries, 2));
            assert!(node.now_us() >= contents.header.time_us, "time goes on from the backup's");
            node.submit(vec![update("lru", "r9", 999)]).await.unwrap();
        }
        assert_eq!(node.totals().entries, before.totals.entries + 16);
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_flipped_bytes_and_truncation() {
    let (dir, path, _core) = backed_up(2).await;
    let bytes = std::fs::read(&path).unwrap();
    let (bad, home) = (dir.path().join("bad.pfbk"), dir.path().join("data"));
    for at in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 0x10;
        std::fs::write(&bad, &flipped).unwrap();
        let error = verify(&bad).expect_err("a flipped byte was taken").to_string();
        assert!(error.contains("bad.pfbk: "), "byte {at}: {error}");
    }
    for at in (0..bytes.len()).step_by(bytes.len() / 12 + 1) {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        for (what, content) in [("flipped", flipped.as_slice()), ("cut", &bytes[..at])] {
            std::fs::write(&bad, content).unwrap();
            restore(&bad, &home, "n7", Ids::random()).expect_err(what);
            let left = std::fs::read_dir(&home).map_or(0, |entries| entries.count());
            assert_eq!(left, 0, "{what} at {at} left something behind");
        }
    }
    restore(&path, &home, "n7", Ids::random()).unwrap();
    let again = restore(&path, &home, "n7", Ids::random()).unwrap_err().to_string();
    assert!(again.contains("not empty"), "{again}");
}

/// Copies a backup with a changed header or changed records.
fn rewritten(path: &std::path::Path, to: &std::path::Path, change: impl FnOnce(&mut BackupHeader, &mut Vec<Vec<u8>>)) {
    let mut reader = BackupReader::open(path).unwrap();
    let (mut header, mut records) = (reader.header().clone(), Vec::new());
    while let Some(record) = reader.next_record().unwrap() {
        records.push(record.to_vec());
    }
    change(&mut header, &mut records);
    let mut writer = BackupWriter::begin(File::create(to).unwrap(), to, &header).unwrap();
    records.iter().for_each(|record| writer.put(record).unwrap());
    writer.finish().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_inconsistent_files_and_later_versions() {
    let (dir, path, _core) = backed_up(3).await;
    let (odd, home) = (dir.path().join("odd.pfbk"), dir.path().join("data"));
    let refused = |change: fn(&mut BackupHeader, &mut Vec<Vec<u8>>)| {
        rewritten(&path, &odd, change);
        let verified = verify(&odd).map(drop).map_err(|error| error.to_string());
        let restored = restore(&odd, &home, "n7", Ids::random()).unwrap_err().to_string();
        assert!(restored.contains("odd.pfbk: "), "{restored}");
        (verified.err().unwrap_or_default(), restored)
    };
    let (verified, restored) = refused(|header, _| header.digest ^= 1);
    assert!(verified.contains("have digest") && restored.contains("has digest"), "{verified}\n{restored}");
    let (verified, restored) = refused(|_, records| drop(records.pop()));
    assert!(verified.contains("have digest") && restored.contains("has digest"), "{verified}\n{restored}");
    let (_, restored) = refused(|header, _| header.feature_level = 9);
    assert!(restored.contains("feature level 9") && restored.contains("up to 3"), "{restored}");
    let (verified, restored) = refused(|_, records| records[1] = codec::encode(*b"PXSR", 9, &0u8).unwrap());
    for said in [verified, restored] {
        assert!(said.contains("record 1: format version 9 is not readable") && said.contains("reads 1 to 1"), "{said}");
    }
    rewritten(&path, &odd, |header, _| header.entries += 1);
    assert!(verify(&odd).unwrap_err().to_string().contains("its header says"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_serve_an_interrupted_restore() {
    let (dir, path, _core) = backed_up(3).await;
    let home = dir.path().join("data");
    // As if the process had been killed before the last step.
    restore(&path, &home, "n7", Ids::random()).unwrap();
    File::create(home.join("restoring")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let refused = Node::start(NodeConfig { node_name: "n7".into(), ..config(&home) }, listener).await;
    let refused = refused.err().unwrap().to_string();
    assert!(refused.contains("did not finish") && refused.contains("prefixd restore"), "{refused}");
    restore(&path, &home, "n8", Ids::random()).unwrap();
    assert!(DataDir::open(&home).unwrap().presence().identity);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_for_snapshots_and_yields_to_them() {
    let state = state(300).await;
    let snapshot = state.begin_snapshot().await.unwrap();
    assert!(state.begin_snapshot_if_idle().await.unwrap().is_none(), "a snapshot is in the making");
    state.end_snapshot(&snapshot).await;
    let backup = state.begin_snapshot_if_idle().await.unwrap().unwrap();
    state.begin_snapshot().await.unwrap();
    let (walked, at) = (state.clone(), header(&backup));
    let dir = tempfile::tempdir().unwrap();
    let spool = dir.path().join("spool");
    let (send, _receive) = tokio::sync::mpsc::channel(1);
    let walked = tokio::task::spawn_blocking(move || write_spool(&walked, &backup, &at, &spool, &send)).await.unwrap();
    assert!(matches!(walked.unwrap(), SpoolResult::Preempted));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takes_consistent_backups_under_load_one_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let node = started(dir.path()).await;
    ready(&node).await;
    let stop = Arc::new(AtomicBool::new(false));
    let (load, ended) = (node.clone(), stop.clone());
    let (has_written, mut writes) = tokio::sync::watch::channel(());
    let load = tokio::spawn(async move {
        let mut chain = 0;
        while !ended.load(Ordering::SeqCst) {
            chain += 1;
            load.submit(vec![update("lru", "r0", chain % 500)]).await.unwrap();
            has_written.send_replace(());
        }
    });
    for round in 0..5 {
        writes.changed().await.unwrap();
        // The snapshot delays the first backup, so that it is still running when the second is requested.
        let snapshot = node.inner.context.state.begin_snapshot().await.unwrap();
        let mut parts = node.inner.backups.take().unwrap();
        assert_eq!(node.inner.backups.take().err().unwrap().code(), tonic::Code::ResourceExhausted);
        assert!(parts.next().await.unwrap().unwrap().is_waiting, "the backup reports why it waits");
        node.inner.context.state.end_snapshot(&snapshot).await;
        let path = dir.path().join(format!("{round}.pfbk"));
        let mut file = File::create(&path).unwrap();
        while let Some(part) = parts.next().await {
            std::io::Write::write_all(&mut file, &part.unwrap().data).unwrap();
        }
        drop(parts);
        let contents = verify(&path).unwrap();
        let at = contents.header.last.index;
        assert_eq!(node.digest_at(at), Some(contents.header.digest), "at {at}");
        // The lock is released shortly after the last part.
        while node.inner.backups.lock.try_lock().is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    }
    // The lock is also released when the receiver disconnects.
    drop(node.inner.backups.take().unwrap());
    while node.inner.backups.lock.try_lock().is_err() {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
    stop.store(true, Ordering::SeqCst);
    load.await.unwrap();
    node.stop().await;
}

#[tokio::test]
async fn a_refused_backup_does_not_block_the_next() {
    let state = ApplyHandle::start(AppliedState::empty(1), &crate::Limits::default(), |_| {}).unwrap();
    let source = Source { state: &state, cluster_id: CLUSTER, node_name: "n1", spool_path: "unused".as_ref() };
    let (parts, _receiver) = tokio::sync::mpsc::channel(1);
    let point = state.begin_snapshot_if_idle().await.unwrap().unwrap();
    let refused = spool(&source, &point, &parts).await.err().unwrap();
    assert_eq!(refused.to_string(), "nothing was applied on this node yet");
    assert!(state.begin_snapshot_if_idle().await.unwrap().is_some());
}
