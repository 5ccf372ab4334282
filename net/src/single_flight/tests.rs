use super::*;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs computations that report their start and end when the test allows it.
#[derive(Clone)]
struct Controlled {
    single_flight: SingleFlight<usize>,
    started: UnboundedSender<()>,
    may_end: Arc<Mutex<Receiver<()>>>,
    completed: Arc<AtomicUsize>,
    running: Arc<AtomicUsize>,
}

impl Controlled {
    /// Also returns the channel of starts, and the one that lets a computation end.
    fn new() -> (Self, UnboundedReceiver<()>, Sender<()>) {
        let (started, starts) = unbounded_channel();
        let (end, may_end) = channel();
        let (completed, running) = <(Arc<AtomicUsize>, Arc<AtomicUsize>)>::default();
        let may_end = Arc::new(Mutex::new(may_end));
        (Self { single_flight: SingleFlight::default(), started, may_end, completed, running }, starts, end)
    }

    /// Returns the number of the computation that gave the result, from 1.
    async fn run(self) -> usize {
        let Self { single_flight, started, may_end, completed, running } = self;
        let compute = move || {
            assert_eq!(running.fetch_add(1, SeqCst), 0, "two computations at once");
            started.send(()).unwrap();
            may_end.lock().recv_timeout(TIMEOUT).unwrap();
            running.fetch_sub(1, SeqCst);
            completed.fetch_add(1, SeqCst) + 1
        };
        single_flight.run(compute).await.unwrap()
    }
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("timeout")
}

#[tokio::test]
async fn a_cancelled_request_neither_releases_the_permit_nor_starts_a_computation() {
    let (controlled, mut starts, end) = Controlled::new();
    let first = tokio::spawn(controlled.clone().run());
    in_time(starts.recv()).await.unwrap();
    first.abort();
    assert!(in_time(first).await.unwrap_err().is_cancelled());
    for _ in 0..100 {
        let mut cancelled = Box::pin(controlled.clone().run());
        assert!(cancelled.as_mut().now_or_never().is_none());
    }
    let mut last = Box::pin(controlled.clone().run());
    assert!(last.as_mut().now_or_never().is_none());
    assert!(starts.try_recv().is_err(), "the first computation is still running");
    end.send(()).unwrap();
    end.send(()).unwrap();
    assert_eq!(in_time(last).await, 2);
    in_time(starts.recv()).await.unwrap();
    assert!(starts.try_recv().is_err(), "no computation runs for the cancelled requests");
}

#[tokio::test]
async fn waiting_requests_share_a_computation_that_starts_after_them() {
    let (controlled, mut starts, end) = Controlled::new();
    let first = tokio::spawn(controlled.clone().run());
    in_time(starts.recv()).await.unwrap();
    let mut waiting = Vec::new();
    for _ in 0..50 {
        let mut request = Box::pin(controlled.clone().run());
        assert!(request.as_mut().now_or_never().is_none());
        waiting.push(request);
    }
    // The request that created the shared computation may be cancelled too.
    drop(waiting.remove(0));
    end.send(()).unwrap();
    assert_eq!(in_time(first).await.unwrap(), 1, "the later requests don't get the result of the first computation");
    end.send(()).unwrap();
    for request in waiting {
        assert_eq!(in_time(request).await, 2);
    }
    assert_eq!(controlled.completed.load(SeqCst), 2);
}

#[tokio::test]
async fn a_panic_is_an_error_and_releases_the_permit() {
    let single_flight: SingleFlight<u8> = SingleFlight::default();
    assert!(in_time(single_flight.run(|| panic!("on purpose"))).await.is_err());
    assert_eq!(in_time(single_flight.with_same_permit().run(|| 7)).await.unwrap(), 7);
    assert_eq!(in_time(single_flight.run(|| 8)).await.unwrap(), 8);
}
