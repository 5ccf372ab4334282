//! The rules of `docs/contributing/client-failover.md`, with nodes that are stale, silent or slow.

use crate::driver::{BLOCK_TOKENS, Driver, Language, prompt};
use crate::fake_node::{Behavior, FakeNode, ProxyFailure};
use futures::future::join_all;
use h2::Reason;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest time for a few writes beside a silent node. A client waits for 2.5 s, and the machine may be busy.
const STALL_LIMIT: Duration = Duration::from_millis(4_500);
/// Longer than the time for which a client first waits for a node.
const SLOW_COMMIT: Duration = Duration::from_secs(3);

/// Runs the same steps with all clients at a time. Each client has nodes of its own.
pub async fn with_nodes<const NODES: usize>(
    languages: &[Language],
    behaviors: [Behavior; NODES],
    steps: impl AsyncFn(&mut Driver, &[Arc<FakeNode>]),
) {
    let mut setups = Vec::new();
    for language in languages {
        let nodes = join_all(behaviors.map(FakeNode::start)).await;
        let servers: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
        setups.push((Driver::start(*language, &servers, BLOCK_TOKENS).await, nodes));
    }
    let mut running = Vec::new();
    for (driver, nodes) in &mut setups {
        running.push(steps(driver, nodes.as_slice()));
    }
    join_all(running).await;
}

fn lookup() -> Value {
    json!({"op": "lookup", "tokens": [1]})
}

fn answer_of(node: &FakeNode) -> Value {
    json!({"replicas": [], "reason": node.address})
}

/// Makes a write without a sequence number.
async fn publish(driver: &mut Driver) {
    driver.expect(json!({"op": "publish", "replica": "r1"}), json!({"ok": true})).await;
}

/// The address has spaces, as after splitting "a, b". Its host leads to loopback, but isn't exempt from proxies.
pub async fn an_address_is_trimmed_and_dialed_directly(languages: &[Language]) {
    let node = FakeNode::start(Behavior::Healthy).await;
    let servers = [format!(" {}\n", node.address.replace("127.0.0.1", "0.0.0.0"))];
    for mut driver in Driver::start_all(languages, &servers, BLOCK_TOKENS).await {
        driver.wait(lookup(), answer_of(&node)).await;
    }
}

pub async fn lookups_leave_bad_nodes_and_return(languages: &[Language]) {
    let behaviors = [Behavior::Stale(u64::MAX), Behavior::Silent, Behavior::Healthy];
    with_nodes(languages, behaviors, async |driver, nodes| {
        for _ in 0..30 {
            driver.expect(lookup(), answer_of(&nodes[2])).await;
        }
        for node in &nodes[..2] {
            assert!(node.calls() < 10, "the {} client called a bad node {} times", driver.client, node.calls());
            node.set(Behavior::Healthy);
        }
        for node in &nodes[..2] {
            driver.wait(lookup(), answer_of(node)).await;
        }
    })
    .await;
}

pub async fn the_freshest_stale_node_answers(languages: &[Language]) {
    let behaviors = [Behavior::Stale(60_000), Behavior::Stale(5_000), Behavior::Stale(u64::MAX)];
    with_nodes(languages, behaviors, async |driver, nodes| {
        driver.expect(lookup(), answer_of(&nodes[1])).await;
    })
    .await;
}

pub async fn a_lookup_on_several_nodes_counts_once(languages: &[Language]) {
    for behavior in [Behavior::Stale(5_000), Behavior::Silent] {
        with_nodes(languages, [behavior; 3], async |driver, nodes| {
            driver.call(lookup()).await;
            let calls: usize = nodes.iter().map(|node| node.calls()).sum();
            let counted: usize = nodes.iter().map(|node| node.counted_calls()).sum();
            assert!(calls > 1 && counted == 1, "the {} client: {counted} of {calls} calls count", driver.client);
        })
        .await;
    }
}

pub async fn a_silent_node_stalls_a_producer_once(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy; 3], async |driver, nodes| {
        publish(driver).await;
        let used = nodes.iter().find(|node| node.calls() > 0).unwrap();
        used.set(Behavior::Silent);
        let began = Instant::now();
        for _ in 0..6 {
            publish(driver).await;
        }
        assert!(began.elapsed() < STALL_LIMIT, "the {} client took {:?}", driver.client, began.elapsed());
        assert_eq!(used.calls(), 2, "the {} client", driver.client);

        let began = Instant::now();
        for number in 0..6 {
            driver.report(&prompt(number, 1)).await;
        }
        assert!(began.elapsed() < STALL_LIMIT, "the {} client took {:?}", driver.client, began.elapsed());
    })
    .await;
}

pub async fn writes_succeed_on_a_slow_cluster(languages: &[Language]) {
    let slow = [Behavior::Slow(SLOW_COMMIT); 3];
    let events = with_nodes(languages, slow, async |driver, nodes| {
        publish(driver).await;
        let calls: usize = nodes.iter().map(|node| node.calls()).sum();
        assert_eq!(calls, 2, "the second attempt of the {} client must wait longer", driver.client);
    });
    let reports = with_nodes(languages, slow, async |driver, _| driver.report(&prompt(1, 1)).await);
    tokio::join!(events, reports);
}

pub async fn calls_survive_goaway(languages: &[Language]) {
    with_nodes(languages, [Behavior::Closing; 3], async |driver, _| {
        for _ in 0..6 {
            let answer = driver.call(lookup()).await;
            assert!(answer["error"].is_null(), "the {} client: {answer}", driver.client);
            publish(driver).await;
        }
    })
    .await;
}

pub async fn calls_survive_the_death_of_a_node_behind_a_proxy(languages: &[Language]) {
    let mut failures = vec![ProxyFailure::EndAfterHeaders];
    failures.extend([429, 502, 503, 504].map(ProxyFailure::ErrorPage));
    for reason in [Reason::NO_ERROR, Reason::PROTOCOL_ERROR, Reason::INTERNAL_ERROR, Reason::CANCEL] {
        failures.push(ProxyFailure::ResetBeforeHeaders(reason));
        failures.push(ProxyFailure::ResetAfterHeaders(reason));
        failures.push(ProxyFailure::ResetWithinMessage(reason));
    }
    let proxy = FakeNode::start(Behavior::Healthy).await;
    let mut errors = Vec::new();
    for language in languages {
        let mut driver = Driver::start(*language, std::slice::from_ref(&proxy.address), BLOCK_TOKENS).await;
        for failure in &failures {
            for call in [lookup(), json!({"op": "publish", "replica": "r1"})] {
                proxy.set(Behavior::FailingOnce(*failure));
                let answer = driver.call(call).await;
                if !answer["error"].is_null() {
                    errors.push(format!("the {} client, after {failure:?}: {answer}", driver.client));
                }
            }
        }
    }
    assert!(errors.is_empty(), "{errors:#?}");
}
