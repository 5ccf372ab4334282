use super::*;
use crate::write::early_acks::{MAX_OPEN_BLOCKS, MAX_OPEN_TIME};
use crate::write::error::{CommittedCommand, ProposeError};
use prefixd_index::delta::{Event, EventKind};
use std::sync::Mutex;

/// Leader with prepared answers that records the batches.
#[derive(Default)]
struct Script {
    answers: Mutex<Vec<Result<u64, ProposeError>>>,
    seen: Mutex<Vec<(u128, u64, usize)>>,
    gate: Option<Arc<tokio::sync::Semaphore>>,
    is_leader_changing: bool,
}

impl CommandSubmitter for Script {
    async fn submit_once(
        &self,
        command: Command,
        _bytes: usize,
        _until: Instant,
    ) -> Result<CommittedCommand, ProposeError> {
        let Command::Deltas(batches) = command else { panic!("no deltas") };
        if let Some(gate) = &self.gate {
            gate.acquire().await.unwrap().forget();
        }
        let batch = &batches[0];
        self.seen.lock().unwrap().push((batch.session, batch.sequence, batch.deltas.len()));
        let answer = self.answers.lock().unwrap().pop().unwrap_or(Ok(1));
        answer.map(|index| CommittedCommand { index, ..CommittedCommand::default() })
    }

    async fn wait_until_applied(&self, _index: u64, _until: Instant) -> bool {
        true
    }

    async fn next_leader(&self) {
        if !self.is_leader_changing {
            std::future::pending().await
        }
    }
}

fn delta(replica: &str) -> Delta {
    let (tenant, model) = ("t".into(), "m".into());
    Delta::Event(Event { kind: EventKind::AllCleared, replica: replica.into(), tenant, model })
}

/// Submits deltas for a caller that waits until it drops the future.
fn submit(queues: &IngestQueues, deltas: Vec<Delta>) -> impl Future<Output = SubmitResult> + use<> {
    let (deltas, withdrawal) = PendingDelta::of_caller(deltas);
    let submitted = queues.submit(deltas);
    async move {
        let _withdrawal = withdrawal;
        submitted.await
    }
}

fn submit_early(queues: &IngestQueues) -> Option<EarlyAck> {
    queues.try_submit_early(vec![delta("r")], Instant::now()).ok()
}

/// Returns a delta of another tenant, in another queue.
fn of_other_tenant() -> Delta {
    let of_tenant = |number: u32| {
        let tenant = number.to_string();
        Delta::Event(Event { kind: EventKind::AllCleared, replica: "r".into(), tenant, model: "m".into() })
    };
    (0..).map(of_tenant).find(|other| queue_of(other) != queue_of(&delta("r"))).unwrap()
}

fn start(script: &Arc<Script>) -> IngestQueues {
    IngestQueues::start(script.clone(), limits(64 << 20), &CancellationToken::new())
}

/// The number of deltas in each attempt.
fn sizes(script: &Script) -> Vec<usize> {
    script.seen.lock().unwrap().iter().map(|(_, _, deltas)| *deltas).collect()
}

/// A leader that accepts nothing until its answers are cleared.
fn without_leader() -> Arc<Script> {
    let answers = vec![Err(ProposeError::NotLeader(None)); 10_000];
    Arc::new(Script { answers: Mutex::new(answers), ..Script::default() })
}

fn limits(max_pending_bytes: usize) -> IngestLimits {
    IngestLimits { batch_bytes: 1 << 20, max_pending_bytes, timeout: Duration::from_secs(5) }
}

#[tokio::test]
async fn retries_keep_their_sequence_number_and_order() {
    let lost = || Err(ProposeError::Submit(SubmitError::Unavailable(Unavailable::LeaderTimeout)));
    let script = Arc::new(Script { answers: Mutex::new(vec![Ok(9), Ok(8), lost(), lost()]), ..Script::default() });
    let queues = IngestQueues::start(script.clone(), limits(1 << 20), &CancellationToken::new());
    let first = submit(&queues, vec![delta("r")]);
    assert_eq!(first.await.ok(), Some(8));
    assert_eq!(submit(&queues, vec![delta("r")]).await.ok(), Some(9));
    let seen = script.seen.lock().unwrap().clone();
    let numbers: Vec<u64> = seen.iter().map(|(_, sequence, _)| *sequence).collect();
    assert_eq!(numbers, [1, 1, 1, 2]);
    assert!(seen.iter().all(|(session, _, _)| *session == seen[0].0));
    assert_eq!(queues.pending_bytes(), 0);
}

#[tokio::test]
async fn joins_waiting_submissions_and_keeps_replica_order() {
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let script = Arc::new(Script { gate: Some(gate.clone()), ..Script::default() });
    let queues = IngestQueues::start(script.clone(), limits(1 << 20), &CancellationToken::new());
    let waiting: Vec<_> = (0..50).map(|_| submit(&queues, vec![delta("r"), delta("r")])).collect();
    gate.add_permits(1_000);
    for submitted in waiting {
        assert_eq!(submitted.await.ok(), Some(1));
    }
    let seen = script.seen.lock().unwrap().clone();
    assert_eq!(seen.iter().map(|(_, _, deltas)| deltas).sum::<usize>(), 100);
    assert!(seen.len() <= 3, "{seen:?}");
    assert!(seen.windows(2).all(|pair| pair[0].1 < pair[1].1));
}

#[tokio::test]
async fn rejects_submissions_when_full() {
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let script = Arc::new(Script { gate: Some(gate.clone()), ..Script::default() });
    let one = estimated_bytes(&delta("r"));
    let queues = IngestQueues::start(script, limits(one * 3), &CancellationToken::new());
    let taken: Vec<_> = (0..3).map(|_| submit(&queues, vec![delta("r")])).collect();
    assert!(matches!(submit(&queues, vec![delta("r")]).await, Err(SubmitError::QueueFull(_))));
    gate.add_permits(1_000);
    for submitted in taken {
        assert_eq!(submitted.await.ok(), Some(1));
    }
    assert_eq!(queues.pending_bytes(), 0);
    assert_eq!(submit(&queues, vec![delta("r")]).await.ok(), Some(1));
    let too_large = submit(&queues, vec![delta("r"); 4]).await;
    assert!(
        matches!(&too_large, Err(SubmitError::Rejected(why)) if why.to_string().contains("queue limit")),
        "{too_large:?}"
    );
}

#[tokio::test]
async fn gives_up_without_a_leader_at_the_deadline() {
    let answers = std::iter::repeat_with(|| Err(ProposeError::NotLeader(None))).take(10_000).collect();
    let script = Arc::new(Script { answers: Mutex::new(answers), ..Script::default() });
    let timeout = Duration::from_millis(300);
    let queues = IngestQueues::start(script, IngestLimits { timeout, ..limits(1 << 20) }, &CancellationToken::new());
    assert!(matches!(submit(&queues, vec![delta("r")]).await, Err(SubmitError::Unavailable(_))));
}

#[tokio::test(start_paused = true)]
async fn removals_share_a_batch_until_somebody_waits_for_them() {
    let script = Arc::new(Script::default());
    let queues = start(&script);
    let began = Instant::now();
    for _ in 0..5 {
        submit_early(&queues).unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(submit(&queues, vec![delta("r")]).await.ok(), Some(1));
    let ack = submit_early(&queues).unwrap();
    assert!(!queues.early_acks().is_settled(ack));
    queues.flush(ack).await;
    assert!(began.elapsed() < QUEUED_INTERVAL, "a caller has waited for the interval");
    submit_early(&queues).unwrap();
    queues.drained().await;
    assert_eq!(sizes(&script), [6, 1, 1]);
    assert_eq!(queues.pending_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn open_removals_are_limited_in_number_and_age() {
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let script = Arc::new(Script { gate: Some(gate.clone()), ..Script::default() });
    let queues = start(&script);
    for _ in 0..MAX_OPEN_BLOCKS {
        submit_early(&queues).unwrap();
    }
    assert_eq!(submit_early(&queues), None);
    assert!(queues.try_submit_early(vec![of_other_tenant()], Instant::now()).is_ok());
    tokio::time::sleep(MAX_OPEN_TIME).await;
    assert!(queues.try_submit_early(vec![of_other_tenant()], Instant::now()).is_err());
    gate.add_permits(1_000);
    queues.drained().await;
    assert!(submit_early(&queues).is_some());
    assert_eq!(queues.early_acks().lost_blocks(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_lost_removal_is_counted_and_fails_the_reports_behind_it() {
    let script = without_leader();
    let queues = start(&script);
    let ack = submit_early(&queues).unwrap();
    tokio::time::sleep(Duration::from_secs(4)).await;
    let report = submit(&queues, vec![delta("r")]);
    queues.flush(ack).await;
    script.answers.lock().unwrap().clear();
    assert!(matches!(report.await, Err(SubmitError::Unavailable(_))));
    assert_eq!(queues.early_acks().lost_blocks(), 1);
    assert_eq!(submit_early(&queues), None, "nothing was committed since the failure");
    assert_eq!(submit(&queues, vec![delta("r")]).await.ok(), Some(1));
    assert!(submit_early(&queues).is_some());
}

#[tokio::test(start_paused = true)]
async fn deltas_whose_caller_has_given_up_are_not_proposed_again() {
    let script = without_leader();
    let queues = start(&script);
    let impatient = submit(&queues, vec![delta("r"), delta("r")]);
    let patient = submit(&queues, vec![delta("r")]);
    assert!(tokio::time::timeout(Duration::from_secs(1), impatient).await.is_err());
    assert_eq!(sizes(&script)[0], 3);
    script.seen.lock().unwrap().clear();
    script.answers.lock().unwrap().clear();
    assert_eq!(patient.await.ok(), Some(1));
    drop(submit(&queues, vec![delta("r")]));
    queues.drained().await;
    assert_eq!(sizes(&script), [1]);
}

#[tokio::test(start_paused = true)]
async fn an_attempt_counts_against_the_limits_after_its_caller_has_given_up() {
    let gate = Arc::new(tokio::sync::Semaphore::new(0));
    let queues = start(&Arc::new(Script { gate: Some(gate), ..Script::default() }));
    assert!(tokio::time::timeout(Duration::from_secs(1), submit(&queues, vec![delta("r")])).await.is_err());
    assert!(tokio::time::timeout(Duration::from_secs(1), queues.drained()).await.is_err());
    assert_eq!(queues.pending_bytes(), estimated_bytes(&delta("r")));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_ends_the_pause_between_attempts() {
    let answers = Mutex::new(vec![Err(ProposeError::NotLeader(None)); 5]);
    let script = Arc::new(Script { answers, is_leader_changing: true, ..Script::default() });
    let began = Instant::now();
    submit(&start(&script), vec![delta("r")]).await.unwrap();
    assert_eq!(sizes(&script).len(), 6);
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_caller_behind_several_batches_of_removals_is_not_delayed() {
    let script = Arc::new(Script::default());
    let limits = IngestLimits { batch_bytes: estimated_bytes(&delta("r")), ..limits(1 << 20) };
    let queues = IngestQueues::start(script.clone(), limits, &CancellationToken::new());
    let began = Instant::now();
    for _ in 0..3 {
        submit_early(&queues).unwrap();
    }
    assert_eq!(submit(&queues, vec![delta("r")]).await.ok(), Some(1));
    assert!(began.elapsed() < QUEUED_INTERVAL, "a caller has waited for the interval");
    assert_eq!(sizes(&script), [1, 1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn early_acknowledgments_leave_room_for_the_callers_that_wait() {
    let max_pending_bytes = 8 * estimated_bytes(&delta("r"));
    let queues = IngestQueues::start(without_leader(), limits(max_pending_bytes), &CancellationToken::new());
    assert!(queues.try_submit_early(vec![delta("r"), delta("s")], Instant::now()).is_err(), "two replicas");
    let accepted = std::iter::from_fn(|| submit_early(&queues)).take(8).count();
    assert_eq!(accepted, 2);
}

#[test]
fn a_settled_write_settles_no_later_write() {
    let acks = EarlyAcks::default();
    let open = |deltas: u64| acks.open(0, &vec![delta("r"); deltas as usize], Instant::now());
    let first = open(1).unwrap();
    let later = open(MAX_OPEN_BLOCKS - 1).unwrap();
    let first_ack = first.ack;
    acks.settle(vec![first]);
    assert!(acks.is_settled(first_ack));
    assert!(!acks.is_settled(later.ack));
    assert!(open(2).is_none(), "the blocks of the later write still count");
    assert_eq!(acks.count(), 2);
}
