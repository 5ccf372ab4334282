use super::*;
use crate::Node;
use crate::consensus::peer_link::Network;
use crate::node::elections::observe;
use crate::test_nodes::{config, eventually, ready, report_entry};
use crate::transport::channels::Dialer;
use crate::transport::peer_identity::PeerIdentity;
use crate::types::{Entry, MemberNode, Payload, RaftVote, log_id};
use crate::write::error::{ProposeError, SubmitError};
use openraft::RaftNetworkFactory;
use prefixd_index::command::Command;
use prefixd_storage::{LogPos, SnapshotStore};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use tempfile::TempDir;
use tonic::Code;

const LIMIT: Duration = Duration::from_secs(30);

fn me(cluster_id: u128) -> Arc<PeerIdentity> {
    let feature_level = AtomicU32::new(1);
    Arc::new(PeerIdentity { cluster_id, node_id: 1, feature_level, feature_max: crate::FEATURE_MAX })
}

async fn link(me: Arc<PeerIdentity>, target: u64, addr: String, dir: &TempDir) -> PeerLink {
    let mut network = Network {
        me,
        dialer: Arc::new(Dialer::new(&[], None)),
        call_timeout: LIMIT,
        unreachable: Arc::default(),
        disk_history: Arc::default(),
        snapshots: Arc::new(SnapshotStore::open(&dir.path().join("s")).unwrap().0),
    };
    network.new_client(target, &MemberNode { name: "peer".into(), addr }).await
}

fn rpc(term: u64, index: u64) -> AppendEntriesRequest<TypeConfig> {
    let entry = Entry { log_id: log_id(LogPos { term, index }), payload: Payload::Blank };
    let prev_log_id = index.checked_sub(1).map(|index| log_id(LogPos { term, index }));
    let vote = RaftVote::new_committed(term, 1);
    AppendEntriesRequest { vote, prev_log_id, entries: vec![entry], leader_commit: None }
}

async fn answers(link: &mut PeerLink, sent: Vec<AppendEntriesRequest<TypeConfig>>) -> Vec<Answer> {
    match link.stream_append(stream::iter(sent), RPCOption::new(LIMIT)).await {
        Ok(answers) => answers.collect().await,
        Err(error) => vec![Err(error)],
    }
}

async fn alone(dir: &TempDir) -> (Node, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let node = Node::start(config(dir.path()), listener).await.unwrap();
    ready(&node).await;
    (node, addr)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checks_the_header_of_each_streamed_request() {
    let (disk, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (node, addr) = alone(&disk).await;
    let own = node.inner.context.raft_identity().unwrap();
    let term = node.status().term;
    let stale = rpc(term.saturating_sub(1), 0);
    for (cluster_id, to, message) in [(7, own.node_id, "cluster mismatch"), (own.cluster_id, 5, "node mismatch")] {
        let mut link = link(me(cluster_id), to, addr.clone(), &dir).await;
        let status_error = answers(&mut link, vec![stale.clone()]).await;
        assert!(matches!(&status_error[..], [Err(error)] if error.to_string().contains(message)), "{status_error:?}");
    }
    // The second request of the stream is addressed to another node. The first must still be answered.
    let stranger = PeerIdentity { cluster_id: own.cluster_id, ..Arc::into_inner(me(0)).unwrap() };
    let good = append_to_wire(&stranger, own.node_id, &stale).unwrap();
    let bad = append_to_wire(&stranger, own.node_id + 1, &stale).unwrap();
    let mut client = Dialer::new(&[], None).node_client(&addr, Purpose::Raft).unwrap();
    let sent = stream::iter([good, bad]).chain(stream::pending());
    let mut received = client.stream_append(sent).await.unwrap().into_inner();
    let first = received.message().await.unwrap().unwrap();
    assert_eq!(first.outcome(), wire::append_entries_response::Outcome::HigherVote);
    // A higher vote ends the stream anyway, so the error of the second request may be missing.
    if let Err(status) = received.message().await {
        assert_eq!(status.code(), Code::FailedPrecondition);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_continues_after_an_empty_first_request() {
    let disk = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (node, addr) = alone(&disk).await;
    let own = node.inner.context.raft_identity().unwrap();
    let mut link = link(me(own.cluster_id), own.node_id, addr, &dir).await;
    let empty = AppendEntriesRequest { entries: Vec::new(), ..rpc(node.status().term + 100, 0) };
    let received = answers(&mut link, vec![empty; 3]).await;
    assert!(matches!(&received[..], [Ok(Ok(_)), Ok(Ok(_)), Ok(Ok(_))]), "{received:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uses_answers_that_arrive_after_the_limit_of_openraft() {
    let disk = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (node, addr) = alone(&disk).await;
    let own = node.inner.context.raft_identity().unwrap();

    let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut link = link(me(own.cluster_id), own.node_id, relay.local_addr().unwrap().to_string(), &dir).await;
    let option = RPCOption::new(Duration::from_millis(10));
    let delay = option.hard_ttl() * 10;
    tokio::spawn(async move {
        let (mut caller, _) = relay.accept().await.unwrap();
        tokio::time::sleep(delay).await;
        let mut callee = tokio::net::TcpStream::connect(addr).await.unwrap();
        _ = tokio::io::copy_bidirectional(&mut caller, &mut callee).await;
    });

    let heartbeat = AppendEntriesRequest { entries: Vec::new(), ..rpc(0, 0) };
    let answer = link.append_entries(heartbeat, option).await;
    assert!(matches!(answer, Ok(Err(openraft::raft::AppendError::HigherVote(_)))), "{answer:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_checks_the_cluster_the_disk_and_the_feature_levels() {
    let disk = tempfile::tempdir().unwrap();
    let (node, addr) = alone(&disk).await;
    let own = node.inner.context.raft_identity().unwrap();
    let dialer = Dialer::new(&[], None);
    let mut client = dialer.node_client(&addr, Purpose::Raft).unwrap();
    for (header, message) in [
        (me(7).header(own.node_id), "cluster mismatch"),
        (own.header(5), "node mismatch"),
        (wire::PeerHeader { feature_level: crate::FEATURE_MAX + 1, ..own.header(own.node_id) }, "this node reads up"),
        (wire::PeerHeader { feature_max: 0, ..own.header(own.node_id) }, "the caller reads up"),
    ] {
        let header = || Some(header.clone());
        let head = Some(wire::SnapshotHead { header: header(), ..Default::default() });
        let errors = [
            client.append_entries(wire::AppendEntriesRequest { header: header(), ..Default::default() }).await.err(),
            client.vote(wire::VoteRequest { header: header(), ..Default::default() }).await.err(),
            client.forward(wire::ForwardRequest { header: header(), ..Default::default() }).await.err(),
            client.transfer_leader(wire::TransferLeaderRequest { header: header(), ..Default::default() }).await.err(),
            client.install_snapshot(stream::iter([wire::SnapshotChunk { head, records: Vec::new() }])).await.err(),
            client.probe(wire::ProbeRequest { header: header() }).await.err(),
        ];
        let is_expected =
            |error: &Option<Status>| error.as_ref().is_some_and(|error| error.message().contains(message));
        assert!(errors.iter().all(is_expected), "{message}: {errors:?}");
    }
    node.stop().await;
}

/// A leader keeps a connection until it is refused. If the connection leads to the wrong node, nothing may commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_cluster_refuses_the_calls_for_another_disk() {
    let disk = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let peers = vec![crate::Peer { name: "n0".into(), addr: addr.clone() }];
    let config = crate::NodeConfig { peers, bootstrap: crate::BootstrapMode::Never, ..config(disk.path()) };
    let node = Node::start(config, listener).await.unwrap();
    let own_id = node.inner.membership.bootstrap_state.state().node_id;
    let mut client = Dialer::new(&[], None).node_client(&addr, Purpose::Raft).unwrap();
    for (to, expected) in [(own_id ^ 1, tonic::Code::FailedPrecondition), (own_id, tonic::Code::Unavailable)] {
        let request = append_to_wire(&me(7), to, &rpc(1, 1)).unwrap();
        assert_eq!(client.append_entries(request.clone()).await.unwrap_err().code(), expected);
        assert_eq!(client.stream_append(stream::iter([request])).await.unwrap_err().code(), expected);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_a_leader_that_lacks_an_applied_entry() {
    let disk = tempfile::tempdir().unwrap();
    let (node, addr) = alone(&disk).await;
    let index = report_entry(&node).await;
    let own = node.inner.context.raft_identity().unwrap();
    let term = node.inner.context.term().unwrap();
    let dialer = Dialer::new(&[], None);
    let mut client = dialer.node_client(&addr, Purpose::Raft).unwrap();
    let replaced = Some(log_id(LogPos { term: term + 1, index }));
    let heartbeat = |term| AppendEntriesRequest { entries: Vec::new(), ..rpc(term, 0) };
    for (case, request) in [
        ("a second leader of the term", heartbeat(term)),
        ("another entry", AppendEntriesRequest { prev_log_id: None, ..rpc(term + 1, index) }),
        ("another previous entry", AppendEntriesRequest { prev_log_id: replaced, ..heartbeat(term + 1) }),
        ("another committed entry", AppendEntriesRequest { leader_commit: replaced, ..heartbeat(term + 1) }),
    ] {
        let error = client.append_entries(append_to_wire(&own, own.node_id, &request).unwrap()).await.unwrap_err();
        assert!(error.message().contains("lacks the committed log entry"), "{case}: {error}");
    }
    assert!(!node.inner.context.untrusted_disk.initialized(), "only a member can discredit the disk");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_low_disk_accepts_heartbeats_but_no_entries_snapshots_or_proposals() {
    let disk = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let mut config = config(disk.path());
    config.limits.disk_reserve_bytes = Some(u64::MAX);
    let node = Node::start(config, listener).await.unwrap();
    let context = &node.inner.context;
    eventually("a cluster", || context.raft().is_some() && !context.members().is_empty()).await;
    eventually("a low disk", || context.disk_space.is_low()).await;
    assert!(!observe(&node.inner, &context.raft().unwrap()).may_lead);
    let dispatcher = &node.inner.write.dispatcher;
    assert!(matches!(dispatcher.check_local(), Err(SubmitError::NoDiskSpace(_))));
    let proposed = dispatcher.propose_as_leader(Command::Audit, 1).await;
    assert!(matches!(proposed, Err(ProposeError::Submit(SubmitError::NoDiskSpace(_)))));

    let own = context.raft_identity().unwrap();
    let dialer = Dialer::new(&[], None);
    let mut client = dialer.node_client(&addr, Purpose::Raft).unwrap();
    let append = || append_to_wire(&own, own.node_id, &rpc(0, 0)).unwrap();
    assert_eq!(client.append_entries(append()).await.unwrap_err().code(), Code::ResourceExhausted);
    let head = Some(wire::SnapshotHead { header: append().header, vote: append().vote, ..Default::default() });
    let chunks = stream::iter([wire::SnapshotChunk { head, records: Vec::new() }]);
    assert_eq!(client.install_snapshot(chunks).await.unwrap_err().code(), Code::ResourceExhausted);
    client.append_entries(wire::AppendEntriesRequest { entries: Vec::new(), ..append() }).await.unwrap();
    node.stop().await;
}
