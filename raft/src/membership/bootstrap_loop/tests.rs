//! Tests of errors and implausible answers. The simulation tests whole clusters.

use super::*;
use crate::config::{BootstrapMode, Timing};
use crate::membership::peers::JoinRequest;
use crate::test_nodes::block_on;
use crate::transport::limits::call_timeout;
use std::collections::BTreeMap;

struct Empty1;

impl Disk for Empty1 {
    fn read(&self) -> Result<DiskState, DiskFailure> {
        Ok(DiskState { node_id: 1, cluster_id: None, promise: None })
    }
    fn make_promise(&self, _promise: &Promise) -> Result<(), DiskFailure> {
        Err(DiskFailure::new(std::io::Error::other("EIO")))
    }
    fn clear_promise(&self) -> Result<(), DiskFailure> {
        Ok(())
    }
    fn adopt(&self, _cluster_id: u128) -> Result<(), DiskFailure> {
        Ok(())
    }
}

/// Answers by name. Peers that are not in the map never answer.
struct Answering(BTreeMap<&'static str, PeerAnswer>);

impl Peers for Answering {
    async fn status(&self, peer: &Peer) -> Result<PeerAnswer, AskError> {
        match self.0.get(peer.name.as_str()) {
            Some(answer) => Ok(answer.clone()),
            None => std::future::pending().await,
        }
    }
    async fn promise(&self, _peer: &Peer, _promise: &Promise) -> Result<PromiseAnswer, AskError> {
        Ok(PromiseAnswer::Promised)
    }
    async fn join(&self, _peer: &Peer, ask: &JoinRequest) -> Result<JoinAnswer, AskError> {
        Ok(JoinAnswer::Refused { reason: format!("no place for {}", ask.name) })
    }
}

fn answer(name: &str, node_id: u64, state: PeerState) -> PeerAnswer {
    let peer_names = ["a", "b", "c"].map(String::from).into();
    PeerAnswer { name: name.into(), node_id, peer_names, state }
}

fn member(cluster_id: u128, leader: Option<u64>) -> PeerState {
    PeerState::Member { cluster_id, members: Vec::new(), leader }
}

fn bootstrapper(b: Option<PeerAnswer>, c: Option<PeerAnswer>) -> Bootstrapper<Answering, Empty1> {
    let names = ["a", "b", "c"];
    let answers = [("b", b), ("c", c)].into_iter().filter_map(|(name, answer)| Some((name, answer?)));
    Bootstrapper {
        identity: NodeIdentity {
            name: "a".into(),
            peer_names: names.map(String::from).into(),
            bootstrap: BootstrapMode::Peers,
        },
        peers: names.map(|name| Peer { name: name.into(), addr: format!("{name}:1") }).into(),
        addr: "a:1".into(),
        state: Arc::new(BootstrapState::open(Empty1).unwrap()),
        net: Answering(answers.collect()),
        call_timeout: call_timeout(&Timing::default()),
        waiting: watch::Sender::default(),
    }
}

fn fails(bootstrapper: &Bootstrapper<Answering, Empty1>) -> BootstrapError {
    block_on(bootstrapper.bootstrap()).unwrap_err()
}

#[test]
fn stops_when_an_operator_must_act() {
    let copied = bootstrapper(Some(answer("b", 1, PeerState::Empty)), None);
    let BootstrapError::Stop(reason) = fails(&copied) else { panic!() };
    assert!(reason.contains("was copied"), "{reason}");
    assert_eq!(copied.waiting.borrow().as_ref(), Some(&reason));

    let refused = bootstrapper(Some(answer("b", 2, member(7, Some(2)))), None);
    assert!(matches!(fails(&refused), BootstrapError::Refused(reason) if reason == "no place for a"));

    let broken = bootstrapper(Some(answer("b", 2, PeerState::Empty)), Some(answer("c", 3, PeerState::Empty)));
    assert!(matches!(fails(&broken), BootstrapError::Disk(failure) if failure.to_string().ends_with("EIO")));
    assert!(matches!(fails(&broken), BootstrapError::Disk(failure) if failure.to_string().ends_with("EIO")));
}

#[test]
fn ignores_implausible_answers() {
    let misled = bootstrapper(None, Some(answer("c", 0, PeerState::Empty)));
    let answers = block_on(misled.ask_all(&misled.other_nodes()));
    assert_eq!(answers["c"].as_ref().unwrap_err().to_string(), "answers without an id");
    let nameless = bootstrapper(Some(answer("b", 2, member(0, None))), None);
    let answers = block_on(nameless.ask_all(&nameless.other_nodes()));
    assert_eq!(answers["b"].as_ref().unwrap_err().to_string(), "answers without an id");
    assert_eq!(answers["c"].as_ref().unwrap_err().to_string(), "no answer in time");
}

#[test]
fn futures_are_send() {
    fn can<T: Send>(_: T) {}
    let bootstrapper = bootstrapper(None, None);
    can(bootstrapper.bootstrap());
    can(bootstrapper.become_voter(7));
}
