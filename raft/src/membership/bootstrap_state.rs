//! Identity and promise of this node's disk: the only code that changes them.
//!
//! Changes are made one at a time, and only if the disk is still as it was when they were decided. So a promise to a
//! peer, made between a decision and its action, cancels the action. After a failed write the content of the disk is
//! unknown: nothing is written any more, and the process must end.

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
    fn read(&self) -> Result<DiskState, DiskFailure>;

    /// Writes a promise. There is none yet.
    fn make_promise(&self, promise: &Promise) -> Result<(), DiskFailure>;

    /// Removes the promise.
    fn clear_promise(&self) -> Result<(), DiskFailure>;

    /// Writes the cluster id into the identity. There is none yet.
    fn adopt(&self, cluster_id: u128) -> Result<(), DiskFailure>;
}

/// State of a disk until it belongs to a cluster. Used by the bootstrap loop and by the calls of peers.
pub struct BootstrapState<D> {
    disk: D,
    /// Held during a change. Contains the failure after which no more changes are made.
    writing: Mutex<Option<DiskFailure>>,
    /// The content of the disk, without reading it again.
    state: watch::Sender<DiskState>,
}

impl<D: Disk> BootstrapState<D> {
    /// Reads the disk. Blocks.
    pub fn open(disk: D) -> Result<BootstrapState<D>, DiskFailure> {
        let state = watch::Sender::new(disk.read()?);
        Ok(BootstrapState { disk, writing: Mutex::new(None), state })
    }

    /// The content of the disk, without reading it again.
    pub fn state(&self) -> DiskState {
        self.state.borrow().clone()
    }

    /// The write that failed, after which the process must end.
    pub fn failure(&self) -> Option<DiskFailure> {
        self.writing.lock().clone()
    }

    /// Refuses all further changes, and returns the disk. Blocks while a change is being made.
    pub fn close(&self) -> &D {
        self.writing.lock().get_or_insert_with(|| DiskFailure::new(Released));
        &self.disk
    }

    /// Wakes after a change, and after a failed write.
    pub fn watch(&self) -> watch::Receiver<DiskState> {
        self.state.subscribe()
    }

    /// Answers a peer that asks for a promise. Blocks for an fsync.
    pub fn answer(&self, identity: &NodeIdentity, requested: &Promise) -> PromiseAnswer {
        let refused = |reason: String, held| PromiseAnswer::Refused { reason, held };
        let failure = self.writing.lock();
        if let Some(failure) = &*failure {
            return refused(failure.to_string(), None);
        }
        let state = self.state();
        if let Some(reason) = rejection_reason(identity, &state, requested) {
            return refused(reason, state.promise);
        }
        if state.promise.is_some() {
            return PromiseAnswer::Promised;
        }
        match self.write_promise(failure, state, requested) {
            Ok(_) => PromiseAnswer::Promised,
            Err(failure) => refused(failure.to_string(), None),
        }
    }

    /// Makes a promise if the disk is still as `seen`; else returns false. Blocks.
    pub fn promise(&self, seen: &DiskState, promise: &Promise) -> Result<bool, DiskFailure> {
        let Some(failure) = self.lock_if_unchanged(seen)? else { return Ok(false) };
        self.write_promise(failure, seen.clone(), promise)
    }

    /// Withdraws the promise if the disk is still as `seen`; else returns false. Blocks.
    pub fn drop_promise(&self, seen: &DiskState) -> Result<bool, DiskFailure> {
        let Some(failure) = self.lock_if_unchanged(seen)? else { return Ok(false) };
        let next = DiskState { promise: None, ..seen.clone() };
        self.finish(failure, self.disk.clear_promise(), next)
    }

    /// Adopts a cluster if the disk is still as `seen`; else returns false. Blocks.
    pub fn adopt(&self, seen: &DiskState, cluster_id: u128) -> Result<bool, DiskFailure> {
        let Some(failure) = self.lock_if_unchanged(seen)? else { return Ok(false) };
        let next = DiskState { cluster_id: Some(cluster_id), ..seen.clone() };
        self.finish(failure, self.disk.adopt(cluster_id), next)
    }

    /// Removes the promise of a disk that belongs to a cluster. Must be called once Raft is initialised. Blocks.
    pub fn finish_bootstrap(&self) -> Result<(), DiskFailure> {
        let seen = self.state();
        if seen.cluster_id.is_some() && seen.promise.is_some() {
            self.drop_promise(&seen)?;
        }
        Ok(())
    }

    fn write_promise(
        &self,
        failure: MutexGuard<'_, Option<DiskFailure>>,
        seen: DiskState,
        promise: &Promise,
    ) -> Result<bool, DiskFailure> {
        let next = DiskState { promise: Some(promise.clone()), ..seen };
        self.finish(failure, self.disk.make_promise(promise), next)
    }

    fn finish(
        &self,
        mut failure: MutexGuard<'_, Option<DiskFailure>>,
        written: Result<(), DiskFailure>,
        next: DiskState,
    ) -> Result<bool, DiskFailure> {
        if let Err(error) = written {
            *failure = Some(error.clone());
            drop(failure);
            // Wakes the bootstrap loop, which then finds the failure.
            self.state.send_modify(|_| {});
            return Err(error);
        }
        self.state.send_replace(next);
        Ok(true)
    }

    fn lock_if_unchanged(&self, seen: &DiskState) -> Result<Option<MutexGuard<'_, Option<DiskFailure>>>, DiskFailure> {
        let failure = self.writing.lock();
        if let Some(failure) = &*failure {
            return Err(failure.clone());
        }
        let unchanged = *self.state.borrow() == *seen;
        Ok(unchanged.then_some(failure))
    }
}

/// Reason why this disk must not make a promise, if there is one.
fn rejection_reason(identity: &NodeIdentity, state: &DiskState, requested: &Promise) -> Option<String> {
    let NodeIdentity { name, peer_names, bootstrap } = identity;
    if let Some(cluster_id) = state.cluster_id {
        return Some(format!("{name} is a member of cluster {cluster_id:032x} already"));
    }
    if *bootstrap != BootstrapMode::Peers {
        return Some(format!("{name} was not started with --bootstrap=peers"));
    }
    if !requested.names().eq(peer_names.iter().map(String::as_str)) {
        return Some(format!("{name} was started with other --peers ({})", peer_names.join(",")));
    }
    if requested.node_id_of(name) != Some(state.node_id) {
        return Some(format!("{name} is the disk {:016x}, which that list does not name", state.node_id));
    }
    let held = state.promise.as_ref().filter(|held| *held != requested)?;
    Some(format!("{name} has promised to found {held}"))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]
mod tests;
