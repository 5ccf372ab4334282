#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use super::*;
use prefixd_index::delta::{Event, EventKind};
use std::sync::Mutex;

/// Leader with prepared answers that records the batches.
#[derive(Default)]
struct Script {
    answers: Mutex<Vec<Result<u64, ProposeError>>>,
    seen: Mutex<Vec<(u128, u64, usize)>>,
    gate: Option<Arc<tokio::sync::Semaphore>>,
    /// Duration of a commit.
    delay: Duration,
}

impl Runtime for Script {}

impl CommandSubmitter for Script {
    async fn submit_once(
        &self,
        command: Command,
        _bytes: usize,
        _until: Instant,
    ) -> Result<CommittedCommand, ProposeError> {
        let Command::Deltas(batches) = command else { return Err(ProposeError::Invalid("no deltas".into())) };
        if let Some(gate) = &self.gate {
            gate.acquire().await.unwrap().forget();
        }
        if !self.delay.is_zero() {
            tokio::time::sleep(self.delay).await;
        }
        let batch = &batches[0];
        self.seen.lock().unwrap().push((batch.session, batch.sequence, batch.deltas.len()));
        let answer = self.answers.lock().unwrap().pop().unwrap_or(Ok(1));
        answer.map(|index| CommittedCommand { index, reply: crate::types::Reply::default() })
    }

    async fn applied(&self, _index: u64, _until: Instant) -> bool {
        true
    }
}

fn delta(replica: &str) -> Delta {
    let (tenant, model) = ("t".into(), "m".into());
    Delta::Event(Event { kind: EventKind::AllCleared, replica: replica.into(), tenant, model })
}

fn limits(queue_bytes: usize) -> IngestLimits {
    IngestLimits { batch_bytes: 1 << 20, queue_bytes, timeout: Duration::from_secs(5) }
}

fn sessions() -> impl FnMut() -> u128 {
    let mut next = 0;
    move || {
        next += 1;
        next
    }
}

#[tokio::test]
async fn retries_keep_their_sequence_number_and_order() {
    let lost = || Err(ProposeError::Submit(SubmitError::Unavailable("the answer was lost".into())));
    let script = Arc::new(Script { answers: Mutex::new(vec![Ok(9), Ok(8), lost(), lost()]), ..Script::default() });
    let queues = IngestQueues::start(script.clone(), limits(1 << 20), sessions(), &CancellationToken::new());
    let first = queues.submit(vec![delta("r")]);
    assert_eq!(first.await, Ok(8));
    assert_eq!(queues.submit(vec![delta("r")]).await, Ok(9));
    let seen = script.seen.lock().unwrap().clone();
    let numbers: Vec<u64> = seen.iter().map(|(_, sequence, _)| *sequence).collect();
    assert_eq!(numbers, [1, 1, 1, 2]);
    assert!(seen.iter().all(|(session, _, _)| *session == seen[0].0));
    assert_eq!(queues.waiting_bytes(), 0);
}

#[tokio::test]
async fn joins_waiting_submissions_and_keeps_replica_order() {
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let script = Arc::new(Script { gate: Some(gate.clone()), ..Script::default() });
    let queues = IngestQueues::start(script.clone(), limits(1 << 20), sessions(), &CancellationToken::new());
    let waiting: Vec<_> = (0..50).map(|_| queues.submit(vec![delta("r"), delta("r")])).collect();
    gate.add_permits(1_000);
    for submitted in waiting {
        assert_eq!(submitted.await, Ok(1));
    }
    let seen = script.seen.lock().unwrap().clone();
    assert_eq!(seen.iter().map(|(_, _, deltas)| deltas).sum::<usize>(), 100);
    assert!(seen.len() <= 3, "{seen:?}");
    assert!(seen.windows(2).all(|pair| pair[0].1 < pair[1].1));
}

/// Each caller sends an event when its last one is committed; together they need about one batch a round.
#[tokio::test]
async fn events_that_come_together_are_committed_together() {
    const CALLERS: usize = 32;
    const ROUNDS: usize = 20;
    let script = Arc::new(Script { delay: Duration::from_millis(8), ..Script::default() });
    let queues = IngestQueues::start(script.clone(), limits(1 << 20), sessions(), &CancellationToken::new());
    let mut callers = tokio::task::JoinSet::new();
    for caller in 0..CALLERS {
        let queues = queues.clone();
        callers.spawn(async move {
            for _ in 0..ROUNDS {
                // The network delays callers differently.
                for _ in 0..caller {
                    tokio::task::yield_now().await;
                }
                assert_eq!(queues.submit(vec![delta("r")]).await, Ok(1));
            }
        });
    }
    while let Some(done) = callers.join_next().await {
        done.unwrap();
    }
    let sizes: Vec<usize> = script.seen.lock().unwrap().iter().map(|(_, _, deltas)| *deltas).collect();
    // At the end some callers are a round behind and alone.
    let half = sizes.iter().scan(0, |sum, size| Some(std::mem::replace(sum, *sum + size)));
    let batches = half.take_while(|before| *before < CALLERS * ROUNDS / 2).count();
    assert!(batches <= ROUNDS * 3 / 4, "{batches} batches for half of {ROUNDS} rounds: {sizes:?}");
}

#[tokio::test]
async fn rejects_submissions_when_full() {
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let script = Arc::new(Script { gate: Some(gate.clone()), ..Script::default() });
    let one = estimated_bytes(&delta("r"));
    let queues = IngestQueues::start(script, limits(one * 3), sessions(), &CancellationToken::new());
    let taken: Vec<_> = (0..3).map(|_| queues.submit(vec![delta("r")])).collect();
    assert!(matches!(queues.submit(vec![delta("r")]).await, Err(SubmitError::QueueFull(_))));
    gate.add_permits(1_000);
    for submitted in taken {
        assert_eq!(submitted.await, Ok(1));
    }
    assert_eq!(queues.waiting_bytes(), 0);
    assert_eq!(queues.submit(vec![delta("r")]).await, Ok(1));
    let too_large = queues.submit(vec![delta("r"); 4]).await;
    assert!(matches!(&too_large, Err(SubmitError::Rejected(why)) if why.contains("queue limit")), "{too_large:?}");
}

#[tokio::test]
async fn gives_up_without_a_leader_at_the_deadline() {
    let answers = std::iter::repeat_with(|| Err(ProposeError::NotLeader(None))).take(10_000).collect();
    let script = Arc::new(Script { answers: Mutex::new(answers), ..Script::default() });
    let timeout = Duration::from_millis(300);
    let queues =
        IngestQueues::start(script, IngestLimits { timeout, ..limits(1 << 20) }, sessions(), &CancellationToken::new());
    assert!(matches!(queues.submit(vec![delta("r")]).await, Err(SubmitError::Unavailable(_))));
}
