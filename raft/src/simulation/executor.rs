//! Runs tasks on one thread, in an order that depends only on the seed.
//!
//! The next task is drawn at random from those that are ready. The order in which they were woken has no effect,
//! because tokio's watch channels wake their waiters in an order that can't be seeded. When no task is ready, tokio's
//! paused clock jumps to the next timer.
//!
//! Each task belongs to a *group*. Killing a group drops its tasks, as the end of a process does.

use crate::runtime::panic_message;
use futures::future::LocalBoxFuture;
use futures::task::{ArcWake, AtomicWaker, waker};
use parking_lot::Mutex;
use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::time::Instant;

pub(super) type Group = u64;
pub(super) type TaskId = u64;

/// The group that is never killed.
pub(super) const ROOT_GROUP: Group = 0;
/// Number of polls without progress of time after which a run counts as an endless loop.
const MAX_POLLS_AT_ONE_TIME: u64 = 2_000_000;

struct Task {
    group: Group,
    waker: Waker,
    /// `None` during a poll.
    future: Option<LocalBoxFuture<'static, ()>>,
}

#[derive(Default)]
struct ReadyTasks {
    ids: Mutex<BTreeSet<TaskId>>,
    /// Ends the executor's wait for a timer.
    executor: AtomicWaker,
}

struct TaskWaker {
    id: TaskId,
    ready: Arc<ReadyTasks>,
}

impl ArcWake for TaskWaker {
    fn wake_by_ref(this: &Arc<Self>) {
        this.ready.ids.lock().insert(this.id);
        this.ready.executor.wake();
    }
}

struct Executor {
    started_at: Instant,
    tasks: RefCell<BTreeMap<TaskId, Task>>,
    ready: Arc<ReadyTasks>,
    killed_groups: RefCell<BTreeSet<Group>>,
    current_group: Cell<Group>,
    /// The last id of a task or a group.
    last_id: Cell<u64>,
    rng: RefCell<SmallRng>,
    is_stopped: Cell<bool>,
    on_error: fn(&str),
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Executor>>> = const { RefCell::new(None) };
}

fn current() -> Rc<Executor> {
    CURRENT.with_borrow(Clone::clone).expect("no simulation runs on this thread")
}

/// True if a simulation runs on this thread.
pub(super) fn is_running() -> bool {
    CURRENT.with_borrow(Option::is_some)
}

/// Runs `main` and the tasks that it spawns until [`stop`] is called. `on_error` learns of each panic, in the
/// group of its task, and of anything that keeps the run from going on.
pub(super) fn run(seed: u64, on_error: fn(&str), main: impl Future<Output = ()> + 'static) {
    let timers = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let _timers_entered = timers.enter();
    let executor = Rc::new(Executor {
        started_at: Instant::now(),
        tasks: RefCell::default(),
        ready: Arc::default(),
        killed_groups: RefCell::default(),
        current_group: Cell::new(ROOT_GROUP),
        last_id: Cell::new(ROOT_GROUP),
        rng: RefCell::new(SmallRng::seed_from_u64(seed)),
        is_stopped: Cell::new(false),
        on_error,
    });
    CURRENT.set(Some(executor.clone()));
    spawn(main);
    let mut polls = 0;
    while !executor.is_stopped.get() {
        if let Some(id) = executor.draw_ready_task() {
            polls += 1;
            poll_task(id);
        } else {
            polls = 0;
            timers.block_on(executor.task_woken());
        }
        if polls == MAX_POLLS_AT_ONE_TIME {
            on_error("an endless loop");
            break;
        }
        if timers.metrics().num_alive_tasks() > 0 {
            on_error("a task was spawned outside of the environment");
            break;
        }
    }
    // A dropped task may still use the executor, and spawn further tasks.
    while !executor.tasks.borrow().is_empty() {
        drop(executor.tasks.take());
    }
    CURRENT.set(None);
}

impl Executor {
    fn draw_ready_task(&self) -> Option<TaskId> {
        let mut ready = self.ready.ids.lock();
        let position = if ready.len() > 1 { self.rng.borrow_mut().random_range(0..ready.len()) } else { 0 };
        let id = *ready.iter().nth(position)?;
        ready.take(&id)
    }

    fn task_woken(&self) -> impl Future<Output = ()> {
        poll_fn(|context| {
            self.ready.executor.register(context.waker());
            if self.ready.ids.lock().is_empty() { Poll::Pending } else { Poll::Ready(()) }
        })
    }

    fn new_id(&self) -> u64 {
        self.last_id.update(|id| id + 1);
        self.last_id.get()
    }
}

/// Polls a task once, unless it has ended.
pub(super) fn poll_task(id: TaskId) {
    let executor = current();
    let mut tasks = executor.tasks.borrow_mut();
    let Some(task) = tasks.get_mut(&id) else { return };
    let mut future = task.future.take().expect("a task polls itself");
    let waker = task.waker.clone();
    let outer_group = executor.current_group.replace(task.group);
    drop(tasks);

    let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut Context::from_waker(&waker))));
    if let Err(panic) = &polled {
        (executor.on_error)(&format!("a task panicked: {}", panic_message(&**panic)));
    }
    executor.current_group.set(outer_group);
    let mut tasks = executor.tasks.borrow_mut();
    // The task is gone if it has killed its own group.
    match (polled, tasks.get_mut(&id)) {
        (Ok(Poll::Pending), Some(task)) => task.future = Some(future),
        _ => {
            tasks.remove(&id);
            drop(tasks);
            drop(future);
        }
    }
}

/// Simulated time since the start of the run.
pub(super) fn elapsed() -> Duration {
    current().started_at.elapsed()
}

/// Ends the run when the current task yields.
pub(super) fn stop() {
    current().is_stopped.set(true);
}

pub(super) fn new_group() -> Group {
    current().new_id()
}

/// The group of the task that is being polled.
pub(super) fn current_group() -> Group {
    current().current_group.get()
}

/// Spawns a task in the current group.
pub(super) fn spawn(task: impl Future<Output = ()> + 'static) -> TaskId {
    spawn_in(current_group(), task)
}

/// Spawns a task in a group. Drops it at once if that group was killed.
pub(super) fn spawn_in(group: Group, task: impl Future<Output = ()> + 'static) -> TaskId {
    let executor = current();
    let id = executor.new_id();
    if !executor.killed_groups.borrow().contains(&group) {
        let waker = waker(Arc::new(TaskWaker { id, ready: executor.ready.clone() }));
        waker.wake_by_ref();
        executor.tasks.borrow_mut().insert(id, Task { group, waker, future: Some(Box::pin(task)) });
    }
    id
}

/// Drops all tasks of a group. Nothing can be spawned in it afterwards.
pub(super) fn kill(group: Group) {
    let executor = current();
    executor.killed_groups.borrow_mut().insert(group);
    let killed: Vec<_> = executor.tasks.borrow_mut().extract_if(.., |_, task| task.group == group).collect();
    drop(killed);
}

/// Draws from the random number generator of the run.
pub(super) fn random<T>(draw: impl FnOnce(&mut SmallRng) -> T) -> T {
    draw(&mut current().rng.borrow_mut())
}

/// Returns a random value of a range.
pub(super) fn random_in<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    random(|rng| rng.random_range(range))
}

/// Returns true with this probability.
pub(super) fn chance(probability: f64) -> bool {
    random(|rng| rng.random_bool(probability))
}

/// Returns a random element. There must be one.
pub(super) fn pick<T: Clone>(choices: &(impl AsRef<[T]> + ?Sized)) -> T {
    let choices = choices.as_ref();
    choices[random_in(0..choices.len())].clone()
}

/// Waits for a random number of milliseconds.
pub(super) async fn pause_ms(range: impl SampleRange<u64>) {
    tokio::time::sleep(Duration::from_millis(random_in(range))).await;
}

/// Waits until a condition holds, which is checked at an interval.
pub(super) async fn wait_until(interval: Duration, holds: impl Fn() -> bool) {
    while !holds() {
        tokio::time::sleep(interval).await;
    }
}
