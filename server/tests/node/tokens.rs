//! Bearer tokens of the internal HTTP port and tenant tokens of the gRPC port, from files that change.

use super::*;
use prefixd_proto::engine::RegisterRequest;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_test_support::certs::TestFiles;
use tonic::Code;

#[tokio::test]
async fn checks_the_tokens_of_each_path_before_anything_else() {
    let files = TestFiles::new();
    let policy = files.write("policy", "old-p\nnew-p\n");
    let controller = files.write("controller", "ctl\n");
    let flags = [("policy_token_file", &*policy), ("controller_token_file", &controller), ("reload_interval", "20ms")];
    let server = Server::start_with(&flags).await;
    for (token, snapshot, set, probe) in [
        ("", 401, 401, 401),
        ("wrong", 401, 401, 401),
        ("ctl", 200, 403, 400),
        ("old-p", 403, 204, 403),
        ("new-p", 403, 204, 403),
    ] {
        assert_eq!(server.status_with_token("GET", "/snapshot", token, "").await, snapshot, "{token}");
        assert_eq!(server.status_with_token("POST", "/policy", token, r#"{"version":7}"#).await, set, "{token}");
        assert_eq!(server.status_with_token("POST", "/probe", token, "").await, probe, "{token}");
    }
    assert_eq!(
        server.status_with_token("DELETE", "/policy", "", "").await,
        401,
        "the token must be checked before the method"
    );
    assert_eq!(
        server.status_with_token("DELETE", "/policy", "ctl", "").await,
        403,
        "the token must be checked before the method"
    );
    assert_eq!(server.status_with_token("DELETE", "/policy", "new-p", "").await, 405);
    assert_eq!(server.status_with_token("GET", "/nope", "", "").await, 404);
    for (series, count) in [
        ("inferencecache_snapshot_auth_total{result=\"ok\"}", 1.0),
        ("inferencecache_snapshot_auth_total{result=\"unauth\"}", 2.0),
        ("inferencecache_snapshot_auth_total{result=\"forbidden\"}", 2.0),
        ("inferencecache_policy_auth_total{result=\"ok\"}", 3.0),
        ("inferencecache_policy_auth_total{result=\"unauth\"}", 3.0),
        ("inferencecache_probe_auth_total{result=\"forbidden\"}", 2.0),
        ("inferencecache_probe_auth_total{result=\"error\"}", 0.0),
    ] {
        assert_eq!(server.metric(series).await, Some(count), "{series}");
    }
    files.write("policy", "new-p\n");
    wait_until("the old token is rejected", async || {
        server.status_with_token("DELETE", "/policy", "old-p", "").await == 401
    })
    .await;
    files.write("policy", "not a token");
    let failed_reloads = "prefixd_file_reloads_total{file=\"policy-token-file\",result=\"error\"}";
    wait_until("the reload of an invalid file fails", async || server.metric(failed_reloads).await == Some(1.0)).await;
    assert_eq!(
        server.status_with_token("DELETE", "/policy", "new-p", "").await,
        405,
        "the previous tokens must stay valid"
    );
    for (file, path) in [("policy", "/policy"), ("controller", "/snapshot")] {
        for token in [format!("second-{file}"), format!("third-{file}")] {
            files.write(file, &token);
            wait_until(&token, async || server.status_with_token("DELETE", path, &token, "").await == 405).await;
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn deleting_the_last_token_revokes_it_and_the_node_still_starts() {
    let files = TestFiles::new();
    let tenants = files.write("tenants", "one t\n");
    let policy = files.write("policy", "p\n");
    let controller = files.write("controller", "c\n");
    let flags = [
        ("tenant_token_file", &*tenants),
        ("policy_token_file", &*policy),
        ("controller_token_file", &*controller),
        ("reload_interval", "20ms"),
    ];
    let are_refused = async |server: &Server| {
        let result = server.client().await.lookup_route(with_token(lookup("p"), "one")).await;
        [
            result.is_err_and(|status| status.code() == Code::Unauthenticated),
            server.status_with_token("DELETE", "/policy", "p", "").await == 401,
            server.status_with_token("DELETE", "/snapshot", "c", "").await == 401,
        ]
    };
    let server = Server::start_with(&flags).await;
    assert_eq!(are_refused(&server).await, [false; 3]);
    for name in ["tenants", "policy", "controller"] {
        files.write(name, "# no token is left\n");
    }
    wait_until("the tokens are revoked", async || are_refused(&server).await == [true; 3]).await;
    server.stop().await;

    let server = Server::start_with(&flags).await;
    assert_eq!(are_refused(&server).await, [true; 3]);
    server.stop().await;
}

#[tokio::test]
async fn a_tenant_token_allows_only_its_tenants() {
    let files = TestFiles::new();
    let tokens = files.write("tenants", "one t\ntwo u,v\nall *\n");
    let server = Server::start_with(&[("tenant_token_file", &*tokens), ("reload_interval", "20ms")]).await;
    let mut client = server.client().await;
    let ack = client.report_cache_state(with_token(tokio_stream::iter([update("p", 100)]), "one")).await.unwrap();
    assert!(ack.into_inner().accepted);
    for (token, code) in [
        ("", Code::Unauthenticated),
        ("nobody", Code::Unauthenticated),
        ("two", Code::PermissionDenied),
        ("one", Code::Ok),
        ("all", Code::Ok),
    ] {
        let state = wire::GetCacheStateRequest { tenant_id: "t".into(), model_id: "m".into() };
        let event = wire::CacheEvent { tenant_id: "t".into(), ..Default::default() };
        let events = wire::StreamEventsRequest { tenant_id: "t".into(), ..Default::default() };
        let pd = wire::LookupPdRouteRequest { tenant_id: "t".into(), ..Default::default() };
        let template = wire::RenderTemplateRequest { tenant_id: "t".into(), ..Default::default() };
        let codes = [
            client.lookup_route(with_token(lookup("p"), token)).await.err().map_or(Code::Ok, |s| s.code()),
            client.get_cache_state(with_token(state, token)).await.err().map_or(Code::Ok, |s| s.code()),
            client.publish_event(with_token(event, token)).await.err().map_or(Code::Ok, |s| s.code()),
            client.stream_cache_events(with_token(events, token)).await.err().map_or(Code::Ok, |s| s.code()),
            client.lookup_pd_route(with_token(pd, token)).await.err().map_or(Code::Ok, |s| s.code()),
            client.render_template(with_token(template, token)).await.err().map_or(Code::Ok, |s| s.code()),
        ];
        assert_eq!(codes, [code; 6], "{token}");
    }
    let metrics = |token| with_token(wire::StreamMetricsRequest::default(), token);
    assert_eq!(client.stream_metrics(metrics("")).await.unwrap_err().code(), Code::Unauthenticated);
    let other = client.stream_metrics(metrics("two")).await.unwrap_err();
    assert_eq!(other.code(), Code::PermissionDenied, "metrics are about all tenants");
    assert!(client.stream_metrics(metrics("all")).await.is_ok());
    server.stop().await;
}

#[tokio::test]
async fn a_token_can_have_only_one_right() {
    let files = TestFiles::new();
    let tokens = files.write("tenants", "gateway lookup:t\nsidecar report:t\n");
    let server = Server::start_with(&[("tenant_token_file", &*tokens)]).await;
    let (mut client, mut engines) = (server.client().await, EngineReportsClient::new(server.channel().await));
    for (token, may_report) in [("gateway", false), ("sidecar", true)] {
        let replica =
            wire::RegisteredReplica { replica_id: "e".into(), hash_scheme: "vllm".into(), ..Default::default() };
        let registration = RegisterRequest {
            tenant_id: "t".into(),
            model_id: "m".into(),
            replica: Some(replica),
            registration_id: 1,
            ..Default::default()
        };
        let allowed = [
            client.lookup_route(with_token(lookup("p"), token)).await.is_ok(),
            client.report_cache_state(with_token(tokio_stream::iter([update("p", 100)]), token)).await.is_ok(),
            engines.register(with_token(registration, token)).await.is_ok(),
        ];
        assert_eq!(allowed, [!may_report, may_report, may_report], "{token}");
    }
    server.stop().await;
}

#[tokio::test]
async fn checks_the_token_for_every_update_of_a_stream() {
    let files = TestFiles::new();
    let tokens = files.write("tenants", "one t\ntwo u\n");
    let server = Server::start_with(&[("tenant_token_file", &*tokens), ("reload_interval", "20ms")]).await;
    let mut client = server.client().await;
    let other_tenant = wire::CacheStateUpdate { tenant_id: "u".into(), ..update("q", 100) };
    let mixed = tokio_stream::iter([update("p", 100), other_tenant]);
    let denied = client.report_cache_state(with_token(mixed, "one")).await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    let request = wire::LookupRouteRequest { tenant_id: "u".into(), ..lookup("q") };
    let response = client.lookup_route(with_token(request, "two")).await.unwrap().into_inner();
    assert_eq!(response.reason_code, "UNKNOWN_TENANT", "the update of the other tenant must be rejected");

    let (send, receive) = tokio::sync::mpsc::channel(4);
    let stream = tokio_stream::wrappers::ReceiverStream::new(receive);
    let mut producer = client.clone();
    let call = tokio::spawn(async move { producer.report_cache_state(with_token(stream, "one")).await });
    send.send(update("before", 100)).await.unwrap();
    let is_applied = async || {
        let response = server.client().await.lookup_route(with_token(lookup("before"), "one")).await;
        response.is_ok_and(|response| response.into_inner().reason_code == "PREFIX_MATCH")
    };
    wait_until("the first update is applied", is_applied).await;
    let request = wire::StreamEventsRequest { tenant_id: "t".into(), model_id: "idle".into(), ..Default::default() };
    let mut events = client.stream_cache_events(with_token(request, "one")).await.unwrap().into_inner();
    // The streams outlast a reload that keeps their token.
    files.write("tenants", "one t\nthree u\n");
    let is_added = async || {
        let request = wire::LookupRouteRequest { tenant_id: "u".into(), ..lookup("q") };
        server.client().await.lookup_route(with_token(request, "three")).await.is_ok()
    };
    wait_until("the added token is accepted", is_added).await;
    files.write("tenants", "two u\n");
    let revoked = tokio::time::timeout(TIMEOUT, events.message()).await.unwrap().unwrap_err();
    assert_eq!(revoked.code(), Code::Unauthenticated);
    let is_rejected = async || {
        let response = server.client().await.lookup_route(with_token(lookup("before"), "one")).await;
        response.is_err_and(|status| status.code() == Code::Unauthenticated)
    };
    wait_until("the removed token is rejected", is_rejected).await;
    send.send(update("after", 100)).await.unwrap();
    let ended = call.await.unwrap().unwrap_err();
    assert_eq!(ended.code(), Code::Unauthenticated);
    server.stop().await;
}
