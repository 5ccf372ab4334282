//! Limits on what slow, silent and greedy clients hold of a node: bytes of unfinished messages and unread answers, and ingest
//! streams. The clients speak HTTP/2 themselves.

use super::*;
use crate::raw_client::{RawClient, head};
use bytes::Bytes;
use prefixd_test_support::certs::TestFiles;
use tonic::Code;
use tonic::codegen::http::HeaderMap;

const HELD: &str = "prefixd_grpc_call_bytes";

/// A gRPC message of `length` bytes of which only `sent` were sent.
fn partial_message(length: u32, sent: usize) -> Bytes {
    let mut frame = vec![0];
    frame.extend_from_slice(&length.to_be_bytes());
    frame.resize(5 + sent, 0);
    frame.into()
}

fn code(headers: &HeaderMap) -> Option<Code> {
    tonic::Status::from_header_map(headers).map(|status| status.code())
}

#[tokio::test]
async fn checks_the_token_before_the_message() {
    let files = TestFiles::new();
    let tokens = files.write("tenants", "one t\n");
    let server = Server::start_with(&[("tenant_token_file", &*tokens)]).await;
    let mut client = RawClient::connect(&server, 1 << 20).await;
    for method in ["LookupRoute", "GetCacheState", "ReportCacheState", "PublishEvent"] {
        let mut call = client.begin(method).await;
        call.body.send_data(partial_message(8 << 20, 10_000), false).unwrap();
        assert_eq!(code(head(call.response).await.headers()), Some(Code::Unauthenticated), "{method}");
    }
    server.stop().await;
}

#[tokio::test]
async fn unfinished_messages_share_a_budget_of_bytes() {
    let flags = [("max_call_bytes", "1MiB"), ("max_message_bytes", "512KiB")];
    let server = Server::start_with(&flags).await;
    let mut greedy = RawClient::connect(&server, 1 << 20).await;
    let mut held = Vec::new();
    for method in ["ReportCacheState", "PublishEvent"].into_iter().cycle().take(40) {
        let mut call = greedy.begin(method).await;
        call.body.send_data(partial_message(400 << 10, 100 << 10), false).unwrap();
        held.push(call);
    }
    let is_rejecting = async || server.metric("prefixd_grpc_call_bytes_rejected_total").await >= Some(30.0);
    wait_until("most of the messages are rejected", is_rejecting).await;
    let bytes = server.metric(HELD).await.unwrap();
    assert!((4e5..=524_288.0).contains(&bytes), "the greedy client holds half of the budget: {bytes}");
    let mut client = server.client().await;
    let large = wire::LookupRouteRequest { prompt_text: "x".repeat(200 << 10), ..lookup("p") };
    assert_eq!(client.lookup_route(large.clone()).await.unwrap().into_inner().reason_code, "NO_HINT");
    let mut slow = RawClient::connect(&server, 1 << 20).await;
    let mut slow = slow.begin("LookupRoute").await;
    slow.body.send_data(partial_message(510 << 10, 250 << 10), false).unwrap();
    drop(held);
    wait_until("only the slow lookup is left", async || server.metric(HELD).await == Some(256_000.0)).await;
    let larger = wire::LookupRouteRequest { prompt_text: "x".repeat(300 << 10), ..large };
    assert_eq!(client.lookup_route(larger).await.unwrap().into_inner().reason_code, "TIMEOUT");
    drop(slow);
    wait_until("nothing is held", async || server.metric(HELD).await == Some(0.0)).await;
    assert_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn unread_answers_are_shared_and_counted() {
    let server = Server::start_with(&[]).await;
    let mut client = server.client().await;
    let stats = |replica: usize| wire::CacheStateUpdate {
        replica_id: format!("{replica:0100}"),
        stats: Some(wire::ReplicaStats { hit_rate: 0.5, ..Default::default() }),
        ..update("p", 100)
    };
    client.report_cache_state(tokio_stream::iter((0..1_000).map(stats))).await.unwrap();
    let request = wire::GetCacheStateRequest { tenant_id: "t".into(), model_id: "m".into() };
    let answer = client.get_cache_state(request.clone()).await.unwrap().into_inner();
    assert_eq!(answer.replicas.len(), 1_000);
    wait_until("the answer is sent", async || server.metric(HELD).await == Some(0.0)).await;

    let mut unread = RawClient::connect(&server, 100).await;
    let mut held = Vec::new();
    for _ in 0..50 {
        let mut call = unread.begin("GetCacheState").await;
        let mut frame = vec![0];
        frame.extend_from_slice(&u32::try_from(prost::Message::encoded_len(&request)).unwrap().to_be_bytes());
        prost::Message::encode(&request, &mut frame).unwrap();
        call.body.send_data(frame.into(), true).unwrap();
        held.push(head(call.response).await);
    }
    let bytes = server.metric(HELD).await.unwrap();
    let size = prost::Message::encoded_len(&answer) as f64;
    assert!(bytes >= size && bytes <= 3.0 * size, "50 unread answers of {size} bytes hold {bytes}");
    drop((held, unread));
    wait_until("nothing is held", async || server.metric(HELD).await == Some(0.0)).await;
    server.stop().await;
}

#[tokio::test]
async fn ends_ingest_streams_without_a_whole_message() {
    let limits = FixedLimits {
        ingest_idle_timeout: Duration::from_millis(300),
        max_calls_per_connection: 8,
        ..FixedLimits::default()
    };
    let server = Server::start_with_limits(&[], limits).await;
    let mut client = RawClient::connect(&server, 1 << 20).await;
    let silent = client.begin("ReportCacheState").await;
    let mut unfinished = client.begin("ReportCacheState").await;
    unfinished.body.send_data(partial_message(1_000, 10), false).unwrap();
    for call in [silent, unfinished] {
        assert_eq!(code(head(call.response).await.headers()), Some(Code::Unavailable));
    }
    assert_eq!(server.metric("prefixd_grpc_streams_ended_total{reason=\"idle\"}").await, Some(2.0));
    assert_eq!(server.metric(r#"prefixd_grpc_results_total{kind="report",code="OK"}"#).await, Some(2.0));
    wait_until_serving(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn idle_streams_of_one_client_keep_nobody_out() {
    let server = Server::start_with_limits(&[], FixedLimits { max_ingest_streams: 8, ..FixedLimits::default() }).await;
    let mut greedy = RawClient::connect(&server, 1 << 20).await;
    let mut held = Vec::new();
    for _ in 0..8 {
        held.push(greedy.begin("ReportCacheState").await);
    }
    let open = async || server.metric("prefixd_grpc_calls{kind=\"stream\"}").await == Some(8.0);
    wait_until("the streams are open", open).await;
    assert_serving(&server).await;
    assert_eq!(server.metric("prefixd_grpc_streams_ended_total{reason=\"replaced\"}").await, Some(1.0));
    assert_eq!(code(head(held.remove(0).response).await.headers()), Some(Code::ResourceExhausted));
    server.stop().await;
}

#[tokio::test]
async fn only_lookups_above_16_kib_are_charged() {
    let server = Server::start().await;
    let mut client = RawClient::connect(&server, 1 << 20).await;
    let mut held = Vec::new();
    for sent in [16_384, 16_385] {
        let mut call = client.begin("LookupRoute").await;
        call.body.send_data(partial_message(20_000, sent), false).unwrap();
        held.push(call);
    }
    wait_until("only the longer lookup is charged", async || server.metric(HELD).await == Some(16_385.0)).await;
}

#[tokio::test]
async fn short_lookups_are_answered_although_the_caller_has_used_up_its_bytes() {
    let server = Server::start_with(&[("max_call_bytes", "256KiB"), ("max_message_bytes", "128KiB")]).await;
    let stats = |replica: usize| wire::CacheStateUpdate {
        replica_id: format!("{replica:0100}"),
        stats: Some(wire::ReplicaStats { hit_rate: 0.5, ..Default::default() }),
        ..update("p", 100)
    };
    server.client().await.report_cache_state(tokio_stream::iter((0..700).map(stats))).await.unwrap();
    // One unread answer takes more than the caller's share.
    let mut client = RawClient::connect(&server, 1_000).await;
    let mut unread = client.begin("GetCacheState").await;
    unread.finish(&wire::GetCacheStateRequest { tenant_id: "t".into(), model_id: "m".into() });
    let _held = head(unread.response).await;
    for (bytes, is_refused) in [(100, false), (4_000, false), (16_000, false), (17_000, true)] {
        let mut call = client.begin("LookupRoute").await;
        call.finish(&wire::LookupRouteRequest {
            model_id: "other".into(),
            prompt_text: "x".repeat(bytes),
            ..lookup("p")
        });
        head(call.response).await;
        let rejected = server.metric("prefixd_grpc_call_bytes_rejected_total").await;
        assert_eq!(rejected > Some(0.0), is_refused, "{bytes} bytes");
    }
}
