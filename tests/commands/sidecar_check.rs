//! `prefixd sidecar --check` with a secured node.

use super::*;
use prefixd_harness::command_line::prefixd;
use prefixd_simulator::engine::events::EventPublisher;
use prefixd_test_support::certs::TestFiles;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;

async fn store_without_tokens(events: &mut EventPublisher, kind: &str) {
    let write = |event: &mut Vec<u8>| {
        rmp::encode::write_map_len(event, 3).ok()?;
        for text in ["type", "BlockStored", "kv_cache_spec_kind", kind, "block_hashes"] {
            rmp::encode::write_str(event, text).ok()?;
        }
        rmp::encode::write_array_len(event, 0).ok().map(drop)
    };
    events.send(1, write).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_needs_the_right_to_report_and_a_layer_with_full_attention() {
    let files = TestFiles::new();
    let tokens = files.write("tokens", "producer report:default\ngateway lookup:default\n");
    let server = Server::start_with(&[("tenant_token_file", &tokens)]).await;
    let engine = StubEngine::start();
    engine.set_page("/v1/models", json!({"data": [{"id": "m", "owned_by": "vllm"}]}));
    engine.set_page("/health", "");
    engine.set_page("/metrics", "vllm:num_requests_running{engine=\"0\"} 0.0\n");
    let mut events = EventPublisher::bind("tcp://127.0.0.1:0", "tcp://127.0.0.1:0").await.unwrap();
    let [events_port, replay_port] = events.ports();
    let check = async |token: &str| {
        let line = format!(
            "sidecar --check --engine {} --server {} --token-file {} --events tcp://127.0.0.1:{events_port} \
             --replay tcp://127.0.0.1:{replay_port}",
            engine.url(),
            server.bound.grpc,
            files.write(token, token),
        );
        prefixd(&line.split(' ').collect::<Vec<_>>()).await
    };

    for (kind, expected) in [("full_attention", "unknown format"), ("sliding_window", "--disable-sliding-window")] {
        store_without_tokens(&mut events, kind).await;
        let output = check("producer").await;
        assert!(!output.succeeded && output.text().contains(expected), "{}", output.text());
    }

    events.store_in(Some("cpu"), None, None, &[2], &[7; 16]).await;
    let output = check("producer").await;
    assert!(!output.succeeded, "an offloaded chunk hides the sliding window: {}", output.text());

    events.store(None, &[1], &[7; 16]).await;
    let output = check("producer").await;
    assert!(output.succeeded, "{}", output.text());
    let output = check("gateway").await;
    assert!(!output.succeeded && output.text().contains("refuses reports"), "{}", output.text());
    server.stop().await;
}
