//! Starts the calls of a benchmark.
//!
//! - With a rate (open loop), a thread schedules calls at random intervals, because timers of the runtime have a
//!   resolution of a millisecond. A call starts at its scheduled time or once its connection has capacity, and its
//!   latency is measured from the scheduled time.
//! - Without a rate (closed loop), each connection starts a call when another one has ended.

use crate::commands::bench::Schedule;
use crate::commands::bench::content::{GOLDEN_GAMMA, mix};
use crate::commands::bench::results::{CallResults, CallStats};
use prefixd_client::{Client, Error};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinError, JoinSet, spawn_blocking};
use tokio::time::Instant;

/// Maximum number of scheduled calls that wait for a connection; above it, the scheduling thread waits.
const MAX_WAITING: usize = 1 << 16;

/// Pause after a failed call in a closed loop, so that a server that rejects calls isn't flooded.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

/// Calls of one kind on some connections.
pub struct Load {
    /// One client per connection.
    pub clients: Vec<Client>,
    /// When to start calls.
    pub schedule: Schedule,
}

/// Time window of the measurement. Calls count if they are scheduled within it.
#[derive(Copy, Clone)]
struct Window {
    start: Instant,
    measure_from: Instant,
    end: Instant,
}

impl Load {
    /// Runs the load. `call` gets a client and the number of the call; its results are summed up.
    pub async fn run<F>(self, call: impl Fn(Client, u64) -> F + Clone + Send + Sync + 'static) -> CallResults
    where
        F: Future<Output = Result<u64, Error>> + Send + 'static,
    {
        let schedule = self.schedule;
        let start = Instant::now();
        let measure_from = start + schedule.warmup;
        let window = Window { start, measure_from, end: measure_from + schedule.duration };
        let numbers = Arc::new(AtomicU64::new(mix(schedule.seed)));
        let mut connections = JoinSet::new();
        let mut queues = Vec::new();
        for client in self.clients {
            let call = call.clone();
            let numbers = numbers.clone();
            let call = move || call(client.clone(), numbers.fetch_add(1, Ordering::Relaxed));
            if schedule.rate.is_some() {
                let (sender, receiver) = mpsc::channel(MAX_WAITING);
                queues.push(sender);
                connections.spawn(run_open_loop(call, schedule.in_flight, window, receiver));
            } else {
                for _ in 0..schedule.in_flight {
                    connections.spawn(run_closed_loop(call.clone(), window));
                }
            }
        }
        let scheduler =
            schedule.rate.map(|rate| spawn_blocking(move || schedule_calls(rate, schedule.seed, window, &queues)));
        let mut stats = CallStats::default();
        while let Some(connection) = connections.join_next().await {
            match connection {
                Ok(of_connection) => stats.add(of_connection),
                Err(panicked) => stats.record_error(panicked.into()),
            }
        }
        let max_delay_us = match scheduler {
            Some(scheduler) => scheduler.await.ok(),
            None => None,
        };
        CallResults { stats, schedule, max_delay_us }
    }
}

/// Schedules calls at exponentially distributed intervals, like those of independent callers. Returns the maximum delay
/// of this thread in microseconds; latencies below it are not reliable.
fn schedule_calls(rate: f64, seed: u64, window: Window, queues: &[mpsc::Sender<Instant>]) -> u64 {
    let mut next = window.start;
    let mut random = seed;
    let mut max_delay = Duration::ZERO;
    for queue in queues.iter().cycle() {
        random = random.wrapping_add(GOLDEN_GAMMA);
        // The upper 53 bits fill the mantissa of a number from 0 to 1.
        let uniform = (mix(random) >> 11) as f64 / (1u64 << 53) as f64;
        next += Duration::from_secs_f64(-(1.0 - uniform).ln() / rate);
        if next >= window.end {
            break;
        }
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        max_delay = max_delay.max(next.elapsed());
        if queue.blocking_send(next).is_err() {
            break;
        }
    }
    u64::try_from(max_delay.as_micros()).unwrap_or(u64::MAX)
}

struct FinishedCall {
    scheduled: Instant,
    latency: Duration,
    result: Result<u64, Error>,
}

/// Starts a call for each scheduled time in `queue`, with at most `in_flight` calls at once.
async fn run_open_loop<F>(
    call: impl Fn() -> F,
    in_flight: u16,
    window: Window,
    mut queue: mpsc::Receiver<Instant>,
) -> CallStats
where
    F: Future<Output = Result<u64, Error>> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(usize::from(in_flight)));
    let mut calls = JoinSet::new();
    let mut stats = CallStats::default();
    let mut record = |done: Result<FinishedCall, JoinError>| match done {
        Ok(FinishedCall { scheduled, latency, result }) => {
            stats.record(window.measure_from <= scheduled, latency, result)
        }
        Err(panicked) => stats.record_error(panicked.into()),
    };
    while let Some(scheduled) = queue.recv().await {
        // The semaphore is never closed.
        let Ok(slot) = slots.clone().acquire_owned().await else { break };
        let call = call();
        calls.spawn(async move {
            let result = call.await;
            let latency = scheduled.elapsed();
            drop(slot);
            FinishedCall { scheduled, latency, result }
        });
        while let Some(done) = calls.try_join_next() {
            record(done);
        }
    }
    while let Some(done) = calls.join_next().await {
        record(done);
    }
    stats
}

async fn run_closed_loop<F>(call: impl Fn() -> F, window: Window) -> CallStats
where
    F: Future<Output = Result<u64, Error>> + Send + 'static,
{
    let mut stats = CallStats::default();
    loop {
        let started = Instant::now();
        if started >= window.end {
            return stats;
        }
        let result = call().await;
        let failed = result.is_err();
        stats.record(window.measure_from <= started, started.elapsed(), result);
        if failed {
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
        }
    }
}
