//! Owns the identity and the [`Promise`] of this node's disk. No other code changes them.
//!
//! Changes are made one at a time. Each takes the state `seen` on which it was decided, and is skipped if the disk has
//! changed since, for example by a promise to a peer. After a failed write, the content of the disk is unknown: all
//! further writes fail, and the process must end.

use crate::config::BootstrapMode;
use crate::membership::bootstrap_decision::{DiskState, NodeIdentity};
use crate::membership::peers::PromiseAnswer;
use crate::membership::promise::Promise;
use parking_lot::{Mutex, MutexGuard};
use std::error::Error;
use std::sync::Arc;
use tokio::sync::watch;

/// Failed read or write of the identity or the promise.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the identity or the promise of this node can't be stored: {source}")]
pub struct DiskFailure {
    source: Arc<dyn Error + Send + Sync>,
}

impl DiskFailure {
    pub(crate) fn new(source: impl Error + Send + Sync + 'static) -> DiskFailure {
        DiskFailure { source: Arc::new(source) }
    }
}

/// The cause of every failure after [`BootstrapState::close`].
#[derive(Debug, thiserror::Error)]
#[error("the data directory was released")]
struct Released;

/// Access to the identity file and the promise file. Calls block for up to two fsyncs; a write is durable when it
/// returns.
pub trait Disk: Send + Sync + 'static {
    /// Reads both files.
    fn read(&self) -> Result<DiskState, DiskFailure>;

    /// Writes a promise. The disk must not hold one yet.
    fn make_promise(&self, promise: &Promise) -> Result<(), DiskFailure>;

    /// Removes the promise.
    fn clear_promise(&self) -> Result<(), DiskFailure>;

    /// Writes the cluster id into the identity. The disk must not belong to a cluster yet.
    fn adopt(&self, cluster_id: u128) -> Result<(), DiskFailure>;
}

/// The outcome of a change that was decided on the state `seen`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeOutcome {
    Written,
    /// The disk has changed since `seen`, and nothing was written.
    Outdated,
}

/// State of a disk until it belongs to a cluster. Used by the bootstrap loop and by the calls of peers.
pub struct BootstrapState<D> {
    disk: D,
    /// Held during a change. Contains the failure after which no more changes are made.
    write_lock: Mutex<Option<DiskFailure>>,
    /// The cached content of the disk.
    cached: watch::Sender<DiskState>,
}

type WriteLock<'a> = MutexGuard<'a, Option<DiskFailure>>;

impl<D: Disk> BootstrapState<D> {
    /// Reads the disk. Blocks.
    pub fn open(disk: D) -> Result<BootstrapState<D>, DiskFailure> {
        let cached = watch::Sender::new(disk.read()?);
        Ok(BootstrapState { disk, write_lock: Mutex::new(None), cached })
    }

    /// Returns the cached content of the disk.
    pub fn state(&self) -> DiskState {
        self.cached.borrow().clone()
    }

    /// Returns why no more changes are made: a write has failed, or [`Self::close`] was called.
    pub fn failure(&self) -> Option<DiskFailure> {
        self.write_lock.lock().clone()
    }

    /// Refuses all further changes, and returns the disk. Blocks while a change is being made.
    pub fn close(&self) -> &D {
        self.write_lock.lock().get_or_insert_with(|| DiskFailure::new(Released));
        &self.disk
    }

    /// Returns a receiver that is notified of each change, and of a failed write.
    pub fn watch(&self) -> watch::Receiver<DiskState> {
        self.cached.subscribe()
    }

    /// Answers a peer that asks for a promise. Blocks for an fsync.
    pub fn answer_promise(&self, identity: &NodeIdentity, requested: &Promise) -> PromiseAnswer {
        let refused = |reason: String, held| PromiseAnswer::Refused { reason, held };
        let lock = match self.lock() {
            Ok(lock) => lock,
            Err(failure) => return refused(failure.to_string(), None),
        };
        let state = self.state();
        if let Err(refusal) = check_request(identity, &state, requested) {
            return refused(refusal.to_string(), state.promise);
        }
        if state.promise.as_ref() == Some(requested) {
            return PromiseAnswer::Promised;
        }
        let next = DiskState { promise: Some(requested.clone()), ..state };
        match self.change(lock, next, |disk| disk.make_promise(requested)) {
            Ok(()) => PromiseAnswer::Promised,
            Err(failure) => refused(failure.to_string(), None),
        }
    }

    /// Stores a promise, unless the disk has changed since `seen`. Blocks.
    pub fn make_promise(&self, seen: &DiskState, promise: &Promise) -> Result<ChangeOutcome, DiskFailure> {
        let next = DiskState { promise: Some(promise.clone()), ..seen.clone() };
        self.compare_and_change(seen, next, |disk| disk.make_promise(promise))
    }

    /// Withdraws the promise, unless the disk has changed since `seen`. Blocks.
    pub fn drop_promise(&self, seen: &DiskState) -> Result<ChangeOutcome, DiskFailure> {
        let next = DiskState { promise: None, ..seen.clone() };
        self.compare_and_change(seen, next, D::clear_promise)
    }

    /// Assigns the disk to a cluster, unless the disk has changed since `seen`. Blocks.
    pub fn adopt(&self, seen: &DiskState, cluster_id: u128) -> Result<ChangeOutcome, DiskFailure> {
        let next = DiskState { cluster_id: Some(cluster_id), ..seen.clone() };
        self.compare_and_change(seen, next, |disk| disk.adopt(cluster_id))
    }

    /// Removes the promise of a disk that belongs to a cluster. Must be called once Raft is initialized. Blocks.
    pub fn finish_bootstrap(&self) -> Result<(), DiskFailure> {
        let seen = self.state();
        if seen.cluster_id.is_some() && seen.promise.is_some() {
            // `Outdated` is harmless: the only possible concurrent change is another removal of the promise.
            self.drop_promise(&seen)?;
        }
        Ok(())
    }

    fn compare_and_change(
        &self,
        seen: &DiskState,
        next: DiskState,
        write: impl FnOnce(&D) -> Result<(), DiskFailure>,
    ) -> Result<ChangeOutcome, DiskFailure> {
        let lock = self.lock()?;
        if *self.cached.borrow() != *seen {
            return Ok(ChangeOutcome::Outdated);
        }
        self.change(lock, next, write)?;
        Ok(ChangeOutcome::Written)
    }

    /// Writes to the disk, and then publishes the state `next` or records the failure.
    fn change(
        &self,
        mut lock: WriteLock<'_>,
        next: DiskState,
        write: impl FnOnce(&D) -> Result<(), DiskFailure>,
    ) -> Result<(), DiskFailure> {
        if let Err(failure) = write(&self.disk) {
            *lock = Some(failure.clone());
            drop(lock);
            // Wakes the bootstrap loop, which then finds the failure.
            self.cached.send_modify(|_| {});
            return Err(failure);
        }
        self.cached.send_replace(next);
        Ok(())
    }

    /// Takes the write lock, unless an earlier write has failed.
    fn lock(&self) -> Result<WriteLock<'_>, DiskFailure> {
        let lock = self.write_lock.lock();
        if let Some(failure) = &*lock {
            return Err(failure.clone());
        }
        Ok(lock)
    }
}

/// Why the node `name` doesn't make the promise that a peer requests.
#[derive(Debug, thiserror::Error)]
enum Refusal<'a> {
    #[error("{name} is a member of cluster {cluster_id:032x} already")]
    AlreadyMember { name: &'a str, cluster_id: u128 },
    #[error("{name} was not started with --bootstrap=peers")]
    WrongMode { name: &'a str },
    #[error("{name} was started with other --peers ({})", peer_names.join(","))]
    OtherPeers { name: &'a str, peer_names: &'a [String] },
    #[error("{name} is the disk {node_id:016x}, which that list does not name")]
    OtherDisk { name: &'a str, node_id: u64 },
    #[error("the data directory of {name} is reserved for the new {held}")]
    OtherPromise { name: &'a str, held: &'a Promise },
}

/// Checks that this node may make the promise that a peer has requested.
fn check_request<'a>(identity: &'a NodeIdentity, state: &'a DiskState, requested: &Promise) -> Result<(), Refusal<'a>> {
    let NodeIdentity { name, peer_names, bootstrap } = identity;
    if let Some(cluster_id) = state.cluster_id {
        return Err(Refusal::AlreadyMember { name, cluster_id });
    }
    if *bootstrap != BootstrapMode::Peers {
        return Err(Refusal::WrongMode { name });
    }
    if !requested.has_names(peer_names) {
        return Err(Refusal::OtherPeers { name, peer_names });
    }
    if requested.node_id_of(name) != Some(state.node_id) {
        return Err(Refusal::OtherDisk { name, node_id: state.node_id });
    }
    match &state.promise {
        Some(held) if held != requested => Err(Refusal::OtherPromise { name, held }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
