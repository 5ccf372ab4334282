//! Threads for work on texts, such as tokenizing and rendering. It takes milliseconds, so it never runs on the threads
//! that serve connections.

use std::sync::Arc;
use std::thread::available_parallelism;
use tokio::sync::Semaphore;

/// Limits the threads that work on texts. Clones share the limit.
#[derive(Clone, Debug)]
pub struct TextWorkers(pub(super) Arc<Semaphore>);

impl Default for TextWorkers {
    /// One thread less than there are cores, so that other calls aren't slowed down.
    fn default() -> Self {
        let cores = available_parallelism().map_or(1, usize::from);
        Self(Arc::new(Semaphore::new(cores.saturating_sub(1).max(1))))
    }
}

impl TextWorkers {
    /// Waits for a thread and runs `work` there, to its end even if the caller goes away. Returns `None` if it panics.
    pub async fn run<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> Option<R> {
        let permit = self.0.clone().acquire_owned().await.ok()?;
        let work = move || {
            let result = work();
            drop(permit);
            result
        };
        tokio::task::spawn_blocking(work).await.ok()
    }
}
