//! Limits of the client ports: concurrent calls, timeouts and connections.

use super::*;
use crate::raw_client::{Call, RawClient, head};
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// Begins a call on a new connection, without sending its message.
async fn begin_call(server: &Server, method: &str) -> Call {
    RawClient::connect(server, 1 << 20).await.begin(method).await
}

async fn running_calls(server: &Server, kind: &str) -> Option<f64> {
    server.metric(&format!("prefixd_grpc_calls{{kind=\"{kind}\"}}")).await
}

#[tokio::test]
async fn rejects_calls_above_the_limit_and_returns_timeout_for_lookups() {
    let limits = FixedLimits { max_concurrent_calls: 0, ..FixedLimits::default() };
    let server = Server::start_with_limits(&[], limits).await;
    let mut client = server.client().await;
    let held = [client.clone(), client.clone()]
        .map(|mut client| tokio::spawn(async move { client.report_cache_state(tokio_stream::pending()).await }));
    wait_until("both calls are running", async || running_calls(&server, "stream").await == Some(2.0)).await;
    assert_serving(&server).await;
    let response = client.lookup_route(lookup("alive")).await.unwrap();
    assert!(response.metadata().contains_key("x-prefixd-applied-index"));
    let response = response.into_inner();
    assert_eq!((response.reason_code.as_str(), response.replica_scores.len()), ("TIMEOUT", 0));
    let error = client.get_cache_state(wire::GetCacheStateRequest::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    let health = HealthClient::new(server.channel().await).check(HealthCheckRequest::default()).await;
    assert!(health.is_ok(), "health checks have their own slots");
    let error = client.report_cache_state(tokio_stream::iter([update("p", 1)])).await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    for (kind, shed) in [("lookup", 1.0), ("other", 1.0), ("stream", 1.0)] {
        let series = format!("prefixd_grpc_calls_shed_total{{kind=\"{kind}\"}}");
        assert_eq!(server.metric(&series).await, Some(shed), "{kind}");
    }
    let counted =
        "inferencecache_lookup_route_calls_total{model=\"other\",reason_code=\"TIMEOUT\",hint_used=\"false\"}";
    assert_eq!(server.metric(counted).await, Some(1.0), "a rejected lookup is counted as a lookup");
    for call in held {
        call.abort();
    }
    wait_until("no call is running", async || {
        let mut open = 0.0;
        for kind in ["lookup", "other", "stream"] {
            open += running_calls(&server, kind).await.unwrap();
        }
        open == 0.0
    })
    .await;
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn ends_calls_after_the_call_timeout() {
    let limits = FixedLimits { call_timeout: Duration::from_millis(300), ..FixedLimits::default() };
    let server = Server::start_with_limits(&[("propose_timeout", "200ms")], limits).await;
    let lookup = begin_call(&server, "LookupRoute").await;
    assert_eq!(lookup.lookup_response().await.reason_code, "TIMEOUT");
    let event = begin_call(&server, "PublishEvent").await;
    assert_eq!(head(event.response).await.headers().get("grpc-status").unwrap(), "4");
    assert_eq!(server.metric("prefixd_grpc_calls_late_total{kind=\"lookup\"}").await, Some(1.0));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responds_to_every_lookup_of_a_burst_above_the_limit() {
    let limits = FixedLimits { max_concurrent_calls: 8, ..FixedLimits::default() };
    let server = Server::start_with_limits(&[], limits).await;
    assert_serving(&server).await;
    let client = server.client().await;
    let burst = (0..400).map(|_| {
        let mut client = client.clone();
        tokio::spawn(async move { client.lookup_route(lookup("alive")).await.unwrap().into_inner().reason_code })
    });
    let burst: Vec<_> = burst.collect();
    for response in burst {
        let reason = tokio::time::timeout(TIMEOUT, response).await.unwrap().unwrap();
        assert!(reason == "PREFIX_MATCH" || reason == "TIMEOUT", "{reason}");
    }
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn a_deadline_ends_a_report_that_can_not_be_committed() {
    let unreachable_peers = ("peers", "prefixd=127.0.0.1:1,other=127.0.0.1:2");
    let server =
        Server::start_unready(&[unreachable_peers, ("node_name", "prefixd"), ("propose_timeout", "20s")]).await;
    let mut client = server.client().await;
    let mut report = tonic::Request::new(tokio_stream::iter([update("p", 100)]));
    report.set_timeout(Duration::from_millis(300));
    let error = client.report_cache_state(report).await.unwrap_err();
    assert_eq!(error.code(), Code::Cancelled, "the node's own timeout gives UNAVAILABLE: {error}");
    let mut request = tonic::Request::new(lookup("p"));
    request.set_timeout(TIMEOUT);
    let response = client.lookup_route(request).await.unwrap().into_inner();
    assert_eq!(response.reason_code, "NO_HINT", "a node without a cluster still responds");
    wait_until("the stream is closed", async || running_calls(&server, "stream").await == Some(0.0)).await;
    server.stop().await;
}

#[tokio::test]
async fn closes_connections_of_unresponsive_clients() {
    let limits = FixedLimits { grpc_keepalive_interval: Duration::from_millis(400), ..FixedLimits::default() };
    let server = Server::start_with_limits(&[("http_timeout", "300ms")], limits).await;
    // An HTTP/2 preface and empty settings; keepalive pings get no response.
    wait_until_closed(server.bound.grpc, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
    for port in [server.bound.http, server.bound.internal] {
        wait_until_closed(port, b"").await;
        wait_until_closed(port, b"GET /healthz HT").await;
        wait_until_closed(port, b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n").await;
    }
    wait_until_closed(server.bound.internal, b"POST /policy HTTP/1.1\r\nhost: x\r\ncontent-length: 99\r\n\r\n{").await;
    wait_until_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn closes_connections_with_an_incomplete_preface() {
    let server = Server::start().await;
    wait_until_closed(server.bound.grpc, b"PRI").await;
    server.stop().await;
}

#[tokio::test]
async fn rejects_a_grpc_connection_above_the_limit() {
    let server = Server::start_with(&[("max_connections", "2")]).await;
    let held = [server.channel().await, server.channel().await];
    let open = async || server.metric("prefixd_grpc_connections").await;
    wait_until("two connections are open", async || open().await == Some(2.0)).await;
    wait_until_closed(server.bound.grpc, b"").await;
    assert_eq!(server.metric("prefixd_grpc_connections_turned_away_total").await, Some(1.0));
    for channel in &held {
        assert!(InferenceCacheClient::new(channel.clone()).lookup_route(lookup("p")).await.is_ok());
    }
    drop(held);
    wait_until("no connection is open", async || open().await == Some(0.0)).await;
    assert_serving(&server).await;
    server.stop().await;
}

/// Opens a connection, sends text and never reads.
fn connect_and_send(addr: SocketAddr, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

#[tokio::test]
async fn responds_to_probes_while_clients_hold_all_http_connections() {
    let limits = FixedLimits { max_http_connections: 8, ..FixedLimits::default() };
    let server = Server::start_with_limits(&[("http_timeout", "1h")], limits).await;
    let BoundAddrs { http, internal, .. } = server.bound;
    let agent = ureq::Agent::config_builder().http_status_as_error(false).build().new_agent();
    // Reuses its connection. If that was closed in favor of a new one, the request fails and is repeated once.
    let get_healthz = async || {
        let agent = agent.clone();
        let send = move || {
            let url = format!("http://{http}/healthz");
            let mut response = agent.get(&url).call().or_else(|_| agent.get(&url).call()).unwrap();
            (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
        };
        tokio::task::spawn_blocking(send).await.unwrap()
    };
    let pages = "GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n".repeat(200);
    let mut held = Vec::new();
    for _ in 0..4 {
        for addr in [http, internal] {
            held.extend((0..8).map(|_| connect_and_send(addr, "")));
            held.extend((0..8).map(|_| connect_and_send(addr, "GET /healthz HT")));
            held.extend((0..8).map(|_| connect_and_send(addr, &pages)));
        }
        for path in ["/healthz", "/readyz", "/metrics"] {
            assert_eq!(server.get(path).await.0, 200, "{path}");
            assert_eq!(get_healthz().await, (200, "ok\n".into()));
        }
        assert_eq!(server.internal("GET", "/snapshot", "").await.0, 200);
    }
    let page = server.get("/metrics").await.1;
    for port in ["http", "internal"] {
        let series = |name: &str| metric_value(&page, &format!("{name}{{port=\"{port}\"}}"));
        // The last client of the internal port may have disconnected.
        let open = series("prefixd_http_connections").unwrap();
        assert!((7.0..=8.0).contains(&open), "{port}: {open}");
        assert!(series("prefixd_http_connections_displaced_total") >= Some(80.0), "{port}");
    }
    drop(held);
    server.stop().await;
}

#[tokio::test]
async fn a_lookup_that_ends_before_its_message_counts_as_cancelled() {
    let server = Server::start().await;
    let mut call = begin_call(&server, "LookupRoute").await;
    call.body.send_data(bytes::Bytes::new(), true).unwrap();
    head(call.response).await;
    assert_eq!(server.metric(r#"prefixd_grpc_results_total{kind="lookup",code="CANCELLED"}"#).await, Some(1.0));
    server.stop().await;
}
