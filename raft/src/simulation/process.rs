//! Process of one node: creates or joins a cluster with the product's own loops, then runs a [`Node`] as a member. It ends in
//! a crash or by itself, as the product does when its disk fails, and is started again.

use crate::config::Peer;
use crate::membership::bootstrap_decision::NodeIdentity;
use crate::membership::bootstrap_loop::{BootstrapError, Bootstrapped, Bootstrapper};
use crate::membership::bootstrap_state::BootstrapState;
use crate::membership::initial_members::initialize_raft;
use crate::membership::join_member::must_become_voter;
use crate::membership::peers::{PeerAnswer, PeerState};
use crate::membership::raft_metrics::announced_members;
use crate::membership::rejoin::detect_replacement;
use crate::simulation::bootstrap::{SimFiles, SimPeers};
use crate::simulation::executor;
use crate::simulation::node::{self, Node, timing};
use crate::simulation::old_disks;
use crate::simulation::world::{Invariant, World};
use crate::transport::disk_history::{DiskHistory, DiskState};
use crate::types::member_from_wire;
use openraft::async_runtime::watch::WatchReceiver;
use rand::rngs::StdRng;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// A running process.
pub(super) struct Process {
    /// The id of its disk and its node.
    pub(super) id: u64,
    pub(super) group: u32,
    pub(super) identity: NodeIdentity,
    pub(super) bootstrap: Arc<BootstrapState<SimFiles>>,
    /// What it knows of the disks of its peers.
    pub(super) disk_history: DiskHistory,
    /// True if the process only waits to rejoin with an empty disk.
    pub(super) has_untrusted_disk: bool,
    /// Reason why the process is not a member yet.
    waiting_for: watch::Receiver<Option<String>>,
    node: OnceLock<Arc<Node>>,
}

/// Starts the process of a disk, unless it runs or the disk is in no host any more.
pub(super) fn start(world: &Arc<World>, id: u64) {
    let disk = world.disk(id);
    start_with(world, id, disk.cluster_id().filter(|_| disk.is_damaged.load(SeqCst)));
}

/// Starts a process. With `rejoins`, it distrusts its disk, and waits to rejoin that cluster.
fn start_with(world: &Arc<World>, id: u64, rejoins: Option<u128>) {
    let disk = world.disk(id);
    if world.process(id).is_some() || world.hosts.disk_of(disk.host) != Some(id) {
        return;
    }
    let group = world.new_group();
    world.trace("start", id, (u64::from(group), 0));
    disk.drop_foreign_snapshots();
    disk.check(world);
    disk.count_start();
    let identity = world.hosts.identity(disk.host);
    let bootstrap = Arc::new(BootstrapState::open(SimFiles { disk: disk.clone(), world: world.clone() }).unwrap());
    let bootstrapper = Arc::new(Bootstrapper {
        peers: identity.peer_names.iter().map(|name| Peer { name: name.clone(), addr: String::new() }).collect(),
        identity: identity.clone(),
        addr: String::new(),
        state: bootstrap.clone(),
        net: SimPeers { host: disk.host, world: world.clone() },
        call_timeout: world.conditions().bootstrap_call_timeout,
        waiting: watch::Sender::default(),
    });
    let waiting_for = bootstrapper.waiting.subscribe();
    let process = Arc::new(Process {
        id,
        group,
        identity,
        bootstrap,
        disk_history: DiskHistory::default(),
        has_untrusted_disk: rejoins.is_some(),
        waiting_for,
        node: OnceLock::new(),
    });
    world.add_process(process.clone());
    let world = world.clone();
    executor::spawn_in(group, async move {
        if rejoins.is_some() {
            while !bootstrapper.may_rejoin(rejoins).await {
                executor::sleep(timing().election_min).await;
            }
            world.count("files moved aside", id, (0, 0));
            return process.replace(&world, move |world| start(world, lose_disk(world, id)));
        }
        match process.run(&world, &bootstrapper).await {
            Ok(()) => {}
            Err(BootstrapError::Disk(_)) => restart(&world, id, group, "process ended by a disk failure"),
            Err(_) => {
                world.needs_operator.lock().unwrap().insert(id);
                restart(&world, id, group, "process ended for its operator to act");
            }
        }
    });
}

/// Cuts the power of a node.
pub(super) fn crash(world: &World, id: u64) {
    let Some(process) = world.remove_process(id) else { return };
    world.count("crash", id, (u64::from(process.group), 0));
    executor::kill(process.group);
    drop(process);
    world.disk(id).lose_unsynced(world);
}

/// Cuts the power of a node, and starts it again after 20 ms to `longest`.
pub(super) fn crash_for(world: &Arc<World>, id: u64, longest: Duration) {
    crash(world, id);
    let (world, pause) = (world.clone(), executor::random_duration(Duration::from_millis(20), longest));
    executor::spawn_in(executor::ROOT_GROUP, async move {
        executor::sleep(pause).await;
        start(&world, id);
    });
}

/// Replaces a disk by an empty one, whose id it returns. The process of the lost disk ends.
pub(super) fn lose_disk(world: &World, id: u64) -> u64 {
    let host = world.host_of(id);
    let new = world.new_disk(host);
    world.hosts.change(host, |host| host.disk = new);
    world.count("a disk is lost", id, (host, new));
    crash(world, id);
    new
}

/// Ends a process that stops by itself, and starts it again within a second. `group` is its own, because it may have crashed
/// already.
pub(super) fn restart(world: &Arc<World>, id: u64, group: u32, why: &'static str) {
    let world = world.clone();
    executor::spawn_in(executor::ROOT_GROUP, async move {
        if world.process(id).is_some_and(|process| process.group == group) {
            world.count(why, id, (0, 0));
            crash_for(&world, id, Duration::from_secs(1));
        }
    });
}

impl Process {
    pub(super) fn cluster_id(&self) -> Option<u128> {
        self.bootstrap.state().cluster_id
    }

    /// The node, once this process is a member.
    pub(super) fn node(&self) -> Option<Arc<Node>> {
        self.node.get().cloned()
    }

    /// Reason why the process is not a member yet; empty if it is one.
    pub(super) fn waiting_for(&self) -> String {
        self.waiting_for.borrow().clone().unwrap_or_default()
    }

    /// State of the disk, as a node presents it before Raft runs.
    pub(super) fn disk_state(&self, world: &World) -> DiskState {
        let disk = world.disk(self.id);
        let (vote, last) = disk.log(|log| (log.vote, log.last()));
        DiskState {
            node_id: self.id,
            incarnation: disk.starts(),
            start_id: self.group.into(),
            vote_term: vote.map_or(0, |vote| vote.term),
            last: last.max(disk.snapshots().first().and_then(|snapshot| snapshot.manifest.last)),
            is_starting: true,
        }
    }

    /// Answers a peer's question for its state.
    pub(super) fn status(&self) -> PeerAnswer {
        let mut state = self.bootstrap.peer_state();
        if let (PeerState::Member { members, leader, .. }, Some(node)) = (&mut state, self.node()) {
            let metrics = node.raft().metrics().borrow_watched().clone();
            let known = announced_members(&metrics);
            if !known.is_empty() {
                *members = known.into_iter().map(member_from_wire).collect();
            }
            *leader = metrics.current_leader;
        }
        let NodeIdentity { name, peer_names, .. } = self.identity.clone();
        PeerAnswer { name, node_id: self.id, peer_names, state }
    }

    async fn run(
        self: &Arc<Self>,
        world: &Arc<World>,
        bootstrapper: &Arc<Bootstrapper<SimPeers, SimFiles>>,
    ) -> Result<(), BootstrapError> {
        let mut rng: StdRng = executor::new_rng();
        let bootstrapped = bootstrapper.bootstrap(&mut rng).await?;
        if world.conditions().checks_old_disks {
            if old_disks::is_outdated(world, self).await {
                self.distrust_disk(world, Some(bootstrapped.cluster_id));
                return Ok(());
            }
            executor::spawn(self.clone().watch_for_replacement(world.clone(), bootstrapper.clone()));
        }
        let node = match node::start(world, self, bootstrapped.cluster_id).await {
            Ok(node) => node,
            Err(why) => {
                // As in a real node, a disk that fails or fills up while Raft starts ends the process.
                if world.disk(self.id).failure().is_some() {
                    restart(world, self.id, self.group, "process ended by a disk failure");
                } else {
                    world.fail(Invariant::Alive, format!("node {} does not start: {why}", self.id));
                }
                return Ok(());
            }
        };
        assert!(self.node.set(node.clone()).is_ok());
        if let Some(promise) = &bootstrapped.initial_members {
            if let Err(why) = initialize_raft(&node.raft(), promise).await {
                world.check(Invariant::Alive, node.has_disk_failure(), || {
                    format!("node {} can't create its cluster: {why}", self.id)
                });
                restart(world, self.id, self.group, "process ended by a disk failure");
                return Ok(());
            }
            self.bootstrap.finish_bootstrap()?;
        }
        self.stay_voter(bootstrapper, &bootstrapped, &node, &mut rng).await
    }

    /// Ends this process unless it has crashed already, and then calls `start_next`.
    fn replace(&self, world: &Arc<World>, start_next: impl FnOnce(&Arc<World>) + Send + 'static) {
        let Self { id, group, .. } = *self;
        let world = world.clone();
        executor::spawn_in(executor::ROOT_GROUP, async move {
            if world.process(id).is_some_and(|process| process.group == group) {
                crash(&world, id);
                start_next(&world);
            }
        });
    }

    /// Stops Raft, and waits to rejoin a cluster.
    fn distrust_disk(&self, world: &Arc<World>, cluster_id: Option<u128>) {
        let id = self.id;
        self.replace(world, move |world| start_with(world, id, cluster_id));
    }

    /// Polls the peers until a recovery has replaced the cluster of this node.
    async fn watch_for_replacement(
        self: Arc<Self>,
        world: Arc<World>,
        bootstrapper: Arc<Bootstrapper<SimPeers, SimFiles>>,
    ) {
        loop {
            let views = bootstrapper.ask_for_views(&bootstrapper.peers).await;
            if let Some(node) = self.node()
                && let Some(replaced) = detect_replacement(node.cluster_id, &node.members(), &views)
            {
                world.count("a replaced disk is detected", self.id, (0, 0));
                return self.distrust_disk(&world, replaced.cluster_id);
            }
            executor::sleep(timing().election_min).await;
        }
    }

    /// Asks to become a voter whenever this node is a learner, as the product does.
    async fn stay_voter(
        &self,
        bootstrapper: &Bootstrapper<SimPeers, SimFiles>,
        bootstrapped: &Bootstrapped,
        node: &Node,
        rng: &mut StdRng,
    ) -> Result<(), BootstrapError> {
        // Until Raft has begun its work, its metrics know no members.
        let _has_begun = node.raft().with_raft_state(|_| ()).await;
        let mut asks = bootstrapped.is_learner;
        loop {
            asks |= must_become_voter(&node.members(), self.id, bootstrapped.initial_members.is_some());
            if asks {
                match bootstrapper.become_voter(bootstrapped.cluster_id, rng).await {
                    Ok(()) => asks = false,
                    // It was removed, and runs on as a node that is not ready.
                    Err(BootstrapError::Refused(_)) => {
                        node.world.count("refused as a member", self.id, (0, 0));
                        return Ok(());
                    }
                    Err(why) => return Err(why),
                }
            }
            executor::sleep(timing().election_max).await;
        }
    }
}
