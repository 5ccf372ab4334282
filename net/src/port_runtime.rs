//! Threads that serve the ports, each with a single-threaded runtime of its own. A connection stays on one thread: the
//! task that reads it and the tasks of its calls all run there, so that a call wakes no other thread and its
//! headers, message and trailers leave in one write.
//!
//! Code that blocks must not run here. Raft and the node port run on the main thread, so that clients
//! can't delay a heartbeat.

use std::io;
use std::thread::{Builder, available_parallelism};
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Most threads of one port. A container without a CPU limit sees all cores of its host, however little memory it has,
/// and each thread needs its own heap and file descriptors.
const MAX_PORT_THREADS: usize = 16;

/// Returns the number of cores that the process may use, but at most `max`.
pub fn cores_up_to(max: usize) -> usize {
    available_parallelism().map_or(1, usize::from).min(max)
}

/// A thread with a runtime. Dropping it stops the thread and drops all tasks on it.
#[derive(Debug)]
pub struct PortRuntime {
    handle: Handle,
    _stop: DropGuard,
}

impl PortRuntime {
    /// Starts a thread.
    ///
    /// # Errors
    /// A runtime or a thread can't be created.
    pub fn start(name: &str) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let stopped = stop.clone();
        Builder::new().name(name.to_owned()).spawn(move || runtime.block_on(stopped.cancelled_owned()))?;
        Ok(Self { handle, _stop: stop.drop_guard() })
    }

    /// Starts one thread per available core, up to [`MAX_PORT_THREADS`].
    ///
    /// # Errors
    /// A runtime or a thread can't be created.
    pub fn start_per_core(name: &str) -> io::Result<Vec<Self>> {
        let threads = cores_up_to(MAX_PORT_THREADS);
        (0..threads).map(|n| Self::start(&format!("{name}-{n}"))).collect()
    }

    /// Returns the handle of the runtime.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}
