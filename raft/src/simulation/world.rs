//! The state that all parts of a run share: its options and parameters, the hosts and their links, the trace of events,
//! and the first invariant that was violated.

use crate::simulation::checker::Checker;
use crate::simulation::disk::{DurableHistory, Log};
use crate::simulation::executor::{self, chance, pick};
use crate::simulation::hosts::{self, Host, MAX_HOSTS};
use crate::simulation::network::Link;
use crate::simulation::process::Process;
use parking_lot::Mutex;
use prefixd_net::environment::{Simulation, set_simulation};
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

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
    KeepsCommitted,
    OnQuorum,
    OneLeader,
    Digest,
    Time,
    Vote,
    Positions,
    Alive,
    Asserted,
    Recovery,
    LostQuorum,
    Failover,
    Progress,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Invariant::OneCluster => "all disks in use belong to one cluster",
            Invariant::Acknowledged => {
                "an acknowledged update is in the log, and applied on the node that acknowledged it"
            }
            Invariant::EarlyAck => {
                "an early acknowledgment is lost only by a crash or after the time limit, and is then counted"
            }
            Invariant::Visible => "lookups on a node match its log",
            Invariant::Limits => "no limit is exceeded",
            Invariant::StaysEvicted => "an evicted entry stays evicted",
            Invariant::AppliedOnce => "each update is applied once, in the order of its client",
            Invariant::Committed => "a committed entry never changes",
            Invariant::KeepsCommitted => "a node deletes no entry that it knows to be committed",
            Invariant::OnQuorum => "an applied entry is on the disks of a quorum",
            Invariant::OneLeader => "a term has one leader",
            Invariant::Digest => "equal digests at equal applied index",
            Invariant::Time => "cluster time neither runs backwards nor ahead",
            Invariant::Vote => "a saved vote is never lost",
            Invariant::Positions => "purged <= snapshot <= applied <= committed",
            Invariant::Alive => "no node stops by itself",
            Invariant::Asserted => "the assertions of the nodes hold",
            Invariant::Recovery => "the cluster recovers when the faults end",
            Invariant::LostQuorum => "a node allows a recovery only if the quorum is lost",
            Invariant::Failover => "a leader is replaced promptly if it can't serve, and only then",
            Invariant::Progress => "a write commits soon whenever Raft can elect a leader",
        })
    }
}

/// A limit that docs/contributing/known-faults.md describes, and that exempts a run from some checks once the run has reached it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Limit {
    /// An old copy of a volume takes part in Raft. The cluster may then lose committed entries, and two leaders may
    /// share a term. Only [`HOLD_WITH_OLD_COPIES`] are checked from then on.
    UnnoticedCopy,
    /// A disk has run out of space. A removal that was acknowledged early can then be lost before its time limit.
    FullDisk,
    /// A wall clock has jumped. A recovered cluster begins with one voter, whose clock nothing can correct.
    WrongClock,
}

/// The invariants that hold even after [`Limit::UnnoticedCopy`].
const HOLD_WITH_OLD_COPIES: [Invariant; 5] =
    [Invariant::OneCluster, Invariant::KeepsCommitted, Invariant::Asserted, Invariant::Recovery, Invariant::Progress];

/// Options of a run.
#[derive(Clone, Debug)]
pub(super) struct RunOptions {
    pub(super) seed: u64,
    pub(super) bug: PlantedBug,
    /// Also check what only a simulation can see: the content of the disks, and votes from before a crash.
    pub(super) checks_disks: bool,
    /// Also make the checks from which a [`Limit`] exempts a run.
    pub(super) ignores_limits: bool,
    /// Print all events, and the logs of the nodes.
    pub(super) is_verbose: bool,
}

impl RunOptions {
    /// Without a planted bug, and with all checks.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            bug: PlantedBug::None,
            checks_disks: true,
            ignores_limits: false,
            is_verbose: prefixd_test_seeds::is_single_seed(),
        }
    }
}

/// Parameters of a run, drawn from its seed.
#[derive(Clone, Debug)]
pub(super) struct Parameters {
    /// Average delay of a packet.
    pub(super) delay: Duration,
    /// Average duration of a sync.
    pub(super) sync: Duration,
    pub(super) snapshot_entries: Option<u64>,
    pub(super) keep_entries: u64,
    pub(super) max_entries: u64,
    pub(super) ttl: Duration,
    /// Maximum size of the entries in one request to a follower.
    pub(super) read_bytes: usize,
    pub(super) has_disk_faults: bool,
}

impl Parameters {
    fn draw() -> Self {
        Self {
            delay: Duration::from_millis(pick(&[1, 5, 25])),
            sync: Duration::from_millis(pick(&[1, 5, 20])),
            snapshot_entries: pick(&[Some(25), Some(80), None, None]),
            keep_entries: pick(&[0, 5, 20]),
            max_entries: pick(&[0, 0, 0, 10]),
            ttl: Duration::from_secs(pick(&[10, 40, 1_800])),
            read_bytes: pick(&[300, 4_000, 4 << 20]),
            has_disk_faults: chance(0.5),
        }
    }
}

/// The faults that happen all the time, and the settings that a scenario may change. By default, there are none.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Conditions {
    /// Probability that a packet is lost, and sent again.
    pub(super) loss: f64,
    /// Probability that a packet is held up, for at most `longest_hold_up`.
    pub(super) hold_ups: f64,
    pub(super) longest_hold_up: Duration,
    /// Probability that a process dies after a write of its identity or promise.
    pub(super) deaths_at_writes: f64,
    /// A gRPC method whose calls get no answer.
    pub(super) ignored_method: Option<&'static str>,
    /// True if a host gets another IP address after each crash, like a pod.
    pub(super) changes_addresses: bool,
    /// True if `--members` lists the hosts in use, as in the Helm chart.
    pub(super) lists_members: bool,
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

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) seed: u64,
    /// Hash of all events with their times.
    pub(super) trace: u64,
    pub(super) counts: EventCounts,
    pub(super) violation: Option<(Invariant, String)>,
}

/// The state of a run.
pub(super) struct World {
    pub(super) options: RunOptions,
    pub(super) parameters: Parameters,
    pub(super) conditions: Cell<Conditions>,
    pub(super) hosts: Vec<Rc<Host>>,
    /// The time since the start of the run before which all name lookups fail.
    pub(super) name_server_down_until: Cell<Duration>,
    /// The logs that were opened during the run.
    pub(super) logs: RefCell<Vec<Rc<Log>>>,
    pub(super) durable: RefCell<DurableHistory>,
    /// The checker of each cluster, by its id.
    pub(super) checkers: RefCell<BTreeMap<u128, Rc<RefCell<Checker>>>>,
    links: RefCell<BTreeMap<(u64, u64), Link>>,
    reached_limits: RefCell<BTreeSet<Limit>>,
    trace: RefCell<DefaultHasher>,
    outcome: RefCell<Outcome>,
    /// Contains the data directories and their copies.
    pub(super) dir: TempDir,
}

thread_local! {
    static WORLD: RefCell<Option<Rc<World>>> = const { RefCell::new(None) };
}

/// The world of the current run.
pub(super) fn world() -> Rc<World> {
    WORLD.with_borrow(Clone::clone).expect("no simulation runs on this thread")
}

/// The random numbers and the wall clocks of the nodes.
struct NodeEnvironment(Mutex<StdRng>);

impl Simulation for NodeEnvironment {
    fn rng(&self) -> &Mutex<StdRng> {
        &self.0
    }

    fn unix_time(&self) -> Duration {
        Duration::from_micros(Process::current().host.wall_us())
    }
}

/// Creates a directory in memory if there is room, because real syncs would take most of the time of a run.
fn temporary_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let has_room = prefixd_storage::disk_free_bytes(memory).is_ok_and(|free_bytes| free_bytes > 1 << 30);
    let in_memory = has_room.then(|| tempfile::tempdir_in(memory).ok()).flatten();
    in_memory.unwrap_or_else(|| tempfile::tempdir().unwrap())
}

impl World {
    /// Creates the world of this thread.
    pub(super) fn begin(options: RunOptions) {
        set_simulation(Some(Arc::new(NodeEnvironment(Mutex::new(StdRng::seed_from_u64(options.seed))))));
        let dir = temporary_dir();
        let seed = options.seed;
        WORLD.set(Some(Rc::new(Self {
            options,
            parameters: Parameters::draw(),
            conditions: Cell::default(),
            hosts: (1..=MAX_HOSTS).map(|number| Rc::new(Host::new(number, dir.path(), seed))).collect(),
            name_server_down_until: Cell::default(),
            logs: RefCell::default(),
            durable: RefCell::default(),
            checkers: RefCell::default(),
            links: RefCell::default(),
            reached_limits: RefCell::default(),
            trace: RefCell::default(),
            outcome: RefCell::default(),
            dir,
        })));
    }

    /// Removes the world of this thread, after its tasks have ended.
    pub(super) fn end() -> Outcome {
        for host in hosts::all() {
            // A host and its process refer to each other.
            host.process.take();
        }
        set_simulation(None);
        let world = WORLD.take().unwrap();
        Outcome { seed: world.options.seed, trace: world.trace.borrow().finish(), ..world.outcome.take() }
    }

    pub(super) fn link(&self, from: u64, to: u64) -> Link {
        self.links.borrow().get(&(from, to)).copied().unwrap_or_default()
    }

    pub(super) fn reach_limit(&self, limit: Limit) {
        self.reached_limits.borrow_mut().insert(limit);
    }

    pub(super) fn has_reached(&self, limit: Limit) -> bool {
        !self.options.ignores_limits && self.reached_limits.borrow().contains(&limit)
    }
}

pub(super) fn change_link(from: &Host, to: &Host, change: impl FnOnce(&mut Link)) {
    change(world().links.borrow_mut().entry((from.number, to.number)).or_default());
}

/// Cuts the links between two hosts in both directions.
pub(super) fn disconnect(first: &Host, second: &Host) {
    change_link(first, second, |link| link.is_cut = true);
    change_link(second, first, |link| link.is_cut = true);
}

pub(super) fn change_all_links(change: impl Fn(&mut Link)) {
    for from in hosts::in_use() {
        for to in hosts::other_than(&from) {
            change_link(&from, &to, &change);
        }
    }
}

pub(super) fn heal_links() {
    trace("links healed", 0, (0, 0));
    world().links.take();
}

/// Adds an event of a host to the trace.
pub(super) fn trace(event: &str, host: u64, detail: (u64, u64)) {
    let world = world();
    (executor::elapsed(), host, detail).hash(&mut *world.trace.borrow_mut());
    if world.options.is_verbose {
        eprintln!("{:>9.3?} n{host} {event} {} {}", executor::elapsed(), detail.0, detail.1);
    }
}

/// Adds an event to the trace and counts it.
pub(super) fn count(event: &'static str, host: u64, detail: (u64, u64)) {
    trace(event, host, detail);
    *world().outcome.borrow_mut().counts.0.entry(event).or_default() += 1;
}

/// Reports a violated invariant, which ends the run unless a [`Limit`] excludes the invariant.
pub(super) fn fail(invariant: Invariant, message: String) {
    let world = world();
    if world.has_reached(Limit::UnnoticedCopy) && !HOLD_WITH_OLD_COPIES.contains(&invariant) {
        if invariant == Invariant::Alive {
            println!("seed {}, after a documented limit: {message}", world.options.seed);
        }
        return;
    }
    world.outcome.borrow_mut().violation.get_or_insert((invariant, format!("{:?}: {message}", executor::elapsed())));
    executor::stop();
}

/// Calls [`fail`] unless an invariant holds.
pub(super) fn check(invariant: Invariant, holds: bool, message: impl FnOnce() -> String) {
    if !holds {
        fail(invariant, message());
    }
}
