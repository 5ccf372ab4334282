//! Counts the readers or the writers of snapshots, so that a closing store can wait for them.

use parking_lot::{Condvar, Mutex};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Users {
    count: Mutex<usize>,
    left: Condvar,
}

/// Counts as one user until it is dropped.
pub(super) struct UserGuard(Arc<Users>);

impl Users {
    pub fn enter(self: &Arc<Self>) -> UserGuard {
        *self.count.lock() += 1;
        UserGuard(Arc::clone(self))
    }

    /// Blocks until all guards are dropped.
    pub fn wait_until_none(&self) {
        self.left.wait_while(&mut self.count.lock(), |count| *count > 0);
    }
}

impl Drop for UserGuard {
    fn drop(&mut self) {
        *self.0.count.lock() -= 1;
        self.0.left.notify_all();
    }
}
