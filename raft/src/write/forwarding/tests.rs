use super::*;
use crate::write::batcher::MAX_IN_FLIGHT;
use crate::write::error::{CommittedCommand, ProposeError, SubmitError};
use prefixd_index::command::Batch;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Leader that answers when it is allowed to, and records the calls.
struct Gate {
    open: Semaphore,
    seen: Mutex<Vec<(u64, Vec<u64>)>>,
}

impl LeaderForwarder for Gate {
    async fn forward(&self, leader: u64, command: Command, _until: Instant) -> ProposeResult {
        let Command::Deltas(batches) = command else { panic!("no deltas") };
        let numbers = batches.iter().map(|batch| batch.sequence).collect();
        self.seen.lock().unwrap().push((leader, numbers));
        self.open.acquire().await.unwrap().forget();
        match leader {
            9 => Err(ProposeError::NotLeader(Some(1))),
            _ => Ok(CommittedCommand { index: 70 + leader, ..CommittedCommand::default() }),
        }
    }
}

fn batch(sequence: u64) -> Command {
    Command::Deltas(vec![Batch { session: 1, sequence, deltas: Vec::new() }])
}

/// Sizes of the first batches: each large enough to be sent in a call of its own.
const ALONE: [usize; MAX_IN_FLIGHT] = [40, 40, 40, 60];

/// Forwards batches while all calls are in flight. Returns the calls and the outcome of each batch.
async fn sent(items: &[(u64, u64, usize)]) -> (Vec<(u64, Vec<u64>)>, Vec<ProposeResult>) {
    let gate = Arc::new(Gate { open: Semaphore::new(0), seen: Mutex::default() });
    let (forward_queue, task) = ForwardQueue::new(100);
    let running = tokio::spawn(task.run(gate.clone()));
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut sending = Vec::new();
    for (sent, (sequence, leader, bytes)) in (1..).zip(items.iter().copied()) {
        let forward_queue = forward_queue.clone();
        sending.push(tokio::spawn(async move { forward_queue.send(leader, batch(sequence), bytes, deadline).await }));
        // One batch after the other, so that each of the first ones gets a call of its own.
        while sent <= MAX_IN_FLIGHT && gate.seen.lock().unwrap().len() < sent {
            tokio::task::yield_now().await;
        }
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }
    gate.open.add_permits(items.len());
    let mut outcomes = Vec::new();
    for outcome in sending {
        outcomes.push(outcome.await.unwrap());
    }
    drop(forward_queue);
    running.await.unwrap();
    let seen = gate.seen.lock().unwrap().clone();
    (seen, outcomes)
}

#[tokio::test]
async fn batches_waiting_commands_for_the_latest_leader() {
    let first: Vec<(u64, u64, usize)> = (1..).zip(ALONE).map(|(number, bytes)| (number, 1, bytes)).collect();
    let behind = [(11, 1, 40), (12, 1, 40), (13, 1, 40), (14, 2, 40), (15, 2, 400), (16, 9, 40)];
    let (seen, outcomes) = sent(&[&first[..], &behind[..]].concat()).await;
    let alone = first.iter().map(|(number, leader, _)| (*leader, vec![*number]));
    let together = [(1, vec![11, 12]), (2, vec![13, 14]), (2, vec![15]), (9, vec![16])];
    assert_eq!(seen, alone.chain(together).collect::<Vec<_>>());
    let indexes: Vec<Option<u64>> =
        outcomes.iter().map(|outcome| outcome.as_ref().ok().map(|done| done.index)).collect();
    assert_eq!(indexes[MAX_IN_FLIGHT..], [Some(71), Some(71), Some(72), Some(72), Some(72), None]);
}

#[tokio::test]
async fn respects_deadlines_and_skips_cancelled_callers() {
    let gate = Arc::new(Gate { open: Semaphore::new(0), seen: Mutex::default() });
    let (forward_queue, task) = ForwardQueue::new(100);
    let running = tokio::spawn(task.run(gate.clone()));
    for (number, bytes) in (0..).zip(ALONE.into_iter().chain([1, 1])) {
        let deadline = Instant::now() + Duration::from_millis(50);
        let outcome = forward_queue.send(1, batch(number), bytes, deadline).await;
        assert!(matches!(outcome, Err(ProposeError::Submit(SubmitError::Unavailable(_)))), "{outcome:?}");
    }
    gate.open.add_permits(100);
    let deadline = Instant::now() + Duration::from_secs(20);
    assert!(forward_queue.send(1, batch(99), 1, deadline).await.is_ok());
    drop(forward_queue);
    running.await.unwrap();
    let seen = gate.seen.lock().unwrap().clone();
    let numbers: Vec<u64> = seen.into_iter().flat_map(|(_, numbers)| numbers).collect();
    assert_eq!(numbers, (0..MAX_IN_FLIGHT as u64).chain([99]).collect::<Vec<_>>());
}
