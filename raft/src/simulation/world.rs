//! State that all parts of a run share: its options and parameters, hosts, disks, processes, links and clocks, the trace of
//! events, and the first invariant that was violated.

use crate::config::BootstrapMode;
use crate::simulation::checker::Checker;
use crate::simulation::disk::Disk;
use crate::simulation::executor;
use crate::simulation::hosts::{Hosts, MAX_HOSTS};
use crate::simulation::node::Node;
use crate::simulation::process::Process;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The wall clock at the start of a run, in microseconds since the epoch.
pub(super) const WALL_AT_START_US: u64 = 1_800_000_000_000_000;

/// A bug that a run can have on purpose.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum PlantedBug {
    None,
    /// The disk reports an append as durable before it is.
    AcknowledgeBeforeSync,
    /// A saved vote stays in memory.
    VoteNotPersisted,
    /// A failed sync is repeated, and the data that the first one lost counts as written.
    FailedSyncIgnored,
    /// Apply uses the node's own clock instead of the entry's timestamp.
    ClockInApply,
    /// Each retry of a batch gets a session of its own, so that repeats aren't recognised.
    NewSessionPerRetry,
}

/// A property that must hold in every run.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invariant {
    OneCluster,
    Acknowledged,
    EarlyAck,
    Visible,
    Limits,
    StaysEvicted,
    AppliedOnce,
    Committed,
    OnQuorum,
    OneLeader,
    Digest,
    Time,
    Vote,
    Positions,
    Alive,
    Recovery,
    Failover,
    Progress,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Invariant::OneCluster => "all disks in use belong to one cluster",
            Invariant::Acknowledged => "an acknowledged update is in the log",
            Invariant::EarlyAck => {
                "an early acknowledgment is lost only by a crash or after the time limit, and is then counted"
            }
            Invariant::Visible => "lookups on a node match its log",
            Invariant::Limits => "no limit is exceeded",
            Invariant::StaysEvicted => "an evicted entry stays evicted",
            Invariant::AppliedOnce => "each update is applied once, in the order of its client",
            Invariant::Committed => "a committed entry never changes",
            Invariant::OnQuorum => "an applied entry is on the disks of a quorum",
            Invariant::OneLeader => "a term has one leader",
            Invariant::Digest => "equal digests at equal applied index",
            Invariant::Time => "cluster time neither runs backwards nor ahead",
            Invariant::Vote => "a saved vote is never lost",
            Invariant::Positions => "purged <= snapshot <= applied <= committed",
            Invariant::Alive => "no node stops by itself",
            Invariant::Recovery => "the cluster recovers when the faults end",
            Invariant::Failover => "a leader is replaced promptly if it can't serve, and only then",
            Invariant::Progress => "a write commits soon whenever Raft can elect a leader",
        })
    }
}

/// Options of a run.
#[derive(Clone, Debug)]
pub(super) struct RunOptions {
    pub(super) seed: u64,
    pub(super) bug: PlantedBug,
    /// Also check what only a simulation can see: the content of the disks, and votes from before a crash.
    pub(super) checks_disks: bool,
    /// Print all events.
    pub(super) is_verbose: bool,
}

impl RunOptions {
    /// Without a planted bug, and with all checks.
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, bug: PlantedBug::None, checks_disks: true, is_verbose: prefixd_test_seeds::is_single_seed() }
    }
}

/// Parameters of a run, drawn from its seed.
#[derive(Clone, Debug)]
pub(super) struct Parameters {
    pub(super) nodes: u64,
    /// Duration of the faults.
    pub(super) faults: Duration,
    pub(super) delay: Duration,
    pub(super) sync: Duration,
    pub(super) snapshot_entries: u64,
    pub(super) keep_entries: u64,
    pub(super) max_entries: u64,
    pub(super) ttl: Duration,
    pub(super) read_bytes: usize,
    /// The host whose wall clock jumps.
    pub(super) bad_clock: u64,
    pub(super) has_membership_changes: bool,
    pub(super) has_policy_changes: bool,
    pub(super) has_disk_faults: bool,
}

impl Parameters {
    fn draw() -> Self {
        let pick = |of: &[u64]| of[executor::random(|rng| rng.random_range(0..of.len()))];
        let nodes = pick(&[3, 3, 3, 5]);
        Self {
            nodes,
            faults: Duration::from_secs(pick(&[3, 5, 9])),
            delay: Duration::from_micros(pick(&[500, 2_000, 10_000])),
            sync: Duration::from_micros(pick(&[300, 2_000, 8_000])),
            snapshot_entries: pick(&[8, 25, 100_000]),
            keep_entries: pick(&[0, 5, 20]),
            max_entries: pick(&[0, 0, 0, 10]),
            ttl: Duration::from_secs(pick(&[4, 15, 1_800])),
            read_bytes: usize::try_from(pick(&[300, 4_000, 4 << 20])).unwrap(),
            bad_clock: executor::random(|rng| rng.random_range(1..=nodes)),
            has_membership_changes: executor::random_bool(0.4),
            has_policy_changes: executor::random_bool(0.5),
            has_disk_faults: executor::random_bool(0.5),
        }
    }
}

/// Faults that happen all the time, and the protection from one, as long as the scenario doesn't change them.
#[derive(Copy, Clone, Debug)]
pub(super) struct Conditions {
    /// Probability that a message is lost.
    pub(super) loss: f64,
    /// Probability that a call between members is held up, in either direction.
    pub(super) late_raft_calls: f64,
    /// Probability that a call of a node that is creating or joining a cluster is held up, in either direction.
    pub(super) late_bootstrap_calls: f64,
    /// Longest time that such a call is held up.
    pub(super) latest_bootstrap_call: Duration,
    /// Longest wait of a node for the answer to such a call.
    pub(super) bootstrap_call_timeout: Duration,
    /// Probability that a process dies at a write of its identity or promise.
    pub(super) deaths_at_writes: f64,
    /// Whether nodes ask their peers if their disk is an old copy, or belongs to a replaced cluster.
    pub(super) checks_old_disks: bool,
    /// False if all probes are lost, so that only openraft starts elections.
    pub(super) answers_probes: bool,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            loss: 0.0,
            late_raft_calls: 0.008,
            late_bootstrap_calls: 0.008,
            latest_bootstrap_call: Duration::from_millis(1_500),
            bootstrap_call_timeout: Duration::from_millis(500),
            deaths_at_writes: 0.0,
            checks_old_disks: false,
            answers_probes: true,
        }
    }
}

/// A host's clocks: both drift by parts in a million, and the wall clock has an offset.
#[derive(Copy, Clone, Debug, Default)]
struct Clocks {
    offset_us: i64,
    wall_ppm: i64,
    monotonic_ppm: i64,
}

impl Clocks {
    fn draw() -> Self {
        let drift = || executor::random(|rng| rng.random_range(-100..=100));
        let offset_us = executor::random(|rng| rng.random_range(-50_000..=50_000));
        Self { offset_us, wall_ppm: drift(), monotonic_ppm: drift() }
    }
}

fn with_drift(elapsed: Duration, ppm: i64) -> i64 {
    let us = i64::try_from(elapsed.as_micros()).unwrap();
    us + us * ppm / 1_000_000
}

/// Number of events of each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EventCounts(pub(super) BTreeMap<&'static str, u64>);

impl EventCounts {
    pub(super) fn add(&mut self, other: &EventCounts) {
        for (event, times) in &other.0 {
            *self.0.entry(event).or_default() += times;
        }
    }

    pub(super) fn of(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }
}

/// Direction between two hosts.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Link {
    pub(super) is_cut: bool,
    /// True if calls are lost, but not the answers to calls in the other direction.
    pub(super) drops_calls: bool,
    pub(super) extra_delay: Duration,
    /// Time until which messages are held.
    pub(super) stalled_until: Duration,
}

impl Link {
    /// The delay of a message that is sent now, in addition to the usual delay.
    pub(super) fn delay(self) -> Duration {
        self.extra_delay + self.stalled_until.saturating_sub(executor::now())
    }
}

#[derive(Default)]
struct Events {
    hash: DefaultHasher,
    counts: EventCounts,
    violation: Option<(Invariant, String)>,
}

/// Shared state of a run.
pub(super) struct World {
    pub(super) options: RunOptions,
    pub(super) parameters: Parameters,
    pub(super) hosts: Hosts,
    /// The checker of the cluster that the hosts create.
    pub(super) checker: Arc<Mutex<Checker>>,
    /// The checkers of the recovered clusters, by cluster id.
    pub(super) recovered: Mutex<BTreeMap<u128, Arc<Mutex<Checker>>>>,
    /// All disks of the run by their id, lost ones as they were when they were lost.
    disks: Mutex<BTreeMap<u64, Arc<Disk>>>,
    /// The running processes by the id of their disk.
    processes: Mutex<BTreeMap<u64, Arc<Process>>>,
    conditions: Mutex<Conditions>,
    links: Mutex<BTreeMap<(u64, u64), Link>>,
    clocks: Mutex<BTreeMap<u64, Clocks>>,
    events: Mutex<Events>,
    last_group: Mutex<u32>,
    /// Disks whose process ended with a message for its operator.
    pub(super) needs_operator: Mutex<BTreeSet<u64>>,
}

impl World {
    /// A world whose hosts start their nodes with these peer lists and modes.
    pub(super) fn new(
        options: RunOptions,
        hosts: impl FnOnce(&Parameters) -> Vec<(Vec<u64>, BootstrapMode)>,
    ) -> Arc<Self> {
        let parameters = Parameters::draw();
        let hosts = Hosts::new(hosts(&parameters));
        let disks = hosts.numbers().into_iter().map(|host| (host, Arc::new(Disk::new(host, host)))).collect();
        Arc::new(Self {
            options,
            parameters,
            hosts,
            checker: Arc::default(),
            recovered: Mutex::default(),
            disks: Mutex::new(disks),
            processes: Mutex::default(),
            conditions: Mutex::default(),
            links: Mutex::default(),
            clocks: Mutex::new((1..=MAX_HOSTS).map(|host| (host, Clocks::draw())).collect()),
            events: Mutex::default(),
            last_group: Mutex::new(executor::ROOT_GROUP),
            needs_operator: Mutex::default(),
        })
    }

    pub(super) fn checker_of(&self, cluster_id: u128) -> Arc<Mutex<Checker>> {
        self.recovered.lock().unwrap().get(&cluster_id).unwrap_or(&self.checker).clone()
    }

    pub(super) fn disk(&self, id: u64) -> Arc<Disk> {
        self.disks.lock().unwrap()[&id].clone()
    }

    /// All disks of the run, lost ones included.
    pub(super) fn disks(&self) -> Vec<Arc<Disk>> {
        self.disks.lock().unwrap().values().cloned().collect()
    }

    /// The host that a disk is or was in.
    pub(super) fn host_of(&self, id: u64) -> u64 {
        self.disk(id).host
    }

    /// A new empty disk for a host; returns its id.
    pub(super) fn new_disk(&self, host: u64) -> u64 {
        let mut disks = self.disks.lock().unwrap();
        let id = disks.last_key_value().map_or(1, |(id, _)| id + 1);
        disks.insert(id, Arc::new(Disk::new(id, host)));
        id
    }

    /// The clusters that the disks in use belong to.
    pub(super) fn clusters(&self) -> BTreeSet<u128> {
        self.hosts.disks().into_iter().filter_map(|id| self.disk(id).cluster_id()).collect()
    }

    /// The running process of a disk.
    pub(super) fn process(&self, id: u64) -> Option<Arc<Process>> {
        self.processes.lock().unwrap().get(&id).cloned()
    }

    pub(super) fn add_process(&self, process: Arc<Process>) {
        self.processes.lock().unwrap().insert(process.id, process);
    }

    pub(super) fn remove_process(&self, id: u64) -> Option<Arc<Process>> {
        self.processes.lock().unwrap().remove(&id)
    }

    /// The node with this id, if it runs as a member.
    pub(super) fn node(&self, id: u64) -> Option<Arc<Node>> {
        self.process(id)?.node()
    }

    /// All nodes that run as members.
    pub(super) fn nodes(&self) -> Vec<Arc<Node>> {
        self.processes.lock().unwrap().values().filter_map(|process| process.node()).collect()
    }

    /// A running node that takes itself for the leader.
    pub(super) fn leader(&self) -> Option<Arc<Node>> {
        self.nodes().into_iter().find(|node| node.is_leader())
    }

    /// A task group for a new process.
    pub(super) fn new_group(&self) -> u32 {
        let mut last = self.last_group.lock().unwrap();
        *last += 1;
        *last
    }

    pub(super) fn conditions(&self) -> Conditions {
        *self.conditions.lock().unwrap()
    }

    pub(super) fn set_conditions(&self, conditions: Conditions) {
        *self.conditions.lock().unwrap() = conditions;
    }

    /// The link from one host to another.
    pub(super) fn link(&self, from: u64, to: u64) -> Link {
        self.links.lock().unwrap().get(&(from, to)).copied().unwrap_or_default()
    }

    pub(super) fn change_link(&self, from: u64, to: u64, change: impl FnOnce(&mut Link)) {
        change(self.links.lock().unwrap().entry((from, to)).or_default());
    }

    pub(super) fn change_all_links(&self, change: impl Fn(&mut Link)) {
        for from in self.hosts.numbers() {
            for to in self.hosts.numbers() {
                self.change_link(from, to, &change);
            }
        }
    }

    pub(super) fn heal_links(&self) {
        self.links.lock().unwrap().clear();
    }

    /// The wall clock of a node's host.
    pub(super) fn wall_us(&self, id: u64) -> u64 {
        let clocks = self.clocks.lock().unwrap()[&self.host_of(id)];
        let since = with_drift(executor::elapsed(), clocks.wall_ppm) + clocks.offset_us;
        WALL_AT_START_US.saturating_add_signed(since)
    }

    /// Sets the wall clock of a host forward or back.
    pub(super) fn jump_clock(&self, host: u64, by_us: i64) {
        self.clocks.lock().unwrap().get_mut(&host).unwrap().offset_us += by_us;
    }

    /// The monotonic clock of a node's host, in microseconds since this call.
    pub(super) fn monotonic_clock(&self, id: u64) -> impl Fn() -> u64 + Send + Sync + 'static {
        let (ppm, start) = (self.clocks.lock().unwrap()[&self.host_of(id)].monotonic_ppm, executor::now());
        move || with_drift(executor::now() - start, ppm).unsigned_abs()
    }

    /// Adds an event to the trace.
    pub(super) fn trace(&self, event: &'static str, node: u64, detail: (u64, u64)) {
        let mut events = self.events.lock().unwrap();
        (executor::elapsed(), event, node, detail).hash(&mut events.hash);
        if self.options.is_verbose {
            eprintln!("{:>12?}  {event:<28} node {node}  {} {}", executor::elapsed(), detail.0, detail.1);
        }
    }

    /// Adds an event to the trace and counts it.
    pub(super) fn count(&self, event: &'static str, node: u64, detail: (u64, u64)) {
        self.trace(event, node, detail);
        *self.events.lock().unwrap().counts.0.entry(event).or_default() += 1;
    }

    /// Reports a violated invariant, which ends the run. The first one counts.
    pub(super) fn fail(&self, invariant: Invariant, message: impl Into<String>) {
        let mut events = self.events.lock().unwrap();
        if events.violation.is_none() {
            let message = format!("{:?}: {}", executor::elapsed(), message.into());
            if self.options.is_verbose {
                eprintln!("VIOLATED: {invariant}: {message}");
            }
            events.violation = Some((invariant, message));
        }
        executor::stop();
    }

    /// Ends the run if an invariant doesn't hold.
    pub(super) fn check(&self, invariant: Invariant, holds: bool, message: impl FnOnce() -> String) {
        if !holds {
            self.fail(invariant, message());
        }
    }

    /// The hash of the trace, the event counts, and the violated invariant.
    pub(super) fn outcome(&self) -> (u64, EventCounts, Option<(Invariant, String)>) {
        let events = self.events.lock().unwrap();
        (events.hash.finish(), events.counts.clone(), events.violation.clone())
    }

    /// Drops all processes, which hold references to the world.
    pub(super) fn clear(&self) {
        let processes = std::mem::take(&mut *self.processes.lock().unwrap());
        drop(processes);
    }
}
