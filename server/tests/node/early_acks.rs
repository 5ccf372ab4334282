//! Which calls are acknowledged before their commit, and what their caller can read afterwards.

use super::*;
use prefixd_harness::producer::committed;
use prefixd_harness::retry::retry_unprocessed;
use prefixd_proto::ACK_HEADER;
use tonic::{Code, Request};

type Client = InferenceCacheClient<Channel>;

async fn start_queued() -> Server {
    Server::start_with(&[("default_ack", "queued")]).await
}

async fn early_acks(server: &Server) -> f64 {
    server.metric("prefixd_ingest_early_acks_total").await.unwrap()
}

fn in_tier(hash: &str, tier: wire::CacheTier) -> wire::CacheStateUpdate {
    let mut update = update(hash, 100);
    update.prefixes[0].tier = tier.into();
    update
}

async fn commit(client: &mut Client, update: wire::CacheStateUpdate) {
    assert!(client.report_cache_state(committed(tokio_stream::once(update))).await.unwrap().into_inner().accepted);
}

async fn report(client: &mut Client, update: wire::CacheStateUpdate) {
    assert!(client.report_cache_state(tokio_stream::once(update)).await.unwrap().into_inner().accepted);
}

/// Returns the tier in which a lookup finds a hash.
async fn tier_of(client: &mut Client, hash: &str) -> Option<wire::CacheTier> {
    let answer = client.lookup_route(lookup(hash)).await.unwrap().into_inner();
    assert_ne!(answer.reason_code, "TIMEOUT");
    (answer.reason_code == "PREFIX_MATCH").then(|| answer.replica_scores[0].tier())
}

#[tokio::test]
async fn a_caller_reads_its_own_evictions() {
    let server = start_queued().await;
    let mut client = server.client().await;
    for hash in ["a", "b", "c"] {
        commit(&mut client, update(hash, 100)).await;
    }
    client.publish_event(eviction("a")).await.unwrap();
    assert_eq!(tier_of(&mut client, "a").await, None);
    client.publish_event(eviction("b")).await.unwrap();
    let state = wire::GetCacheStateRequest { tenant_id: "t".into(), model_id: "m".into() };
    let state = client.get_cache_state(state).await.unwrap().into_inner();
    assert_eq!(state.summary.unwrap().total_prefixes, 1);
    assert_eq!(early_acks(&server).await, 2.0);
}

#[tokio::test]
async fn a_committed_report_covers_earlier_evictions() {
    let server = start_queued().await;
    let mut producer = server.client().await;
    let mut gateway = server.client().await;
    for hash in ["gone", "stored again"] {
        commit(&mut producer, update(hash, 100)).await;
    }
    for hash in ["gone", "stored again"] {
        producer.publish_event(eviction(hash)).await.unwrap();
    }
    commit(&mut producer, update("stored again", 100)).await;
    assert_eq!(tier_of(&mut gateway, "gone").await, None);
    assert_eq!(tier_of(&mut gateway, "stored again").await, Some(wire::CacheTier::T1));
}

#[tokio::test]
async fn by_default_every_acknowledgment_follows_the_commit() {
    use wire::CacheTier::{T1, T2, T3};
    let server = Server::start().await;
    let mut producer = server.client().await;
    let mut gateway = server.client().await;
    for tier in [T1, T2, T3] {
        report(&mut producer, in_tier("a", tier)).await;
        assert_eq!(tier_of(&mut gateway, "a").await, Some(tier));
    }
    producer.publish_event(eviction("a")).await.unwrap();
    assert_eq!(tier_of(&mut gateway, "a").await, None);
    assert_eq!(early_acks(&server).await, 0.0);
}

#[tokio::test]
async fn a_header_asks_for_the_commit() {
    let server = start_queued().await;
    let mut client = server.client().await;
    commit(&mut client, update("a", 100)).await;
    client.publish_event(committed(eviction("a"))).await.unwrap();
    assert_eq!(tier_of(&mut server.client().await, "a").await, None);
    assert_eq!(early_acks(&server).await, 0.0);

    let mut mistyped = Request::new(eviction("a"));
    mistyped.metadata_mut().insert(ACK_HEADER, "comit".parse().unwrap());
    assert_eq!(client.publish_event(mistyped).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn small_reports_are_queued_in_order_if_the_setting_says_so() {
    let server = start_queued().await;
    let mut client = server.client().await;
    report(&mut client, update("gone", 100)).await;
    assert_eq!(early_acks(&server).await, 1.0);
    report(&mut client, update("stored again", 100)).await;
    for hash in ["gone", "stored again"] {
        client.publish_event(eviction(hash)).await.unwrap();
    }
    report(&mut client, update("stored again", 100)).await;
    assert_eq!(tier_of(&mut client, "gone").await, None);
    assert_eq!(tier_of(&mut client, "stored again").await, Some(wire::CacheTier::T1));

    let before = early_acks(&server).await;
    let prefixes = (0..513).flat_map(|block| update(&block.to_string(), 100).prefixes).collect();
    report(&mut client, wire::CacheStateUpdate { prefixes, ..update("large", 100) }).await;
    commit(&mut client, update("durable", 100)).await;
    let cleared = wire::CacheEvent { r#type: wire::cache_event::Type::AllCleared.into(), ..eviction("") };
    client.publish_event(cleared).await.unwrap();
    assert_eq!(early_acks(&server).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_reconnects_for_a_new_peer_and_keeps_its_stream_and_its_evictions() {
    let limits = FixedLimits { rebalance_delay: std::time::Duration::ZERO, ..FixedLimits::default() };
    let server = Server::start_with_limits(&[("default_ack", "queued")], limits).await;
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", server.bound.grpc)).unwrap();
    let channel = endpoint.user_agent("grpc-test").unwrap().connect_lazy();
    let mut client = InferenceCacheClient::new(channel).send_compressed(tonic::codec::CompressionEncoding::Gzip);
    let request = wire::StreamEventsRequest { tenant_id: lookup("a").tenant_id, ..Default::default() };
    let mut events = client.stream_cache_events(request).await.unwrap().into_inner();
    let peers = format!("prefixd={}", server.bound.node);
    let _peer = Server::start_unready(&[("peers", &peers), ("node_name", "new"), ("bootstrap", "never")]).await;
    // The stream keeps the first connection open.
    wait_until("the client has a second connection", async || {
        let store =
            |mut client: Client| async move { client.report_cache_state(tokio_stream::once(update("a", 100))).await };
        let evict = |mut client: Client| async move { client.publish_event(eviction("a")).await };
        let look_up = |mut client: Client| async move { client.lookup_route(lookup("a")).await };
        assert!(retry_unprocessed(&client, store).await.unwrap().into_inner().accepted);
        assert!(retry_unprocessed(&client, evict).await.unwrap().into_inner().accepted);
        let answer = retry_unprocessed(&client, look_up).await.unwrap().into_inner();
        assert_ne!(answer.reason_code, "TIMEOUT");
        assert_ne!(answer.reason_code, "PREFIX_MATCH");
        server.metric("prefixd_grpc_connections").await >= Some(2.0)
    })
    .await;
    report(&mut client, update("last", 100)).await;
    while events.message().await.unwrap().unwrap().prefix_hash != "last" {}
    let before = early_acks(&server).await;
    wait_until("an early acknowledgment", async || {
        client.publish_event(eviction("last")).await.unwrap();
        early_acks(&server).await > before
    })
    .await;
}
