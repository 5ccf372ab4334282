//! A node that has restarted routes by cache from its first request, and takes requests even if its engines hang.

use super::gateway::{engine, register, route};
use super::*;
use axum::routing::post;
use futures::future::join_all;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tempfile::TempDir;

/// A node that was restarted in front of an engine, and has become ready.
struct Restarted {
    server: Server,
    /// Number of the engine's answers to `/tokenize`.
    tokenized: Arc<AtomicUsize>,
    _dir: TempDir,
}

impl Restarted {
    /// The engine has cached every prompt, and takes `delay` to tokenize one. The node tokenizes one prompt at a time.
    async fn start(delay: Duration, limits: FixedLimits) -> Self {
        let tokens: Vec<u32> = (0..81).collect();
        let answer = json!({"tokens": tokens}).to_string();
        let tokenized = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&tokenized);
        let tokenize = async move || {
            tokio::time::sleep(delay).await;
            counter.fetch_add(1, Ordering::Relaxed);
            answer
        };
        let stub = StubEngine::start();
        stub.route("/tokenize", post(tokenize));

        let dir = tempfile::tempdir().unwrap();
        let node_addr = ports::reserve_addr().to_string();
        let flags = [
            ("data_dir", dir.path().to_str().unwrap()),
            ("node_addr", &node_addr),
            ("route_addr", "127.0.0.1:0"),
            ("default_tenant", "t"),
        ];
        let limits = FixedLimits { max_tokenizations: 2, ..limits };
        let server = start_node_with_limits(&flags, limits).await;
        register(&server, engine("a", &stub.address.to_string()), &tokens).await;
        server.stop().await;
        wait_until_free(&node_addr).await;
        Self { server: start_node_with_limits(&flags, limits).await, tokenized, _dir: dir }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_requests_that_have_piled_up_are_routed_by_cache() {
    let node = Restarted::start(Duration::from_millis(10), patient_limits()).await;
    assert!(node.tokenized.load(Ordering::Relaxed) > 0, "it has tokenized before it was ready");
    let chats = ["a", "b", "c", "d"].map(|text| json!({"model": "m", "messages": [{"role": "user", "content": text}]}));
    for answer in join_all(chats.iter().map(|chat| route(&node.server, chat))).await {
        assert_eq!(answer["reason"], "cached_prefix", "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_that_hangs_does_not_keep_a_node_from_being_ready() {
    let node = Restarted::start(Duration::from_secs(3_600), FixedLimits::default()).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "hi"}]});
    assert_eq!(route(&node.server, &chat).await["replica"], "a");
}
