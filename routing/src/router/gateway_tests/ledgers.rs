//! The ledgers of a tenant, while its engines come and go.

use super::*;
use crate::pick::{Assignment, Order, Request, RequestId};

#[tokio::test(start_paused = true)]
async fn a_request_ends_although_its_prefill_engine_has_been_forgotten() {
    let site = Site::with_engines(&["decode"]);
    let tenant = site.router.pools.tenant("t").unwrap();
    let decode = Arc::clone(&tenant.pools().known[0].key);
    let (id, prefill) = (RequestId { origin: 1, number: 1 }, Arc::from("deleted pod/"));
    tenant.assign(Assignment {
        request: Request { id, tokens: 100, ..Request::default() },
        replica: Arc::clone(&prefill),
        decoder: Some(decode),
        uncached: 100,
        pulls: false,
        reports_cache: false,
        capacity_tokens: 0,
        order: Order::Unchanged,
    });
    let open_tokens = || site.router.work().values().map(|work| work.tracked_tokens).sum::<f64>();
    tenant.update(Some(&prefill), id, &Progress::Tracked);
    sleep(90 * SECOND).await;
    assert_eq!(open_tokens(), 100.0);
    tenant.update(Some(&prefill), id, &Progress::Ended);
    assert_eq!(open_tokens(), 0.0);
}

#[tokio::test(start_paused = true)]
async fn a_pool_keeps_its_state_when_an_engine_joins_that_a_peer_has_named_first() {
    let (mut site, peer) = (Site::with_engines(&["a"]), Site::with_engines(&["a", "new"]));
    let route = site.route(&completion(1)).await;
    route.assigned.update(&Progress::Tracked);
    let is_charged = || route.tenant().ledgers.of(&route.replica.key).has_busier_key(&route.replica.key, 99);
    assert!(is_charged());

    assert_eq!(peer.chosen().await, "a new");
    peer.publish_to(&site);
    sleep(SECOND).await;
    site.register("t", "new", "http://new.invalid:8000");
    sleep(SECOND).await;
    site.route(&completion(2)).await.assigned.update(&Progress::Rejected);
    assert!(is_charged());
}
