//! The process of a host. It starts a [`Node`], and does what the server does when the node fails, must rejoin, or is
//! to be recovered. A process that ends by itself is started again.

use crate::config::{NodeConfig, Timing};
use crate::consensus::instance::Raft;
use crate::membership::bootstrap_decision::DiskState;
use crate::simulation::checker::{self, Checker};
use crate::simulation::executor::{self, Group, ROOT_GROUP, TaskId, chance, pause_ms, pick, random_in};
use crate::simulation::hosts::{self, Host};
use crate::simulation::recoveries;
use crate::simulation::world::{Invariant, Limit, check, count, fail, trace, world};
use crate::types::TypeConfig;
use crate::{Limits, Node, invariants};
use openraft::RaftMetrics;
use prefixd_index::command::ClusterMeta;
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

/// The default timing, except for more frequent sweeps and audits.
pub(super) fn timing() -> Timing {
    Timing { sweep_interval: Duration::from_secs(3), audit_interval: Duration::from_secs(5), ..Timing::default() }
}

pub(super) struct Process {
    pub(super) host: Rc<Host>,
    /// The group of all its tasks.
    pub(super) group: Group,
    /// The task that stands for the thread that owns the index.
    pub(super) apply_task: Cell<TaskId>,
    /// True while that thread gets no CPU time. It continues as soon as another thread waits for it.
    pub(super) is_apply_stalled: Cell<bool>,
    /// Requests a planned stop.
    pub(super) stop: Notify,
    node: OnceCell<Node>,
    /// The applied log index that the checker has last seen.
    checked_index: Cell<u64>,
    has_run_raft: Cell<bool>,
}

fn config(host: &Host) -> Option<NodeConfig> {
    let flags = host.flags.borrow().clone()?;
    let parameters = &world().parameters;
    let meta = ClusterMeta {
        default_ttl_us: parameters.ttl.as_micros() as u64,
        max_entries: parameters.max_entries,
        ..ClusterMeta::default()
    };
    let limits = Limits {
        entry_bytes: 2_000,
        snapshot_log_entries: parameters.snapshot_entries,
        keep_log_entries: parameters.keep_entries,
        snapshot_lag_bytes: 10_000,
        ..Limits::default()
    };
    Some(NodeConfig {
        node_name: host.peer().name,
        peers: flags.peers.iter().map(|number| hosts::host(*number).peer()).collect(),
        members: super::operator::wanted_members(),
        bootstrap: flags.bootstrap,
        advertise_addr: Some(host.peer().addr),
        meta,
        timing: timing(),
        limits,
        ..crate::test_nodes::config(&host.disk.dir)
    })
}

/// Starts the process of a host, unless it runs or the host isn't in use.
pub(super) fn start(host: &Rc<Host>) {
    if host.process().is_some() {
        return;
    }
    let Some(config) = config(host) else { return };
    if host.ip.get().is_none() {
        host.take_free_address();
    }
    // The operator deletes these files in time.
    _ = std::fs::remove_dir_all(host.disk.dir.join("damaged-1"));
    let process = Rc::new(Process {
        host: host.clone(),
        group: executor::new_group(),
        apply_task: Cell::default(),
        is_apply_stalled: Cell::default(),
        stop: Notify::new(),
        node: OnceCell::new(),
        checked_index: Cell::default(),
        has_run_raft: Cell::default(),
    });
    trace("start", host.number, (process.group, 0));
    host.process.replace(Some(process.clone()));
    executor::spawn_in(process.group, process.run_node(config));
}

pub(super) fn start_all() {
    for host in hosts::in_use() {
        start(&host);
    }
}

/// Ends the process of a host. Its connections are reset, and its log loses unsynced changes.
fn end(host: &Host) {
    let Some(process) = host.process.take() else { return };
    executor::kill(process.group);
    host.disk.lose_power();
    // A scenario may still hold the node, and with it the lock of the directory.
    if let Some(node) = process.node.get() {
        node.inner.membership.bootstrap_state.close().unlock().unwrap();
    }
}

pub(super) fn crash(host: &Host) {
    if host.process().is_none() {
        return;
    }
    count("crash", host.number, (0, 0));
    end(host);
    if world().conditions.get().changes_addresses {
        host.ip.set(None);
    }
}

/// Crashes a host, and starts it again after at most `longest`.
pub(super) fn crash_for(host: &Rc<Host>, longest: Duration) {
    crash(host);
    let host = host.clone();
    executor::spawn_in(ROOT_GROUP, async move {
        sleep(random_in(Duration::ZERO..=longest)).await;
        start(&host);
    });
}

/// Crashes a host, and replaces its disk by an empty one.
pub(super) fn lose_disk(host: &Host) {
    count("a disk is lost", host.number, (0, 0));
    crash(host);
    host.disk.erase();
}

/// The processes that run Raft.
pub(super) fn members() -> Vec<Rc<Process>> {
    hosts::all().iter().filter_map(|host| host.member()).collect()
}

pub(super) fn random_member() -> Option<Rc<Process>> {
    let members = members();
    (!members.is_empty()).then(|| pick(&members))
}

/// A process that takes itself for the leader.
pub(super) fn leader() -> Option<Rc<Process>> {
    members().into_iter().find(|process| process.is_leader())
}

/// Handles an error of the executor, such as a panic of the current task.
pub(super) fn on_error(message: &str) {
    match Process::try_current() {
        Some(process) => process.exit(message),
        None => fail(Invariant::Progress, message.to_owned()),
    }
}

impl Process {
    /// The process of the current task.
    pub(super) fn try_current() -> Option<Rc<Self>> {
        let group = executor::current_group();
        world().hosts.iter().find_map(|host| host.process().filter(|process| process.group == group))
    }

    pub(super) fn current() -> Rc<Self> {
        Self::try_current().expect("the current task belongs to no process")
    }

    /// The node, once it has opened its disk.
    pub(super) fn node(&self) -> Option<Node> {
        self.node.get().cloned()
    }

    pub(super) fn raft(&self) -> Option<Raft> {
        self.node.get()?.inner.context.raft()
    }

    pub(super) fn metrics(&self) -> Option<RaftMetrics<TypeConfig>> {
        self.node.get()?.inner.context.metrics()
    }

    pub(super) fn cluster_id(&self) -> Option<u128> {
        self.node.get()?.cluster_id()
    }

    /// The checker of this member's cluster.
    pub(super) fn checker(&self) -> Rc<RefCell<Checker>> {
        checker::of_cluster(self.cluster_id().unwrap())
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.get().is_some_and(Node::is_leader)
    }

    pub(super) fn is_listening(&self) -> bool {
        let is_running = self.host.process().is_some_and(|running| running.group == self.group);
        is_running && self.node.get().is_some_and(|node| !node.inner.context.stopped.is_cancelled())
    }

    /// Starts a task in this process. Its result is `None` if the process ends first.
    pub(super) fn run<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        task: F,
    ) -> impl Future<Output = Option<T>> + use<T, F> {
        let (sender, result) = oneshot::channel();
        executor::spawn_in(self.group, async move { _ = sender.send(task.await) });
        async { result.await.ok() }
    }

    async fn run_node(self: Rc<Self>, config: NodeConfig) {
        // The simulated network passes requests to the node's services.
        let node = match Node::open_and_start(config, self.host.addr(), |_| Ok(())).await {
            Ok(node) => self.node.get_or_init(|| node),
            Err(error) => return self.exit(&error.to_string()),
        };
        self.checked_index.set(node.applied_index());
        executor::spawn(self.clone().watch_identity());
        executor::spawn(self.clone().watch_start_of_raft());
        tokio::select! {
            biased;
            error = node.exit_required() => return self.exit(&error.to_string()),
            () = self.stop.notified() => {
                node.stop().await;
                count("planned stop", self.host.number, (0, 0));
                return crash_for(&self.host, Duration::from_secs(3));
            }
            lost_voters = node.recovery_requested() => {
                if let Err(error) = release_data_dir(node).await {
                    return self.exit(&error.to_string());
                }
                recoveries::recover_data_dir(&self, &lost_voters).await;
            }
            () = node.rejoin_required() => {
                if let Err(error) = release_data_dir(node).await {
                    return self.exit(&error.to_string());
                }
                node.move_files_aside().await.unwrap();
                count("files moved aside", self.host.number, (0, 0));
            }
        }
        end(&self.host);
        start(&self.host);
    }

    /// Ends this process with an error. That is expected only after a fault of the disk, or outside of a cluster.
    fn exit(&self, error: &str) {
        let host = &self.host;
        trace(error, host.number, (0, 0));
        let has_started = self.has_run_raft.get() && self.checked_index.get() > 0;
        let starts_on_full_disk = !has_started && host.disk.faults.is_full.get();
        let has_disk_fault = starts_on_full_disk || host.disk.log().is_some_and(|log| log.has_failed_for_good());
        let is_refused = self.node.get().is_some() && host.cluster_id().is_none();
        if error.contains(invariants::BROKEN) {
            fail(Invariant::Asserted, format!("host {} has ended: {error}", host.number));
        } else if error.contains("panicked") || !(has_disk_fault || is_refused) {
            fail(Invariant::Alive, format!("host {} has ended: {error}", host.number));
        } else if has_disk_fault {
            count("process ended by a disk failure", host.number, (0, 0));
        } else {
            count("process ended for its operator to act", host.number, (0, 0));
            host.last_error.replace(Some(error.to_owned()));
        }
        end(host);
        let host = host.clone();
        executor::spawn_in(ROOT_GROUP, async move {
            pause_ms(100..=3_000).await;
            start(&host);
        });
    }

    /// Checks each change of the identity or the promise. The process may die before it acts on the change.
    async fn watch_identity(self: Rc<Self>) {
        let mut states = self.node().unwrap().inner.membership.bootstrap_state.watch();
        let mut known_cluster = states.borrow().cluster_id;
        loop {
            let DiskState { cluster_id, promise, .. } = states.borrow_and_update().clone();
            if let Some(cluster_id) = cluster_id {
                checker::of_cluster(cluster_id).borrow_mut().record_founders(promise.as_ref());
            }
            if std::mem::replace(&mut known_cluster, cluster_id) != cluster_id {
                count("cluster adopted", self.host.number, (0, 0));
            }
            let mut clusters = hosts::clusters();
            clusters.retain(|id| !crate::cluster_id::is_recovered(*id));
            check(Invariant::OneCluster, clusters.len() <= 1, || format!("there are the clusters {clusters:x?}"));
            states.changed().await.unwrap();
            if chance(world().conditions.get().deaths_at_writes) {
                return crash_for(&self.host, Duration::from_secs(3));
            }
        }
    }

    /// Notes that the node takes part in Raft, and whether it does so with an old copy of its disk.
    async fn watch_start_of_raft(self: Rc<Self>) {
        let me = self.node().unwrap().inner.context.raft.wait_until_running().await.me;
        self.has_run_raft.set(true);
        if self.host.disk.rolled_back_id.get() == Some(me.node_id) {
            count("an old copy takes part", self.host.number, (0, 0));
            world().reach_limit(Limit::UnnoticedCopy);
        }
    }

    /// Shows the checker what the node has applied since the last call.
    pub(super) fn check_applied(&self) {
        let Some(node) = self.node.get() else { return };
        let applied_index = node.applied_index();
        let first_index = self.checked_index.replace(applied_index) + 1;
        if first_index <= applied_index {
            self.checker().borrow_mut().check_applied(&self.host, node, first_index..=applied_index);
        }
    }
}

async fn release_data_dir(node: &Node) -> Result<(), crate::ReleaseError> {
    node.stop().await;
    // The release blocks until no snapshot is being received, and blocking would stop the whole simulation.
    let disk = &Process::current().host.disk;
    tokio::time::sleep_until(disk.end_of_next_sync() + Duration::from_millis(10)).await;
    node.release_data_dir().await
}
