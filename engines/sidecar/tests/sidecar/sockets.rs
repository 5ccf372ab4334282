//! The addresses at which a subscriber finds the sockets of an engine.

use crate::engine::{publish_events, reserve_socket_addrs};
use prefixd_kinds::description::{Description, Events, Sockets};
use prefixd_sidecar::discovery::discover;
use prefixd_sidecar::engine_http::EngineApi;
use prefixd_sidecar::subscription::probe_events;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;

/// Discovers a vLLM on 127.0.0.1 that reports an endpoint. `host` is the host in its URL.
async fn discover_vllm(host: &str, endpoint: &str) -> Description {
    let engine = StubEngine::start();
    engine.set_page("/v1/models", json!({"data": [{"id": "model", "owned_by": "vllm"}]}));
    engine.set_page("/kv_event_sources", json!({"0": {"enable_kv_cache_events": true, "endpoint": endpoint}}));
    let api = EngineApi::new(&engine.url().replace("127.0.0.1", host), None).unwrap();
    discover(&api).await.unwrap()
}

#[tokio::test]
async fn an_endpoint_with_an_ip_address_is_used_only_on_the_engine_s_host() {
    let endpoint = "tcp://127.0.0.1:41000";
    let sockets = Sockets { events: endpoint.into(), replay: None };
    for host in ["127.0.0.1", "localhost"] {
        assert_eq!(discover_vllm(host, endpoint).await.events, Events::On([(0, sockets.clone())].into()), "{host}");
    }
    for endpoint in ["tcp://192.0.2.77:41000", "tcp://[2001:db8::77]:41000", "tcp://127.0.0.2:41000"] {
        let engine = discover_vllm("127.0.0.1", endpoint).await;
        assert!(matches!(engine.events, Events::Outgoing(_)), "{endpoint}");
        assert_eq!(engine.unreachable_ranks, [0], "{endpoint}");
    }
}

#[tokio::test]
async fn an_engine_on_the_ipv6_loopback_may_publish_on_ipv4() {
    let [events, replay] = reserve_socket_addrs();
    let _publisher = publish_events([&events, &replay]).await;
    probe_events(&events.replace("127.0.0.1", "[::1]")).await.unwrap();
}
