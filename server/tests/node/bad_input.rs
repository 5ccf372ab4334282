//! Invalid requests: each test expects the right status code, and that the node still works.

use super::*;
use axum::body::Body;
use bytes::{BufMut, Bytes, BytesMut};
use prefixd_proto::inferencecache::cache_event::Type;
use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio_stream::StreamExt;
use tonic::Code;
use tonic::codegen::http::Request;
use tower::ServiceExt;

/// Wraps bytes in a gRPC frame.
fn frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).unwrap());
    frame.put_slice(message);
    frame.freeze()
}

/// Sends raw bytes as the body of a call and returns the status code.
async fn call_raw(server: &Server, method: &str, body: Body) -> Code {
    let uri = format!("http://{}/inferencecache.v1alpha1.InferenceCache/{method}", server.bound.grpc);
    let request = Request::post(uri).header("content-type", "application/grpc").header("te", "trailers");
    let request = request.body(tonic::body::Body::new(body)).unwrap();
    let response = server.channel().await.oneshot(request).await.unwrap();
    let status = response.headers().get("grpc-status").expect("an error response has grpc-status in its headers");
    Code::from_bytes(status.as_bytes())
}

#[tokio::test]
async fn rejects_a_message_of_9_mib_and_accepts_one_of_7() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let sized = |bytes: usize| wire::LookupRouteRequest { prompt_text: "x".repeat(bytes), ..lookup("p") };
    let error = client.lookup_route(sized(9 << 20)).await.unwrap_err();
    assert_eq!(error.code(), Code::OutOfRange, "{error}");
    assert!(client.lookup_route(sized(7 << 20)).await.is_ok());
    let mut big = update("p", 1);
    big.prefixes = vec![wire::PrefixEntry { prefix_hash: vec![7; 9 << 20].into(), ..Default::default() }];
    let error = client.report_cache_state(tokio_stream::iter([big])).await.unwrap_err();
    assert_eq!(error.code(), Code::OutOfRange, "{error}");
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn drops_a_reported_chain_of_100_000_blocks_but_allows_a_lookup_of_it() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let hashes: Vec<Bytes> = (0..100_000u64).map(|i| Bytes::copy_from_slice(&i.to_be_bytes())).collect();
    let counts = vec![16; hashes.len()];
    let mut long = update("p", 1);
    long.prefixes.push(wire::PrefixEntry {
        block_hashes: hashes.clone(),
        block_token_counts: counts.clone(),
        ..Default::default()
    });
    assert!(client.report_cache_state(tokio_stream::iter([long])).await.unwrap().into_inner().accepted);
    assert_eq!(server.metric("prefixd_ingest_drops_total{reason=\"chain_too_long\"}").await, Some(1.0));
    let request = wire::LookupRouteRequest { block_hashes: hashes, block_token_counts: counts, ..lookup("") };
    let response = client.lookup_route(request).await.unwrap().into_inner();
    assert_eq!(response.reason_code, "AFFINITY_HINT");
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn drops_counts_and_acknowledges_invalid_updates() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let without_replica = wire::CacheStateUpdate { replica_id: String::new(), ..update("p", 1) };
    let mut odd = update("stats", 1);
    odd.timestamp_us = i64::MIN;
    odd.stats = Some(wire::ReplicaStats { hit_rate: f32::NAN, pressure: f32::INFINITY, ..Default::default() });
    let ack =
        client.report_cache_state(tokio_stream::iter([update("neg", -1), without_replica, update("", 1), odd])).await;
    assert!(ack.unwrap().into_inner().accepted);
    for reason in ["negative_tokens", "empty_replica", "empty_hash"] {
        let series = format!("prefixd_ingest_drops_total{{reason=\"{reason}\"}}");
        assert_eq!(server.metric(&series).await, Some(1.0), "{reason}");
    }
    let request = wire::GetCacheStateRequest { tenant_id: "t".into(), model_id: "m".into() };
    let state = client.get_cache_state(request).await.unwrap().into_inner();
    assert_eq!(state.summary.map(|s| s.total_prefixes), Some(1));
    let stats = state.replicas.first().unwrap();
    assert_eq!((stats.hit_rate, stats.pressure), (0.0, 0.0));
    for kind in [-1, 99, Type::PrefixEvicted as i32, Type::AllCleared as i32] {
        let event = wire::CacheEvent { r#type: kind, timestamp_us: i64::MAX, ..Default::default() };
        assert!(client.publish_event(event).await.unwrap().into_inner().accepted);
    }
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn responds_to_lookups_with_unusual_values() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let reason = |request| {
        let mut client = client.clone();
        async move { client.lookup_route(request).await.unwrap().into_inner().reason_code }
    };
    assert_eq!(reason(wire::LookupRouteRequest::default()).await, "NO_HINT");
    let slo = Some(wire::Slo { ttft_ms: i32::MIN, tbt_ms: i32::MIN });
    let odd = wire::LookupRouteRequest { prefix_token_count: i32::MIN, slo, ..lookup("p") };
    assert_eq!(reason(odd).await, "NO_HINT");
    let unequal = wire::LookupRouteRequest { block_token_counts: vec![i32::MAX; 3], ..lookup("p") };
    assert_eq!(reason(unequal).await, "NO_HINT");
    let many = wire::LookupRouteRequest { token_ids: vec![1; (1 << 20) + 1], ..lookup("") };
    assert_eq!(reason(many).await, "NO_HINT");
    let _ = client.lookup_route(lookup("p")).await.unwrap();
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn rejects_bodies_that_are_not_valid_messages() {
    let server = Server::start().await;
    let not_utf8 = [0x0a, 2, 0xff, 0xfe];
    for method in ["LookupRoute", "ReportCacheState", "PublishEvent", "GetCacheState"] {
        // Field 1 is a string, except in CacheEvent, where field 2 is one.
        let mut message = not_utf8;
        if method == "PublishEvent" {
            message[0] = 0x12;
        }
        assert_eq!(call_raw(&server, method, Body::from(frame(&message))).await, Code::InvalidArgument, "{method}");
        let garbage = [0xff; 64];
        assert_eq!(call_raw(&server, method, Body::from(frame(&garbage))).await, Code::InvalidArgument, "{method}");
    }
    let too_long = Bytes::from_static(&[0, 0xff, 0xff, 0xff, 0xff, 1]);
    assert_eq!(call_raw(&server, "LookupRoute", Body::from(too_long)).await, Code::OutOfRange);
    let compressed = Bytes::from_static(&[1, 0, 0, 0, 1, 0]);
    assert_eq!(call_raw(&server, "LookupRoute", Body::from(compressed)).await, Code::Internal);
    assert_eq!(call_raw(&server, "NoSuchMethod", Body::empty()).await, Code::Unimplemented);
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn keeps_complete_updates_of_a_truncated_stream_without_acknowledging_it() {
    let server = Server::start().await;
    let whole = frame(&update("whole", 100).encode_to_vec());
    let half = frame(&update("half", 100).encode_to_vec()).slice(..20);
    let body = Bytes::from([whole, half].concat());
    let status = call_raw(&server, "ReportCacheState", Body::from(body)).await;
    assert_ne!(status, Code::Ok);
    let mut client = server.client().await;
    let response = client.lookup_route(lookup("whole")).await.unwrap().into_inner();
    assert_eq!(response.reason_code, "PREFIX_MATCH");
    let response = client.lookup_route(lookup("half")).await.unwrap().into_inner();
    assert_eq!(response.reason_code, "AFFINITY_HINT");
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn closes_the_stream_of_a_client_that_disconnects() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let endless = tokio_stream::iter([update("sent", 100)]).chain(tokio_stream::pending());
    let call = tokio::spawn(async move { client.report_cache_state(endless).await });
    wait_until("the stream is open and its update is applied", async || {
        let found = server.client().await.lookup_route(lookup("sent")).await.unwrap().into_inner();
        found.reason_code == "PREFIX_MATCH" && server.metric("prefixd_ingest_streams").await == Some(1.0)
    })
    .await;
    call.abort();
    wait_until("the stream is closed", async || server.metric("prefixd_ingest_streams").await == Some(0.0)).await;
    for incomplete in [&b""[..], b"PRI * HTTP/2.0\r\n", b"GET / HTTP/1.1\r\n\r\n", &[0xff; 100]] {
        let mut connection = tokio::net::TcpStream::connect(server.bound.grpc).await.unwrap();
        connection.write_all(incomplete).await.unwrap();
    }
    assert_serving(&server).await;
    server.stop().await;
}
