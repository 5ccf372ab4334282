//! Tasks, threads, the network, the disk and the clock behind cluster time, as a node uses them. Random numbers and the
//! wall clock come from [`prefixd_net::environment`], and all timers from tokio. `clippy.toml` bans the other sources.
//!
//! The tests of this crate replace these items, so that whole nodes can run in a deterministic simulation. A run
//! repeats only if a node starts all its tasks here, and if each `select!` is `biased`: tokio's random order can't be
//! seeded on stable Rust.

#[cfg(test)]
pub(crate) use crate::simulation::environment::*;
#[cfg(not(test))]
pub(crate) use real::*;

/// The environment outside of a simulation.
#[cfg_attr(
    not(test),
    expect(clippy::disallowed_methods, reason = "the rest of the crate calls them through this module")
)]
pub(crate) mod real {
    use prefixd_storage::{FaultHook, FileLog, LogStore};
    use std::io;
    use std::net::{SocketAddr, ToSocketAddrs};
    use std::sync::Arc;
    use std::time::Duration;
    use tokio::net::TcpStream;
    use tokio::task::JoinHandle;
    use tokio::time::Instant;

    pub(crate) use futures::executor::block_on;
    pub(crate) use openraft::impls::TokioRuntime as RaftRuntime;
    pub(crate) use prefixd_storage::disk_free_bytes;
    pub(crate) use tokio::runtime::Handle;
    pub(crate) use tonic::transport::Channel;

    #[derive(Debug, thiserror::Error)]
    #[error("a blocking call failed: {0}")]
    struct BlockingCallFailed(#[source] tokio::task::JoinError);

    /// The monotonic clock of this machine.
    pub(crate) struct MonotonicClock(Instant);

    impl MonotonicClock {
        pub(crate) fn start() -> Self {
            Self(Instant::now())
        }

        pub(crate) fn elapsed(&self) -> Duration {
            self.0.elapsed()
        }
    }

    /// Starts a task.
    pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        tokio::spawn(task)
    }

    /// Starts a blocking function outside of the async threads.
    pub(crate) fn spawn_blocking<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        tokio::task::spawn_blocking(call)
    }

    /// Runs a blocking function outside of the async threads.
    pub(crate) async fn blocking<T: Send + 'static>(
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        spawn_blocking(call).await.map_err(|error| io::Error::other(BlockingCallFailed(error)))?
    }

    /// Like [`blocking`], for a function that writes files other than the log, and whose failure the node survives.
    pub(crate) use blocking as blocking_write;

    /// Runs a task on a thread of its own, which the task may block.
    pub(crate) fn spawn_thread(name: &str, task: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        std::thread::Builder::new().name(name.into()).spawn(move || block_on(task))?;
        Ok(())
    }

    /// Resolves a host:port with the resolver of the operating system. Blocks.
    pub(crate) fn lookup_host(target: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(target.to_socket_addrs()?.collect())
    }

    /// True if a connection to a host:port can be opened.
    pub(crate) async fn accepts_connections(target: &str) -> bool {
        TcpStream::connect(target).await.is_ok()
    }

    /// Returns the store through which Raft uses an opened log.
    pub(crate) fn log_store(log: FileLog) -> Arc<dyn LogStore> {
        Arc::new(log)
    }

    /// Returns the faults to inject into the files of a log.
    pub(crate) fn log_faults() -> Option<Arc<dyn FaultHook>> {
        None
    }
}
