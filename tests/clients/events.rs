//! Streams of events while each node is killed once.

use crate::driver::{BLOCK_TOKENS, Driver, Language, each, prompt, servers};
use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use prefixd_proto::inferencecache::StreamEventsRequest;
use serde_json::json;

/// Asserts that the next events are those of one prompt with one block.
async fn expect_event(driver: &mut Driver, kind: &str, tokens: &[u32]) {
    let hashes = driver.call(json!({"op": "hashes", "tokens": tokens, "adapter": ""})).await;
    let event = json!([kind, "r1", hashes["hashes"][0]]);
    driver.expect(json!({"op": "events", "count": 1}), json!({"events": [event]})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_node_ends_its_streams_of_events() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let leader = cluster.leader().await;
    let mut client = cluster.nodes[(leader + 1) % 3].client();
    let request = StreamEventsRequest { tenant_id: "t".into(), ..Default::default() };
    let mut events = client.stream_cache_events(request).await.unwrap();
    assert!(events.metadata().contains_key("x-prefixd-stale-ms"));
    cluster.nodes[(leader + 2) % 3].kill();
    cluster.nodes[leader].kill();
    let status = tokio::time::timeout(WAIT_LIMIT, events.get_mut().message()).await.unwrap().unwrap_err();
    assert!(status.message().contains("behind the cluster"), "{status}");
}

pub async fn events_arrive_once_and_in_order_while_nodes_fail(languages: &[Language]) {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start().await;
    let mut drivers = Driver::start_all(languages, &servers(&cluster), BLOCK_TOKENS).await;
    each(&mut drivers, async |driver| {
        driver.expect(json!({"op": "start_events"}), json!({"ok": true})).await;
    })
    .await;
    // Each client has its stream from one of the nodes.
    for node in 0..3 {
        let prompts: Vec<Vec<u32>> = (0..3).map(|number| prompt(1 + node * 3 + number, 1)).collect();
        each(&mut drivers, async |driver| {
            driver.report(&prompts[0]).await;
            expect_event(driver, "PREFIX_ADDED", &prompts[0]).await;
            driver.report(&prompts[1]).await;
        })
        .await;
        cluster.nodes[node as usize].kill();
        each(&mut drivers, async |driver| {
            driver.report(&prompts[2]).await;
            driver.evict(&prompts[0]).await;
            expect_event(driver, "PREFIX_ADDED", &prompts[1]).await;
            expect_event(driver, "PREFIX_ADDED", &prompts[2]).await;
            expect_event(driver, "PREFIX_EVICTED", &prompts[0]).await;
        })
        .await;
        cluster.start().await;
    }
}
