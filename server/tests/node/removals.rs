//! Entries that are removed without an eviction: by their age, and by an operator.

use super::*;
use prefixd_harness::cluster::channel;
use prefixd_proto::admin::ClearRequest;
use prefixd_proto::admin::admin_client::AdminClient;

#[tokio::test]
async fn periodic_sweeps_free_expired_entries() {
    let server = Server::start_with(&[("default_ttl", "300ms"), ("sweep_interval", "100ms")]).await;
    // A new leader sweeps anyway, so only later rounds show the period.
    for _ in 0..3 {
        server.client().await.report_cache_state(tokio_stream::once(update("a", 100))).await.unwrap();
        wait_until("the entry is removed", async || server.running.node.totals().entries == 0).await;
    }
    server.stop().await;
}

#[tokio::test]
async fn an_operator_clears_only_the_replicas_that_match_every_filter() {
    let server = Server::start().await;
    let mut admin = AdminClient::new(channel("127.0.0.1", server.bound.node.port()));
    let updates = [
        update("a", 100),
        wire::CacheStateUpdate { tenant_id: "other".into(), ..update("a", 100) },
        wire::CacheStateUpdate { model_id: "other".into(), ..update("a", 100) },
        wire::CacheStateUpdate { replica_id: "other".into(), ..update("a", 100) },
    ];
    server.client().await.report_cache_state(tokio_stream::iter(updates)).await.unwrap();
    for (confirmed, entries_left) in [(false, 4), (true, 3)] {
        let request =
            ClearRequest { confirmed, tenant: Some("t".into()), model: Some("m".into()), replica: Some("r1".into()) };
        assert_eq!(admin.clear(request).await.unwrap().into_inner().replicas.len(), 1);
        assert_eq!(server.running.node.totals().entries, entries_left);
    }
    server.stop().await;
}
