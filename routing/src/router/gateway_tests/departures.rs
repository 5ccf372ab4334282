//! Engines that have shut down, and addresses that other engines take over.

use super::*;
use crate::admin::{Caller, EngineAdmin};
use prefixd_routing_protocols::subscribe::CheckReplacement;

const ADDRESS: &str = "http://b.invalid:8000";

impl Site {
    fn leave(&mut self, replica: &str) {
        self.report_state(replica, true);
    }

    fn report_state(&mut self, replica: &str, leaving: bool) {
        let epoch = self.index.view().engine(&replica_id("t", replica)).unwrap().engine.epoch;
        let sequence = self.index.applied_index();
        self.report(ReportRequest { epoch, sequence, leaving, ..report(replica, &[]) });
    }

    /// The engines that a gateway gets for its fallback.
    fn listed(&self) -> String {
        Vec::from_iter(self.router.engines_of_model("t", None, "m").replicas.iter().map(|one| &*one.id)).join(" ")
    }
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_has_shut_down_is_chosen_only_by_name_until_it_reports_again() {
    let mut site = Site::with_engines(&["a", "b"]);
    site.leave("b");
    for _ in 0..3 {
        assert_eq!((site.chosen().await, site.listed()), ("a".into(), "a".into()));
        assert_eq!(site.chosen_in("t", &["a"], &[]).await, "no_healthy_engine");
        assert_eq!(site.chosen_in("t", &[], &["b"]).await, "b");
        sleep(40 * SECOND).await;
    }
    site.report_state("b", false);
    assert_eq!(site.chosen().await, "a b");

    site.leave("b");
    site.chosen().await;
    site.apply(Command::ClearReplicas(vec![replica_id("t", "b")]));
    assert_eq!(site.chosen().await, "a", "after its registration has expired");
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_all_sidecars_keeps_their_engines_and_revives_no_other() {
    let mut site = Site::with_engines(&["a", "b", "removed"]);
    site.leave("removed");
    sleep(20 * SECOND).await;
    site.leave("a");
    sleep(2 * SECOND).await;
    site.leave("b");
    for _ in 0..2 {
        assert_eq!((site.chosen().await, site.listed()), ("a b".into(), "a b".into()));
        sleep(60 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_response_is_continued_while_the_sidecar_of_its_engine_restarts() {
    let mut site = Site::with_engines(&["a", "b"]);
    let mut route = site.route_in("t", &json!({"model": "m", "input": "hi"}), &[], &["b"]).await.unwrap();
    site.router.ticket(&mut route, None, Observer::Gateway).stored_response("resp_1");
    site.leave("b");
    let route = site.route(&json!({"model": "m", "input": "more", "previous_response_id": "resp_1"})).await;
    assert_eq!(&*route.replica.id, "b");
}

#[tokio::test(start_paused = true)]
async fn a_registration_without_heartbeats_ends_when_another_tenant_takes_its_address() {
    for end in ["announced", "killed", "killed before its first reading", "expired"] {
        let mut site = Site::new(false);
        let sidecar = site.start_sidecar("b");
        if end.ends_with("reading") {
            let mut request = sidecar.request.lock();
            (request.reading, request.ranks) = (None, 1);
        }
        assert_eq!(site.chosen().await, "b");
        drop(sidecar);
        if !end.starts_with("killed") {
            site.leave("b");
        }
        if end == "expired" {
            site.chosen().await;
            site.apply(Command::ClearReplicas(vec![replica_id("t", "b")]));
        }
        sleep(4 * SECOND).await;
        assert_eq!(site.chosen().await, "b", "{end}");

        site.register("other", "heir", "http://B.invalid:8000/");
        // With this reason, clients forget the engines that they know.
        assert_eq!(site.chosen().await, "unknown_model", "{end}");
        assert_eq!(site.chosen_in("t", &[], &["b"]).await, "unknown_model", "{end}");
        assert_eq!(site.chosen_in("other", &[], &[]).await, "heir");
    }
}

#[tokio::test(start_paused = true)]
async fn an_address_that_changes_hands_repeatedly_belongs_to_its_latest_tenant() {
    let mut site = Site::new(false);
    for _ in 0..3 {
        let sidecar = site.start_sidecar("b");
        sleep(3 * SECOND).await;
        assert_eq!(site.chosen().await, "b");
        drop(sidecar);
        site.leave("b");
        site.register("other", "b", ADDRESS);
        assert_eq!(site.chosen().await, "unknown_model");
    }
}

#[tokio::test(start_paused = true)]
async fn two_tenants_share_a_running_engine_also_while_a_sidecar_restarts() {
    let mut site = Site::new(false);
    let sidecar = site.start_sidecar("b");
    site.chosen().await;
    let epoch = site.register("other", "b", ADDRESS);
    sleep(3 * SECOND).await;
    assert_eq!((site.chosen().await, site.chosen_in("other", &[], &[]).await), ("b".into(), "b".into()));
    drop(sidecar);
    site.leave("b");
    let mut of_other = report("b", &[]);
    of_other.update.as_mut().unwrap().tenant_id = "other".into();
    site.report(ReportRequest { epoch, ..of_other });
    sleep(5 * SECOND).await;
    assert_eq!(site.chosen().await, "b");
}

#[tokio::test(start_paused = true)]
async fn an_engine_without_an_address_is_gone_like_any_other_and_replaces_none_that_has_one() {
    let mut site = Site::with_engines(&["a"]);
    for replica in ["staying", "leaving"] {
        site.register("t", replica, "");
    }
    site.leave("a");
    site.leave("leaving");
    sleep(40 * SECOND).await;
    assert_eq!(site.chosen().await, "a staying");
}

#[tokio::test(start_paused = true)]
async fn the_only_engine_with_an_adapter_serves_it_while_its_sidecar_restarts() {
    let mut site = Site::with_engines(&["a", "b"]);
    let mut plain = site.index.view().engine(&replica_id("t", "a")).unwrap().engine.registration;
    plain.info.adapters.clear();
    plain.number = site.index.applied_index() + 1;
    site.apply(Command::RegisterEngine(Box::new(plain)));
    site.leave("b");
    assert_eq!(site.chosen().await, "a");
    assert_eq!(&*site.route(&json!({"model": "sql", "prompt": "hi"})).await.replica.id, "b");
    assert_eq!(site.router.engines_of_model("t", None, "sql").replicas.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn errors_leave_half_of_the_engines_without_sidecars_unless_they_give_no_response() {
    for (status, expected) in [(500, 2), (NO_RESPONSE, 1)] {
        let mut site = Site::with_engines(&["a", "b", "c", "d"]);
        for replica in ["a", "b", "c", "d"] {
            site.leave(replica);
        }
        sleep(40 * SECOND).await;
        for replica in ["b", "c", "d"] {
            site.respond(replica, &[status; 3]).await;
        }
        assert_eq!(site.chosen().await.split(' ').count(), expected, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_is_gone_is_listed_as_shut_down_and_replaces_none_that_is_drained() {
    let mut site = Site::with_engines(&["a", "b"]);
    let admin = EngineAdmin::new(
        Arc::clone(&site.router),
        Box::new(|_| Box::pin(async { Ok(()) })),
        Box::new(|_| Box::pin(async { None })),
    );
    let conditions = async || {
        let engines = admin.run(None, "list", b"", Caller::Operator).await.unwrap().engines;
        Vec::from_iter(engines.into_iter().filter_map(|engine| engine.condition))
    };
    let refusal = async || {
        let (tenant, engine, configured_engines) = ("t".into(), "a".into(), vec!["of the peer".into()]);
        admin.refusal_for_peer(CheckReplacement { tenant, engine, configured_engines, ..Default::default() }).await
    };
    assert_eq!(conditions().await, ["healthy", "healthy"]);
    assert_eq!(refusal().await, None);

    site.leave("b");
    sleep(40 * SECOND).await;
    assert_eq!(conditions().await, ["healthy", "shut_down"]);
    let refusal = refusal().await.unwrap();
    assert!(refusal.reason.contains("last healthy") && !refusal.is_temporary, "{refusal:?}");
}
