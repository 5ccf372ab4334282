use super::*;
use crate::types::log_id;
use prefixd_index::RecordDigest;
use prefixd_index::command::{Batch, Probe, StampedCommand};
use prefixd_index::delta::{Chain, Delta, EntryGroup};
use tokio::time::Instant;

#[tokio::test]
async fn a_large_index_is_freed_before_a_snapshot_is_loaded() {
    for (memory_bytes, expected_entries) in [(1 << 30, 1), (1_000, 0)] {
        let is_state_kept = expected_entries > 0;
        let mut state = AppliedState::empty(7);
        let probe = Probe { replica: "r".into(), model: "m".into(), scheme: "s".into(), hash: vec![1], present: true };
        state.index.apply(1, &StampedCommand { stamp_us: 1, command: Command::Probe(probe) });
        let limits = Limits { memory_bytes, ..Limits::default() };
        let handle = ApplyHandle::start(state, &limits, |_| {}).expect("a thread can be started");
        let error = handle.install(|| Err(io::Error::other("damaged"))).await.expect_err("the load fails");
        assert_eq!(error.to_string(), "damaged");
        assert_eq!(handle.published.view.load().status().totals.entries, expected_entries);
        assert_eq!(handle.begin_snapshot().await.is_ok(), is_state_kept, "a lost state has no snapshot");
    }
}

#[tokio::test]
async fn an_abandoned_request_does_not_end_another_snapshot() {
    let handle =
        ApplyHandle::start(AppliedState::empty(7), &Limits::default(), |_| {}).expect("a thread can be started");
    let point = handle.begin_snapshot().await.expect("the thread runs");
    let (reply, receive) = oneshot::channel();
    drop(receive);
    assert!(handle.jobs.send(Job::BeginSnapshotIfIdle { reply }).await.is_ok());
    assert!(handle.next_slice(&point).is_ok());
}

#[test]
fn keeps_only_the_latest_audits_and_digests() {
    let handle = ApplyHandle::start(AppliedState::empty(7), &Limits::default(), |_| {}).unwrap();
    let published = &handle.published;
    for index in 1..=20_000_u64 {
        published.push_audit(index, index.into());
        published.push_digest(StateDigest { index, digest: index.into() });
    }
    let audits: Vec<u64> = published.audits.lock().iter().map(|audit| audit.index).collect();
    assert_eq!(audits, (19_993..=20_000).collect::<Vec<u64>>());
    assert_eq!([1, 19_999, 20_000].map(|index| published.digest_at(index)), [None, Some(19_999), Some(20_000)]);
}

/// Raft asks for the applied index right after the start; a wrong answer would apply entries twice.
#[test]
fn publishes_the_loaded_state_before_the_thread_runs() {
    let at = LogPos { term: 3, index: 402 };
    // Repeated to expose a race with the new thread.
    for _ in 0..200 {
        let index = Index::new(7);
        let digest = index.digest();
        let state = AppliedState { index, applied: Some(at), membership_at: None, membership: Membership::default() };
        let handle = ApplyHandle::start(state, &Limits::default(), |_| {}).expect("a thread can be started");
        assert_eq!(handle.published.summary().applied, Some(at));
        assert_eq!(handle.published.applied_index(), at.index);
        assert_eq!(handle.published.digest_at(at.index), Some(digest));
    }
}

const CHAIN_BLOCKS: u64 = 4_000;

/// The log entry at `index`, which reports a chain.
fn report(index: u64, chain: u64) -> Entry {
    let hashes: Vec<_> = (0..CHAIN_BLOCKS).map(|block| (chain << 32 | block).to_be_bytes()).collect();
    let chain = Chain::pack(&hashes, &vec![16; hashes.len()]);
    let mut update = crate::test_nodes::empty_update("r");
    update.entries = vec![EntryGroup { adapter: "".into(), tier: 1, chain, singles: Default::default() }];
    let command = Command::Deltas(vec![Batch { session: 1, sequence: index, deltas: vec![Delta::Update(update)] }]);
    let proposal = Proposal(entry_codec::encode_command(&StampedCommand { stamp_us: index, command }).unwrap());
    Entry { log_id: log_id(LogPos { term: 1, index }), payload: Payload::Normal(proposal) }
}

/// Starts a thread whose index has the chains from 1 to 100.
async fn with_hundred_chains() -> ApplyHandle {
    let limits = Limits { snapshot_lag_bytes: 200_000, ..Limits::default() };
    let handle = ApplyHandle::start(AppliedState::empty(7), &limits, |_| {}).unwrap();
    handle.apply((1..=100).map(|index| report(index, index)).collect()).await.unwrap();
    handle
}

#[tokio::test]
async fn a_snapshot_ends_before_the_log_has_grown_by_its_size() {
    // New chains leave no pre-images, and the refreshes begin with the slabs that would be read last.
    for chain_at in [|index: u64| index, |index| 201 - index] {
        let handle = with_hundred_chains().await;
        let point = handle.begin_snapshot().await.unwrap();
        let reader = handle.clone();
        let read = tokio::task::spawn_blocking(move || {
            let mut sum = RecordDigest::default();
            loop {
                let slice = reader.next_slice(&point).unwrap();
                for record in &slice.records {
                    sum.push(record).unwrap();
                }
                if slice.done {
                    return assert_eq!(sum.finish(), point.digest);
                }
            }
        });
        handle.apply((101..=150).map(|index| report(index, chain_at(index))).collect()).await.unwrap();
        assert_eq!(*handle.published.snapshot_progress.borrow(), None);
        read.await.unwrap();
    }
}

#[tokio::test]
async fn log_entries_wait_only_briefly_for_a_stalled_snapshot() {
    let handle = with_hundred_chains().await;
    let point = handle.begin_snapshot().await.unwrap();
    tokio::time::pause();
    let began = Instant::now();
    let replies = handle.apply((101..=150).map(|index| report(index, index)).collect()).await.unwrap();
    assert_eq!(replies.len(), 50);
    assert_eq!(began.elapsed().as_secs(), MAX_WAIT_FOR_SLICE.as_secs());
    assert!(matches!(handle.next_slice(&point), Err(SliceError::Aborted)));
}
