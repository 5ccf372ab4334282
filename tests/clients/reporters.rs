//! The promises of `docs/write-a-producer.md`, on one node.

use crate::driver::{BLOCK_TOKENS, Driver, Language, each, prompt, servers, start_one_node, wipe};
use serde_json::json;

const BLOCKS: u32 = 4;

/// Waits until a lookup finds the whole prompt on r1, and on no other replica.
async fn wait_found(driver: &mut Driver, tokens: &[u32]) {
    let found = json!({"replicas": [["r1", tokens.len()]], "reason": "PREFIX_MATCH"});
    driver.wait(json!({"op": "lookup", "tokens": tokens}), found).await;
}

async fn expect_missing(driver: &mut Driver, tokens: &[u32]) {
    let answer = driver.call(json!({"op": "lookup", "tokens": tokens})).await;
    assert!(answer["error"].is_null() && answer["reason"] != "PREFIX_MATCH", "the {} client: {answer}", driver.client);
}

pub async fn heartbeats_keep_an_idle_engine_active(languages: &[Language]) {
    let (cluster, mut drivers) = start_one_node(languages, &["--replica-timeout=3s"]).await;
    let tokens = prompt(1, BLOCKS);
    each(&mut drivers, async |driver| driver.report(&tokens).await).await;
    // The producer of r2 reports later and is killed. When lookups omit r2, r1 has been idle beyond the timeout.
    for mut killed in Driver::start_all(languages, &servers(&cluster), BLOCK_TOKENS).await {
        killed.run(json!({"op": "report", "replica": "r2", "tokens": tokens})).await;
    }
    each(&mut drivers, async |driver| wait_found(driver, &tokens).await).await;
}

pub async fn the_cache_is_resent_after_a_wipe(languages: &[Language]) {
    let (mut cluster, mut drivers) = start_one_node(languages, &[]).await;
    each(&mut drivers, async |driver| {
        for number in 1..=3 {
            driver.report(&prompt(number, BLOCKS)).await;
        }
        driver.evict(&prompt(3, BLOCKS)).await;
    })
    .await;
    wipe(&mut cluster).await;
    each(&mut drivers, async |driver| {
        wait_found(driver, &prompt(1, BLOCKS)).await;
        wait_found(driver, &prompt(2, BLOCKS)).await;
        expect_missing(driver, &prompt(3, BLOCKS)).await;
    })
    .await;
}

pub async fn dropped_entries_return_with_the_next_block(languages: &[Language]) {
    let (_cluster, mut drivers) = start_one_node(languages, &[]).await;
    each(&mut drivers, async |driver| {
        for (number, has_parent) in [(1, true), (2, false)] {
            driver.report(&prompt(number, BLOCKS)).await;
            driver.run(json!({"op": "publish", "replica": "r1"})).await;
            expect_missing(driver, &prompt(number, BLOCKS)).await;
            let tokens = prompt(number, BLOCKS + 1);
            driver.run(json!({"op": "extend", "replica": "r1", "tokens": tokens, "has_parent": has_parent})).await;
            wait_found(driver, &tokens).await;
        }
    })
    .await;
}

pub async fn lookups_omit_evicted_blocks_and_closed_engines(languages: &[Language]) {
    let (_cluster, mut drivers) = start_one_node(languages, &["--replica-timeout=1h"]).await;
    let tokens = prompt(1, BLOCKS);
    each(&mut drivers, async |driver| {
        for operation in [
            json!({"op": "evict", "replica": "r1", "tokens": tokens}),
            json!({"op": "clear", "replica": "r1"}),
            json!({"op": "close", "replica": "r1"}),
        ] {
            driver.report(&tokens).await;
            wait_found(driver, &tokens).await;
            driver.run(operation).await;
            expect_missing(driver, &tokens).await;
        }
    })
    .await;
}

pub async fn a_replaced_reporter_stops(languages: &[Language]) {
    let (cluster, mut drivers) = start_one_node(languages, &[]).await;
    let mut replacements = Driver::start_all(languages, &servers(&cluster), BLOCK_TOKENS).await;
    for (driver, replacement) in drivers.iter_mut().zip(&mut replacements) {
        driver.report(&prompt(1, BLOCKS)).await;
        replacement.report(&prompt(2, BLOCKS)).await;
        // A known prompt would cause no report.
        let answer = driver.call(json!({"op": "report", "replica": "r1", "tokens": prompt(3, BLOCKS)})).await;
        let error = answer["error"].as_str().unwrap_or_default();
        assert!(error.contains("another process has registered"), "the {} client: {answer}", driver.client);
        driver.run(json!({"op": "close", "replica": "r1"})).await;
        wait_found(replacement, &prompt(2, BLOCKS)).await;
        expect_missing(replacement, &prompt(1, BLOCKS)).await;
        expect_missing(replacement, &prompt(3, BLOCKS)).await;
    }
}
