//! openraft's storage test suite over the real log, snapshots and index, and tests of whole nodes that are started and
//! stopped in one process.

use crate::consensus::log_store::RaftLog;
use crate::consensus::state_machine::StateMachine;
use crate::state::apply_thread::{AppliedState, ApplyHandle};
use crate::state::published::StateSummary;
use crate::test_nodes::{PATIENCE, config, empty_update, eventually, ready, report_entry, started, three};
use crate::types::{TypeConfig, log_id};
use crate::{Limits, Node, NodeConfig, Timing};
use openraft::StorageError;
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};
use prefixd_index::Index;
use prefixd_index::command::{Command, Probe};
use prefixd_index::delta::Delta;
use prefixd_storage::{DataDir, FileLog, LogOptions, LogPos, LogRecord, LogStore, SnapshotStore, codec};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// Creates stores in temporary directories for openraft's suite.
struct OnDisk;

impl StoreBuilder<TypeConfig, RaftLog, StateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, RaftLog, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let options = LogOptions::new(7);
        FileLog::create(dir.path(), &options).unwrap();
        let log = FileLog::open(dir.path(), options).unwrap();
        let (snapshots, _) = SnapshotStore::open(&dir.path().join("snapshots")).unwrap();
        let start =
            AppliedState { index: Index::new(1), applied: None, membership_at: None, membership: Default::default() };
        let state = ApplyHandle::start(start, &crate::Limits::default(), |why| panic!("{why}")).unwrap();
        let snapshots = Arc::new(snapshots);
        let machine = StateMachine { state, snapshots, cluster_id: 1, hash_seed: 1, failures: Default::default() };
        Ok((dir, RaftLog::new(Arc::new(log)), machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passes_openraft_storage_tests() {
    Suite::test_all(OnDisk).await.unwrap();
}

#[tokio::test]
async fn refuses_to_delete_committed_entries() {
    let (_dir, mut log, _machine) = OnDisk.build().await.unwrap();
    let id = |index| log_id(LogPos { term: 1, index });
    let records = (0..6).map(|index| LogRecord { pos: LogPos { term: 1, index }, body: vec![0].into() }).collect();
    log.store().append(records, Box::new(|done| done.unwrap())).unwrap();
    log.save_committed(Some(id(3))).await.unwrap();
    log.truncate_after(Some(id(3))).await.unwrap();
    assert_eq!(log.first_lost_commit_index(), None, "entries that were never committed may go");
    log.truncate_after(Some(id(2))).await.unwrap_err();
    log.truncate_after(Some(id(1))).await.unwrap_err();
    assert_eq!(log.store().state().last, Some(LogPos { term: 1, index: 3 }));
    assert_eq!(log.first_lost_commit_index(), Some(3));
}

#[tokio::test]
async fn a_log_that_does_not_lead_to_a_received_snapshot_is_discarded() {
    let pos = |term, index| LogPos { term, index };
    let end = pos(3, 5);
    for (snapshot, is_kept) in [(pos(3, 4), true), (pos(4, 4), false), (pos(4, 5), false), (pos(2, 9), false)] {
        let (_dir, mut log, _machine) = OnDisk.build().await.unwrap();
        let body = crate::entry_codec::encode_payload(&crate::types::Payload::Blank).unwrap();
        let records =
            (0..=5).map(|index| LogRecord { pos: pos(if index < 2 { 1 } else { 3 }, index), body: body.clone() });
        log.store().append(records.collect(), Box::new(|done| done.unwrap())).unwrap();
        log.store().save_committed(Some(pos(1, 1)));
        log.align_with_snapshot(snapshot).await.unwrap();
        let state = log.store().state();
        let expected = if is_kept { (None, Some(end)) } else { (Some(snapshot), Some(snapshot)) };
        assert_eq!((state.purged, state.last), expected, "{snapshot:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_on_the_same_data_directory_with_its_entries() {
    let dir = tempfile::tempdir().unwrap();
    let node = started(dir.path()).await;
    ready(&node).await;
    let index = report_entry(&node).await;
    let before = node.digest_at(index).unwrap();
    assert_eq!(node.totals().entries, 1);
    node.stop().await;
    assert!(node.submit(Vec::new()).await.is_err(), "a stopped node accepted an update");
    drop(node);
    let node = started(dir.path()).await;
    ready(&node).await;
    assert_eq!((node.totals().entries, node.status().incarnation), (1, 2));
    assert_eq!(node.latest_digest().unwrap().digest, before);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stops_at_a_command_of_a_later_format_version() {
    let dir = tempfile::tempdir().unwrap();
    let node = started(dir.path()).await;
    ready(&node).await;
    node.stop().await;
    drop(node);
    let data_dir = loop {
        match DataDir::open(dir.path()) {
            Ok(data_dir) => break data_dir,
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    let (_, log) = data_dir.load(LogOptions::new).unwrap();
    let last = log.state().last.unwrap();
    let pos = LogPos { index: last.index + 1, ..last };
    let body = codec::encode(*b"PXCM", 2, &"a later command").unwrap().into();
    log.append(vec![LogRecord { pos, body }], Box::new(|done| done.unwrap())).unwrap();
    log.save_committed(Some(pos));
    log.close().unwrap();
    drop((log, data_dir));
    // The second start must stop at the same entry, not skip it.
    for _ in 0..2 {
        let node = started(dir.path()).await;
        let why = tokio::time::timeout(PATIENCE, node.failed()).await.expect("the node did not stop").to_string();
        assert!(why.contains("format version 2 is not readable by this release, which reads 1 to 1"), "{why}");
        assert!(why.contains(&format!("log entry {} can't be decoded", pos.index)), "{why}");
        assert!(node.applied_index() < pos.index);
        node.stop().await;
        drop(node);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takes_a_snapshot_for_the_bytes_of_the_log_and_not_for_its_entries() {
    let raft_config = crate::consensus::instance::config(&Timing::default());
    assert_eq!(raft_config.snapshot_policy, openraft::SnapshotPolicy::Never);
    let dir = tempfile::tempdir().unwrap();
    let node = started(dir.path()).await;
    ready(&node).await;
    let one_mib = "r".repeat(1 << 20);
    let removal = Probe { replica: one_mib, model: "m".into(), scheme: "s".into(), hash: vec![1], present: false };
    for _ in 0..128 {
        assert_eq!(node.inner.storage.snapshot_index(), None);
        node.propose(Command::Probe(removal.clone())).await.unwrap();
    }
    eventually("a snapshot", || node.inner.storage.snapshot_index().is_some()).await;
    eventually("a new measurement of the growth", || node.inner.storage.log_growth.get() < 0.5).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_the_log_that_follows_the_older_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig { limits: Limits { keep_log_entries: 0, ..Limits::default() }, ..config(dir.path()) };
    let node = Node::start(config, TcpListener::bind("127.0.0.1:0").unwrap()).await.unwrap();
    ready(&node).await;
    let (context, storage) = (&node.inner.context, &node.inner.storage);
    let mut snapshots = Vec::new();
    for _ in 0..2 {
        let index = report_entry(&node).await;
        context.raft().unwrap().trigger().snapshot().await.unwrap();
        eventually("a snapshot", || context.metrics().unwrap().snapshot.is_some_and(|id| id.index() >= index)).await;
        snapshots.push(storage.snapshot_index());
    }
    eventually("a purge", || storage.purged_index().is_some()).await;
    assert_eq!(storage.purged_index(), snapshots[0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn periodic_audits_name_a_node_whose_index_differs() {
    let cluster = three(Timing { audit_interval: Duration::from_secs(1), ..Timing::default() }).await;
    let (nodes, _dirs): (Vec<Node>, Vec<TempDir>) = cluster.into_iter().unzip();
    let state = &nodes[2].inner.context.state;
    eventually("an audit", || nodes.iter().all(Node::is_ready) && !state.published.audits.lock().is_empty()).await;
    report_entry(&nodes[2]).await;

    let published = state.published.clone();
    let lose_entries = move || {
        let StateSummary { applied, membership_at, membership, .. } = published.summary();
        Ok(AppliedState { index: Index::new(1), applied, membership_at, membership })
    };
    state.install(lose_entries).await.unwrap();
    for node in &nodes {
        let finding = || crate::health::audit::finding(&node.inner.context);
        eventually("a finding", || finding().is_some_and(|finding| finding.problem.contains("of n2 has diverged")))
            .await;
        assert!(node.is_ready());
    }
    futures::future::join_all(nodes.iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_acknowledges_no_write_that_it_has_not_applied() {
    let cluster = three(Timing { propose_timeout: Duration::from_secs(2), ..Timing::default() }).await;
    let (nodes, _dirs): (Vec<Node>, Vec<TempDir>) = cluster.into_iter().unzip();
    let follower = nodes.iter().find(|node| !node.is_leader()).unwrap();
    eventually("equal logs", || nodes.iter().all(|node| node.applied_index() == follower.applied_index())).await;

    // A slow load blocks the apply thread.
    let (blocked_tx, blocked_rx) = tokio::sync::oneshot::channel();
    let (release_tx, release_rx) = std::sync::mpsc::channel::<()>();
    let load = follower.inner.context.state.install(move || {
        blocked_tx.send(()).unwrap();
        _ = release_rx.recv();
        Err(std::io::Error::other("the test has ended"))
    });
    let write = async {
        blocked_rx.await.unwrap();
        let outcome = follower.submit(vec![Delta::Update(empty_update("r"))]).await;
        drop(release_tx);
        outcome
    };
    let (_, outcome) = tokio::join!(load, write);
    assert!(outcome.is_err(), "{outcome:?} was acknowledged");
    futures::future::join_all(nodes.iter().map(Node::stop)).await;
}
