//! Who may do what on which port, and which addresses a tenant may register.

use super::site::{Site, bytes};
use crate::pools::registration;
use axum::body::Body;
use axum::http::StatusCode;
use prefixd_harness::findings::findings_text;
use prefixd_harness::in_process::with_token;
use prefixd_harness::in_process::{Server, TIMEOUT, lookup, update, wait_until};
use prefixd_net::http_client::HttpClient;
use prefixd_proto::admin::StatusRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::inferencecache::{CacheStateUpdate, LookupRouteRequest};
use prefixd_routing_protocols::ext_proc::external_processor_client::ExternalProcessorClient;
use prefixd_test_support::certs::{TestCa, TestFiles};
use std::net::SocketAddr;
use tonic::transport::{Channel, Endpoint};

/// Each token is named after its right.
const TOKENS: &str = "infer infer:default
    lookup lookup:default
    report report:default
    admin admin:default
    metrics metrics:*
    tenant default
    team team-a
    other other,admin:other engines=own";

fn channel(address: SocketAddr) -> Channel {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy()
}

pub(super) async fn register(server: &Server, token: &str, tenant: &str, address: &str) -> Result<(), String> {
    let mut client = EngineReportsClient::new(server.channel().await);
    let mut message = registration(tenant, address);
    message.registration_id = rand::random();
    client.register(with_token(message, token)).await.map(drop).map_err(|status| status.message().to_owned())
}

/// The calls for the tenant `default` that succeed with a token.
async fn allowed_calls(site: &mut Site, token: &str) -> Vec<&'static str> {
    let mut results = Vec::new();
    let authorization = format!("Bearer {token}");
    let engine = site.engines[0].to_string();
    let headers = [("authorization", &*authorization), ("x-prefixd-engine", &*engine)];
    for (name, method, path) in [
        ("health", "GET", "/health"),
        ("ready", "GET", "/readyz"),
        ("metrics", "GET", "/metrics"),
        ("chat", "POST", "/v1/chat/completions"),
        ("models", "GET", "/v1/models"),
        ("added", "PUT", "/jobs/1"),
        ("named", "POST", "/t/default/v1/completions"),
        ("sleep", "POST", "/sleep"),
        ("adapter", "POST", "/t/default/v1/load_lora_adapter"),
        ("engine-metrics", "GET", "/t/default/metrics"),
        ("escape", "POST", "/v1/completions/../../sleep"),
    ] {
        let response = site.answer_all(site.send(method, path, &headers, Body::empty()), StatusCode::OK).await;
        results.push((name, response.status() == StatusCode::OK));
    }
    let server = &site.server;
    let bound = &server.bound;
    let route = bound.extension["route"].into();
    let status =
        HttpClient::default().post(&route, "/v1/route", "{}").authorization(Some(&authorization)).status(TIMEOUT).await;
    results.push(("route", status.unwrap() == StatusCode::OK));
    let mut picker = ExternalProcessorClient::new(channel(bound.extension["endpoint_picker"]));
    results.push(("picker", picker.process(with_token(tokio_stream::empty(), token)).await.is_ok()));
    let mut client = server.client().await;
    let request = LookupRouteRequest { tenant_id: "default".into(), ..lookup("a") };
    results.push(("lookup", client.lookup_route(with_token(request, token)).await.is_ok()));
    let updates = tokio_stream::once(CacheStateUpdate { tenant_id: "default".into(), ..update("a", 64) });
    results.push(("report", client.report_cache_state(with_token(updates, token)).await.is_ok()));
    results.push(("register", register(server, token, "default", "").await.is_ok()));
    results.push(("snapshot", server.status_with_token("GET", "/snapshot", token, "").await == 200));
    results.push(("overview", server.status_with_token("GET", "/overview", token, "").await == 200));
    results.push(("policy", server.status_with_token("POST", "/policy", token, r#"{"version":7}"#).await == 204));
    let status = AdminClient::new(channel(bound.node)).status(with_token(StatusRequest {}, token)).await;
    results.push(("cluster", status.is_ok()));
    results.into_iter().filter_map(|(name, is_allowed)| is_allowed.then_some(name)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_right_on_every_port() {
    let files = TestFiles::new();
    let ca = TestCa::new();
    let (cert, key) = files.pair("node", &ca.issue(&["127.0.0.1"]));
    let any = "127.0.0.1:0";
    let flags = [
        ("proxy_paths", "/jobs/*"),
        ("route_addr", any),
        ("endpoint_picker_addr", any),
        ("endpoint_picker_tls", "false"),
        ("policy_token_file", &files.write("policy", "policy")),
        ("controller_token_file", &files.write("controller", "controller")),
        ("node_tls_cert_file", &cert),
        ("node_tls_key_file", &key),
        ("node_tls_ca_file", &files.write("ca", &ca.pem())),
    ];
    let mut site = Site::with_tokens(&["m"], TOKENS, &flags).await;
    for (token, expected) in [
        ("", ""),
        ("secret", ""),
        ("infer", "chat models added named"),
        ("lookup", "chat models added named route picker lookup"),
        ("report", "report register"),
        ("admin", "sleep adapter engine-metrics"),
        ("metrics", "metrics"),
        ("tenant", "chat models added named route picker lookup report register"),
        ("team", "chat models added"),
        ("other", ""),
        ("controller", "snapshot overview"),
        ("policy", "policy"),
    ] {
        assert_eq!(
            allowed_calls(&mut site, token).await.join(" "),
            format!("health ready {expected}").trim_end(),
            "{token:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_tokens_nobody_administers_and_the_pages_are_the_nodes() {
    let mut site = Site::start(&["m"], &[]).await;
    let engine = site.engines[0].to_string();
    for (path, expected) in
        [("/server_info", "path_not_allowed"), ("/health", "ready"), ("/metrics", "prefixd_route_requests")]
    {
        let call = site.send("GET", path, &[("x-prefixd-engine", &engine)], Body::empty());
        let page = bytes(site.answer_all(call, StatusCode::OK).await.into_body()).await;
        assert!(String::from_utf8_lossy(&page).contains(expected), "{path}: {page:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_reaches_no_port_of_prefixd_and_no_engine_of_another() {
    let mut site = Site::with_tokens(&["m"], TOKENS, &[]).await;
    let port = site.engines[0].port();
    register(&site.server, "team", "team-a", "http://127.0.0.1:9").await.unwrap();
    for (address, expected) in [
        (site.server.bound.internal.to_string(), "a port of prefixd"),
        (format!("127.0.0.2:{port}"), "another tenant"),
        (format!("[::ffff:127.0.0.1]:{port}"), "another tenant"),
        ("127.0.0.1:9".to_owned(), "another tenant"),
    ] {
        let error = register(&site.server, "other", "other", &address).await.unwrap_err();
        assert!(error.contains(expected), "{address}: {error}");
    }

    register(&site.server, "other", "other", &format!("localhost:{port}")).await.unwrap();
    let key = ("x-api-key", "other");
    assert_eq!(site.answer_all(site.chat("m", &[key]), StatusCode::OK).await.status(), 503);
    wait_until("the status names the address", async || {
        let status = AdminClient::new(channel(site.server.bound.node)).status(StatusRequest {}).await.unwrap();
        findings_text(status.get_ref()).contains("is an engine of another tenant")
    })
    .await;
    assert_eq!(site.answer_all(site.chat("m", &[key]), StatusCode::OK).await.status(), 503);

    let unknown_node = Server::start().await;
    let internal = unknown_node.bound.internal.to_string();
    register(&site.server, "other", "other", &internal).await.unwrap();
    wait_until("the other node refuses the call", async || {
        let call = site.send("GET", "/snapshot", &[key, ("x-prefixd-engine", &internal)], Body::empty());
        let status = call.await.unwrap().status();
        assert_ne!(status, StatusCode::OK);
        status == StatusCode::LOOP_DETECTED
    })
    .await;
}
