//! Nodes that tests start and stop in their own process.

use crate::{BootstrapMode, Limits, Node, NodeConfig, Peer, Timing};
use prefixd_index::RankConfig;
use prefixd_index::command::ClusterMeta;
use prefixd_index::delta::{Delta, EntryGroup, Update};
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Time limit of waiting for a node. Long, because CI machines stall.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn config(dir: &Path) -> NodeConfig {
    NodeConfig {
        data_dir: dir.to_owned(),
        node_name: "n0".into(),
        peers: Vec::new(),
        members: Vec::new(),
        bootstrap: BootstrapMode::Solo,
        advertise_addr: None,
        meta: ClusterMeta::default(),
        timing: Timing::default(),
        limits: Limits::default(),
        rank: RankConfig::default(),
        max_token_ids: 1 << 20,
        tls: None,
        feature_max: crate::FEATURE_MAX,
        policy_source: prefixd_proto::policy::PolicySource::Push,
        standalone: false,
    }
}

/// Starts a node; tries again while an earlier one still holds the lock of its data directory.
pub(crate) async fn started(dir: &Path) -> Node {
    let began = Instant::now();
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        match Node::start(config(dir), listener).await {
            Ok(node) => return node,
            Err(error) => assert!(began.elapsed() < PATIENCE, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until a node is ready.
pub(crate) async fn ready(node: &Node) {
    let began = Instant::now();
    while !node.is_ready() {
        assert!(began.elapsed() < PATIENCE, "{:?}", node.unready_reason());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until a condition holds.
pub(crate) async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < PATIENCE, "never: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns a replica's update without entries.
pub(crate) fn empty_update(replica: &str) -> Update {
    Update {
        replica: replica.into(),
        tenant: "t".into(),
        model: "m".into(),
        scheme: "s".into(),
        timestamp_us: 0,
        entries: Vec::new(),
        stats: None,
    }
}

/// Reports one entry, and returns the log index at which it is applied.
pub(crate) async fn report_entry(node: &Node) -> u64 {
    let singles = [(&b"h"[..], 64)].into_iter().collect();
    let entries = vec![EntryGroup { adapter: "".into(), tier: 1, chain: None, singles }];
    let update = Update { entries, ..empty_update("r") };
    node.submit(vec![Delta::Update(update)]).await.unwrap()
}

/// Starts a cluster of three nodes, and waits until they are ready.
pub(crate) async fn three(timing: Timing) -> Vec<(Node, TempDir)> {
    let listeners = ["n0", "n1", "n2"].map(|name| (name.to_owned(), TcpListener::bind("127.0.0.1:0").unwrap()));
    let mut peers = Vec::new();
    for (name, listener) in &listeners {
        peers.push(Peer { name: name.clone(), addr: listener.local_addr().unwrap().to_string() });
    }
    let mut nodes = Vec::new();
    for (node_name, listener) in listeners {
        let dir = tempfile::tempdir().unwrap();
        let peers = peers.clone();
        let timing = timing.clone();
        let config = NodeConfig { node_name, peers, timing, bootstrap: BootstrapMode::Peers, ..config(dir.path()) };
        nodes.push((Node::start(config, listener).await.unwrap(), dir));
    }
    for (node, _) in &nodes {
        ready(node).await;
    }
    nodes
}

/// Runs a future with a paused clock.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(future)
}
