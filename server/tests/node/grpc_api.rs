//! gRPC calls other than ingest and lookup results: deadlines, headers, health, reflection, metrics and
//! shutdown.

use super::*;
use crate::raw_client::RawClient;
use prefixd_index::limits::RESERVED_TENANT;
use prefixd_server::health::{HealthSampler, Readiness};
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

#[tokio::test]
async fn calls_without_content_return_empty_responses() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let rendered = client.render_template(wire::RenderTemplateRequest::default()).await.unwrap().into_inner();
    let not_found = "TEMPLATE_NOT_FOUND".into();
    assert_eq!(rendered, wire::RenderTemplateResponse { reason_code: not_found, ..Default::default() });
    let routed = client.lookup_pd_route(wire::LookupPdRouteRequest::default()).await.unwrap().into_inner();
    assert_eq!(routed, wire::LookupPdRouteResponse { reason_code: "NO_HINT".into(), ..Default::default() });
    let ack = client.report_cache_state(tokio_stream::empty()).await.unwrap().into_inner();
    assert_eq!(ack, wire::Ack { accepted: true, ..Default::default() });
    server.stop().await;
}

#[tokio::test]
async fn lookup_responses_have_staleness_headers() {
    let server = Server::start().await;
    let mut client = server.client().await;
    assert_serving(&server).await;
    let mut request = lookup("alive");
    request.adapter_id = "sql".into();
    let response = client.lookup_route(request).await.unwrap();
    let header = |name: &str| response.metadata().get(name).unwrap().to_str().unwrap().to_owned();
    assert_eq!(header("x-prefixd-cluster").len(), 32);
    assert!(header("x-prefixd-applied-index").parse::<u64>().unwrap() > 0);
    assert_eq!(header("x-prefixd-stale-ms"), "0");
    let response = response.into_inner();
    assert_eq!((response.reason_code.as_str(), response.adapter_id.as_str()), ("AFFINITY_HINT", "sql"));
    assert!(response.lookup_latency_us >= 0);
    server.stop().await;
}

/// Sends a lookup whose deadline has passed when it arrives. The headers and the message leave in one write, so the node
/// never waits for the message.
async fn lookup_past_deadline(server: &Server, message: &wire::LookupRouteRequest) -> wire::LookupRouteResponse {
    let mut client = RawClient::connect(server, 1 << 20).await;
    let mut call = client.begin_with_headers("LookupRoute", &[("grpc-timeout", "0n")]).await;
    call.finish(message);
    call.lookup_response().await
}

#[tokio::test]
async fn a_lookup_past_its_deadline_returns_timeout_without_scores() {
    let server = Server::start().await;
    assert_serving(&server).await;
    let mut client = server.client().await;
    let late = wire::LookupRouteRequest { adapter_id: "sql".into(), ..lookup("alive") };
    let response = lookup_past_deadline(&server, &late).await;
    assert_eq!(response.reason_code, "TIMEOUT");
    assert!(response.replica_scores.is_empty() && response.adapter_id.is_empty());
    let reserved = wire::LookupRouteRequest { tenant_id: RESERVED_TENANT.into(), ..late };
    assert_eq!(lookup_past_deadline(&server, &reserved).await.reason_code, "NO_HINT");
    let mut in_time = Request::new(lookup("alive"));
    in_time.set_timeout(TIMEOUT);
    assert_eq!(client.lookup_route(in_time).await.unwrap().into_inner().reason_code, "PREFIX_MATCH");
    server.stop().await;
}

#[tokio::test]
async fn counts_lookups_by_model_and_unknown_models_as_other() {
    let server = Server::start().await;
    assert_serving(&server).await;
    let mut client = server.client().await;
    let unknown = wire::LookupRouteRequest { model_id: "unknown".into(), ..lookup("p") };
    client.lookup_route(unknown).await.unwrap();
    let calls = "inferencecache_lookup_route_calls_total";
    let matched = format!("{calls}{{model=\"m\",reason_code=\"PREFIX_MATCH\",hint_used=\"true\"}}");
    assert_eq!(server.metric(&matched).await, Some(1.0));
    let other = format!("{calls}{{model=\"other\",reason_code=\"UNKNOWN_MODEL\",hint_used=\"false\"}}");
    assert_eq!(server.metric(&other).await, Some(1.0));
    assert_eq!(server.metric("inferencecache_index_entries{model=\"m\"}").await, Some(1.0));
    assert_eq!(server.metric("inferencecache_server_up").await, Some(1.0));
    server.stop().await;
}

#[tokio::test]
async fn serves_health_and_reflection() {
    let server = Server::start().await;
    let mut health = HealthClient::new(server.channel().await);
    for service in ["", "inferencecache.v1alpha1.InferenceCache"] {
        let response = health.check(HealthCheckRequest { service: service.into() }).await.unwrap().into_inner();
        assert_eq!(response.status, 1, "{service} must be SERVING");
    }
    assert_eq!(server.get("/healthz").await.0, 200);
    assert_eq!(server.get("/snapshot").await.0, 404);
    use tonic_reflection::pb::v1 as reflection;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    let request = reflection::ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..Default::default()
    };
    let mut client = reflection::server_reflection_client::ServerReflectionClient::new(server.channel().await);
    let mut responses = client.server_reflection_info(tokio_stream::iter([request])).await.unwrap().into_inner();
    let listed = format!("{:?}", responses.next().await.unwrap().unwrap());
    assert!(listed.contains("inferencecache.v1alpha1.InferenceCache") && listed.contains("grpc.health.v1"), "{listed}");

    let request = reflection::ServerReflectionRequest {
        message_request: Some(MessageRequest::FileContainingSymbol("prefixd.gateway.v1.Gateway".into())),
        ..Default::default()
    };
    let mut responses = client.server_reflection_info(tokio_stream::iter([request])).await.unwrap().into_inner();
    let described = format!("{:?}", responses.next().await.unwrap().unwrap());
    assert!(
        listed.contains("prefixd.gateway.v1.Gateway") && described.contains("FileDescriptorResponse"),
        "{described}"
    );
    server.stop().await;
}

#[tokio::test]
async fn the_health_sampler_notices_each_change_of_the_readiness() {
    let server = Server::start().await;
    let sampler = HealthSampler::new(&server.running.node, CancellationToken::new());
    let readiness = sampler.readiness();
    tokio::spawn(sampler.clone().run(server.running.node.clone()));
    for step in ["first", "second"] {
        let done = sampler.delay_readiness(step);
        wait_until(step, async || *readiness.borrow() == Readiness::Unready(step.into())).await;
        done.cancel();
        wait_until("the node is ready", async || *readiness.borrow() == Readiness::Ready).await;
    }
    server.stop().await;
}

#[tokio::test]
async fn shutdown_ends_streams_with_unavailable() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let endless = tokio_stream::iter([update("sent", 100)]).chain(tokio_stream::pending());
    let call = tokio::spawn(async move { client.report_cache_state(endless).await });
    wait_until("the stream is open", async || server.metric("prefixd_ingest_streams").await == Some(1.0)).await;
    server.stop().await;
    let error = call.await.unwrap().unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
}

#[tokio::test]
async fn applies_a_stream_larger_than_max_unacked_bytes_completely_and_in_order() {
    let limits = FixedLimits { max_unacked_bytes: 64 << 10, ..FixedLimits::default() };
    let server = Server::start_with_limits(&[], limits).await;
    let mut client = server.client().await;
    let updates: Vec<_> = (0..3_000).map(|i| update(&format!("{:0>200}", i % 1_500), i + 1)).collect();
    let ack = client.report_cache_state(tokio_stream::iter(updates)).await.unwrap().into_inner();
    assert!(ack.accepted);
    for i in [0, 749, 1_499] {
        let last = client.lookup_route(lookup(&format!("{i:0>200}"))).await.unwrap().into_inner();
        assert_eq!(last.reason_code, "NO_HINT", "hashes over 128 bytes are dropped");
    }
    let updates: Vec<_> = (0..3_000).map(|i| update(&format!("{:0>100}", i % 1_500), i + 1_000)).collect();
    client.report_cache_state(tokio_stream::iter(updates)).await.unwrap();
    for i in [0, 749, 1_499] {
        let response = client.lookup_route(lookup(&format!("{i:0>100}"))).await.unwrap().into_inner();
        let matched = response.replica_scores.first().map(|score| score.matched_tokens);
        assert_eq!(matched, Some(i + 2_500), "the last update of {i} must be applied last");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_lookup_does_not_need_the_thread_of_raft() {
    const LOOKUPS: u32 = 100;
    let server = Server::start().await;
    assert_serving(&server).await;
    let mut client = server.client().await;
    for _ in 0..LOOKUPS {
        client.lookup_route(lookup("alive")).await.unwrap();
    }
    assert!(server.metric("prefixd_raft_applied_index").await.unwrap() < f64::from(LOOKUPS), "lookups use the log");

    let gateway = prefixd_net::port_runtime::PortRuntime::start("gateway").unwrap();
    let (answers, received) = std::sync::mpsc::channel();
    let url = format!("http://{}", server.bound.grpc);
    let connect = async move {
        let mut client = InferenceCacheClient::new(Endpoint::from_shared(url).unwrap().connect_lazy());
        client.lookup_route(lookup("alive")).await.unwrap();
        client
    };
    let mut client = gateway.handle().spawn(connect).await.unwrap();
    gateway.handle().spawn(async move { answers.send(client.lookup_route(lookup("alive")).await).unwrap() });
    // Raft runs on the thread of this test, which now blocks.
    let answer = received.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(answer.get_ref().reason_code, "PREFIX_MATCH");
    server.stop().await;
}

#[tokio::test]
async fn only_the_rule_deepest_block_matches_across_a_lost_report() {
    for (flags, expected_tokens) in [(&[][..], 100), (&[("match_rule", "deepest-block")], 300)] {
        let server = Server::start_with(flags).await;
        let mut client = server.client().await;
        client.report_cache_state(tokio_stream::iter([update("a", 100), update("c", 300)])).await.unwrap();
        let block_hashes = vec!["a".into(), "b".into(), "c".into()];
        let request = wire::LookupRouteRequest { block_hashes, block_token_counts: vec![100; 3], ..lookup("") };
        let answer = client.lookup_route(request).await.unwrap().into_inner();
        assert_eq!(answer.replica_scores[0].matched_tokens, expected_tokens, "{flags:?}");
        server.stop().await;
    }
}
