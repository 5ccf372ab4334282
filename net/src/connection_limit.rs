//! Connection limit of a port.
//!
//! A connection is *unauthorized* until it has had a request with valid credentials. From then on it belongs to a
//! *caller*, which identifies those credentials. The constructor of a limiter selects what happens at the limit:
//!
//! - [`ConnectionLimiter::new`] rejects the new connection. It suits gRPC, whose clients try another node.
//! - [`ConnectionLimiter::evicting_largest_caller`] suits gRPC with tokens, where no caller may lock out the others.
//! - [`ConnectionLimiter::evicting_oldest`] suits probes and scrapers, which can't use another node.
//! - [`ConnectionLimiter::evicting_unauthorized`] suits ports whose responses must not be cut off.
//!
//! This module doesn't close connections. The task that serves one must watch [`ConnectionSlot::evicted`], or use
//! [`crate::tls::Connection::closing_when_evicted`].

use crate::caller_usage::CallerUsage;
use crate::memory_guard::MemoryGuard;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Unauthorized connections are evicted first only if more than one in this many connections is unauthorized. That
/// gives new clients time for their first request.
const UNAUTHORIZED_DIVISOR: usize = 8;
/// An unauthorized connection is evicted after this many refused requests in one second.
const MAX_REFUSALS_PER_SECOND: usize = 256;
/// The connections of a port may use the node's memory divided by this number.
const MEMORY_DIVISOR: usize = 6;

/// Memory charged per client connection, including an upstream connection, buffers and headers.
pub const CONNECTION_BYTES: usize = 128 << 10;

/// Returns the number of client connections that a port may have on a node with `node_bytes` of memory.
pub fn connections_for_memory(node_bytes: u64) -> usize {
    usize::try_from(node_bytes).unwrap_or(usize::MAX) / MEMORY_DIVISOR / CONNECTION_BYTES
}

/// Limits the number of connections of a port.
#[derive(Clone, Debug)]
pub struct ConnectionLimiter {
    permits: Arc<Semaphore>,
    limit: usize,
    at_limit: AtLimit,
    memory_guard: Option<Arc<MemoryGuard>>,
    /// Number of connections closed because of the limit.
    closed_at_limit: Arc<AtomicU64>,
    connections: Arc<Mutex<Connections>>,
}

/// What happens at the limit. The constructors of [`ConnectionLimiter`] describe each variant.
#[derive(Copy, Clone, Debug)]
enum AtLimit {
    Reject,
    EvictOldest,
    EvictUnauthorized,
    EvictLargestCaller,
}

/// The owner of an authorized connection.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
enum Caller {
    /// The port doesn't distinguish its callers.
    Any,
    Id(u64),
}

/// Increases with each connection, so that the oldest connection sorts first.
type ConnectionId = u64;

/// The connections that weren't evicted.
#[derive(Debug, Default)]
struct Connections {
    unauthorized: BTreeMap<ConnectionId, Arc<ConnectionState>>,
    authorized: BTreeMap<ConnectionId, Arc<ConnectionState>>,
    /// Number of authorized connections by caller.
    by_caller: CallerUsage<Caller>,
    last_id: ConnectionId,
    /// Number of open HTTP/2 streams beyond the first stream of each connection.
    extra_streams: usize,
}

#[derive(Debug)]
struct ConnectionState {
    id: ConnectionId,
    /// Cancelled when the connection must close.
    eviction: CancellationToken,
    /// Cancelled when it has closed.
    closed: CancellationToken,
    /// Requests in progress.
    requests: AtomicUsize,
    /// Open HTTP/2 streams. It changes only under the lock of [`Connections`].
    streams: AtomicUsize,
    /// The caller of the first authorized request. Unset while the connection is unauthorized.
    caller: OnceLock<Caller>,
    remote_addr: SocketAddr,
    certificate_name: OnceLock<String>,
    /// End of the last request.
    idle_since: Mutex<Instant>,
    refusals: Mutex<Refusals>,
}

/// The refused requests in a window of one second.
#[derive(Debug)]
struct Refusals {
    since: Instant,
    count: usize,
}

impl ConnectionState {
    fn new(id: ConnectionId, remote_addr: SocketAddr) -> Self {
        Self {
            id,
            eviction: CancellationToken::new(),
            closed: CancellationToken::new(),
            requests: AtomicUsize::new(0),
            streams: AtomicUsize::new(0),
            caller: OnceLock::new(),
            remote_addr,
            certificate_name: OnceLock::new(),
            idle_since: Mutex::new(Instant::now()),
            refusals: Mutex::new(Refusals { since: Instant::now(), count: 0 }),
        }
    }

    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
    }
}

impl Connections {
    fn len(&self) -> usize {
        self.unauthorized.len() + self.authorized.len()
    }

    fn remove(&mut self, id: ConnectionId) -> Option<Arc<ConnectionState>> {
        let Some(state) = self.authorized.remove(&id) else { return self.unauthorized.remove(&id) };
        if let Some(caller) = state.caller.get() {
            self.by_caller.remove(caller, 1);
        }
        Some(state)
    }

    /// Returns the id of the connection to evict for a new connection.
    fn victim(&self, at_limit: AtLimit) -> Option<ConnectionId> {
        let oldest_unauthorized = self.unauthorized.values().next();
        let has_many_unauthorized = self.unauthorized.len() > self.len() / UNAUTHORIZED_DIVISOR;
        let victim = match at_limit {
            AtLimit::Reject => None,
            AtLimit::EvictOldest => self.first_idle_in_older_half().or(oldest_unauthorized),
            AtLimit::EvictLargestCaller | AtLimit::EvictUnauthorized if has_many_unauthorized => oldest_unauthorized,
            AtLimit::EvictLargestCaller => self.newest_of_largest_caller(),
            AtLimit::EvictUnauthorized => self.longest_idle_authorized().or(oldest_unauthorized),
        };
        victim.map(|state| state.id)
    }

    /// Returns the oldest idle unauthorized connection. The search ends after half as many connections as the port has.
    fn first_idle_in_older_half(&self) -> Option<&Arc<ConnectionState>> {
        self.unauthorized.values().take(self.len().div_ceil(2)).find(|state| state.is_idle())
    }

    fn newest_of_largest_caller(&self) -> Option<&Arc<ConnectionState>> {
        let (largest, _) = self.by_caller.largest()?;
        self.authorized.values().rfind(|state| state.caller.get() == Some(largest))
    }

    fn longest_idle_authorized(&self) -> Option<&Arc<ConnectionState>> {
        self.authorized.values().filter(|state| state.is_idle()).min_by_key(|state| *state.idle_since.lock())
    }

    /// Returns the id of the oldest unauthorized connection with several streams, other than `requester_id`.
    fn stream_victim(&self, requester_id: ConnectionId) -> Option<ConnectionId> {
        let mut others = self.unauthorized.values().filter(|state| state.id != requester_id);
        others.find(|state| state.streams.load(Ordering::Relaxed) > 1).map(|state| state.id)
    }

    /// Removes a connection and tells it to close.
    fn evict(&mut self, id: ConnectionId) -> Option<Arc<ConnectionState>> {
        let victim = self.remove(id)?;
        victim.eviction.cancel();
        Some(victim)
    }

    /// Evicts a connection with several streams. Its extra streams are released now, although they end a little later.
    fn evict_with_streams(&mut self, id: ConnectionId) {
        if let Some(victim) = self.evict(id) {
            let extra_streams = victim.streams.swap(0, Ordering::Relaxed) - 1;
            self.extra_streams -= extra_streams;
        }
    }
}

impl ConnectionLimiter {
    /// Accepts up to `limit` connections and closes further ones at once.
    pub fn new(limit: usize) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS);
        Self {
            permits: Arc::new(Semaphore::new(limit)),
            limit,
            at_limit: AtLimit::Reject,
            memory_guard: None,
            closed_at_limit: Arc::default(),
            connections: Arc::default(),
        }
    }

    /// Accepts up to `limit` connections and evicts an old one for each further one: the oldest idle connection of the
    /// older half, else the oldest. The younger half is spared because new connections had no time to send a request.
    /// Authorized connections are never evicted.
    pub fn evicting_oldest(limit: usize) -> Self {
        Self { at_limit: AtLimit::EvictOldest, ..Self::new(limit) }
    }

    /// Accepts up to `limit` connections. At the limit, it evicts the oldest connection without an
    /// [authorized](ConnectionSlot::authorize) request. If there are few of those, it evicts the authorized connection
    /// that has been idle longest. It never evicts an authorized connection during a request.
    pub fn evicting_unauthorized(limit: usize) -> Self {
        Self { at_limit: AtLimit::EvictUnauthorized, ..Self::new(limit) }
    }

    /// Accepts up to `limit` connections. At the limit, it evicts the oldest connection without a
    /// [caller](ConnectionSlot::authorize_as). If there are few of those, it evicts the newest connection of the caller
    /// with the most connections.
    pub fn evicting_largest_caller(limit: usize) -> Self {
        Self { at_limit: AtLimit::EvictLargestCaller, ..Self::new(limit) }
    }

    /// Closes connections that keep sending while `is_exhausted` reports a lack of memory.
    #[must_use]
    pub fn with_memory_guard(self, is_exhausted: fn() -> bool) -> Self {
        Self { memory_guard: Some(Arc::new(MemoryGuard::new(is_exhausted))), ..self }
    }

    /// Number of open connections.
    pub fn open_count(&self) -> u64 {
        (self.limit - self.permits.available_permits()) as u64
    }

    /// Number of connections that were closed because of the limit.
    pub fn closed_at_limit(&self) -> u64 {
        self.closed_at_limit.load(Ordering::Relaxed)
    }

    /// Admits a new connection, or returns `None` if it must be closed. Waits until an evicted connection has closed.
    /// Must be called by one task at a time.
    pub async fn admit(&self, remote_addr: SocketAddr) -> Option<ConnectionPermit> {
        let permit = match self.permits.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                if !self.make_room() {
                    return None;
                }
                // The semaphore is never closed.
                self.permits.clone().acquire_owned().await.ok()?
            }
        };
        let mut connections = self.connections.lock();
        connections.last_id += 1;
        let state = Arc::new(ConnectionState::new(connections.last_id, remote_addr));
        connections.unauthorized.insert(state.id, Arc::clone(&state));
        let slot = ConnectionSlot { state, limit: self.limit, connections: Arc::clone(&self.connections) };
        Some(ConnectionPermit { slot, memory_guard: self.memory_guard.clone(), bytes_in_shortage: 0, _permit: permit })
    }

    /// Ensures that a permit becomes free, by evicting a connection if needed. Returns false if the new connection must
    /// be rejected instead.
    fn make_room(&self) -> bool {
        let mut connections = self.connections.lock();
        if connections.len() < self.limit {
            // A removed connection is still closing, and will free its permit.
            return true;
        }
        // Either the victim or the new connection closes.
        self.closed_at_limit.fetch_add(1, Ordering::Relaxed);
        let Some(id) = connections.victim(self.at_limit) else { return false };
        connections.evict(id).is_some()
    }
}

/// A connection's entry in its limiter. Handlers find it among the extensions of each request.
#[derive(Clone, Debug)]
pub struct ConnectionSlot {
    state: Arc<ConnectionState>,
    limit: usize,
    connections: Arc<Mutex<Connections>>,
}

impl ConnectionSlot {
    /// Address of the client.
    pub fn remote_addr(&self) -> SocketAddr {
        self.state.remote_addr
    }

    /// Name in the certificate of the client, if the port has asked for one.
    pub fn certificate_name(&self) -> Option<&str> {
        self.state.certificate_name.get().map(String::as_str)
    }

    pub(crate) fn set_certificate_name(&self, name: String) {
        // A connection has only one handshake, so the name is still unset.
        _ = self.state.certificate_name.set(name);
    }

    /// Resolves when the connection is evicted and must be closed.
    pub fn evicted(&self) -> WaitForCancellationFutureOwned {
        self.state.eviction.clone().cancelled_owned()
    }

    /// Resolves when the socket has been closed.
    pub(crate) async fn closed(&self) {
        self.state.closed.cancelled().await;
    }

    /// Admits an HTTP/2 stream, or returns `None` if it must be refused. The first stream of a connection is always
    /// admitted. The further streams of all connections share a limit, which equals the connection limit. At that
    /// limit, another unauthorized connection with several streams is evicted.
    pub(crate) fn admit_stream(&self) -> Option<StreamPermit> {
        let mut connections = self.connections.lock();
        let is_extra_stream = self.state.streams.load(Ordering::Relaxed) > 0;
        if is_extra_stream {
            if connections.extra_streams >= self.limit {
                let victim = connections.stream_victim(self.state.id)?;
                connections.evict_with_streams(victim);
            }
            connections.extra_streams += 1;
        }
        self.state.streams.fetch_add(1, Ordering::Relaxed);
        Some(StreamPermit(self.clone()))
    }

    /// Time since the end of the last request; zero during a request.
    pub(crate) fn idle_time(&self) -> Duration {
        if self.state.is_idle() { self.state.idle_since.lock().elapsed() } else { Duration::ZERO }
    }

    /// Marks the connection as busy until the guard is dropped.
    pub fn begin_request(&self) -> RequestGuard {
        self.state.requests.fetch_add(1, Ordering::Relaxed);
        RequestGuard(Arc::clone(&self.state))
    }

    /// Counts a refused request, and evicts an unauthorized connection after a burst of them. Only closing an HTTP/2
    /// connection frees the memory that a burst has allocated.
    pub fn count_refusal(&self) {
        let is_authorized = self.state.caller.get().is_some();
        if is_authorized {
            return;
        }
        let Refusals { since, count } = &mut *self.state.refusals.lock();
        if since.elapsed() > Duration::from_secs(1) {
            *since = Instant::now();
            *count = 0;
        }
        *count += 1;
        if *count >= MAX_REFUSALS_PER_SECOND {
            self.state.eviction.cancel();
        }
    }

    /// Records that the connection has had an authorized request.
    pub fn authorize(&self) {
        self.set_caller(Caller::Any);
    }

    /// Like [`ConnectionSlot::authorize`], for a port that distinguishes its callers. Only the first call has an effect
    /// and takes a lock.
    pub fn authorize_as(&self, caller: u64) {
        self.set_caller(Caller::Id(caller));
    }

    fn set_caller(&self, caller: Caller) {
        if self.state.caller.set(caller).is_err() {
            return;
        }
        let mut connections = self.connections.lock();
        if let Some(state) = connections.unauthorized.remove(&self.state.id) {
            connections.authorized.insert(state.id, state);
            connections.by_caller.add(&caller, 1);
        }
    }
}

/// Permission for one HTTP/2 stream.
#[derive(Debug)]
pub(crate) struct StreamPermit(ConnectionSlot);

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut connections = self.0.connections.lock();
        let streams = self.0.state.streams.load(Ordering::Relaxed);
        // The count is already 0 after `evict_with_streams`.
        self.0.state.streams.store(streams.saturating_sub(1), Ordering::Relaxed);
        if streams > 1 {
            connections.extra_streams -= 1;
        }
    }
}

/// A request in progress.
#[derive(Debug)]
pub struct RequestGuard(Arc<ConnectionState>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        *self.0.idle_since.lock() = Instant::now();
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Permission for one connection. Dropping it makes room for another.
#[derive(Debug)]
pub struct ConnectionPermit {
    slot: ConnectionSlot,
    memory_guard: Option<Arc<MemoryGuard>>,
    /// Bytes read since the process ran short of memory.
    bytes_in_shortage: usize,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionPermit {
    /// Returns the connection's entry in its limiter.
    pub fn slot(&self) -> &ConnectionSlot {
        &self.slot
    }

    /// Records a read, and fails if the connection must close for lack of memory.
    pub(crate) fn record_read(&mut self, bytes: usize) -> io::Result<()> {
        match &self.memory_guard {
            Some(guard) if bytes > 0 => guard.record_read(bytes, &mut self.bytes_in_shortage),
            _ => Ok(()),
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.slot.connections.lock().remove(self.slot.state.id);
        self.slot.state.closed.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const CLIENT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

    async fn admitted(limiter: &ConnectionLimiter) -> ConnectionPermit {
        limiter.admit(CLIENT).await.expect("the connection is rejected")
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.slot().evicted().now_or_never().is_some()
    }

    #[tokio::test]
    async fn rejects_a_connection_above_the_limit() {
        let limiter = ConnectionLimiter::new(1);
        let first = admitted(&limiter).await;
        assert!(limiter.admit(CLIENT).await.is_none());
        assert!(!is_evicted(&first));
        assert_eq!(limiter.open_count(), 1);
        assert_eq!(limiter.closed_at_limit(), 1);
        drop(first);
        assert!(limiter.admit(CLIENT).await.is_some());
    }

    #[tokio::test]
    async fn evicts_the_oldest_idle_connection() {
        let limiter = ConnectionLimiter::evicting_oldest(3);
        let busy = admitted(&limiter).await;
        let idle = admitted(&limiter).await;
        let other = admitted(&limiter).await;
        let first_request = busy.slot().begin_request();
        let mut fourth = Box::pin(limiter.admit(CLIENT));
        assert!(fourth.as_mut().now_or_never().is_none(), "it must wait for the evicted connection");
        assert_eq!([&busy, &idle, &other].map(is_evicted), [false, true, false]);
        drop(idle);
        let fourth = fourth.await.expect("the connection is rejected");
        let _second_request = other.slot().begin_request();
        let mut fifth = Box::pin(limiter.admit(CLIENT));
        assert!(fifth.as_mut().now_or_never().is_none());
        assert_eq!([&busy, &other, &fourth].map(is_evicted), [true, false, false], "the newest connection stays");
        assert_eq!(limiter.open_count(), 3);
        assert_eq!(limiter.closed_at_limit(), 2);
        drop((first_request, busy));
        assert!(fifth.await.is_some());
    }

    #[tokio::test]
    async fn evicts_unauthorized_then_idle_clients_but_no_request() {
        let limiter = ConnectionLimiter::evicting_unauthorized(2);
        let idle = admitted(&limiter).await;
        idle.slot().authorize();
        let unauthorized = admitted(&limiter).await;
        let mut busy = Vec::new();
        for victim in [unauthorized, idle] {
            let mut next = Box::pin(limiter.admit(CLIENT));
            assert!(next.as_mut().now_or_never().is_none());
            assert!(is_evicted(&victim));
            drop(victim);
            let client = next.await.expect("the connection is rejected");
            client.slot().authorize();
            busy.push((client.slot().begin_request(), client));
        }
        assert!(limiter.admit(CLIENT).await.is_none());
    }

    #[tokio::test]
    async fn evicts_from_the_largest_caller_and_then_unauthorized_connections() {
        let limiter = ConnectionLimiter::evicting_largest_caller(3);
        let large = admitted(&limiter).await;
        let small = admitted(&limiter).await;
        let mut victim = admitted(&limiter).await;
        small.slot().authorize_as(1);
        large.slot().authorize_as(2);
        victim.slot().authorize_as(2);
        for _ in 0..3 {
            let mut unauthorized = Box::pin(limiter.admit(CLIENT));
            assert!(unauthorized.as_mut().now_or_never().is_none());
            assert_eq!([&small, &large, &victim].map(is_evicted), [false, false, true]);
            drop(victim);
            victim = unauthorized.await.expect("the connection is rejected");
        }
    }

    #[tokio::test]
    async fn a_burst_of_refusals_evicts_only_an_unauthorized_connection() {
        let limiter = ConnectionLimiter::new(2);
        let unauthorized = admitted(&limiter).await;
        let authorized = admitted(&limiter).await;
        authorized.slot().authorize_as(1);
        for _ in 0..2 * MAX_REFUSALS_PER_SECOND {
            unauthorized.slot().count_refusal();
            authorized.slot().count_refusal();
        }
        assert_eq!([&unauthorized, &authorized].map(is_evicted), [true, false]);
    }

    #[tokio::test]
    async fn evicts_one_connection_at_a_time() {
        let limiter = ConnectionLimiter::evicting_oldest(2);
        let first = admitted(&limiter).await;
        let second = admitted(&limiter).await;
        let mut third = Box::pin(limiter.admit(CLIENT));
        assert!(third.as_mut().now_or_never().is_none());
        assert!(is_evicted(&first));
        drop(second);
        let third = third.await.expect("the second connection has closed");
        // The first is still closing: its place goes to the next connection.
        let mut fourth = Box::pin(limiter.admit(CLIENT));
        assert!(fourth.as_mut().now_or_never().is_none());
        assert!(!is_evicted(&third));
        drop(first);
        assert!(fourth.await.is_some());
        assert_eq!(limiter.closed_at_limit(), 1);
    }
}
