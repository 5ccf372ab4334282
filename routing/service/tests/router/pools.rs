//! Pools, health and tickets: a node in front of engines that fail in different ways.

use super::gateway::{body, describe, engine, headers, part, post_json, process, process_in, register, route};
use super::*;
use axum::http::StatusCode;
use prefixd_harness::findings::findings_text;
use prefixd_proto::admin::StatusRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{HeartbeatRequest, RegisterRequest, ReportRequest};
use prefixd_routing_protocols::ext_proc::BodySendMode::Buffered;
use prefixd_routing_protocols::ext_proc::processing_request::Request as Part;
use prefixd_routing_protocols::ext_proc::processing_response::Response as Answer;
use prefixd_routing_protocols::ext_proc::{HeaderMap, HeaderValue, HttpBody, HttpHeaders};
use prefixd_test_support::stub_engine::{self, StubEngine};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};

#[derive(Copy, Clone, Debug, PartialEq)]
enum Fault {
    None,
    FailsHealth,
    FailsRequests,
    Hangs,
    Sleeps,
}

/// Starts an engine with the pages of vLLM that a node reads.
pub(super) fn start_engine(model: &str) -> StubEngine {
    let engine = StubEngine::with_model(model);
    engine.set_page("/tokenize", json!({"tokens": [1, 2, 3]}));
    set_fault(&engine, Fault::None);
    engine
}

/// Replaces the current fault of an engine.
fn set_fault(engine: &StubEngine, fault: Fault) {
    let health = if fault == Fault::FailsHealth { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    engine.set_status("/health", health);
    let completion = if fault == Fault::FailsRequests { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK };
    engine.set_status("/v1/completions", completion);
    let awake = u8::from(fault != Fault::Sleeps);
    engine.set_page("/metrics", format!("vllm:engine_sleep_state{{sleep_state=\"awake\"}} {awake}\n"));
    engine.set_fault((fault == Fault::Hangs).then_some(stub_engine::Fault::Hanging));
}

/// Waits until the node has found an engine in a condition.
pub(super) async fn wait_condition(server: &Server, engine: &StubEngine, condition: &str) {
    let address = engine.address;
    let series = format!("prefixd_engine_condition{{tenant=\"t\",endpoint=\"{address}\",condition=\"{condition}\"}}");
    wait_until(&series, async || server.metric(&series).await.is_some()).await;
}

/// Starts a node with these pools, and waits until it has probed the engines in them.
pub(super) async fn start(pools: &[(&str, &StubEngine)], flags: &[(&str, &str)]) -> Server {
    let engines: Vec<_> = pools.iter().map(|(pool, engine)| format!("{pool}={}", engine.address)).collect();
    let (engines, any) = (engines.join(","), "127.0.0.1:0");
    let own = [
        ("engines", &*engines),
        ("route_addr", any),
        ("endpoint_picker_addr", any),
        ("endpoint_picker_tls", "false"),
        ("default_tenant", "t"),
    ];
    let server = start_node(&[&own, flags].concat()).await;
    for (_, engine) in pools {
        wait_condition(&server, engine, "healthy").await;
    }
    server
}

fn prompt(model: &str, seed: u32) -> Value {
    json!({"model": model, "prompt": (seed * 100..seed * 100 + 40).collect::<Vec<_>>()})
}

/// The engines that 60 new prompts go to; an empty text if the gateway has to choose.
async fn chosen(server: &Server, path: &str, model: &str) -> BTreeSet<String> {
    static NEXT_SEED: AtomicU32 = AtomicU32::new(1_000);
    let mut all = BTreeSet::new();
    for _ in 0..60 {
        let seed = NEXT_SEED.fetch_add(1, Ordering::Relaxed);
        let (_, answer) = post_json(server.bound.extension["route"], path, prompt(model, seed).to_string()).await;
        all.insert(answer["endpoint"].as_str().unwrap_or_default().to_owned());
    }
    all
}

fn addresses(engines: &[&StubEngine]) -> BTreeSet<String> {
    engines.iter().map(|engine| engine.address.to_string()).collect()
}

/// Sends a request with more headers to the port of /v1/route.
pub(super) async fn post(server: &Server, path: &str, headers: &[(&'static str, &str)], body: &Value) -> Value {
    let mut request = ureq::post(format!("http://{}{path}", server.bound.extension["route"]));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let body = body.to_string();
    let send = move || request.send(body).unwrap().body_mut().read_to_string().unwrap();
    serde_json::from_str(&tokio::task::spawn_blocking(send).await.unwrap()).unwrap_or_default()
}

/// Routes a request to an engine, and reports its status.
async fn report_status(server: &Server, engine: &StubEngine, status: u16) {
    let endpoint = engine.address.to_string();
    let headers = [("x-prefixd-ticket", "true"), ("x-prefixd-endpoints", &endpoint)];
    let answer = post(server, "/v1/route", &headers, &prompt("m", 0)).await;
    let path = format!("/v1/tickets/{}", answer["ticket"].as_str().unwrap());
    for expected in [204, 404] {
        let report = json!({"status": status, "end": true}).to_string();
        assert_eq!(post_json(server.bound.extension["route"], &path, report).await.0, expected);
    }
}

async fn findings(server: &Server) -> String {
    let node = Endpoint::from_shared(format!("http://{}", server.bound.node)).unwrap().connect().await.unwrap();
    findings_text(AdminClient::new(node).status(StatusRequest {}).await.unwrap().get_ref())
}

#[tokio::test]
async fn a_request_stays_in_its_pool_and_with_its_model() {
    let [a, b, other, canary, stranger] = ["m", "m", "other", "m", "m"].map(start_engine);
    let by_name = format!("localhost:{}", canary.address.port());
    let engines = format!("{},{},{},canary={}", a.address, b.address, other.address, by_name);
    let server = start(&[], &[("engines", &engines)]).await;
    register(&server, engine("a", &a.address.to_string()), &[]).await;
    register(&server, engine("stranger", &stranger.address.to_string()), &[]).await;
    for engine in [&a, &b, &other, &canary, &stranger] {
        wait_condition(&server, engine, "healthy").await;
    }
    assert_eq!(chosen(&server, "/v1/route", "m").await, addresses(&[&a, &b]), "with and without a sidecar");
    assert_eq!(chosen(&server, "/v1/route", "other").await, addresses(&[&other]));
    assert_eq!(chosen(&server, "/v1/route?pool=canary", "m").await, addresses(&[&canary]));
    let request = vec![headers(false, Some(Buffered), None), body(&prompt("m", 0).to_string(), true)];
    assert_eq!(describe(&process_in(&server, Some("canary"), request).await[1]), format!("body {}", canary.address));
    assert_eq!(post(&server, "/v1/route?pool=none", &[], &prompt("m", 0)).await["reason"], "unknown_pool");
    let endpoint = stranger.address.to_string();
    let outside = [("x-prefixd-endpoints", &*endpoint)];
    assert_eq!(post(&server, "/v1/route", &outside, &prompt("m", 0)).await["reason"], "none_allowed");

    set_fault(&other, Fault::FailsHealth);
    wait_condition(&server, &other, "unhealthy").await;
    assert_eq!(route(&server, &prompt("other", 0)).await["reason"], "no_healthy_engine");
    server.stop().await;
}

#[tokio::test]
async fn a_gateway_excludes_and_allows_engines_by_name() {
    let server = start(&[], &[]).await;
    let stub = start_engine("m");
    let by_name = format!("localhost:{}", stub.address.port());
    register(&server, engine("a", &by_name), &[]).await;
    register(&server, wire::RegisteredReplica { address: String::new(), ..engine("b", "") }, &[]).await;
    wait_condition(&server, &stub, "healthy").await;
    for name in ["a", &by_name, &stub.url()] {
        let others = post(&server, "/v1/route", &[("x-prefixd-exclude", name)], &prompt("m", 0)).await;
        assert_eq!(
            [&others["replica"], &others["url"], &others["endpoint"]],
            [&json!("b"), &Value::Null, &Value::Null]
        );
        assert_eq!(post(&server, "/v1/route", &[("x-prefixd-endpoints", name)], &prompt("m", 0)).await["replica"], "a");
    }
    // The header may come from a client, and so adds no engine.
    for header in [("x-prefixd-exclude", "a, b"), ("x-prefixd-endpoints", "http://unknown.invalid:1")] {
        assert_eq!(post(&server, "/v1/route", &[header], &prompt("m", 0)).await["reason"], "none_allowed");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_dry_run_does_not_count_as_a_request() {
    let server = start(&[], &[]).await;
    let stub = start_engine("m");
    register(&server, engine("a", &stub.address.to_string()), &[]).await;
    for (path, counts) in [("/v1/route?dry_run=true", false), ("/v1/route", true)] {
        assert_eq!(post(&server, path, &[], &prompt("m", 0)).await["replica"], "a");
        let asked = server.metric("prefixd_route_prompt_tokens_total{kind=\"asked\"}").await;
        assert_eq!(asked > Some(0.0), counts, "{path}");
    }
    server.stop().await;
}

#[tokio::test]
async fn the_first_request_finds_an_engine_that_has_a_host_name() {
    let server = start(&[], &[]).await;
    let stub = start_engine("m");
    register(&server, engine("a", &format!("localhost:{}", stub.address.port())), &[]).await;
    let answer = route(&server, &prompt("m", 0)).await;
    assert_eq!(answer["replica"], "a", "{answer}");
    server.stop().await;
}

#[tokio::test]
async fn an_engine_is_chosen_as_soon_as_its_registration_is_acknowledged() {
    let server = start(&[], &[]).await;
    let engines = ["m"; 5].map(start_engine);
    for (number, new) in engines.iter().enumerate() {
        let endpoint = new.address.to_string();
        let only_new = [("x-prefixd-endpoints", &*endpoint)];
        let before = post(&server, "/v1/route", &only_new, &prompt("m", 0)).await;
        assert_eq!(before["endpoint"], Value::Null);

        register(&server, engine(&format!("engine-{number}"), &endpoint), &[]).await;
        let after = post(&server, "/v1/route", &only_new, &prompt("m", 0)).await;
        assert_eq!(after["endpoint"], endpoint, "{after}");
    }
    server.stop().await;
}

#[tokio::test]
async fn an_engine_that_fails_gets_no_requests_until_it_works_again() {
    let good = start_engine("m");
    let bad = start_engine("m");
    let server = start(&[("default", &good), ("default", &bad)], &[]).await;
    for (fault, condition) in [
        (Fault::FailsHealth, "unhealthy"),
        (Fault::Sleeps, "asleep"),
        (Fault::Hangs, "hanging"),
        (Fault::FailsRequests, "ejected"),
    ] {
        set_fault(&bad, fault);
        if fault == Fault::FailsRequests {
            report_status(&server, &bad, 500).await;
        }
        wait_condition(&server, &bad, condition).await;
        assert_eq!(chosen(&server, "/v1/route", "m").await, addresses(&[&good]), "{fault:?}");
        assert!(findings(&server).await.contains(&bad.address.to_string()), "{fault:?}");
        set_fault(&bad, Fault::None);
        wait_condition(&server, &bad, "healthy").await;
        assert!(chosen(&server, "/v1/route", "m").await.contains(&bad.address.to_string()), "{fault:?}");
    }
    server.stop().await;
}

/// Registers an engine for a model. Returns a function that announces its shutdown.
async fn start_sidecar(server: &Server, leaving: &StubEngine, model: &str) -> impl AsyncFnOnce() + use<> {
    let mut sidecar = EngineReportsClient::new(server.channel().await);
    let registration = RegisterRequest {
        tenant_id: "t".into(),
        model_id: model.into(),
        replica: Some(engine("r1", &leaving.address.to_string())),
        new_cache: true,
        registration_id: 1,
    };
    let epoch = sidecar.register(registration).await.unwrap().into_inner().epoch;
    let update = Some(wire::CacheStateUpdate { model_id: model.into(), prefixes: Vec::new(), ..update("", 0) });
    let report = ReportRequest { epoch, sequence: 1, update, leaving: true, ..Default::default() };
    async move || _ = sidecar.report(report).await.unwrap()
}

async fn announce_shutdown(server: &Server, leaving: &StubEngine, model: &str) {
    let stop_sidecar = start_sidecar(server, leaving, model).await;
    stop_sidecar().await;
}

#[tokio::test]
async fn an_announced_shutdown_ends_when_the_engine_has_restarted() {
    let restarting = start_engine("m");
    let other = start_engine("m");
    let server = start(&[("default", &restarting), ("default", &other)], &[]).await;
    announce_shutdown(&server, &restarting, "m").await;
    wait_until("the engine is avoided", async || chosen(&server, "/v1/route", "m").await == addresses(&[&other])).await;

    for (fault, condition) in [(Fault::FailsHealth, "unhealthy"), (Fault::None, "healthy")] {
        set_fault(&restarting, fault);
        wait_condition(&server, &restarting, condition).await;
    }
    for seed in 1_000.. {
        if route(&server, &prompt("m", seed)).await["endpoint"] == restarting.address.to_string() {
            break;
        }
        assert!(seed < 1_100, "the restarted engine receives no requests");
    }
    server.stop().await;
}

#[tokio::test]
async fn an_announced_shutdown_ends_when_another_model_is_registered() {
    let changing = start_engine("m");
    let other = start_engine("m");
    let server = start(&[("default", &changing), ("default", &other)], &[]).await;
    // A registration from before the announcement doesn't end it.
    let stop_sidecar = start_sidecar(&server, &changing, "m").await;
    announce_shutdown(&server, &changing, "alias").await;
    stop_sidecar().await;
    wait_until("the engine is avoided", async || chosen(&server, "/v1/route", "m").await == addresses(&[&other])).await;

    // The engine changes its model and changes it back, between two probes.
    announce_shutdown(&server, &changing, "interim").await;
    // The announcement itself expires after 30 s.
    let is_used = async || chosen(&server, "/v1/route", "m").await.contains(&changing.address.to_string());
    tokio::time::timeout(Duration::from_secs(15), wait_until("the engine is used", is_used)).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn failed_requests_eject_no_engine_that_works_and_at_most_half() {
    let a = start_engine("m");
    let b = start_engine("m");
    let server = start(&[("default", &a), ("default", &b)], &[]).await;
    for _ in 0..20 {
        report_status(&server, &a, 500).await;
    }
    wait_until("a canary", async || a.request_count("/v1/completions") > 0).await;
    assert_eq!(chosen(&server, "/v1/route", "m").await, addresses(&[&a, &b]));
    for engine in [&a, &b] {
        set_fault(engine, Fault::FailsRequests);
        report_status(&server, engine, 500).await;
        wait_condition(&server, engine, "ejected").await;
    }
    let chosen = chosen(&server, "/v1/route", "m").await;
    assert!(chosen.len() == 1 && chosen.is_subset(&addresses(&[&a, &b])), "{chosen:?}");
    server.stop().await;
}

#[tokio::test]
async fn the_picker_learns_from_the_responses_that_a_gateway_shows() {
    let good = start_engine("m");
    let bad = start_engine("m");
    let server = start(&[("default", &good), ("default", &bad)], &[]).await;
    set_fault(&bad, Fault::FailsRequests);
    for (engine, status) in [(&good, "200"), (&bad, "500")] {
        let status = HeaderValue { key: ":status".into(), value: status.into(), ..Default::default() };
        let response = HttpHeaders { headers: Some(HeaderMap { headers: vec![status] }), end_of_stream: false };
        let messages = vec![
            headers(false, Some(Buffered), Some(&engine.address.to_string())),
            body(&prompt("m", 0).to_string(), true),
            part(Part::ResponseHeaders(response)),
            part(Part::ResponseBody(HttpBody { body: r#"{"id": "resp_1"}"#.into(), end_of_stream: true })),
        ];
        assert_eq!(process(&server, messages).await.len(), 4);
    }
    let next = route(&server, &json!({"model": "m", "input": "go on", "previous_response_id": "resp_1"})).await;
    assert_eq!((&next["endpoint"], &next["reason"]), (&json!(good.address), &json!("stored_response")));
    wait_condition(&server, &bad, "ejected").await;
    server.stop().await;
}

#[tokio::test]
async fn a_report_of_a_full_queue_expires() {
    let stub = start_engine("m");
    let server = start(&[], &[("max_waiting_requests", "5")]).await;
    let mut client = EngineReportsClient::new(server.channel().await);
    let epoch = client.register(registration("t", &stub.url())).await.unwrap().get_ref().epoch;
    wait_condition(&server, &stub, "healthy").await;
    let stats = Some(wire::ReplicaStats { waiting_requests: Some(5), ..Default::default() });
    let update = Some(wire::CacheStateUpdate { replica_id: "e".into(), stats, prefixes: Vec::new(), ..update("", 0) });
    client.report(ReportRequest { epoch, sequence: 1, update, ..Default::default() }).await.unwrap();
    // A prompt that was routed before the report would count as cached, since the engine has become silent.
    for (reason, seed) in [("busy", 0), ("load", 1)] {
        wait_until(reason, async || route(&server, &prompt("m", seed)).await["reason"] == reason).await;
    }
    server.stop().await;
}

#[tokio::test]
async fn a_request_that_only_one_engine_can_answer_goes_there() {
    let a = start_engine("m");
    let b = start_engine("m");
    let server = start(&[("default", &a), ("default", &b)], &[]).await;
    b.set_page("/v1/models", json!({"data": [{"id": "new", "parent": "m"}, {"id": "m"}]}));
    assert_eq!(chosen(&server, "/v1/route", "new").await, addresses(&[&b]));
    for (engine, id) in [(&a, "resp_a"), (&b, "resp_b")] {
        engine.set_page(&format!("/v1/responses/{id}"), "");
        let next = route(&server, &json!({"model": "m", "input": "go on", "previous_response_id": id})).await;
        assert_eq!((&next["endpoint"], &next["reason"]), (&json!(engine.address), &json!("stored_response")));
        let path = format!("/v1/responses/{id}/cancel");
        assert_eq!(
            post(&server, "/v1/route", &[("x-prefixd-path", &path)], &json!({})).await["endpoint"],
            engine.address.to_string()
        );
    }
    route(&server, &json!({"model": "m", "previous_response_id": "../../sleep"})).await;
    assert_eq!(a.request_count("/sleep"), 0);
    server.stop().await;
}

#[tokio::test]
async fn the_subset_of_a_gateway_is_its_pool_and_only_its_members_get_prompts() {
    let [registered, new, stranger] = ["m"; 3].map(start_engine);
    let server = start(&[], &[]).await;
    for (name, stub) in [("a", &registered), ("stranger", &stranger)] {
        register(&server, engine(name, &stub.address.to_string()), &[]).await;
        wait_condition(&server, stub, "healthy").await;
    }
    let (subset, mut answers) = (format!("{},{}", registered.address, new.address), BTreeSet::new());
    for number in 0..60 {
        let chat = json!({"model": "m", "messages": [{"role": "user", "content": number.to_string()}]}).to_string();
        let messages = process(&server, vec![headers(false, Some(Buffered), Some(&subset)), body(&chat, true)]).await;
        answers.insert(describe(&messages[1]).replace("body ", ""));
        let Some(Answer::RequestHeaders(first)) = &messages[0].response else { panic!("{messages:?}") };
        let removed = &first.response.as_ref().unwrap().header_mutation.as_ref().unwrap().remove_headers;
        assert!(removed.contains(&"x-prefiller-host-port".to_owned()), "{removed:?}");
    }
    assert_eq!(answers, addresses(&[&registered, &new]));
    assert!(registered.request_count("/tokenize") > 0 && stranger.request_count("/tokenize") == 0);
    server.stop().await;
}

#[tokio::test]
async fn listed_engines_get_the_key_of_the_operator_and_others_that_of_the_client() {
    let files = prefixd_test_support::certs::TestFiles::new();
    let (key, tokens) = (files.write("key", "own\n"), files.write("tokens", "token-0123456789abcdef t"));
    let rows: [(&[_], _, _, _); 4] = [
        (&[], false, "Bearer user", "Bearer user"),
        (&[("engine_key_file", key.as_str())], true, "Bearer user", "Bearer own"),
        (&[("engine_key_file", key.as_str())], false, "Bearer user", "Bearer user"),
        (
            &[("tenant_token_file", tokens.as_str()), ("insecure_anonymous_clients", "true")],
            false,
            "Bearer token-0123456789abcdef",
            "",
        ),
    ];
    for (flags, is_listed, sent, expected) in rows {
        let stub = start_engine("m");
        let listed = is_listed.then_some(("default", &stub));
        let server = start(listed.as_slice(), flags).await;
        let mut request = tonic::Request::new(registration("t", &stub.url()));
        request.metadata_mut().insert("authorization", sent.parse().unwrap());
        EngineReportsClient::new(server.channel().await).register(request).await.unwrap();
        wait_condition(&server, &stub, "healthy").await;
        post(
            &server,
            "/v1/route",
            &[("authorization", sent), ("x-prefixd-token-ids", "true")],
            &json!({"model": "m", "prompt": "hi"}),
        )
        .await;
        assert_eq!(stub.authorizations("/tokenize"), [expected]);
        server.stop().await;
    }
}

#[tokio::test]
async fn an_insecure_endpoint_picker_leaves_the_other_ports_protected() {
    let files = prefixd_test_support::certs::TestFiles::new();
    let tokens = files.write("tokens", "token-0123456789abcdef t");
    let stub = start_engine("m");
    let flags = [("tenant_token_file", &*tokens), ("insecure_endpoint_picker", "true"), ("proxy_addr", "127.0.0.1:0")];
    let server = start(&[("default", &stub)], &flags).await;
    let request = prompt("m", 0).to_string();
    let answers = process(&server, vec![headers(false, Some(Buffered), None), body(&request, true)]).await;
    assert_eq!(describe(&answers[1]), format!("body {}", stub.address));
    for (addr, path) in
        [(server.bound.extension["proxy"], "/v1/completions"), (server.bound.extension["route"], "/v1/route")]
    {
        let (status, _) = post_json(addr, path, request.clone()).await;
        assert_eq!(status, 401, "{path}");
    }
    server.stop().await;
}

pub(super) fn registration(tenant: &str, address: &str) -> RegisterRequest {
    let replica = wire::RegisteredReplica { address: address.into(), ..engine("e", "") };
    RegisterRequest {
        tenant_id: tenant.into(),
        model_id: "m".into(),
        replica: Some(replica),
        new_cache: true,
        registration_id: 1,
    }
}

#[tokio::test]
async fn checks_addresses_and_names_sidecars_of_another_tenant() {
    let server = start(&[], &[("engine_networks", "127.0.0.0/8")]).await;
    let mut client = EngineReportsClient::new(server.channel().await);
    for address in ["http://127.0.0.1:9901/quitquitquit?x=", "http://10.0.0.1:8000"] {
        let status = client.register(registration("t", address)).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument, "{address}");
    }
    client.register(registration("acme", "http://127.0.0.1:9")).await.unwrap();
    wait_until("the node is ready", async || route(&server, &prompt("m", 0)).await["reason"] == "no_engine").await;
    chosen(&server, "/v1/route", "m").await;
    let findings = findings(&server).await;
    assert!(findings.contains("producers report only \"acme\"") && findings.contains("no_engine"), "{findings}");
    server.stop().await;
}

#[tokio::test]
async fn an_unheard_rank_gets_requests_and_is_a_finding_until_it_is_reported() {
    let stub = start_engine("m");
    stub.set_page("/metrics", "vllm:num_requests_running{engine=\"0\"} 0\nvllm:num_requests_running{engine=\"1\"} 0\n");
    let server = start(&[], &[]).await;
    let address = stub.address.to_string();
    register(&server, engine("dp0", &address), &[]).await;
    let mut seed = 0;
    for rank in ["0", "1"] {
        let is_chosen = async || {
            seed += 1;
            route(&server, &prompt("m", seed)).await["headers"]["x-data-parallel-rank"] == rank
        };
        wait_until("each rank gets a request", is_chosen).await;
    }

    let heartbeat = HeartbeatRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica_id: "dp0".into(),
        epoch: server.running.node.view().engines()[0].engine.epoch,
        ranks: 2,
        ..Default::default()
    };
    let mut client = EngineReportsClient::new(server.channel().await);
    let mut is_unheard = async || {
        client.heartbeat(heartbeat.clone()).await.unwrap();
        findings(&server).await.contains("\"dp0\" (1 of 2 ranks)")
    };
    wait_until("the finding begins", &mut is_unheard).await;
    register(&server, wire::RegisteredReplica { data_parallel_rank: 1, ..engine("dp1", &address) }, &[]).await;
    wait_until("the finding ends", async || !is_unheard().await).await;
    server.stop().await;
}

#[tokio::test]
async fn engines_without_an_address_are_not_ranks_of_one_engine() {
    let server = start(&[], &[]).await;
    for (name, data_parallel_rank) in [("a-dp0", 0), ("b-dp1", 1)] {
        let replica = wire::RegisteredReplica { data_parallel_rank, address: String::new(), ..engine(name, "") };
        register(&server, replica, &[]).await;
    }
    let engines = server.running.node.view().engines();
    let replicas = prefixd_proto::engines::registered_replicas(engines.clone());
    assert_eq!(replicas.iter().map(|replica| replica.local_rank).collect::<Vec<_>>(), [None, None]);

    let heartbeat = HeartbeatRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica_id: "a-dp0".into(),
        epoch: engines[0].engine.epoch,
        ranks: 2,
        ..Default::default()
    };
    let mut client = EngineReportsClient::new(server.channel().await);
    let mut other = HeartbeatRequest { replica_id: "b-dp1".into(), ranks: 0, ..heartbeat.clone() };
    other.epoch = engines[1].engine.epoch;
    let is_unheard = async || {
        client.heartbeat(heartbeat.clone()).await.unwrap();
        client.heartbeat(other.clone()).await.unwrap();
        findings(&server).await.contains("\"a-dp0\" (1 of 2 ranks)")
    };
    wait_until("the finding", is_unheard).await;
    server.stop().await;
}

#[tokio::test]
async fn an_announced_shutdown_also_applies_to_unheard_ranks() {
    let leaving = start_engine("m");
    let metrics = "vllm:num_requests_running{engine=\"0\"} 0\nvllm:num_requests_running{engine=\"1\"} 0\n";
    leaving.set_page("/metrics", metrics);
    let other = start_engine("m");
    let server = start(&[("default", &leaving), ("default", &other)], &[]).await;
    let stop_sidecar = start_sidecar(&server, &leaving, "m").await;
    let mut seed = 0;
    let is_chosen = async || {
        seed += 1;
        route(&server, &prompt("m", seed)).await["headers"]["x-data-parallel-rank"] == "1"
    };
    wait_until("the unheard rank gets a request", is_chosen).await;
    stop_sidecar().await;
    wait_until("the engine is avoided", async || chosen(&server, "/v1/route", "m").await == addresses(&[&other])).await;
    server.stop().await;
}
