//! The choices that wait for the next call of their gateways. The memory of the queue bounds them.

use crate::router::open_requests::RequestKey;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a choice is kept after its next call was due. A load balancer may send that call to another node.
const KEPT_FOR: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// The choices, each with the time at which it is dropped.
pub(super) struct Suspended<T>(Mutex<HashMap<RequestKey, (T, Instant)>>);

impl<T> Default for Suspended<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Suspended<T> {
    /// Keeps a choice whose next call is due after `pause`.
    pub(super) fn insert(&self, key: RequestKey, choice: T, pause: Duration) {
        self.0.lock().insert(key, (choice, Instant::now() + pause + KEPT_FOR));
    }

    pub(super) fn take(&self, key: &RequestKey) -> Option<T> {
        self.0.lock().remove(key).map(|(choice, _)| choice)
    }

    /// Drops the choices whose waits have ended or that get no calls, until the table is dropped.
    pub(super) async fn drop_abandoned(all: Weak<Self>, has_ended: impl Fn(&RequestKey) -> bool) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let Some(all) = all.upgrade() else { return };
            let now = Instant::now();
            all.0.lock().retain(|key, (_, dropped_at)| now < *dropped_at && !has_ended(key));
        }
    }
}
