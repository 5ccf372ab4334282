//! The requests that this node holds in the queue, and the time that each has waited for each cause.

use crate::journal::record::bounded;
use crate::journal::waiting::WaitingCounts;
use crate::{WaitCause, Waits};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// The held requests, by a number that increases. The memory of the queue bounds them.
#[derive(Default)]
pub(crate) struct HeldRequests(Mutex<BTreeMap<u64, Entry>>);

struct Entry {
    model: Option<Arc<str>>,
    cause: WaitCause,
    since: Instant,
}

/// A guard that counts one request as held.
pub(crate) struct HeldRequest<'a> {
    all: &'a HeldRequests,
    number: u64,
    /// The current cause, and when it began.
    cause: WaitCause,
    cause_since: Instant,
    waits: Option<&'a Mutex<Waits>>,
}

impl HeldRequests {
    /// Adds a request. If the request is recorded, `waits` receives its times.
    pub(crate) fn add<'a>(&'a self, model: &str, cause: WaitCause, waits: Option<&'a Mutex<Waits>>) -> HeldRequest<'a> {
        let now = Instant::now();
        let model = (!model.is_empty()).then(|| bounded(model));
        let mut requests = self.0.lock();
        let number = requests.last_key_value().map_or(0, |(last, _)| last + 1);
        requests.insert(number, Entry { model, cause, since: now });
        HeldRequest { all: self, number, cause, cause_since: now, waits }
    }

    /// Adds the held requests to `counts`.
    pub(super) fn count(&self, counts: &mut WaitingCounts) {
        let now = Instant::now();
        for entry in self.0.lock().values() {
            let waited_us = now.saturating_duration_since(entry.since).as_micros() as u64;
            counts.add(entry.model.as_ref(), entry.cause, waited_us);
        }
    }
}

impl HeldRequest<'_> {
    /// Records why the request waits from now on.
    pub(crate) fn set_cause(&mut self, cause: WaitCause) {
        if cause == self.cause {
            return;
        }
        self.record_time();
        self.cause = cause;
        if let Some(entry) = self.all.0.lock().get_mut(&self.number) {
            entry.cause = cause;
        }
    }

    fn record_time(&mut self) {
        let now = Instant::now();
        if let Some(waits) = self.waits {
            waits.lock().add(self.cause, (now - self.cause_since).as_micros() as u64);
        }
        self.cause_since = now;
    }
}

impl Drop for HeldRequest<'_> {
    fn drop(&mut self) {
        self.record_time();
        self.all.0.lock().remove(&self.number);
    }
}
