//! The hosts of a run. A host has a name, an IP address, two clocks and a disk, and runs at most one process.

use crate::config::{BootstrapMode, Peer};
use crate::simulation::disk::Disk;
use crate::simulation::executor::{self, ROOT_GROUP, pause_ms, pick, random_in};
use crate::simulation::process::Process;
use crate::simulation::world::{WALL_AT_START_US, count, world};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

pub(super) const MAX_HOSTS: u64 = 6;
/// The node port of every host.
pub(super) const PORT: u16 = 9091;

/// How a host starts its node.
#[derive(Clone, Debug)]
pub(super) struct Flags {
    /// The numbers of the hosts in `--peers`.
    pub(super) peers: Vec<u64>,
    pub(super) bootstrap: BootstrapMode,
}

/// How much faster than the true time a clock runs, in parts per million.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Drift(i64);

impl Drift {
    /// Returns what the clock shows after this much true time.
    pub(super) fn measure(self, elapsed: Duration) -> Duration {
        let elapsed_us = elapsed.as_micros() as i64;
        Duration::from_micros((elapsed_us + elapsed_us * self.0 / 1_000_000) as u64)
    }
}

pub(super) struct Host {
    /// From 1 to [`MAX_HOSTS`].
    pub(super) number: u64,
    /// `None` while the host is no part of the cluster.
    pub(super) flags: RefCell<Option<Flags>>,
    pub(super) disk: Disk,
    /// `None` while a host with changing addresses has no process.
    pub(super) ip: Cell<Option<IpAddr>>,
    /// The address that the name server has for this host.
    pub(super) name_record: Cell<Option<IpAddr>>,
    pub(super) clock_offset_us: Cell<i64>,
    wall_drift: Drift,
    pub(super) monotonic_drift: Drift,
    pub(super) process: RefCell<Option<Rc<Process>>>,
    /// The message with which the last process has ended, if an operator must act.
    pub(super) last_error: RefCell<Option<String>>,
}

fn ip_address(number: u64) -> IpAddr {
    IpAddr::from([10, 0, 0, number as u8])
}

impl Host {
    /// Creates a host whose data directory is below `dir`.
    pub(super) fn new(number: u64, dir: &Path, seed: u64) -> Self {
        // A generator of its own leaves all other draws of the seeds that tests name as they are.
        let mut drift_rng = SmallRng::seed_from_u64(seed.wrapping_mul(MAX_HOSTS).wrapping_add(number));
        Self {
            number,
            flags: RefCell::default(),
            disk: Disk::new(dir.join(format!("n{number}"))),
            ip: Cell::new(Some(ip_address(number))),
            name_record: Cell::new(Some(ip_address(number))),
            clock_offset_us: Cell::new(random_in(-50_000..=50_000)),
            wall_drift: Drift(random_in(-200..=200)),
            // Ten times that of a poor oscillator, because a run is short.
            monotonic_drift: Drift(drift_rng.random_range(-2_000..=2_000)),
            process: RefCell::default(),
            last_error: RefCell::default(),
        }
    }

    /// The entry of this host in a peer list.
    pub(super) fn peer(&self) -> Peer {
        Peer { name: format!("n{}", self.number), addr: format!("n{}:{PORT}", self.number) }
    }

    /// The address of the running process.
    pub(super) fn addr(&self) -> SocketAddr {
        SocketAddr::new(self.ip.get().unwrap(), PORT)
    }

    pub(super) fn process(&self) -> Option<Rc<Process>> {
        self.process.borrow().clone()
    }

    /// The process, if it runs Raft.
    pub(super) fn member(&self) -> Option<Rc<Process>> {
        self.process().filter(|process| process.raft().is_some())
    }

    /// The id of the disk; `None` if it is empty.
    pub(super) fn node_id(&self) -> Option<u64> {
        Some(self.disk.identity()?.node_id)
    }

    /// The cluster to which the disk belongs.
    pub(super) fn cluster_id(&self) -> Option<u128> {
        self.disk.identity()?.cluster_id
    }

    /// The wall clock in microseconds since the Unix epoch.
    pub(super) fn wall_us(&self) -> u64 {
        let elapsed_us = self.wall_drift.measure(executor::elapsed()).as_micros() as i64;
        WALL_AT_START_US.saturating_add_signed(elapsed_us + self.clock_offset_us.get())
    }

    /// Takes a free address like a new pod. It is often the former address of another host, and the name server learns
    /// of it only later.
    pub(super) fn take_free_address(self: &Rc<Self>) {
        let mut free: Vec<IpAddr> = (1..=MAX_HOSTS).map(ip_address).filter(|ip| at_address(*ip).is_none()).collect();
        free.truncate(3);
        let ip = pick(&free);
        self.ip.set(Some(ip));
        if in_use().iter().any(|other| other.number != self.number && other.name_record.get() == Some(ip)) {
            count("address reused", self.number, (0, 0));
        }
        let host = self.clone();
        executor::spawn_in(ROOT_GROUP, async move {
            pause_ms(0..=pick(&[1_000, 30_000])).await;
            if host.ip.get() == Some(ip) {
                host.name_record.set(Some(ip));
            }
        });
    }
}

pub(super) fn all() -> Vec<Rc<Host>> {
    world().hosts.clone()
}

pub(super) fn host(number: u64) -> Rc<Host> {
    world().hosts[number as usize - 1].clone()
}

/// The hosts that are meant to run a node.
pub(super) fn in_use() -> Vec<Rc<Host>> {
    all().into_iter().filter(|host| host.flags.borrow().is_some()).collect()
}

/// The hosts in use, except for one.
pub(super) fn other_than(excluded: &Host) -> Vec<Rc<Host>> {
    in_use().into_iter().filter(|host| host.number != excluded.number).collect()
}

pub(super) fn at_address(ip: IpAddr) -> Option<Rc<Host>> {
    all().into_iter().find(|host| host.ip.get() == Some(ip))
}

/// The clusters to which the disks in use belong.
pub(super) fn clusters() -> BTreeSet<u128> {
    in_use().iter().filter_map(|host| host.cluster_id()).collect()
}

/// Puts the first hosts to use, with these flags.
pub(super) fn configure(flags: impl IntoIterator<Item = Flags>) {
    for (host, flags) in all().into_iter().zip(flags) {
        host.flags.replace(Some(flags));
    }
}

/// Puts the first hosts to use, with the same peer list.
pub(super) fn configure_alike(count: u64, bootstrap: BootstrapMode) {
    configure((1..=count).map(|_| Flags { peers: (1..=count).collect(), bootstrap }));
}
