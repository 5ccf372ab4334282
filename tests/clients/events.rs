//! Streams of events while nodes are killed or lose their data.

use crate::driver::{BLOCK_TOKENS, Driver, Language, each, prompt, servers, start_one_node, wipe};
use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use prefixd_proto::inferencecache::StreamEventsRequest;
use serde_json::{Value, json};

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

/// Applies events to a copy of the index until a listing is finished, and asserts that it has exactly this prompt.
async fn expect_copy(driver: &mut Driver, copy: &mut Vec<Value>, tokens: &[u32]) {
    loop {
        let answer = driver.call(json!({"op": "events", "count": 1})).await;
        let event = &answer["events"][0];
        copy.retain(|hash| *hash != event[2]);
        match event[0].as_str() {
            Some("LISTING_STARTED" | "ALL_CLEARED") => copy.clear(),
            Some("PREFIX_ADDED") => copy.push(event[2].clone()),
            Some("PREFIX_EVICTED" | "REPLICA_UPDATED") => {}
            Some("LISTING_FINISHED") => break,
            _ => panic!("the {} client: {answer}", driver.client),
        }
    }
    driver.expect(json!({"op": "hashes", "tokens": tokens}), json!({"hashes": copy})).await;
}

async fn applied_index(cluster: &Cluster) -> u64 {
    cluster.wait_voter(0).await.applied_index
}

pub async fn a_copy_is_exact_after_a_wipe(languages: &[Language]) {
    let (mut cluster, mut drivers) = start_one_node(languages, &[]).await;
    let mut copies = vec![Vec::new(); drivers.len()];
    for (driver, copy) in drivers.iter_mut().zip(&mut copies) {
        driver.report(&prompt(1, 1)).await;
        driver.run(json!({"op": "start_events", "listing": true})).await;
        expect_copy(driver, copy, &prompt(1, 1)).await;
        driver.run(json!({"op": "close", "replica": "r1"})).await;
    }
    let old_index = applied_index(&cluster).await;
    wipe(&mut cluster).await;
    // A stream reconnects only when it is read. By then, its position also exists in the new log.
    loop {
        each(&mut drivers, async |driver| driver.report(&prompt(2, 1)).await).await;
        if applied_index(&cluster).await > old_index {
            break;
        }
        // A block that is still cached wouldn't be reported again, so the log wouldn't grow.
        each(&mut drivers, async |driver| driver.evict(&prompt(2, 1)).await).await;
    }
    for (driver, copy) in drivers.iter_mut().zip(&mut copies) {
        expect_copy(driver, copy, &prompt(2, 1)).await;
    }
}

pub async fn a_wipe_before_the_first_event_is_a_gap(languages: &[Language]) {
    let (mut cluster, mut drivers) = start_one_node(languages, &[]).await;
    each(&mut drivers, async |driver| driver.run(json!({"op": "start_events"})).await).await;
    wipe(&mut cluster).await;
    each(&mut drivers, async |driver| {
        driver.expect(json!({"op": "events", "count": 1}), json!({"events": [["MISSED_EVENTS", "", ""]]})).await;
    })
    .await;
}
