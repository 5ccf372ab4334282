//! Single flight for slow responses, such as the metrics page or a scan of the whole index. A computation runs on a
//! blocking thread, one at a time, and its result is shared by all requests that came before it began. A client that
//! disconnects doesn't cancel a running computation; one that nobody waits for any more is not started.

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

type Computation<T> = BoxFuture<'static, Result<T, Arc<JoinError>>>;

/// Shares the results of one kind of computation.
#[derive(Clone)]
pub struct SingleFlight<T: Clone> {
    /// Held while a computation runs.
    permit: Arc<Semaphore>,
    /// The computation that hasn't started yet, while a request waits for it.
    next: Arc<Mutex<Option<WeakShared<Computation<T>>>>>,
}

impl<T: Clone> Default for SingleFlight<T> {
    /// Creates a single flight with its own permit.
    fn default() -> Self {
        Self { permit: Arc::new(Semaphore::new(1)), next: Arc::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// Creates a single flight for another kind of computation that never runs at the same time as this one's.
    pub fn with_same_permit(&self) -> Self {
        Self { permit: self.permit.clone(), next: Arc::default() }
    }

    /// Returns the result of a computation that starts after this call. `compute` is used unless another request
    /// already waits with its own.
    ///
    /// # Errors
    /// The computation panicked.
    pub async fn run(&self, compute: impl FnOnce() -> T + Send + 'static) -> Result<T, Arc<JoinError>> {
        self.join_next(compute).await
    }

    /// Returns the computation that hasn't started yet, or queues `compute` if there is none.
    fn join_next(&self, compute: impl FnOnce() -> T + Send + 'static) -> Shared<Computation<T>> {
        let mut next = self.next.lock();
        if let Some(computation) = next.as_ref().and_then(WeakShared::upgrade) {
            return computation;
        }
        let computation = self.clone().compute_with_permit(compute).boxed().shared();
        *next = computation.downgrade();
        computation
    }

    /// Waits for the running computation to end, then runs `compute` on a blocking thread.
    async fn compute_with_permit(self, compute: impl FnOnce() -> T + Send + 'static) -> Result<T, Arc<JoinError>> {
        let permit = self.permit.acquire_owned().await.expect("the semaphore is never closed");
        // Requests from here on need a newer result.
        *self.next.lock() = None;
        let task = tokio::task::spawn_blocking(move || {
            let result = compute();
            drop(permit);
            result
        });
        task.await.map_err(Arc::new)
    }
}

#[cfg(test)]
mod tests;
