//! Progress of requests that waits to be sent. It does no IO.

use prefixd_api::gateway::{Progress, ReportProgressRequest, progress::Event};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Further events are dropped while this many are queued.
const MAX_QUEUED: usize = 16_384;
/// Most events in one call.
const MAX_BATCH: usize = 4_096;

/// The open requests of a client, and their unsent events.
#[derive(Default)]
pub(crate) struct ProgressQueue {
    state: Mutex<State>,
    /// Wakes the sender when an event is queued.
    pub(crate) changed: Notify,
    /// Ends the sender's delay. A request that refers to a stored response may follow its report at once.
    urgent: Notify,
}

#[derive(Default)]
struct State {
    /// Tenant of each open request.
    open: HashMap<u64, String>,
    /// Events with their tenants, oldest first.
    queued: Vec<(String, Progress)>,
    has_sender: bool,
    /// The node that has made the latest choice. It needn't pass the reports on.
    preferred_node: Option<usize>,
}

impl ProgressQueue {
    /// Adds an open request. Returns true if the caller must start a sender.
    pub(crate) fn open(&self, request_id: u64, tenant: &str) -> bool {
        let mut state = self.lock();
        state.open.insert(request_id, tenant.to_owned());
        !std::mem::replace(&mut state.has_sender, true)
    }

    pub(crate) fn preferred_node(&self) -> Option<usize> {
        self.lock().preferred_node
    }

    pub(crate) fn set_preferred_node(&self, node: usize) {
        self.lock().preferred_node = Some(node);
    }

    /// Queues an event of an open request. An end closes the request, even if the queue is full.
    pub(crate) fn push(&self, progress: Progress) {
        let is_urgent = !progress.response_id.is_empty();
        let mut state = self.lock();
        let tenant = match progress.event() {
            Event::Running | Event::FirstToken => state.open.get(&progress.request_id).cloned(),
            Event::Completed | Event::Failed | Event::Cancelled => state.open.remove(&progress.request_id),
        };
        if let Some(tenant) = tenant
            && state.queued.len() < MAX_QUEUED
        {
            state.queued.push((tenant, progress));
        }
        if is_urgent {
            self.urgent.notify_one();
        }
        self.changed.notify_one();
    }

    /// Waits for further events, until the delay has passed or an event has a response id.
    pub(crate) async fn collect(&self, delay: Duration) {
        tokio::select! {
            () = self.urgent.notified() => {}
            () = tokio::time::sleep(delay) => {}
        }
    }

    /// Removes the queued events, and returns them as calls. `lists_open` adds RUNNING for each open request.
    pub(crate) fn take(&self, lists_open: bool) -> Vec<ReportProgressRequest> {
        let mut state = self.lock();
        let mut events = std::mem::take(&mut state.queued);
        if lists_open {
            for (&request_id, tenant) in &state.open {
                let running = Progress { request_id, event: Event::Running.into(), ..Default::default() };
                events.push((tenant.clone(), running));
            }
        }
        drop(state);

        let mut by_tenant: BTreeMap<String, Vec<Progress>> = BTreeMap::new();
        for (tenant, progress) in events {
            by_tenant.entry(tenant).or_default().push(progress);
        }
        let mut calls = Vec::new();
        for (tenant, progress) in by_tenant {
            for batch in progress.chunks(MAX_BATCH) {
                calls.push(ReportProgressRequest { tenant_id: tenant.clone(), progress: batch.to_vec() });
            }
        }
        calls
    }

    /// Returns true if nothing is open or queued. The sender must then end.
    pub(crate) fn stop_if_idle(&self) -> bool {
        let mut state = self.lock();
        state.has_sender = !state.open.is_empty() || !state.queued.is_empty();
        !state.has_sender
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(request_id: u64, event: Event) -> Progress {
        Progress { request_id, event: event.into(), ..Default::default() }
    }

    #[test]
    fn each_tenant_gets_its_events_and_its_open_requests() {
        let queue = ProgressQueue::default();
        assert!(queue.open(1, "a"));
        assert!(!queue.open(2, "b"));
        queue.push(event(1, Event::FirstToken));
        queue.push(event(1, Event::Completed));
        queue.push(event(1, Event::Cancelled));
        let calls: Vec<_> = queue.take(true).into_iter().map(|call| (call.tenant_id, call.progress)).collect();
        let of_a = ("a".to_owned(), vec![event(1, Event::FirstToken), event(1, Event::Completed)]);
        assert_eq!(calls, [of_a, ("b".to_owned(), vec![event(2, Event::Running)])]);
        assert!(!queue.stop_if_idle());
    }

    #[tokio::test]
    async fn a_response_id_ends_the_delay_of_its_batch() {
        let queue = ProgressQueue::default();
        queue.open(1, "a");
        queue.push(event(1, Event::FirstToken));
        let mut batch = std::pin::pin!(queue.collect(Duration::MAX));
        assert!(tokio::time::timeout(Duration::ZERO, &mut batch).await.is_err());
        queue.push(Progress { response_id: "resp_1".into(), ..event(1, Event::Completed) });
        assert!(tokio::time::timeout(Duration::from_secs(10), batch).await.is_ok());
    }

    #[test]
    fn a_full_queue_drops_events_but_closes_their_requests() {
        let queue = ProgressQueue::default();
        for id in 0..2 * MAX_QUEUED as u64 {
            queue.open(id, "a");
            queue.push(event(id, Event::Completed));
        }
        let sizes: Vec<usize> = queue.take(true).iter().map(|call| call.progress.len()).collect();
        assert_eq!(sizes, [MAX_BATCH; MAX_QUEUED / MAX_BATCH]);
        assert!(queue.stop_if_idle());
        assert!(queue.open(1, "a"));
    }
}
