//! Connection limit of a port.
//!
//! When the limit is reached, one of two things happens:
//!
//! - [`ConnectionLimiter::new`]: the new connection is closed. Right for gRPC, whose clients try another node.
//! - [`ConnectionLimiter::evicting_oldest`]: an old connection is closed, preferably one without a request. Right for HTTP,
//!   where probes and scrapers need this node and no other.
//!
//! This module doesn't close connections. The task that serves one must watch [`ConnectionSlot::evicted`].

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Connections by number, the oldest first, without those that were evicted.
type ConnectionsByAge = BTreeMap<u64, ConnectionSlot>;

/// Limits the number of connections of a port.
#[derive(Clone, Debug)]
pub struct ConnectionLimiter {
    free: Arc<Semaphore>,
    limit: usize,
    /// Number of connections closed because of the limit.
    closed: Arc<AtomicU64>,
    /// Connections that may be evicted; `None` if new connections are rejected instead.
    evictable: Option<Arc<Mutex<ConnectionsByAge>>>,
    next_number: Arc<AtomicU64>,
}

impl ConnectionLimiter {
    /// Accepts up to `limit` connections and closes further ones at once.
    pub fn new(limit: usize) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS);
        let free = Arc::new(Semaphore::new(limit));
        Self { free, limit, closed: Arc::default(), evictable: None, next_number: Arc::default() }
    }

    /// Accepts up to `limit` connections and evicts an old one for each further one: the oldest idle connection of the
    /// older half, else the oldest. The younger half is spared because new connections had no time to send a request.
    pub fn evicting_oldest(limit: usize) -> Self {
        Self { evictable: Some(Arc::default()), ..Self::new(limit) }
    }

    /// Number of open connections.
    pub fn open(&self) -> u64 {
        (self.limit - self.free.available_permits()) as u64
    }

    /// Number of connections that were closed because of the limit.
    pub fn closed(&self) -> u64 {
        self.closed.load(Ordering::Relaxed)
    }

    /// Maximum number of concurrent handshakes, at least `default`. With eviction, each connection can be in its
    /// handshake, and the new one must still get to its own.
    pub(crate) fn max_handshakes(&self, default: usize) -> usize {
        match self.evictable {
            None => default,
            Some(_) => default.max(self.limit + 1).min(Semaphore::MAX_PERMITS),
        }
    }

    /// Admits a new connection, or returns `None` if it must be closed. Waits until an evicted connection has closed.
    /// Must be called by one task at a time.
    pub(crate) async fn admit(&self) -> Option<ConnectionPermit> {
        let free = match self.free.clone().try_acquire_owned() {
            Ok(free) => free,
            Err(_) => {
                self.evict_one()?;
                self.free.clone().acquire_owned().await.ok()?
            }
        };
        let slot = ConnectionSlot::default();
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let registration = self.evictable.clone().map(|connections| {
            lock(&connections).insert(number, slot.clone());
            (connections, number)
        });
        Some(ConnectionPermit { registration, slot, _free: free })
    }

    /// Evicts one connection, or returns `None` if the new one must be rejected.
    fn evict_one(&self) -> Option<()> {
        let Some(evictable) = &self.evictable else {
            self.closed.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        let mut connections = lock(evictable);
        if connections.len() < self.limit {
            // An evicted connection is still closing.
            return Some(());
        }
        let mut older_half = connections.iter().take(self.limit.div_ceil(2));
        let idle = older_half.find(|(_, slot)| slot.is_idle()).map(|(number, _)| *number);
        let chosen = idle.or_else(|| connections.keys().next().copied());
        if let Some(slot) = chosen.and_then(|number| connections.remove(&number)) {
            self.closed.fetch_add(1, Ordering::Relaxed);
            slot.eviction.cancel();
        }
        Some(())
    }
}

fn lock(connections: &Mutex<ConnectionsByAge>) -> MutexGuard<'_, ConnectionsByAge> {
    connections.lock()
}

/// A connection as its limiter sees it, shared with the task that serves it.
#[derive(Clone, Debug, Default)]
pub struct ConnectionSlot {
    eviction: CancellationToken,
    requests: Arc<AtomicUsize>,
}

impl ConnectionSlot {
    /// Resolves when the connection must be closed for a new one.
    pub async fn evicted(&self) {
        self.eviction.cancelled().await;
    }

    /// Marks the connection as busy until the guard is dropped.
    pub fn begin_request(&self) -> RequestGuard {
        self.requests.fetch_add(1, Ordering::Relaxed);
        RequestGuard(self.requests.clone())
    }

    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
    }
}

/// A request in progress.
#[derive(Debug)]
pub struct RequestGuard(Arc<AtomicUsize>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Permission for one connection. Dropping it makes room for another.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    registration: Option<(Arc<Mutex<ConnectionsByAge>>, u64)>,
    slot: ConnectionSlot,
    _free: OwnedSemaphorePermit,
}

impl ConnectionPermit {
    pub(crate) fn slot(&self) -> &ConnectionSlot {
        &self.slot
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        if let Some((connections, number)) = &self.registration {
            lock(connections).remove(number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    async fn admitted(limiter: &ConnectionLimiter) -> ConnectionPermit {
        limiter.admit().await.expect("the connection is rejected")
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.slot().evicted().now_or_never().is_some()
    }

    #[tokio::test]
    async fn rejects_a_connection_above_the_limit() {
        let limiter = ConnectionLimiter::new(1);
        let first = admitted(&limiter).await;
        assert!(limiter.admit().await.is_none() && !is_evicted(&first));
        assert_eq!((limiter.open(), limiter.closed()), (1, 1));
        drop(first);
        assert!(limiter.admit().await.is_some());
    }

    #[tokio::test]
    async fn evicts_the_oldest_idle_connection() {
        let limiter = ConnectionLimiter::evicting_oldest(3);
        let (busy, idle, other) = (admitted(&limiter).await, admitted(&limiter).await, admitted(&limiter).await);
        let first_request = busy.slot().begin_request();
        let mut fourth = Box::pin(limiter.admit());
        assert!(fourth.as_mut().now_or_never().is_none(), "it must wait for the evicted connection");
        assert_eq!([&busy, &idle, &other].map(is_evicted), [false, true, false]);
        drop(idle);
        let fourth = fourth.await.expect("the connection is rejected");
        let _second_request = other.slot().begin_request();
        let mut fifth = Box::pin(limiter.admit());
        assert!(fifth.as_mut().now_or_never().is_none());
        assert_eq!([&busy, &other, &fourth].map(is_evicted), [true, false, false], "the newest connection stays");
        assert_eq!((limiter.open(), limiter.closed()), (3, 2));
        drop((first_request, busy));
        assert!(fifth.await.is_some());
    }

    #[tokio::test]
    async fn evicts_one_connection_at_a_time() {
        let limiter = ConnectionLimiter::evicting_oldest(2);
        let (first, second) = (admitted(&limiter).await, admitted(&limiter).await);
        let mut third = Box::pin(limiter.admit());
        assert!(third.as_mut().now_or_never().is_none() && is_evicted(&first));
        drop(second);
        let third = third.await.expect("the second connection has closed");
        // The first is still closing: its place goes to the next connection.
        let mut fourth = Box::pin(limiter.admit());
        assert!(fourth.as_mut().now_or_never().is_none() && !is_evicted(&third));
        drop(first);
        assert!(fourth.await.is_some());
        assert_eq!(limiter.closed(), 1);
    }
}
