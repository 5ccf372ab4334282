//! SGLang, with its default page of one token.

use super::client::Api;
use super::pair::Pair;
use crate::engine::{Engine, MODEL, Program};
use serde_json::json;

const CONVERSATIONS: usize = 6;

/// Checks all APIs, and returns the doctor's output.
async fn check(mut pair: Pair, unfit_advice: &[&str]) -> String {
    pair.compare_with_sticky_routing(Api::Chat("unlisted"), CONVERSATIONS).await;
    pair.compare_with_sticky_routing(Api::SglangGenerate, CONVERSATIONS).await;
    let node = pair.compare_with_sticky_routing(Api::Chat(MODEL), CONVERSATIONS).await;
    node.check_advice(unfit_advice).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --sglang"]
async fn conversations_are_cached_without_flags() {
    let doctor = check(Pair::start(Program::Sglang, |_| Vec::new()).await, &[]).await;
    assert!(doctor.contains(r#"--kv-events-config '{"publisher":"zmq""#));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --sglang"]
async fn conversations_are_cached_with_events() {
    let flags = |engine: &Engine| {
        let events = json!({
            "publisher": "zmq",
            "bind": true,
            "endpoint": format!("tcp://127.0.0.1:{}", engine.events_port),
            "replay_endpoint": format!("tcp://127.0.0.1:{}", engine.replay_port),
        });
        vec![format!("--kv-events-config={events}"), "--enable-metrics".to_owned(), "--enable-cache-report".to_owned()]
    };
    let already_set = ["--kv-events-config", "--enable-metrics", "--enable-cache-report"];
    check(Pair::start(Program::Sglang, flags).await, &already_set).await;
}
