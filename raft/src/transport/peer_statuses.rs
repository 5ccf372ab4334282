//! Status of the peers: the one place that sends PeerStatus requests.
//!
//! A background task calls [`PeerStatuses::poll`] each second, which remembers the latest status of each peer. Code
//! that must not act on an old answer calls [`PeerStatuses::ask`] or [`PeerStatuses::ask_all`] instead. A poll waits
//! long for its answer. The time limit of the other requests is short, but grows with the time that the peer's last
//! answer took.

use crate::transport::channels::{Dialer, Purpose};
use crate::transport::disk_history::DiskState;
use crate::transport::peer_error::PeerError;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use prefixd_proto::call_failure::is_connection_refused;
use prefixd_proto::node as wire;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval of the requests to each peer.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of a poll. Polls overlap, so it also bounds their number; the answer that arrives last is remembered.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// The time limit of the other requests grows by this multiple of the peer's last round trip.
const ROUND_TRIP_FACTOR: u32 = 2;
/// Age up to which a remembered status counts as recent.
const MAX_RECENT_AGE: Duration = Duration::from_secs(2);

/// The result of a status request.
pub(crate) type PeerStatusResult = Result<wire::PeerStatusResponse, PeerError>;

/// The latest status of each peer, by address.
pub(crate) struct PeerStatuses {
    dialer: Arc<Dialer>,
    /// Name of this node.
    node_name: String,
    base_timeout: Duration,
    latest: Mutex<BTreeMap<String, PeerSample>>,
    /// Addresses that have refused the connection of the latest request.
    refusing: Mutex<BTreeSet<String>>,
    /// Cluster and disk of this node, which each request presents to the peer.
    own_disk: Mutex<Option<OwnDisk>>,
}

/// The state that peers check against their [history](super::disk_history) of this node's disk.
#[derive(Copy, Clone)]
struct OwnDisk {
    cluster_id: u128,
    disk: DiskState,
}

/// Whether a peer has recently answered this node.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    Answering,
    NotAnswering,
}

/// A remembered status.
#[derive(Clone, Debug)]
pub(crate) struct PeerSample {
    pub(crate) status: Arc<wire::PeerStatusResponse>,
    pub(crate) asked_at: Instant,
    pub(crate) received_at: Instant,
}

impl PeerSample {
    fn round_trip(&self) -> Duration {
        self.received_at - self.asked_at
    }
}

impl PeerStatuses {
    /// `base_timeout` is the time limit of a request to a peer that usually answers at once.
    pub(crate) fn new(dialer: Arc<Dialer>, node_name: String, base_timeout: Duration) -> Self {
        Self {
            dialer,
            node_name,
            base_timeout,
            latest: Mutex::default(),
            refusing: Mutex::default(),
            own_disk: Mutex::default(),
        }
    }

    /// Asks the peer at an address for its status, and remembers it.
    pub(crate) async fn ask(&self, addr: &str) -> PeerStatusResult {
        let round_trip = self.latest.lock().get(addr).map_or(Duration::ZERO, PeerSample::round_trip);
        let limit = self.base_timeout + (round_trip * ROUND_TRIP_FACTOR).min(POLL_TIMEOUT);
        self.ask_and_record(addr, self.own_disk(), limit).await
    }

    fn own_disk(&self) -> Option<OwnDisk> {
        *self.own_disk.lock()
    }

    async fn ask_and_record(&self, addr: &str, own_disk: Option<OwnDisk>, limit: Duration) -> PeerStatusResult {
        let asked_at = Instant::now();
        let request = wire::PeerStatusRequest {
            node_name: self.node_name.clone(),
            cluster_id: own_disk.map(|own| own.cluster_id.to_be_bytes().to_vec()).unwrap_or_default().into(),
            disk: own_disk.map(|own| own.disk.to_wire()),
        };
        let mut client = self.dialer.node_client(addr, Purpose::Requests)?;
        let response = tokio::time::timeout(limit, client.peer_status(request)).await;
        if let Ok(Err(error)) = &response
            && is_connection_refused(error)
        {
            self.refusing.lock().insert(addr.to_owned());
        } else {
            self.refusing.lock().remove(addr);
        }
        let response = response.map_err(|_| PeerError::TimedOut(limit))?;
        let status = response?.into_inner();
        let sample = PeerSample { status: Arc::new(status.clone()), asked_at, received_at: Instant::now() };
        self.latest.lock().insert(addr.to_owned(), sample);
        Ok(status)
    }

    /// Sets what requests tell the peers about this node's disk.
    pub(crate) fn present_disk(&self, cluster_id: u128, disk: DiskState) {
        *self.own_disk.lock() = Some(OwnDisk { cluster_id, disk });
    }

    /// Asks several peers at once. Answers come in the order in which they arrive, with the key of their peer.
    pub(crate) fn ask_all<'a, K: Send + 'a>(
        &'a self,
        peers: impl IntoIterator<Item = (K, String)>,
    ) -> FuturesUnordered<BoxFuture<'a, (K, PeerStatusResult)>> {
        let requests = peers.into_iter().map(|(key, addr)| async move { (key, self.ask(&addr).await) }.boxed());
        requests.collect()
    }

    /// The remembered status of the peer at an address, if it is recent.
    pub(crate) fn recent(&self, addr: &str) -> Option<PeerSample> {
        self.latest.lock().get(addr).filter(|sample| sample.received_at.elapsed() <= MAX_RECENT_AGE).cloned()
    }

    /// Returns whether the peer at an address has a [recent](Self::recent) status.
    pub(crate) fn contact(&self, addr: &str) -> Contact {
        if self.recent(addr).is_some() { Contact::Answering } else { Contact::NotAnswering }
    }

    /// True if nothing listens at the address of a peer, or a firewall rejects the connections.
    pub(crate) fn is_refusing(&self, addr: &str) -> bool {
        self.refusing.lock().contains(addr)
    }

    /// Asks the peers at `addrs` for their status, refreshes their DNS lookups, and forgets all other addresses.
    pub(crate) async fn poll(&self, addrs: Vec<String>) {
        self.latest.lock().retain(|addr, _| addrs.contains(addr));
        self.refusing.lock().retain(|addr| addrs.contains(addr));
        for addr in &addrs {
            self.dialer.resolver.refresh(addr);
        }
        // Polls omit the state of a starting disk. A delayed poll could arrive after this node has voted again, and the
        // peer would reject the disk as outdated.
        let own_disk = self.own_disk().filter(|own| !own.disk.is_starting);
        futures::future::join_all(addrs.iter().map(|addr| self.ask_and_record(addr, own_disk, POLL_TIMEOUT))).await;
    }
}
