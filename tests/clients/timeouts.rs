//! The rules of "Timeouts" in `docs/choose-reference.md`, and what counts as an outage.

use crate::choose::{choose, expect_engine, expect_fallback, report, retry};
use crate::driver::{BLOCK_TOKENS, Driver, Language};
use crate::failover::with_nodes;
use crate::fake_node::{Behavior, FakeNode};
use prefixd_harness::cluster::WAIT_LIMIT;
use prefixd_harness::in_process::wait_until;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use std::time::{Duration, Instant};

pub async fn the_default_timeouts_are_equal(languages: &[Language]) {
    let defaults = [("Choose", 500), ("LookupRoute", 500), ("ReportProgress", 2_000), ("GetCacheState", 2_000)];
    for language in languages {
        let node = FakeNode::start(Behavior::Healthy).await;
        let servers = std::slice::from_ref(&node.address);
        let mut driver = Driver::with_lookup_timeout(*language, servers, BLOCK_TOKENS, None).await;
        let began = Instant::now();
        for (method, default) in defaults.map(|(method, ms)| (method, Duration::from_millis(ms))) {
            // A node gets the time that is left, which Python rounds up.
            while !node.timeouts(method).iter().any(|timeout| *timeout > default * 4 / 5) {
                assert!(began.elapsed() < WAIT_LIMIT, "the {} client: {:?}", driver.client, node.timeouts(method));
                for operation in [choose("a"), json!({"op": "lookup", "tokens": [1]}), json!({"op": "state"})] {
                    driver.call(operation).await;
                }
                report(&mut driver, "complete").await;
            }
            let longest = node.timeouts(method).into_iter().max().unwrap();
            assert!(longest < default * 11 / 10, "{method} of the {} client has {longest:?}", driver.client);
        }
    }
}

pub async fn the_calls_of_a_choice_share_its_timeout(languages: &[Language]) {
    const DELAY: Duration = Duration::from_millis(400);
    for language in languages {
        let node = FakeNode::start(Behavior::Healthy).await;
        let (servers, timeout) = (std::slice::from_ref(&node.address), Duration::from_secs(9));
        let mut driver = Driver::with_lookup_timeout(*language, servers, BLOCK_TOKENS, Some(timeout)).await;
        node.set_owner("e0");
        expect_engine(&mut driver, choose("a"), Some("e0")).await;
        expect_engine(&mut driver, retry(0), None).await;
        node.set(Behavior::Slow(DELAY));
        // The first call avoids the only engine.
        expect_engine(&mut driver, choose("a"), Some("e0")).await;
        let second = node.timeouts("Choose").pop().unwrap();
        assert!(second < timeout - DELAY / 2, "the second call of the {} client has {second:?}", driver.client);
    }
}

pub async fn an_overload_is_no_outage(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        for rejections in [usize::MAX, 1] {
            nodes[0].set(Behavior::Overloaded(rejections));
            expect_fallback(driver, choose("a")).await;
            nodes[0].set(Behavior::Healthy);
            assert_eq!(driver.call(choose("a")).await["reason"], nodes[0].address, "the {} client", driver.client);
        }
    })
    .await;
}

pub async fn a_stall_of_the_gateway_is_no_outage(languages: &[Language]) {
    with_nodes(languages, [Behavior::Healthy], async |driver, nodes| {
        expect_engine(driver, choose("a"), Some("e0")).await;
        let (gateway, earlier_calls) = (driver.process_id(), nodes[0].timeouts("Choose").len());
        nodes[0].set(Behavior::Silent);
        let stall = async {
            wait_until("the call arrives", async || nodes[0].timeouts("Choose").len() > earlier_calls).await;
            kill_process(gateway, Signal::STOP).unwrap();
            tokio::time::sleep(nodes[0].timeouts("Choose")[earlier_calls] + Duration::from_millis(500)).await;
            nodes[0].set(Behavior::Healthy);
            kill_process(gateway, Signal::CONT).unwrap();
        };
        tokio::join!(expect_fallback(driver, choose("a")), stall);
        assert_eq!(driver.call(choose("a")).await["reason"], nodes[0].address, "the {} client", driver.client);
    })
    .await;
}

pub async fn a_request_without_a_fallback_asks_the_nodes_during_an_outage(languages: &[Language]) {
    with_nodes(languages, [Behavior::Overloaded(0)], async |driver, nodes| {
        expect_engine(driver, choose("a"), None).await;
        nodes[0].set(Behavior::Healthy);
        expect_engine(driver, choose("a"), Some("e0")).await;
    })
    .await;
}
