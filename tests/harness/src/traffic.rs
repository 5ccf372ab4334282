//! Traffic on every node of a cluster: a producer and a gateway each, and the checks at its end.

use crate::cluster::{Cluster, WAIT_LIMIT};
use crate::invariants::InvariantChecker;
use crate::options::sized;
use crate::producer::{Availability, Gateway, Producer};
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

/// Flag of nodes in a scenario that can take longer than the default time to live: expired entries would count as lost.
pub const NO_EXPIRY: &str = "--default-ttl=24h";

/// Producers, gateways and the invariant checker of one cluster.
pub struct Traffic {
    pub producers: Vec<Producer>,
    gateways: Vec<Gateway>,
    checker: Option<InvariantChecker>,
    /// An error that producers may see beside UNAVAILABLE.
    allowed_error: Option<Code>,
    writable: Availability,
    readable: Availability,
    stop: Arc<AtomicBool>,
    producing: Vec<JoinHandle<()>>,
    looking_up: Vec<JoinHandle<Vec<Status>>>,
}

impl Traffic {
    /// Starts it, with the invariant checker. Nodes that don't run get traffic from [`Traffic::node_up`] on.
    pub fn start(cluster: &Cluster) -> Self {
        let mut traffic = Self::start_unchecked(cluster);
        traffic.checker = Some(InvariantChecker::start(cluster, &traffic.producers));
        traffic
    }

    /// Starts it without the invariant checker, for scenarios in which a node may break an invariant for a moment.
    pub fn start_unchecked(cluster: &Cluster) -> Self {
        let is_running = || cluster.nodes.iter().map(|node| node.is_running());
        let mut traffic = Self {
            producers: (0..cluster.nodes.len()).map(Producer::new).collect(),
            gateways: cluster.nodes.iter().map(|_| Gateway::default()).collect(),
            checker: None,
            allowed_error: None,
            writable: Availability::new(is_running()),
            readable: Availability::new(is_running()),
            stop: Arc::default(),
            producing: Vec::new(),
            looking_up: Vec::new(),
        };
        for (i, node) in cluster.nodes.iter().enumerate() {
            let (writable, readable, stop) = (traffic.writable.clone(), traffic.readable.clone(), traffic.stop.clone());
            let producer = traffic.producers[i].clone().run(node.client(), i, writable, stop.clone());
            traffic.producing.push(tokio::spawn(producer));
            let gateway = traffic.gateways[i].clone().run(node.client(), i, readable, stop);
            traffic.looking_up.push(tokio::spawn(gateway));
        }
        traffic
    }

    /// Lets producers see RESOURCE_EXHAUSTED, for scenarios with full disks.
    pub fn allow_resource_exhausted(mut self) -> Self {
        self.allowed_error = Some(Code::ResourceExhausted);
        self
    }

    /// Must be called before a node is taken down: its calls may fail from now on, and no new ones are made.
    pub fn node_down(&self, node: usize) {
        self.writable.set(node, false);
        self.readable.set(node, false);
    }

    /// Must be called after a node is ready again: from now on its lookups must not fail.
    pub fn node_up(&self, node: usize) {
        self.writable.set(node, true);
        self.readable.set(node, true);
    }

    /// Stops the lookups on a node; its producer goes on.
    pub fn lookups_down(&self, node: usize) {
        self.readable.set(node, false);
    }

    /// Lookups on a node must not fail from now on.
    pub fn lookups_up(&self, node: usize) {
        self.readable.set(node, true);
    }

    /// Lets the producer of a restarted node go on before the node is ready.
    pub fn writes_up(&self, node: usize) {
        self.writable.set(node, true);
    }

    /// Waits until each of these nodes has acknowledged this many more calls; at full size, that many for each node.
    pub async fn wait_acknowledged(&self, nodes: &[usize], calls: usize, cluster: &Cluster) {
        let calls = sized(calls, calls * nodes.len());
        join_all(nodes.iter().map(|node| self.producers[*node].wait_acknowledged(calls, cluster))).await;
        self.assert_invariants();
    }

    /// Waits until each of these nodes has acknowledged a call that began after `since`. Returns the longest wait.
    pub async fn wait_writes_since(&self, nodes: &[usize], since: Instant, cluster: &Cluster) -> Duration {
        let first = |node: &usize| self.producers[*node].first_acknowledged_since(since);
        let attempt = async || nodes.iter().map(first).collect::<Option<Vec<_>>>().ok_or(format!("{nodes:?}"));
        cluster.wait("writes on all of these nodes", attempt).await.into_iter().max().unwrap_or_default()
    }

    /// Waits for 50 more answered lookups.
    pub async fn wait_lookups(&self, cluster: &Cluster) {
        let answered = || self.gateways.iter().map(Gateway::answered).sum::<usize>();
        let target = answered() + 50;
        let attempt = async || if answered() >= target { Ok(()) } else { Err(format!("{} answered", answered())) };
        cluster.wait("answers to lookups", attempt).await;
    }

    /// Longest time without an acknowledgement since then, on any of these nodes.
    pub fn longest_write_gap(&self, nodes: &[usize], since: Instant) -> Duration {
        nodes.iter().map(|node| self.producers[*node].longest_gap(since)).max().unwrap_or_default()
    }

    /// Durations of the lookups that these nodes answered between two moments.
    pub fn lookup_durations(&self, nodes: &[usize], from: Instant, to: Instant) -> Vec<Duration> {
        nodes.iter().flat_map(|node| self.gateways[*node].durations(from, to)).collect()
    }

    /// Fails if the invariant checker found a violation so far.
    pub fn assert_invariants(&self) {
        self.checker.iter().for_each(InvariantChecker::assert_no_violation);
    }

    /// Stops the traffic and asserts everything: no lookup failed on an available node, digests are equal, all that was
    /// acknowledged is found on every running node, no node panicked, no invariant was violated. Returns a summary.
    pub async fn finish(self, cluster: &Cluster) -> String {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.producing {
            tokio::time::timeout(WAIT_LIMIT, task).await.expect("a producer stops").unwrap();
        }
        for (i, task) in self.looking_up.into_iter().enumerate() {
            let errors = task.await.unwrap();
            assert!(errors.is_empty(), "lookups failed on n{i} while it was available: {errors:?}\n{}", cluster.logs());
        }
        let index = cluster.assert_digests_equal().await;
        let mut chains = 0;
        for producer in &self.producers {
            chains += producer.assert_all_found(cluster).await;
            let errors = producer.errors.lock().unwrap().clone();
            let unexpected: Vec<_> = errors.iter().filter(|error| Some(error.code()) != self.allowed_error).collect();
            assert!(unexpected.is_empty(), "unexpected errors of a producer: {unexpected:?}\n{}", cluster.logs());
        }
        cluster.assert_no_panic();
        let checked = match self.checker {
            Some(checker) => checker.finish().await,
            None => "invariants not checked".into(),
        };
        let lookups: usize = self.gateways.iter().map(Gateway::answered).sum();
        let calls: usize = self.producers.iter().map(Producer::acknowledged).sum();
        assert!(lookups > 0 && chains > 0, "{lookups} lookups, {chains} chains");
        format!(
            "{calls} calls acknowledged, {chains} chains found on every node at log index {index}, {lookups} lookups, \
             none failed; {checked}"
        )
    }
}
