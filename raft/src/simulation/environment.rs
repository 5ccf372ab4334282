//! The items of [`crate::environment`] in tests. On a thread without a simulation, they behave like the real items.

use crate::environment::real;
use crate::simulation::disk::{self, FullDisk, SimulatedLog};
use crate::simulation::hosts::Drift;
use crate::simulation::process::Process;
use crate::simulation::{executor, network};
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use prefixd_net::environment::random;
use prefixd_storage::{FaultHook, FileLog, LogStore};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinError;

pub(crate) use network::Channel;

/// In a simulation, the clock has the drift of its host.
pub(crate) struct MonotonicClock {
    clock: real::MonotonicClock,
    drift: Drift,
}

impl MonotonicClock {
    pub(crate) fn start() -> Self {
        let process = executor::is_running().then(Process::try_current).flatten();
        let drift = process.map(|process| process.host.monotonic_drift).unwrap_or_default();
        Self { clock: real::MonotonicClock::start(), drift }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.drift.measure(self.clock.elapsed())
    }
}

/// Waits for the result of a task. Dropping the handle doesn't end the task.
pub(crate) struct JoinHandle<T>(BoxFuture<'static, Result<T, JoinError>>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context)
    }
}

pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    if !executor::is_running() {
        return JoinHandle(real::spawn(task.boxed()).boxed());
    }
    let (sender, result) = oneshot::channel();
    executor::spawn(async move { _ = sender.send(task.await) });
    let joined = async {
        match result.await {
            Ok(value) => Ok(value),
            // The whole process is ending.
            Err(_) => std::future::pending().await,
        }
    };
    JoinHandle(joined.boxed())
}

/// Spawns tasks on the runtime in which it was created. In a simulation, only the tasks of the same process use it.
pub(crate) struct Handle(real::Handle);

impl Handle {
    pub(crate) fn current() -> Self {
        Self(real::Handle::current())
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _entered = self.0.enter();
        spawn(task);
    }
}

/// In a simulation, the call takes no time, but some calls begin late.
pub(crate) fn spawn_blocking<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if !executor::is_running() {
        return JoinHandle(real::spawn_blocking(call).boxed());
    }
    spawn(async {
        if executor::chance(0.1) {
            executor::pause_ms(1..=2).await;
        }
        call()
    })
}

/// In a simulation, a call that changes the log returns at once, and this function waits for the sync instead.
pub(crate) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if !executor::is_running() {
        return real::blocking(call).await;
    }
    let (result, sync) = spawn_blocking(|| (call(), disk::take_awaited_sync())).await?;
    if let Some(sync) = sync {
        sync.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
    }
    result
}

/// In a simulation, the call takes as long as a sync, and fails on a full disk.
pub(crate) async fn blocking_write<T: Send + 'static>(
    call: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if !executor::is_running() {
        return real::blocking_write(call).await;
    }
    let synced_at = Process::current().host.disk.end_of_next_sync();
    tokio::time::sleep_until(synced_at).await;
    Process::current().host.disk.check_space()?;
    call()
}

/// The only such thread is the one that owns the index. In a simulation, the checker sees each of its steps.
pub(crate) fn spawn_thread(name: &str, task: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    if !executor::is_running() {
        return real::spawn_thread(name, task);
    }
    let mut task = task.boxed();
    let id = executor::spawn(poll_fn(move |context| {
        if Process::current().is_apply_stalled.get() {
            return Poll::Pending;
        }
        let polled = task.poll_unpin(context);
        Process::current().check_applied();
        polled
    }));
    Process::current().apply_task.set(id);
    Ok(())
}

/// In a simulation, the future may wait only for the thread that owns the index.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    if !executor::is_running() {
        return real::block_on(future);
    }
    let mut future = pin!(future);
    loop {
        if let Some(value) = future.as_mut().now_or_never() {
            return value;
        }
        Process::current().is_apply_stalled.set(false);
        executor::poll_task(Process::current().apply_task.get());
    }
}

pub(crate) fn lookup_host(target: &str) -> io::Result<Vec<SocketAddr>> {
    if executor::is_running() { network::lookup_host(target) } else { real::lookup_host(target) }
}

pub(crate) fn accepts_connections(target: &str) -> impl Future<Output = bool> {
    if !executor::is_running() {
        return Either::Left(real::accepts_connections(target));
    }
    Either::Right(
        Process::current().run(network::accepts_connections(target.to_owned())).map(|open| open == Some(true)),
    )
}

pub(crate) fn disk_free_bytes(path: &Path) -> io::Result<u64> {
    if executor::is_running() { Ok(Process::current().host.disk.free_bytes()) } else { real::disk_free_bytes(path) }
}

pub(crate) fn log_store(log: FileLog) -> Arc<dyn LogStore> {
    if executor::is_running() { Arc::new(SimulatedLog::open(log)) } else { real::log_store(log) }
}

pub(crate) fn log_faults() -> Option<Arc<dyn FaultHook>> {
    if executor::is_running() { Some(Arc::new(FullDisk)) } else { real::log_faults() }
}

/// openraft's runtime for tokio, with the tasks and the random numbers of this environment.
#[derive(Debug)]
pub struct RaftRuntime(real::RaftRuntime);

impl AsyncRuntime for RaftRuntime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = BoxFuture<'static, Result<T, JoinError>>;
    type Sleep = tokio::time::Sleep;
    type Instant = <real::RaftRuntime as AsyncRuntime>::Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <real::RaftRuntime as AsyncRuntime>::Mpsc;
    type Watch = <real::RaftRuntime as AsyncRuntime>::Watch;
    type Oneshot = <real::RaftRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <real::RaftRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(task: T) -> Self::JoinHandle<T::Output>
    where
        T: Future<Output: OptionalSend + 'static> + OptionalSend + 'static,
    {
        spawn(task).0
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        real::RaftRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        real::RaftRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        real::RaftRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        real::RaftRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> SmallRng {
        SmallRng::seed_from_u64(random())
    }

    fn new(threads: usize) -> Self {
        Self(real::RaftRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
