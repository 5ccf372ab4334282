//! Samples the readiness of the node, for /readyz and grpc.health.v1. Calls read the latest sample without a lock
//! instead of asking the node.

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use prefixd_raft::Node;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::HeaderValue;

/// Time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum time for which a starting node makes callers wait for its readiness. An election takes about half of it.
pub const MAX_START_DELAY: Duration = Duration::from_secs(4);

/// Readiness of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The node accepts requests.
    Ready,
    /// The node isn't ready, with the reason.
    Unready(String),
    /// The node is stopping, and won't be ready again.
    Stopping,
}

/// Periodic samples of the node's health, shared by all ports.
#[derive(Debug)]
pub struct HealthSampler {
    sample: ArcSwap<Sample>,
    readiness: watch::Sender<Readiness>,
    stopping: CancellationToken,
    /// See [`HealthSampler::freeze`]. Locked while a sample is taken, so that none overwrites the frozen sample.
    is_frozen: Mutex<bool>,
    startup_steps: Mutex<Vec<StartupStep>>,
}

/// A step that must end before the node is ready.
#[derive(Debug)]
struct StartupStep {
    description: &'static str,
    done: CancellationToken,
}

/// State of the node at one moment.
#[derive(Debug)]
pub struct Sample {
    /// Value of the cluster header in responses: the id in hexadecimal. A node without a cluster sends it empty.
    pub cluster_header: HeaderValue,
    /// Time since the node first became ready; `None` until then.
    pub ready_for: Option<Duration>,
    /// True if the node can't write: it [has a disk problem](Node::has_disk_problem), or has left its data directory to
    /// the new process of an upgrade.
    pub is_read_only: bool,
    /// `None` for a sole voter, which never loses contact, however old the sample is.
    leader_silence: Option<Duration>,
    taken_at: Instant,
}

impl Sample {
    fn take(node: &Node, ready_for: Option<Duration>) -> Self {
        // Hexadecimal digits are always a valid header value.
        let cluster = node.cluster_id().and_then(|id| format!("{id:032x}").parse().ok());
        Self {
            cluster_header: cluster.unwrap_or_else(|| HeaderValue::from_static("")),
            ready_for,
            is_read_only: node.has_disk_problem(),
            // A sole voter reports zero.
            leader_silence: Some(node.leader_silence()).filter(|silence| !silence.is_zero()),
            taken_at: Instant::now(),
        }
    }

    /// Returns [`Node::leader_silence`], extrapolated to the present.
    pub fn leader_silence(&self) -> Duration {
        self.leader_silence.map_or(Duration::ZERO, |silence| silence + self.taken_at.elapsed())
    }
}

impl HealthSampler {
    /// Takes the first sample. The node is unready before [`Self::run`] starts, and after `stopping` is cancelled.
    pub fn new(node: &Node, stopping: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            sample: ArcSwap::from_pointee(Sample::take(node, None)),
            readiness: watch::Sender::new(current_readiness(node, Some("starting"))),
            stopping,
            is_frozen: Mutex::new(false),
            startup_steps: Mutex::default(),
        })
    }

    /// Keeps the node unready until the returned token is cancelled. Callers see `description` as the reason.
    pub fn delay_readiness(&self, description: &'static str) -> CancellationToken {
        let done = CancellationToken::new();
        self.startup_steps.lock().push(StartupStep { description, done: done.clone() });
        done
    }

    fn pending_step(&self) -> Option<&'static str> {
        self.startup_steps.lock().iter().find(|step| !step.done.is_cancelled()).map(|step| step.description)
    }

    /// Returns the latest sample.
    pub fn sample(&self) -> arc_swap::Guard<Arc<Sample>> {
        self.sample.load()
    }

    /// Returns a receiver of the readiness and its changes.
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.readiness.subscribe()
    }

    /// Keeps the current readiness, and marks the index as read-only. The process serves without its data directory
    /// during an upgrade, which load balancers must not notice.
    pub fn freeze(&self, node: &Node) {
        *self.is_frozen.lock() = true;
        let sample = Sample::take(node, self.sample().ready_for);
        self.sample.store(Arc::new(Sample { is_read_only: true, ..sample }));
    }

    /// Takes samples until the node stops, then reports [`Readiness::Stopping`] unless the sampler is frozen.
    pub async fn run(self: Arc<Self>, node: Node) {
        let mut first_ready_at: Option<Instant> = None;
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.stopping.run_until_cancelled(ticks.tick()).await.is_some() {
            let is_frozen = self.is_frozen.lock();
            if *is_frozen {
                continue;
            }
            let current = current_readiness(&node, self.pending_step());
            if current == Readiness::Ready {
                first_ready_at.get_or_insert_with(Instant::now);
            }
            let ready_for = first_ready_at.map(|at| at.elapsed());
            self.sample.store(Arc::new(Sample::take(&node, ready_for)));
            self.readiness.send_if_modified(|last| {
                let changed = *last != current;
                last.clone_from(&current);
                changed
            });
        }
        if !*self.is_frozen.lock() {
            self.readiness.send_replace(Readiness::Stopping);
        }
    }
}

/// Waits until the node is ready or stops. Gives up after [`MAX_START_DELAY`], because a node without a quorum must
/// still serve.
pub async fn wait_for_start(mut readiness: watch::Receiver<Readiness>) {
    let has_started = |now: &Readiness| matches!(now, Readiness::Ready | Readiness::Stopping);
    _ = tokio::time::timeout(MAX_START_DELAY, readiness.wait_for(has_started)).await;
}

/// Combines the readiness of the Raft node with the `pending` startup step.
fn current_readiness(node: &Node, pending: Option<&str>) -> Readiness {
    match node.unready_reason() {
        None => pending.map_or(Readiness::Ready, |step| Readiness::Unready(step.into())),
        Some(_) if node.is_stopping() => Readiness::Stopping,
        Some(reason) => Readiness::Unready(reason),
    }
}
