//! Invariants that hold at any time, whatever is done to the nodes. One task for each node asks it ten times a second,
//! by its own address and never through the proxy, and records violations:
//!
//! - Acknowledged reports are found, and acknowledged evictions are not, on every node that has applied them.
//! - Digests at the same log index are equal on all nodes, across restarts too; so committed entries never change.
//! - A term has at most one leader. The term of a disk never decreases.
//! - Cluster time and the applied, committed and purged index never decrease while a process runs.
//! - purged <= snapshot <= applied <= committed; only while a received snapshot is loaded, its index is ahead.
//! - No log contains a panic.

use crate::cluster::Cluster;
use crate::options::sized;
use crate::producer::Producer;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{DigestRequest, StatusRequest, StatusResponse};
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a node may take to load a received snapshot.
const MAX_LOADING_TIME: Duration = Duration::from_secs(20);
/// Chains of each producer that each node is asked for in a poll.
const SAMPLES: usize = 3;
const MAX_REMEMBERED_DIGESTS: usize = 200_000;
const MAX_VIOLATIONS: usize = 50;

/// Everything that the nodes have reported so far.
#[derive(Default)]
struct Reported {
    /// By cluster id and term: the leader, and the node that reported it.
    leaders: BTreeMap<(Vec<u8>, u64), (u64, String)>,
    /// By cluster id and log index: the digest, and the node that reported it.
    digests: BTreeMap<(Vec<u8>, u64), (Vec<u8>, String)>,
    /// By node id: the highest term.
    terms: BTreeMap<u64, u64>,
    /// By node number: the last status.
    statuses: BTreeMap<usize, StatusResponse>,
    /// By node number: a moment, and a log index up to which everything is applied that the node had acknowledged
    /// before it. Only taken from ready nodes, since a restarted one has yet to apply what it had acknowledged.
    fences: BTreeMap<usize, (Instant, u64)>,
    violations: Vec<String>,
}

/// Checks a cluster until it is finished.
pub struct InvariantChecker {
    reported: Arc<Mutex<Reported>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
    logs: Vec<(String, PathBuf)>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    polls: AtomicU64,
    digests_compared: AtomicU64,
    chains: AtomicU64,
}

/// The checks of one node.
struct NodeChecker {
    number: usize,
    name: String,
    admin: AdminClient<Channel>,
    lookups: InferenceCacheClient<Channel>,
    producers: Vec<Producer>,
    reported: Arc<Mutex<Reported>>,
    counts: Arc<Counts>,
    rng: StdRng,
    last: Option<StatusResponse>,
    /// Since when the node has a newer snapshot than it has loaded.
    loading_since: Option<Instant>,
}

impl InvariantChecker {
    /// Starts to poll all nodes. Producer i reports to node i.
    pub fn start(cluster: &Cluster, producers: &[Producer]) -> Self {
        let (reported, stop, counts) =
            (Arc::<Mutex<Reported>>::default(), Arc::<AtomicBool>::default(), Arc::default());
        let checkers = cluster.nodes.iter().enumerate().map(|(number, node)| NodeChecker {
            number,
            name: node.name.clone(),
            admin: node.admin(),
            lookups: node.client(),
            producers: producers.to_vec(),
            reported: reported.clone(),
            counts: Arc::clone(&counts),
            rng: StdRng::seed_from_u64(number as u64),
            last: None,
            loading_since: None,
        });
        let tasks = checkers.map(|checker| tokio::spawn(checker.run(stop.clone()))).collect();
        let logs = cluster.nodes.iter().map(|node| (node.name.clone(), node.log_path())).collect();
        Self { reported, stop, tasks, logs, counts }
    }

    pub fn assert_no_violation(&self) {
        let violations = self.reported.lock().unwrap().violations.clone();
        assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
    }

    /// Stops, asserts that there was no violation and no panic, and returns how much was checked.
    pub async fn finish(mut self) -> String {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks.drain(..) {
            task.await.unwrap();
        }
        for (name, path) in &self.logs {
            let log = std::fs::read_to_string(path).unwrap_or_default();
            let panic = log.lines().find(|line| line.contains("panicked at"));
            assert!(panic.is_none(), "{name} panicked: {panic:?}");
        }
        self.assert_no_violation();
        let count = |counter: &AtomicU64| counter.load(Ordering::SeqCst);
        let (polls, digests) = (count(&self.counts.polls), count(&self.counts.digests_compared));
        assert!(polls > 0, "no node was polled");
        let chains = count(&self.counts.chains);
        format!("invariants held in {polls} polls, {digests} comparisons of digests and {chains} lookups of chains")
    }
}

impl Reported {
    fn violation(&mut self, text: String) {
        if self.violations.len() < MAX_VIOLATIONS {
            println!("VIOLATION {text}");
            self.violations.push(text);
        }
    }

    fn check_leader(&mut self, cluster: &[u8], term: u64, leader: u64, by: &str) {
        let key = (cluster.to_vec(), term);
        let (known, first) = self.leaders.entry(key).or_insert_with(|| (leader, by.to_owned())).clone();
        if known != leader {
            self.violation(format!("two leaders in term {term}: {known:016x} ({first}), {leader:016x} ({by})"));
        }
    }

    /// Returns true if another node had reported a digest of that index.
    fn check_digest(&mut self, cluster: &[u8], index: u64, digest: &[u8], by: &str) -> bool {
        while self.digests.len() > MAX_REMEMBERED_DIGESTS {
            self.digests.pop_first();
        }
        let key = (cluster.to_vec(), index);
        let Some((known, first)) = self.digests.get(&key).cloned() else {
            self.digests.insert(key, (digest.to_vec(), by.to_owned()));
            return false;
        };
        if known != digest {
            self.violation(format!("digests differ at {index}: {known:02x?} ({first}), {digest:02x?} ({by})"));
        }
        first != by
    }
}

impl NodeChecker {
    async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::SeqCst) {
            self.poll().await;
            tokio::time::sleep(POLL_INTERVAL * sized(3, 1)).await;
        }
    }

    async fn poll(&mut self) {
        let asked = Instant::now();
        let Ok(Ok(answer)) = tokio::time::timeout(ANSWER_TIMEOUT, self.admin.status(StatusRequest {})).await else {
            return;
        };
        let status = answer.into_inner();
        if status.cluster_id.is_empty() {
            self.last = None;
            return;
        }
        self.counts.polls.fetch_add(1, Ordering::Relaxed);
        self.loading_since = match self.loading_since {
            _ if status.snapshot_index <= status.applied_index => None,
            since => since.or(Some(asked)),
        };
        self.check_status(&status);
        {
            let mut reported = self.reported.lock().unwrap();
            reported.statuses.insert(self.number, status.clone());
            if status.ready {
                reported.fences.insert(self.number, (asked, status.applied_index));
            }
        }
        // A node that is killed or paused meanwhile doesn't answer.
        let _timeout = tokio::time::timeout(ANSWER_TIMEOUT, self.compare_digests(&status)).await;
        let _timeout = tokio::time::timeout(ANSWER_TIMEOUT, self.look_up_chains(&status)).await;
        self.last = Some(status);
    }

    /// Compares a status with itself, with the node's last one, and with what other nodes reported.
    fn check_status(&self, status: &StatusResponse) {
        let mut reported = self.reported.lock().unwrap();
        let (name, cluster) = (&self.name, &status.cluster_id);
        let indexes = [status.purged_index, status.snapshot_index, status.applied_index, status.committed_index];
        let [purged, snapshot, applied, committed] = indexes;
        let is_loading = self.loading_since.is_some_and(|since| since.elapsed() < MAX_LOADING_TIME);
        if purged > snapshot || applied > committed || (snapshot > applied && !is_loading) {
            reported.violation(format!("{name}: purged, snapshot, applied, committed index: {indexes:?}"));
        }
        if status.role == "leader" {
            reported.check_leader(cluster, status.term, status.node_id, name);
        }
        if let Some(leader) = status.leader {
            reported.check_leader(cluster, status.term, leader, name);
        }
        let highest = reported.terms.entry(status.node_id).or_default();
        *highest = status.term.max(*highest);
        let highest = *highest;
        if status.term < highest && status.term > 0 {
            reported.violation(format!("{name}: the term decreased from {highest} to {}", status.term));
        }
        if let Some(last) = self.last.as_ref().filter(|last| last.start_id == status.start_id) {
            let pairs = [
                ("cluster time", last.cluster_time_us, status.cluster_time_us),
                ("applied index", last.applied_index, status.applied_index),
                ("committed index", last.committed_index, status.committed_index),
                ("purged index", last.purged_index, status.purged_index),
            ];
            for (what, before, now) in pairs.into_iter().filter(|(_, before, now)| now < before) {
                reported.violation(format!("{name}: {what} decreased from {before} to {now}"));
            }
        }
        reported.check_digest(cluster, status.applied_index, &status.digest, name);
    }

    /// Asks for the digest at an index that all nodes have applied, so that digests are compared under load too.
    async fn compare_digests(&mut self, status: &StatusResponse) {
        let common = {
            let reported = self.reported.lock().unwrap();
            let same_cluster = reported.statuses.values().filter(|other| other.cluster_id == status.cluster_id);
            same_cluster.map(|other| other.applied_index).min()
        };
        let Some(index) = common.filter(|index| *index > 0) else { return };
        let Ok(answer) = self.admin.digest(DigestRequest { index: Some(index) }).await else { return };
        let digest = answer.into_inner().digest;
        let compared = self.reported.lock().unwrap().check_digest(&status.cluster_id, index, &digest, &self.name);
        self.counts.digests_compared.fetch_add(u64::from(compared), Ordering::Relaxed);
    }

    /// Looks up chains that were acknowledged by nodes at a log index that this node has applied.
    async fn look_up_chains(&mut self, status: &StatusResponse) {
        for (number, producer) in self.producers.clone().into_iter().enumerate() {
            let fence = self.reported.lock().unwrap().fences.get(&number).copied();
            let Some((until, index)) = fence.filter(|(_, index)| *index <= status.applied_index) else { continue };
            let (checked, mismatches) =
                producer.check_samples(&self.lookups, until, index, SAMPLES, &mut self.rng).await;
            self.counts.chains.fetch_add(checked as u64, Ordering::Relaxed);
            if mismatches.is_empty() || !self.is_same_process(status).await {
                continue;
            }
            let mut reported = self.reported.lock().unwrap();
            for mismatch in mismatches {
                let own = status.applied_index;
                reported.violation(format!("{} at index {own}, n{number} was at {index}: {mismatch}", self.name));
            }
        }
    }

    /// False if the node was restarted after it gave this status: then it may have applied less.
    async fn is_same_process(&mut self, status: &StatusResponse) -> bool {
        let again = tokio::time::timeout(ANSWER_TIMEOUT, self.admin.status(StatusRequest {})).await;
        let again = again.ok().and_then(Result::ok).map(tonic::Response::into_inner);
        again.is_some_and(|again| again.start_id == status.start_id)
    }
}
