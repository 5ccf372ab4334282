//! Tests of promises, outdated decisions and failed writes.

use super::*;
use crate::membership::peers::PeerState;
use crate::membership::promise::Founder;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

impl<D: Disk> BootstrapState<D> {
    /// Answer of a node whose Raft does not run yet to a peer that asks for its state.
    pub(crate) fn peer_state(&self) -> PeerState {
        let state = self.state();
        match (state.cluster_id, state.promise) {
            (Some(cluster_id), initial_members) => {
                let members = initial_members.filter(|initial_members| initial_members.cluster_id() == cluster_id);
                let members = members.map(|initial_members| initial_members.as_members()).unwrap_or_default();
                PeerState::Member { cluster_id, members, leader: None }
            }
            (None, Some(promise)) => PeerState::Promised(promise),
            (None, None) => PeerState::Empty,
        }
    }
}

#[derive(Default)]
struct FakeDisk {
    fails: Arc<AtomicBool>,
}

impl FakeDisk {
    fn write(&self) -> Result<(), DiskFailure> {
        if self.fails.load(Ordering::SeqCst) { Err(DiskFailure::new(std::io::Error::other("EIO"))) } else { Ok(()) }
    }
}

impl Disk for FakeDisk {
    fn read(&self) -> Result<DiskState, DiskFailure> {
        Ok(DiskState { node_id: 1, cluster_id: None, promise: None })
    }
    fn make_promise(&self, _promise: &Promise) -> Result<(), DiskFailure> {
        self.write()
    }
    fn clear_promise(&self) -> Result<(), DiskFailure> {
        self.write()
    }
    fn adopt(&self, _cluster_id: u128) -> Result<(), DiskFailure> {
        self.write()
    }
}

fn identity(bootstrap: BootstrapMode) -> NodeIdentity {
    NodeIdentity { name: "a".into(), peer_names: vec!["a".into(), "b".into()], bootstrap }
}

fn list(cluster_id: u128, members: &[(&str, u64)]) -> Promise {
    Promise::new(cluster_id, members.iter().map(|(name, id)| Founder::new(*name, *id)).collect()).unwrap()
}

fn state() -> (BootstrapState<FakeDisk>, Arc<AtomicBool>) {
    let disk = FakeDisk::default();
    let fails = Arc::clone(&disk.fails);
    (BootstrapState::open(disk).unwrap(), fails)
}

fn refusal_text(answer: PromiseAnswer) -> (String, Option<Promise>) {
    match answer {
        PromiseAnswer::Promised => panic!("promised"),
        PromiseAnswer::Refused { reason, held } => (reason, held),
    }
}

#[test]
fn makes_one_matching_promise() {
    let (state, _) = state();
    let peers = identity(BootstrapMode::Peers);
    let good = list(7, &[("a", 1), ("b", 2)]);
    let unfit = [
        (list(7, &[("a", 1), ("c", 2)]), "other --peers (a,b)"),
        (list(7, &[("a", 1)]), "other --peers"),
        (list(7, &[("a", 1), ("b", 2), ("c", 3)]), "other --peers"),
        (list(7, &[("a", 9), ("b", 2)]), "is the disk 0000000000000001"),
    ];
    for (requested, part) in unfit {
        let (reason, held) = refusal_text(state.answer_promise(&peers, &requested));
        assert!(reason.contains(part) && held.is_none(), "{requested}: {reason}");
    }
    for mode in [BootstrapMode::Never, BootstrapMode::Solo] {
        assert!(refusal_text(state.answer_promise(&identity(mode), &good)).0.contains("--bootstrap=peers"));
    }
    assert_eq!(state.peer_state(), PeerState::Empty);
    assert_eq!(state.answer_promise(&peers, &good), PromiseAnswer::Promised);
    assert_eq!(state.answer_promise(&peers, &good), PromiseAnswer::Promised);
    assert_eq!(state.peer_state(), PeerState::Promised(good.clone()));
    let (reason, held) = refusal_text(state.answer_promise(&peers, &list(8, &[("a", 1), ("b", 2)])));
    assert!(reason.contains("is reserved") && held == Some(good.clone()), "{reason}");

    assert_eq!(state.adopt(&state.state(), 7).unwrap(), ChangeOutcome::Written);
    assert!(refusal_text(state.answer_promise(&peers, &good)).0.contains("member of cluster"));
    let PeerState::Member { cluster_id: 7, members, leader: None } = state.peer_state() else { panic!() };
    assert_eq!(members.len(), 2);
    state.finish_bootstrap().unwrap();
    state.finish_bootstrap().unwrap();
    assert_eq!(state.state(), DiskState { node_id: 1, cluster_id: Some(7), promise: None });
}

#[test]
fn ignores_actions_based_on_an_outdated_state() {
    let (state, _) = state();
    let peers = identity(BootstrapMode::Peers);
    let (first, second) = (list(7, &[("a", 1), ("b", 2)]), list(8, &[("a", 1), ("b", 3)]));
    let seen = state.state();
    assert_eq!(state.answer_promise(&peers, &first), PromiseAnswer::Promised);
    assert_eq!(state.make_promise(&seen, &second).unwrap(), ChangeOutcome::Outdated);
    assert_eq!(state.adopt(&seen, 9).unwrap(), ChangeOutcome::Outdated);
    let promised = state.state();
    assert_eq!(state.drop_promise(&promised).unwrap(), ChangeOutcome::Written);
    assert_eq!(state.adopt(&promised, 7).unwrap(), ChangeOutcome::Outdated);
    assert_eq!(state.drop_promise(&promised).unwrap(), ChangeOutcome::Outdated);
    assert_eq!(state.answer_promise(&peers, &second), PromiseAnswer::Promised);
    // The promise of a disk without a cluster stays.
    state.finish_bootstrap().unwrap();
    assert_eq!(state.state().promise, Some(second));
}

#[test]
fn stops_writing_after_a_failed_write() {
    let (state, fails) = state();
    let mut watch = state.watch();
    watch.borrow_and_update();
    let good = list(7, &[("a", 1), ("b", 2)]);
    fails.store(true, Ordering::SeqCst);
    assert!(refusal_text(state.answer_promise(&identity(BootstrapMode::Peers), &good)).0.contains("EIO"));
    assert!(watch.has_changed().unwrap());
    assert!(state.failure().is_some());
    fails.store(false, Ordering::SeqCst);
    assert!(refusal_text(state.answer_promise(&identity(BootstrapMode::Peers), &good)).0.contains("EIO"));
    assert!(state.make_promise(&state.state(), &good).is_err());
    assert!(state.adopt(&state.state(), 7).is_err());
    assert!(state.drop_promise(&state.state()).is_err());
    assert_eq!(state.peer_state(), PeerState::Empty);
}
