//! Worker threads for tokenizing and rendering. This work takes milliseconds, so it never runs on the threads that
//! serve connections.
//!
//! A text passes three limits in turn: it takes a [`Slot`], waits for a queue permit of its tenant, and then queues for
//! a thread.

use parking_lot::Mutex;
use prefixd_net::caller_usage::CallerUsage;
use prefixd_net::environment;
use std::collections::HashMap;
use std::sync::Arc;
use std::thread::available_parallelism;
use tokio::sync::{Notify, Semaphore};

/// Maximum number of threads for one tenant. Each can need 100 MB for a text.
const MAX_THREADS: usize = 8;
/// Threads beyond those of one tenant. A text can't be interrupted, so the other tenants need a thread of their own.
const SPARE_THREADS: usize = 1;

/// Limits the work on texts, and shares it between tenants. Clones share the limits.
#[derive(Clone, Debug)]
pub struct TextWorkers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// One permit for each thread.
    thread_permits: Arc<Semaphore>,
    /// Number of threads that one tenant may use.
    thread_count: usize,
    /// Maximum number of slots of all tenants.
    max_slots: usize,
    admitted: Mutex<Admitted>,
    /// Notified when a slot is dropped.
    released: Notify,
}

#[derive(Debug, Default)]
struct Admitted {
    /// Number of slots by tenant.
    slots: CallerUsage<Arc<str>>,
    /// A semaphore for each tenant, with `thread_count` permits. A text needs such a permit before it may queue for a
    /// thread, so that no tenant starves the others.
    queue_permits: HashMap<Arc<str>, Arc<Semaphore>>,
}

/// The admission of one text. It is released when it is dropped or its work ends.
#[derive(Debug)]
pub struct Slot {
    shared: Arc<Shared>,
    tenant: Arc<str>,
    /// The tenant's entry in [`Admitted::queue_permits`].
    queue_permits: Arc<Semaphore>,
}

impl TextWorkers {
    /// Creates workers for at most `max_slots` at a time. One tenant leaves one core to Raft and the ports.
    pub(crate) fn new(max_slots: usize) -> Self {
        let cores = available_parallelism().map_or(1, usize::from);
        Self::with_threads(max_slots, cores.saturating_sub(1).clamp(1, MAX_THREADS))
    }

    pub(crate) fn with_threads(max_slots: usize, thread_count: usize) -> Self {
        Self(Arc::new(Shared {
            thread_permits: Arc::new(Semaphore::new(thread_count + SPARE_THREADS)),
            thread_count,
            max_slots,
            admitted: Mutex::default(),
            released: Notify::new(),
        }))
    }

    /// Reserves a slot for one text. Returns `None` if the tenant already holds as many slots as remain free.
    pub fn admit(&self, tenant: &str) -> Option<Slot> {
        let tenant = Arc::from(tenant);
        let mut admitted = self.0.admitted.lock();
        if !admitted.slots.add_within_share(&tenant, 1, self.0.max_slots) {
            return None;
        }
        let queue_permits = admitted
            .queue_permits
            .entry(Arc::clone(&tenant))
            .or_insert_with(|| Arc::new(Semaphore::new(self.0.thread_count)));
        Some(Slot { shared: Arc::clone(&self.0), tenant, queue_permits: Arc::clone(queue_permits) })
    }

    /// True if a further text would not wait for a thread.
    pub fn has_idle_thread(&self) -> bool {
        self.0.thread_permits.available_permits() > SPARE_THREADS
    }

    /// Waits until a text is admitted. The caller must limit the wait.
    pub async fn wait_for_slot(&self, tenant: &str) -> Slot {
        loop {
            // Created before the attempt, so that no release is missed.
            let released = self.0.released.notified();
            if let Some(slot) = self.admit(tenant) {
                return slot;
            }
            released.await;
        }
    }
}

impl Slot {
    /// Waits for a thread and runs `work` there. Once started, the work finishes even if the future is dropped. Returns
    /// `None` if it panics.
    pub async fn run<R: Send + 'static>(self, work: impl FnOnce() -> R + Send + 'static) -> Option<R> {
        let queue_permit =
            Arc::clone(&self.queue_permits).acquire_owned().await.expect("the semaphore is never closed");
        let thread_permit =
            Arc::clone(&self.shared.thread_permits).acquire_owned().await.expect("the semaphore is never closed");
        let work = move || {
            let _guards = (thread_permit, queue_permit, self);
            work()
        };
        environment::run_blocking(work).await
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut admitted = self.shared.admitted.lock();
        admitted.slots.remove(&self.tenant, 1);
        if admitted.slots.held_by(&self.tenant) == 0 {
            admitted.queue_permits.remove(&self.tenant);
        }
        drop(admitted);
        self.shared.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;

    #[tokio::test]
    async fn a_tenant_neither_takes_all_slots_nor_delays_others() {
        let workers = TextWorkers::with_threads(8, 1);
        let slots: Vec<_> = (0..8).filter_map(|_| workers.admit("a")).collect();
        assert_eq!(slots.len(), 4);
        let gate = Arc::new(Semaphore::new(0));
        let mut long_texts = Box::pin(join_all(slots.into_iter().map(|slot| {
            let gate = Arc::clone(&gate);
            slot.run(move || futures::executor::block_on(gate.acquire()).is_ok())
        })));
        assert!(futures::poll!(&mut long_texts).is_pending());
        let other = workers.admit("b").unwrap().run(|| "done");
        let result = tokio::time::timeout(std::time::Duration::from_secs(20), other).await;
        gate.close();
        assert_eq!(result, Ok(Some("done")));
    }

    #[tokio::test]
    async fn work_that_was_given_up_counts_until_it_ends() {
        let workers = TextWorkers::with_threads(1, 1);
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let (start, started) = tokio::sync::oneshot::channel();
        let mut work = Box::pin(workers.admit("a").unwrap().run(move || (start.send(()), ended.recv())));
        assert!(futures::poll!(&mut work).is_pending());
        started.await.unwrap();
        drop(work);
        assert!(workers.admit("a").is_none());
        drop(end);
    }

    #[tokio::test]
    async fn work_does_not_run_on_the_async_thread() {
        let thread_id = || std::thread::current().id();
        let worker_id = TextWorkers::with_threads(1, 1).admit("a").unwrap().run(thread_id).await.unwrap();
        assert_ne!(worker_id, thread_id());
    }

    #[test]
    fn a_tenant_keeps_its_queue_until_its_last_slot_is_dropped() {
        let workers = TextWorkers::with_threads(8, 1);
        let first = workers.admit("a").unwrap();
        drop(workers.admit("a").unwrap());
        let last = workers.admit("a").unwrap();
        assert!(Arc::ptr_eq(&first.queue_permits, &last.queue_permits));
        drop((first, last));
        assert!(workers.0.admitted.lock().queue_permits.is_empty());
    }
}
