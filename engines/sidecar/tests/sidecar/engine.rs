//! A stub engine with the HTTP pages and the sockets of vLLM.

use prefixd_simulator::engine::events::EventPublisher;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use std::io::ErrorKind;
use zeromq::ZmqError;

/// Tokens of a block.
pub const BLOCK: usize = 4;

/// Serves the HTTP pages, and returns their URL. `sockets` are the addresses of events and replay. Without `has_replay`, the
/// engine says that it can't repeat events.
pub fn serve_http(sockets: [&str; 2], has_replay: bool) -> String {
    let models = json!({"data": [
        {"id": "model", "owned_by": "vllm", "parent": null},
        {"id": "sql", "owned_by": "vllm", "parent": "model"},
    ]});
    let wildcard = |address: &str| address.replace("127.0.0.1", "*");
    let sources = json!({"0": {
        "enable_kv_cache_events": true,
        "publisher": "zmq",
        "endpoint": wildcard(sockets[0]),
        "replay_endpoint": has_replay.then(|| wildcard(sockets[1])),
    }});
    let metrics = "vllm:num_requests_running{engine=\"0\",model_name=\"model\"} 3.0\n";
    let engine = StubEngine::start();
    engine.set_page("/v1/models", models);
    engine.set_page("/version", json!({"version": "0.32.0"}));
    engine.set_page("/kv_event_sources", sources);
    engine.set_page("/metrics", metrics);
    engine.url()
}

/// Reserves the addresses of the ZeroMQ sockets for events and replay.
pub fn reserve_socket_addrs() -> [String; 2] {
    std::array::from_fn(|_| format!("tcp://{}", prefixd_test_support::ports::reserve_addr()))
}

/// Opens the sockets of an engine. Earlier ones with the same addresses close in the background.
pub async fn publish_events(sockets: [&str; 2]) -> EventPublisher {
    loop {
        match EventPublisher::bind(sockets[0], sockets[1]).await {
            Err(ZmqError::Network(error)) if error.kind() == ErrorKind::AddrInUse => tokio::task::yield_now().await,
            outcome => return outcome.unwrap(),
        }
    }
}
