//! Tests of the generated chains and of the load generator.

use crate::commands::bench::Schedule;
use crate::commands::bench::content::{Content, PromptForm};
use crate::commands::bench::load::Load;
use crate::commands::bench::results::Results;
use prefixd_client::{Client, ClientConfig};
use prefixd_index::fingerprint;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[test]
fn chains_of_a_family_share_only_their_first_half() {
    for hash_bytes in [8, 13, 32] {
        let content = Content::new(10, PromptForm::Hashes(hash_bytes), 3);
        let chains: Vec<_> = (0..64).map(|chain| content.lookup(chain).block_hashes).collect();
        let distinct: HashSet<_> = chains.iter().flatten().collect();
        assert_eq!(distinct.len(), 4 * 5 + 64 * 5, "4 families of 16 chains");
        assert!(distinct.iter().all(|hash| hash.len() == hash_bytes));
        assert_eq!(chains[0][..5], chains[15][..5]);
        assert_ne!(chains[0][..5], chains[16][..5]);
        let update = content.update(7);
        assert_eq!(update.prefixes[0].block_hashes, chains[7]);
        assert_eq!(update.prefixes[0].block_token_counts.len(), 10);
    }
    let (one, other) = (Content::new(10, PromptForm::Hashes(8), 1), Content::new(10, PromptForm::Hashes(8), 1));
    assert_ne!(one.tenant(), other.tenant());
    assert_ne!(one.lookup(0).block_hashes, other.lookup(0).block_hashes);
}

#[test]
fn token_ids_of_a_lookup_hash_to_the_reported_chain() {
    let content = Content::new(10, PromptForm::TokenIds, 3);
    let lookup = content.lookup(7);
    assert!(lookup.block_hashes.is_empty());
    assert_eq!(lookup.token_ids.len(), 160);
    let hashes: Vec<_> = fingerprint::chain(&lookup.token_ids, 16).map(|hash| hash.to_be_bytes().to_vec()).collect();
    assert_eq!(content.update(7).prefixes[0].block_hashes, hashes);
}

fn clients(count: usize) -> Vec<Client> {
    (0..count).map(|_| Client::new(ClientConfig::new(["127.0.0.1:1"])).unwrap()).collect()
}

fn schedule(rate: Option<f64>, in_flight: u16) -> Schedule {
    Schedule { rate, in_flight, warmup: Duration::ZERO, duration: Duration::from_millis(400), seed: 7 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latency_includes_the_wait_for_a_stalled_call() {
    let stalled = Arc::new(AtomicBool::new(false));
    let load = Load { clients: clients(1), schedule: schedule(Some(1_000.0), 1) };
    // The first call takes the whole time, the others none.
    let results = load
        .run(move |_, _| {
            let is_first = !stalled.swap(true, Ordering::Relaxed);
            async move {
                if is_first {
                    tokio::time::sleep(Duration::from_millis(400)).await;
                }
                Ok(1)
            }
        })
        .await;
    let json = Results { lookups: Some(results), reports: None, events: None, blocks: 1 }.json();
    let (calls, p50) =
        (json["lookup"]["calls"].as_u64().unwrap(), json["lookup"]["latency_us"]["p50"].as_u64().unwrap());
    assert!(calls >= 200, "about 400 were scheduled: {json}");
    assert!(p50 >= 100_000, "half of the calls waited for about 200 ms or more: {json}");
    assert_eq!(json["lookup"]["matched"].as_u64(), Some(calls));
}

#[tokio::test(start_paused = true)]
async fn closed_loop_keeps_the_given_number_of_calls_in_flight() {
    let slots = Arc::new(tokio::sync::Semaphore::new(6));
    let load =
        Load { clients: clients(2), schedule: Schedule { duration: Duration::from_secs(1), ..schedule(None, 3) } };
    let results = load
        .run(move |_, _| {
            let slot = slots.clone().try_acquire_owned().expect("never more than 2 times 3");
            async move {
                tokio::time::sleep(Duration::from_millis(5)).await;
                drop(slot);
                Ok(64)
            }
        })
        .await;
    let results = Results { lookups: None, reports: Some(results), events: None, blocks: 64 };
    assert!(results.has_no_failures());
    let json = results.json();
    assert!(json["report"]["calls"].as_u64().unwrap() >= 6, "{json}");
    assert!(results.table().contains("blocks/s acknowledged"));
}

#[tokio::test]
async fn counts_failed_calls_and_shows_the_first_error() {
    let mut config = ClientConfig::new(["127.0.0.1:1"]);
    config.read_deadline = Duration::from_millis(50);
    let load = Load { clients: vec![Client::new(config).unwrap()], schedule: schedule(Some(50.0), 4) };
    let content = Arc::new(Content::new(2, PromptForm::Hashes(8), 1));
    let results = load
        .run(move |client, _| {
            let request = content.lookup(0);
            async move { client.lookup(request).await.map(|_| 1) }
        })
        .await;
    let results = Results { lookups: Some(results), reports: None, events: None, blocks: 2 };
    assert!(!results.has_no_failures());
    assert!(results.table().contains("a lookup failed: "), "{}", results.table());
}

#[tokio::test(start_paused = true)]
async fn clear_stops_at_the_first_error() {
    let mut config = ClientConfig::new(["127.0.0.1:1"]);
    config.write_deadline = Duration::from_millis(200);
    let client = Client::new(config).unwrap();
    let began = tokio::time::Instant::now();
    let error =
        prefixd_net::error_chain(&*Content::new(2, PromptForm::Hashes(8), 4_096).clear(&client).await.unwrap_err());
    assert!(error.contains("could not clear tenant ") && error.contains("gave up after "), "{error}");
    assert!(began.elapsed() < Duration::from_secs(20), "one call after the other takes 51 s: {:?}", began.elapsed());
}
