//! Reports and lookups while nodes are killed and frozen.

use crate::driver::{BLOCK_TOKENS, Driver, Language, each, prompt, servers, unused_servers};
use prefixd_harness::cluster::Cluster;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Longest duration of a lookup. The clients have deadlines of 2 to 5 s, and the machine may be busy.
const LOOKUP_LIMIT: Duration = Duration::from_secs(10);
const BLOCKS: u32 = 4;

fn lookup(tokens: &[u32]) -> Value {
    json!({"op": "lookup", "tokens": tokens})
}

fn found() -> Value {
    json!({"replicas": [["r1", BLOCKS * BLOCK_TOKENS]], "reason": "PREFIX_MATCH"})
}

/// Asserts that a lookup returns an error in time.
async fn expect_error(driver: &mut Driver) {
    let began = Instant::now();
    let answer = driver.call(lookup(&prompt(1, BLOCKS))).await;
    assert!(answer["error"].as_str().is_some_and(|text| !text.is_empty()), "the {} client: {answer}", driver.client);
    assert!(began.elapsed() < LOOKUP_LIMIT, "the {} client took {:?}", driver.client, began.elapsed());
}

pub async fn an_unreachable_cluster_gives_an_error_in_time(languages: &[Language]) {
    let (_range, servers) = unused_servers();
    each(&mut Driver::start_all(languages, &servers, BLOCK_TOKENS).await, expect_error).await;
}

pub async fn clients_work_while_nodes_fail(languages: &[Language]) {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let mut drivers = Driver::start_all(languages, &servers(&cluster), BLOCK_TOKENS).await;
    each(&mut drivers, async |driver| {
        driver.report(&prompt(1, BLOCKS)).await;
        driver.wait(lookup(&prompt(1, BLOCKS)), found()).await;
        driver.wait(json!({"op": "state"}), json!({"replicas": ["r1"]})).await;
    })
    .await;

    // The frozen node gets reports, and reads them when it continues. Then they are old: the prompts were evicted meanwhile.
    let frozen = &cluster.nodes[cluster.leader().await];
    frozen.pause().await;
    each(&mut drivers, async |driver| {
        for number in 2..5 {
            driver.report(&prompt(number, BLOCKS)).await;
        }
        for number in 2..5 {
            driver.evict(&prompt(number, BLOCKS)).await;
        }
    })
    .await;
    frozen.signal(Signal::CONT);
    cluster.assert_digests_equal().await;
    each(&mut drivers, async |driver| {
        // Three lookups in a row ask all nodes.
        for number in (2..5).flat_map(|number| [number; 3]) {
            let answer = driver.call(lookup(&prompt(number, BLOCKS))).await;
            assert_ne!(answer["reason"], "PREFIX_MATCH", "the {} client found an evicted prompt", driver.client);
        }
    })
    .await;

    // One node of three answers.
    cluster.nodes[0].kill();
    cluster.nodes[1].pause().await;
    each(&mut drivers, async |driver| {
        for _ in 0..3 {
            let began = Instant::now();
            driver.expect(lookup(&prompt(1, BLOCKS)), found()).await;
            assert!(began.elapsed() < LOOKUP_LIMIT, "the {} client took {:?}", driver.client, began.elapsed());
        }
    })
    .await;

    cluster.nodes[2].pause().await;
    each(&mut drivers, expect_error).await;

    cluster.nodes[1].signal(Signal::CONT);
    cluster.nodes[2].signal(Signal::CONT);
    cluster.start().await;
    each(&mut drivers, async |driver| {
        driver.report(&prompt(5, BLOCKS)).await;
        driver.wait(lookup(&prompt(5, BLOCKS)), found()).await;
    })
    .await;
    cluster.assert_no_panic();
}
