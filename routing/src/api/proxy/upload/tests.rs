use super::*;
use crate::MemoryLimits;
use crate::metrics::MemoryMetrics;
use crate::request::body::MAX_MEMORY_WAIT;
use crate::request::memory::BodyMemory;
use futures::FutureExt;
use futures::future::join_all;
use prefixd_net::keys::ClientId;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const PAUSE: Duration = Duration::from_millis(50);
/// The tests have a hundredth of 2,000 agents, and of a node with 4 GiB.
const AGENTS: usize = 20;

fn memory() -> BodyMemory {
    BodyMemory::new(MemoryLimits::new((4 << 30) / 100).request_bytes(), MemoryMetrics::default())
}

fn chat(messages: usize, words: usize) -> Bytes {
    let message = json!({"role": "user", "content": "word ".repeat(words)});
    json!({"messages": vec![message; messages]}).to_string().into()
}

/// A body of 400 KB.
fn long_chat() -> Bytes {
    chat(200, 400)
}

/// Reads a body that arrives in ten pieces.
async fn read(memory: &BodyMemory, account: u64, body: &Bytes, length: Option<usize>) -> Received {
    let pieces: Vec<Bytes> = body.chunks(body.len().div_ceil(10)).map(|piece| body.slice_ref(piece)).collect();
    let rest = stream::iter(pieces).then(|piece| sleep(PAUSE).map(|()| Ok(piece))).boxed();
    let head = RequestBody::new(ReservedBytes::new(memory.clone(), ClientId(account)));
    let mut received = Received { head, rest: Some(rest) };
    received.read_prompt(length).await.unwrap();
    received
}

async fn send(received: Received) -> Upload {
    let (upload, body) = Upload::start(received);
    body.into_data_stream().count().await;
    upload.drop_copy_if_scarce();
    upload
}

#[tokio::test(start_paused = true)]
async fn the_agents_of_one_key_arrive_at_once_and_wait_and_are_retried() {
    let memory = memory();
    let body = long_chat();
    let arrive = async |_| {
        let received = read(&memory, 0, &body, Some(body.len())).await;
        let mut prompt = received.head.parse("", MAX_MEMORY_WAIT).await.unwrap();
        Arc::get_mut(&mut prompt).unwrap().release_text();
        (received, prompt)
    };
    let waiting = join_all((0..AGENTS).map(arrive)).await;
    assert!(memory.used() <= memory.queue_bytes(), "{}", memory.used());
    for upload in join_all(waiting.into_iter().map(|(received, _)| send(received))).await {
        assert!(upload.take_back().unwrap().head.is_readable());
    }
    assert_eq!(memory.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_burst_beyond_the_budget_is_read_more_slowly() {
    // Short messages need more memory than is reserved at first.
    for (body, has_length) in [(long_chat(), true), (long_chat(), false), (chat(500, 1), true)] {
        let memory = memory();
        let arrive = async |_| {
            let received = read(&memory, 0, &body, has_length.then_some(body.len())).await;
            let prompt = received.head.parse("", MAX_MEMORY_WAIT).await.unwrap();
            assert_eq!(prompt.sequences.len(), 1);
            sleep(PAUSE).await;
            send(received).await
        };
        let uploads = join_all((0..3 * AGENTS).map(arrive)).await;
        assert!(uploads.iter().filter(|upload| upload.has_copy()).count() >= AGENTS);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_without_memory_delays_no_other_key() {
    let memory = memory();
    let body = long_chat();
    let started = Instant::now();
    let other = async {
        sleep(20 * PAUSE).await;
        let received = read(&memory, 1, &body, Some(body.len())).await;
        assert!(received.is_complete() && started.elapsed() == 30 * PAUSE);
        assert!(send(received).await.has_copy());
    };
    let (held, ()) = tokio::join!(join_all((0..2 * AGENTS).map(|_| read(&memory, 0, &body, Some(body.len())))), other);
    assert!(held.last().unwrap().head.lacks_memory());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_while_it_waits_holds_no_memory() {
    let mut first = ReservedBytes::new(memory(), ClientId(0));
    let all = first.max_bytes();
    for is_granted in [false, true] {
        assert!(first.grow_to(all));
        let mut second = first.for_same_account(Part::Bodies);
        let mut wait = Box::pin(second.wait_for(all, Instant::now() + PAUSE));
        assert!((&mut wait).now_or_never().is_none());
        if is_granted {
            first.shrink_to(0);
        }
        drop(wait);
        first.shrink_to(0);
    }
    assert!(first.grow_to(all));
}
