//! GET /overview.

use super::*;
use prefixd_server::overview::Overview;

async fn overview(server: &Server) -> Overview {
    let (status, _, body) = server.internal("GET", "/overview", "").await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn counts_the_tokens_and_reasons_of_lookups() {
    let server = Server::start().await;
    let first = overview(&server).await;
    assert_eq!((first.summary.level.as_str(), first.engine_count), ("no_hints", 0));
    assert_eq!(first.findings[0].code.name, "no_engines");
    let mut client = server.client().await;
    client.report_cache_state(tokio_stream::iter([update("known", 100)])).await.unwrap();
    for hash in ["known", "unknown"] {
        let request = wire::LookupRouteRequest { prefix_token_count: 100, ..lookup(hash) };
        client.lookup_route(request).await.unwrap();
    }
    wait_until("an overview has the lookups", async || overview(&server).await.traffic.lookups == 2).await;
    let shown = overview(&server).await;
    let (asked, matched) = (&shown.traffic.asked, &shown.traffic.matched);
    assert_eq!((asked.iter().sum::<u64>(), matched.iter().sum::<u64>()), (200, 100));
    assert_eq!((shown.hit_rates.predicted, shown.hit_rates.measured), (Some(0.5), None));
    let reasons: Vec<_> = shown.traffic.without_hint.iter().map(|row| (&*row.reason, row.count)).collect();
    assert_eq!(reasons, [("No engine has cached a prefix of the prompt", 1)]);
    let engine = &shown.engines[0];
    assert_eq!((&*engine.replica, &*engine.state, engine.blocks), ("r1", "unregistered", 1));
    assert_eq!((shown.nodes[0].role.as_str(), shown.nodes[0].ready), ("leader", Some(true)));
    assert!(shown.nodes[0].memory_bytes.is_none_or(|bytes| bytes > 1 << 20));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mean_of_the_reported_hit_rates_includes_zeros() {
    let server = Server::start().await;
    for (replica, hit_rate) in [("a", 0.75), ("b", 0.0), ("c", 0.0)] {
        let stats = Some(wire::ReplicaStats { hit_rate, ..Default::default() });
        let update = wire::CacheStateUpdate { replica_id: replica.into(), stats, ..update("known", 100) };
        server.client().await.report_cache_state(tokio_stream::iter([update])).await.unwrap();
    }
    wait_until("an overview has the engines", async || overview(&server).await.engine_count == 3).await;
    let rates = overview(&server).await.hit_rates;
    assert_eq!((rates.measured, rates.is_mean, rates.predicted), (Some(0.25), true, None));
    server.stop().await;
}
