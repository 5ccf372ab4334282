//! The rules for requests that wait in the queue.

use crate::choose::{choose, expect_engine, expect_fallback, retry, wait_for_event};
use crate::driver::Language;
use crate::failover::with_nodes;
use crate::fake_gateway::PAUSE_MS;
use crate::fake_node::{Behavior, FakeNode};
use futures::future::join;
use prefixd_harness::cluster::WAIT_LIMIT;
use prefixd_proto::gateway::progress::Event;
use serde_json::json;
use std::time::{Duration, Instant};

/// Waits until a node has got this many calls without a body.
async fn wait_for_polls(node: &FakeNode, count: usize) {
    let began = Instant::now();
    while node.gateway().choices.iter().filter(|choice| choice.waiting_request_id != 0).count() < count {
        assert!(began.elapsed() < WAIT_LIMIT, "the client doesn't ask again");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub async fn a_request_waits_beyond_the_timeout_and_sends_its_body_once(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        nodes[0].set_waits(25);
        assert_eq!(driver.call(choose("a")).await["reason"], nodes[0].address, "the {} client", driver.client);
        let calls = nodes[0].gateway().choices;
        assert_eq!((calls.len(), calls[0].max_wait_ms), (26, Some(50_000)), "the {} client", driver.client);
        assert!(calls[1..].iter().all(|call| call.body.is_empty() && call.waiting_request_id == calls[0].request_id));
        let wait = driver.call(json!({"op": "wait"})).await;
        assert_eq!(wait["reasons"], json!(vec!["cache"; 25]), "the {} client", driver.client);
        assert!(wait["waited_ms"].as_u64() >= Some((25 * PAUSE_MS).into()), "the {} client: {wait}", driver.client);

        nodes[0].set_waits(usize::MAX);
        expect_engine(driver, retry(503), Some("e1")).await;
        assert_eq!(nodes[0].gateway().choices.len(), 27, "the {} client lets a retry wait", driver.client);
    })
    .await;
}

pub async fn a_request_gets_an_engine_at_its_limit(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        nodes[0].set_waits(usize::MAX);
        for limit_ms in [0, 450] {
            let mut operation = choose("a");
            operation["max_wait_ms"] = json!(limit_ms);
            assert_eq!(driver.call(operation).await["reason"], nodes[0].address, "the {} client", driver.client);
            assert!(nodes[0].gateway().choices.last().unwrap().waited_ms >= limit_ms, "the {} client", driver.client);
        }
    })
    .await;
}

pub async fn a_waiting_request_moves_to_another_node_with_its_id_and_its_time(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy, Behavior::Silent], async |driver, nodes| {
        nodes[0].set_waits(usize::MAX);
        // The silent node must not learn the request from a first attempt.
        nodes[0].set_preferred(true);
        let mut at_once = choose("a");
        at_once["max_wait_ms"] = json!(0);
        expect_engine(driver, at_once, Some("e0")).await;
        let swap = async {
            wait_for_polls(&nodes[0], 3).await;
            nodes[1].forget_choices();
            nodes[1].set(Behavior::Healthy);
            nodes[0].set(Behavior::Silent);
        };
        let (answer, ()) = join(driver.call(choose("b")), swap).await;
        assert_eq!(answer["reason"], nodes[1].address, "the {} client", driver.client);
        let (first, last) = (nodes[0].gateway().choices.remove(1), nodes[1].gateway().choices.pop().unwrap());
        assert_eq!((last.request_id, &last.body), (first.request_id, &first.body), "the {} client", driver.client);
        assert!(last.waited_ms >= 3 * PAUSE_MS, "the {} client: {} ms", driver.client, last.waited_ms);
    })
    .await;
}

pub async fn a_waiting_request_falls_back_when_no_node_answers(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        nodes[0].set_waits(usize::MAX);
        let stop = async {
            wait_for_polls(&nodes[0], 2).await;
            nodes[0].set(Behavior::Silent);
        };
        let began = Instant::now();
        join(expect_fallback(driver, choose("b")), stop).await;
        assert!(began.elapsed() < Duration::from_secs(20), "the {} client has waited its limit", driver.client);
        wait_for_event(driver, &nodes[0], nodes[0].gateway().choices[1].request_id, Event::Cancelled, 0).await;
    })
    .await;
}
