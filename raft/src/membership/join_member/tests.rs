//! Tests of finding the leader, with scripted answers.

use super::*;
use crate::config::{BootstrapMode, Timing};
use crate::membership::bootstrap_decision::{DiskState, NodeIdentity};
use crate::membership::bootstrap_state::{BootstrapState, DiskFailure};
use crate::membership::peers::{PeerAnswer, PromiseAnswer};
use crate::membership::promise::Promise;
use crate::test_nodes::block_on;
use crate::transport::limits::call_timeout;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

struct Member5;

impl Disk for Member5 {
    fn read(&self) -> Result<DiskState, DiskFailure> {
        Ok(DiskState { node_id: 5, cluster_id: Some(7), promise: None })
    }
    fn make_promise(&self, _promise: &Promise) -> Result<(), DiskFailure> {
        Err(DiskFailure::new(std::io::Error::other("not asked for")))
    }
    fn clear_promise(&self) -> Result<(), DiskFailure> {
        Err(DiskFailure::new(std::io::Error::other("not asked for")))
    }
    fn adopt(&self, _cluster_id: u128) -> Result<(), DiskFailure> {
        Err(DiskFailure::new(std::io::Error::other("not asked for")))
    }
}

/// Answers to join requests by address, in order, and the addresses that were asked. Without an answer left, a call
/// never ends.
#[derive(Default)]
struct Script {
    answers: Mutex<BTreeMap<String, VecDeque<Result<JoinAnswer, AskError>>>>,
    requested: Mutex<Vec<String>>,
}

impl Peers for Script {
    async fn status(&self, _peer: &Peer) -> Result<PeerAnswer, AskError> {
        Err(AskError::unreachable("not asked for"))
    }
    async fn promise(&self, _peer: &Peer, _promise: &Promise) -> Result<PromiseAnswer, AskError> {
        Err(AskError::unreachable("not asked for"))
    }
    fn join(&self, peer: &Peer, ask: &JoinRequest) -> impl Future<Output = Result<JoinAnswer, AskError>> + Send {
        assert_eq!((ask.node_id, ask.name.as_str(), ask.cluster_id), (5, "c", 7));
        self.requested.lock().unwrap().push(peer.addr.clone());
        let answer = self.answers.lock().unwrap().get_mut(&peer.addr).and_then(VecDeque::pop_front);
        async move {
            match answer {
                Some(answer) => answer,
                None => std::future::pending().await,
            }
        }
    }
}

fn bootstrapper(script: &[(&str, Vec<Result<JoinAnswer, AskError>>)]) -> Bootstrapper<Script, Member5> {
    let names = ["a", "b", "c"];
    let answers = script.iter().map(|(addr, answers)| ((*addr).to_owned(), answers.clone().into())).collect();
    Bootstrapper {
        identity: NodeIdentity {
            name: "c".into(),
            peer_names: names.map(String::from).into(),
            bootstrap: BootstrapMode::Peers,
        },
        peers: names.map(|name| Peer { name: name.into(), addr: format!("{name}:1") }).into(),
        addr: "c:1".into(),
        state: Arc::new(BootstrapState::open(Member5).unwrap()),
        net: Script { answers: Mutex::new(answers), requested: Mutex::default() },
        call_timeout: call_timeout(&Timing::default()),
        waiting: watch::Sender::default(),
    }
}

fn leader(name: &str, addr: &str) -> Result<JoinAnswer, AskError> {
    let leader = Member { node_id: 1, name: name.into(), addr: addr.into(), voter: true };
    Ok(JoinAnswer::NotLeader { leader: Some(leader) })
}

/// Returns the addresses that were asked until the node was a voter.
fn run(bootstrapper: &Bootstrapper<Script, Member5>) -> Result<String, BootstrapError> {
    let outcome = block_on(bootstrapper.become_voter(7));
    let requested = bootstrapper.net.requested.lock().unwrap().join(" ");
    outcome.map(|()| requested)
}

#[test]
fn retries_until_promoted() {
    use JoinAnswer::{Busy, Learner, Voter};
    let busy = || Ok(Busy { reason: "no quorum".into() });
    let nobody = || Ok(JoinAnswer::NotLeader { leader: None });
    // The first peer is the leader.
    let bootstrapper = bootstrapper(&[
        ("a:1", vec![Ok(Learner), busy(), Err(AskError::unreachable("reset")), Ok(Voter)]),
        ("b:1", vec![nobody()]),
    ]);
    assert_eq!(run(&bootstrapper).unwrap(), "a:1 a:1 a:1 b:1 a:1");
    assert_eq!(*bootstrapper.waiting.borrow(), None);
}

#[test]
fn follows_leader_redirects() {
    // Members in the peer list are called at its address, others at the announced one.
    let listed = bootstrapper(&[("a:1", vec![leader("b", "elsewhere:1")]), ("b:1", vec![Ok(JoinAnswer::Voter)])]);
    assert_eq!(run(&listed).unwrap(), "a:1 b:1");
    let unlisted = bootstrapper(&[("a:1", vec![leader("z", "z:1")]), ("z:1", vec![Ok(JoinAnswer::Voter)])]);
    assert_eq!(run(&unlisted).unwrap(), "a:1 z:1");
    // Two peers that name each other: the redirects end, and the next peer is asked.
    let circle = bootstrapper(&[
        ("a:1", vec![leader("b", ""), leader("b", "")]),
        ("b:1", vec![leader("a", ""), leader("a", ""), Ok(JoinAnswer::Voter)]),
    ]);
    assert_eq!(run(&circle).unwrap(), "a:1 b:1 a:1 b:1 b:1");
    // A peer that names itself but does not lead, and one that does not answer.
    let odd = bootstrapper(&[("a:1", vec![leader("a", ""), Ok(JoinAnswer::Voter)])]);
    assert_eq!(run(&odd).unwrap(), "a:1 b:1 a:1");
}

#[test]
fn stops_when_rejected() {
    let refused = bootstrapper(&[("a:1", vec![Ok(JoinAnswer::Refused { reason: "no such name".into() })])]);
    assert!(matches!(run(&refused), Err(BootstrapError::Refused(reason)) if reason == "no such name"));
    assert_eq!(refused.waiting.borrow().as_deref(), Some("no such name"));
}

#[test]
fn detects_which_nodes_must_join() {
    let me = |voter| Member { node_id: 5, name: "c".into(), addr: String::new(), voter };
    let other = Member { node_id: 1, name: "a".into(), addr: String::new(), voter: true };
    let rows = [
        (vec![], true, false),
        (vec![], false, true),
        (vec![me(true)], false, false),
        (vec![other.clone(), me(false)], false, true),
        // A removed node does not rejoin.
        (vec![other], false, false),
    ];
    for (members, state, expected) in rows {
        assert_eq!(must_become_voter(&members, 5, state), expected, "{members:?} {state}");
    }
}
