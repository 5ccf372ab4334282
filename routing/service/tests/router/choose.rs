//! Choose and ReportProgress on the gRPC port. Unless a test says otherwise, the node has no setting of the router.

use super::gateway::{engine, register};
use super::*;
use futures::future::join_all;
use prefixd_index::fingerprint;
use prefixd_proto::DRY_RUN_HEADER;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{FindAncestorsRequest, Orphan, RegisterRequest};
use prefixd_proto::gateway::gateway_client::GatewayClient;
use prefixd_proto::gateway::progress::Event;
use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, FailedAttempt, Progress, ReportProgressRequest};
use prefixd_test_support::model::{BEGIN, END, write_model};
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::net::TcpListener;
use tonic::{Code, Request};

const CHAT: &str = "/v1/chat/completions";
const ASKED: &str = "prefixd_lookup_prompt_tokens_total{kind=\"asked\"}";
const MATCHED: &str = "prefixd_lookup_prompt_tokens_total{kind=\"matched\"}";

/// A node with the engines `a` and `b`, which accept no connection. `a` has the chat whose message is [`text`].
struct Fleet {
    server: Server,
    engines: [TcpListener; 2],
}

impl Fleet {
    async fn start(flags: &[(&str, &str)]) -> Self {
        let server = start_node(flags).await;
        let engines = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        for (name, listener) in ["a", "b"].into_iter().zip(&engines) {
            listener.set_nonblocking(true).unwrap();
            let cached = if name == "a" { tokens() } else { vec![999; 4] };
            register(&server, engine(name, &listener.local_addr().unwrap().to_string()), &cached).await;
        }
        Self { server, engines }
    }

    async fn choose(&self, request: ChooseRequest) -> ChooseResponse {
        GatewayClient::new(self.server.channel().await).choose(request).await.unwrap().into_inner()
    }

    async fn report(&self, request_id: u64, event: Event, response_id: &str) {
        self.send(Progress { request_id, event: event.into(), response_id: response_id.into(), ..Default::default() })
            .await;
    }

    async fn complete_with_usage(&self, request_id: u64, prompt_tokens: u32) {
        self.send(Progress { request_id, event: Event::Completed.into(), prompt_tokens, ..Default::default() }).await;
    }

    async fn send(&self, progress: Progress) {
        let request = ReportProgressRequest { tenant_id: "t".into(), progress: vec![progress] };
        GatewayClient::new(self.server.channel().await).report_progress(request).await.unwrap();
    }

    /// Chooses until the answer is exact. The cached chat of `a` confirms the tokens of its API.
    async fn wait_until_exact(&self, request: &ChooseRequest) {
        let is_exact = async || {
            let request = ChooseRequest { request_id: new_request().request_id, ..request.clone() };
            self.choose(request).await.is_exact
        };
        wait_until("the index confirms the tokens", is_exact).await;
    }

    /// Waits until the journal has this number of requests.
    async fn overview_of(&self, requests: u64) -> RouterOverview {
        wait_until("the records", async || overview(&self.server).await.requests.totals.requests == requests).await;
        overview(&self.server).await
    }

    async fn responses(&self, outcome: &str) -> Option<f64> {
        self.server.metric(&format!("prefixd_route_responses_total{{outcome=\"{outcome}\"}}")).await
    }

    async fn stop(self) {
        self.server.stop().await;
        for listener in self.engines {
            assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "the node contacted an engine");
        }
    }
}

fn text() -> String {
    (0..80).map(|number| format!("w{number} ")).collect()
}

fn tokens() -> Vec<u32> {
    [BEGIN].into_iter().chain(0..80).chain([END]).collect()
}

fn new_request() -> ChooseRequest {
    ChooseRequest { tenant_id: "t".into(), request_id: rand::random::<u64>() | 1, ..Default::default() }
}

fn of_body(path: &str, body: &Value) -> ChooseRequest {
    ChooseRequest { path: path.into(), body: body.to_string().into(), ..new_request() }
}

fn of_tokens(token_ids: Vec<u32>) -> ChooseRequest {
    ChooseRequest { model: "m".into(), token_ids, ..new_request() }
}

fn chat(model: &str, text: &str) -> Value {
    json!({"model": model, "messages": [{"role": "user", "content": text}]})
}

fn replica(response: &ChooseResponse) -> &str {
    response.engine.as_ref().map_or("", |engine| &engine.replica_id)
}

#[tokio::test]
async fn the_nodes_tokenizer_serves_all_apis_and_is_exact_once_the_index_confirms_it() {
    let dir = tempfile::tempdir().unwrap();
    write_model(&dir.path().join("m"));
    let fleet = Fleet::start(&[("tokenizer_models_dir", dir.path().to_str().unwrap())]).await;
    let requests = [
        of_body(CHAT, &chat("m", &text())),
        of_body("/v1/completions", &json!({"model": "m", "prompt": format!("begin {} end", text())})),
        of_body("/v1/responses", &json!({"model": "m", "input": text()})),
        of_body("/v1/messages", &chat("m", &text())),
        of_tokens(tokens()),
        ChooseRequest { body: format!("\u{feff}{}", chat("m", &text())).into(), ..new_request() },
        ChooseRequest { model: "m".into(), ..of_body(CHAT, &chat("alias", &text())) },
    ];
    for (number, request) in requests.iter().enumerate() {
        let response = fleet.choose(request.clone()).await;
        let found = (replica(&response), &*response.reason, response.prompt_tokens, response.cached_tokens);
        assert_eq!(found, ("a", "cached_prefix", 82, 80), "{request:?}");
        assert!(number > 4 || response.is_exact == (number == 4), "only token ids are exact at once: {request:?}");
        assert!(response.prefer_this_node);
        assert_eq!(response.engine.unwrap().url, format!("http://{}", fleet.engines[0].local_addr().unwrap()));
        fleet.report(request.request_id, Event::Completed, "").await;
    }
    assert_eq!(fleet.responses("ok").await, Some(7.0));
    assert_eq!((fleet.server.metric(ASKED).await, fleet.server.metric(MATCHED).await), (Some(574.0), Some(560.0)));
    let overview = fleet.overview_of(7).await.index;
    assert_eq!((overview.traffic.lookups, overview.traffic.matched.iter().sum()), (7, 560_u64));
    assert_eq!((&*overview.summary.level, overview.has_lookups, overview.notices), ("ok", true, vec![]));
    for request in &requests {
        fleet.wait_until_exact(request).await;
    }
    fleet.stop().await;
}

#[tokio::test]
async fn reported_counts_reveal_a_wrong_template_and_a_corrected_one_needs_no_restart() {
    let dir = tempfile::tempdir().unwrap();
    write_model(&dir.path().join("other"));
    let flags = [("tokenizer_models_dir", dir.path().to_str().unwrap()), ("reload_interval", "100ms")];
    let fleet = Fleet::start(&flags).await;
    let notices = async || overview(&fleet.server).await.index.notices.concat();
    assert!(notices().await.contains("no tokenizer for m."), "{}", notices().await);

    let (folder, new) = (dir.path().join("m"), dir.path().join(".new"));
    write_model(&new);
    let template = std::fs::read_to_string(new.join("chat_template.jinja")).unwrap();
    std::fs::write(new.join("chat_template.jinja"), format!("w1 {template}")).unwrap();
    std::fs::rename(new, &folder).unwrap();
    wait_until("the tokenizer is loaded", async || notices().await.is_empty()).await;
    for _ in 0..10 {
        let request = of_body(CHAT, &chat("m", &text()));
        let response = fleet.choose(request.clone()).await;
        assert_eq!((response.prompt_tokens, response.is_exact), (83, false));
        fleet.complete_with_usage(request.request_id, 82).await;
    }
    let findings = async || {
        let findings = overview(&fleet.server).await.index.findings;
        findings.iter().map(ToString::to_string).collect::<String>()
    };
    wait_until("a finding appears", async || findings().await.contains("--chat-template")).await;
    assert!(findings().await.contains("engines of m in the tenant t"));

    std::fs::write(folder.join("chat_template.jinja"), "{% if").unwrap();
    wait_until("the error is shown", async || notices().await.contains("can't load the tokenizer files of m")).await;
    assert_eq!(fleet.choose(of_body(CHAT, &chat("m", &text()))).await.prompt_tokens, 83, "the previous version");
    std::fs::write(folder.join("chat_template.jinja"), template).unwrap();
    fleet.wait_until_exact(&of_body(CHAT, &chat("m", &text()))).await;
    wait_until("the finding ends", async || findings().await.is_empty()).await;
    fleet.stop().await;
}

#[tokio::test]
async fn without_tokens_the_estimates_follow_the_reported_counts() {
    let fleet = Fleet::start(&[]).await;
    for words in [200_u32, 900, 50, 3_000] {
        let request = of_body(CHAT, &chat("m", &"ten bytes ".repeat(words as usize)));
        let estimate = fleet.choose(request.clone()).await.prompt_tokens;
        assert_eq!(estimate.abs_diff(words) <= words / 20, words != 200, "{estimate} instead of {words}");
        fleet.complete_with_usage(request.request_id, words).await;
    }
    fleet.stop().await;
}

#[tokio::test]
async fn a_request_with_a_retry_has_one_record_without_its_text() {
    let dir = tempfile::tempdir().unwrap();
    let [log, trace] = ["log", "trace"].map(|name| dir.path().join(name));
    let fleet = Fleet::start(&[("access_log", log.to_str().unwrap()), ("record_trace", trace.to_str().unwrap())]).await;
    let named = || ChooseRequest {
        log_id: "../a".into(),
        client: "team".into(),
        ..of_body("/v1/chat/completions?key=secret", &chat("m", "secret"))
    };
    let first = ChooseRequest { allowed_engines: vec!["a".into()], ..named() };
    let failed_attempts = ["a", "invented"].map(|name| FailedAttempt { replica_id: name.into(), status: 503 }).into();
    let second = ChooseRequest { excluded_engines: vec!["a".into()], failed_attempts, elapsed_ms: 700, ..named() };
    for request in [&first, &second] {
        fleet.choose(request.clone()).await;
    }
    let event = Event::Failed.into();
    fleet
        .send(Progress { request_id: first.request_id, event, status: 503, is_retried: true, ..Default::default() })
        .await;
    fleet.report(second.request_id, Event::FirstToken, "").await;
    let usage = Progress { prompt_tokens: 40, cached_tokens: Some(16), output_tokens: Some(9), ..Default::default() };
    fleet.send(Progress { request_id: second.request_id, event: Event::Completed.into(), ..usage }).await;

    let shown = fleet.overview_of(1).await;
    let mut errors = Vec::from_iter(shown.index.engines.iter().map(|row| (&*row.replica, row.errors)));
    errors.sort();
    assert_eq!((errors, shown.requests.totals.errors), (vec![("a", Some(1)), ("b", Some(0))], 0));
    let (status, _, found) = fleet.server.internal("GET", "/requests?id=..%2Fa", "").await;
    let found: Value = serde_json::from_str(&found).unwrap();
    assert_eq!((status, &found["candidates"][0]["replica"]), (200, &json!("b")));
    fleet.stop().await;
    let text = std::fs::read_to_string(log).unwrap();
    let line: Value = serde_json::from_str(&text).unwrap();
    let expected = json!({
        "id": "../a", "key": "team", "engine": "b", "status": 200, "error": null, "attempts": 2, "retry_us": 700_000,
        "failures": [{"engine": "a", "status": 503}], "prompt_tokens": 40, "cached_tokens": 16, "output_tokens": 9,
    });
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(line[field], *value, "{field}");
    }
    assert!(line["first_token_us"].as_u64() >= Some(700_000) && !text.contains("secret"), "{text}");
}

#[tokio::test]
async fn a_long_name_is_routed_and_recorded_as_a_hash() {
    let fleet = Fleet::start(&[]).await;
    let long = || "token".repeat(1_000);
    let request = ChooseRequest { client: long(), session: long(), log_id: long(), ..of_tokens(tokens()) };
    assert_eq!(replica(&fleet.choose(request.clone()).await), "a");
    fleet.report(request.request_id, Event::Cancelled, "").await;
    let record = fleet.overview_of(1).await.latest.remove(0).record;
    assert_eq!((&record.id, record.error.as_deref()), (&format!("{:016x}", request.request_id), Some("client_closed")));
    assert!(!record.key.as_ref().unwrap().contains("token"));
    fleet.stop().await;
}

#[tokio::test]
async fn only_a_hit_confirms_a_form_of_request_and_any_other_length_refutes_it() {
    let dir = tempfile::tempdir().unwrap();
    write_model(&dir.path().join("m"));
    let fleet = Fleet::start(&[("tokenizer_models_dir", dir.path().to_str().unwrap())]).await;
    // Its question is too short for the index to confirm it.
    let short =
        json!({"model": "m", "messages": [{"role": "system", "content": text()}, {"role": "user", "content": "w1"}]});
    let mut with_tools = short.clone();
    with_tools["tools"] = json!([{"type": "function", "function": {"name": "f", "parameters": {}}}]);
    // (body, reported usage, whether the answer is exact)
    for (number, (body, prompt_tokens, cached_tokens, is_exact)) in [
        (&short, 84, None, false),
        (&short, 84, Some(80), false),
        (&with_tools, 150, None, true),
        (&with_tools, 150, None, false),
        (&short, 9_000, None, true),
        (&short, 84, Some(80), false),
    ]
    .into_iter()
    .enumerate()
    {
        let request = ChooseRequest { allowed_engines: vec!["a".into()], ..of_body(CHAT, body) };
        assert_eq!(fleet.choose(request.clone()).await.is_exact, is_exact, "request {number}");
        let event = Event::Completed.into();
        fleet
            .send(Progress {
                request_id: request.request_id,
                event,
                prompt_tokens,
                cached_tokens,
                ..Default::default()
            })
            .await;
    }
    fleet.stop().await;
}

#[tokio::test]
async fn a_call_names_its_adapter_its_salt_and_its_engines() {
    let fleet = Fleet::start(&[]).await;
    let names = |name: &str| vec![name.to_owned()];
    let address_of_b = fleet.engines[1].local_addr().unwrap().to_string();
    // (request, reason, replica if only one is right)
    let rows = [
        (ChooseRequest { model: "sql".into(), ..of_tokens(tokens()) }, "load", None),
        (ChooseRequest { cache_salt: "salt".into(), ..of_tokens(tokens()) }, "load", None),
        (ChooseRequest { excluded_engines: names("a"), ..of_tokens(tokens()) }, "load", Some("b")),
        (ChooseRequest { allowed_engines: names(&address_of_b), ..of_tokens(vec![7; 9]) }, "load", Some("b")),
        (ChooseRequest { path: CHAT.into(), body: "{".into(), ..new_request() }, "unknown_body", None),
        (ChooseRequest { model: "m".into(), body: "not JSON".into(), ..new_request() }, "unknown_body", None),
        (of_body(CHAT, &chat("other", "hi")), "unknown_model", Some("")),
        (ChooseRequest { pool: "canary".into(), ..of_tokens(tokens()) }, "unknown_pool", Some("")),
        (ChooseRequest { tenant_id: "other".into(), ..of_tokens(tokens()) }, "no_engine", Some("")),
    ];
    for (request, reason, expected) in rows {
        let response = fleet.choose(request.clone()).await;
        assert_eq!(response.reason, reason, "{request:?}");
        assert_eq!(replica(&response), expected.unwrap_or(replica(&response)), "{request:?}");
        assert_eq!(response.engine.is_none(), expected == Some(""), "{request:?}");
    }
    fleet.stop().await;
}

#[tokio::test]
async fn a_request_without_a_body_reaches_an_engine_of_any_model() {
    let fleet = Fleet::start(&[]).await;
    let registration = RegisterRequest {
        tenant_id: "t".into(),
        model_id: "other".into(),
        replica: Some(engine("c", "127.0.0.1:9")),
        new_cache: true,
        registration_id: 1,
    };
    EngineReportsClient::new(fleet.server.channel().await).register(registration).await.unwrap();
    let has_engine = async || fleet.choose(of_body(CHAT, &chat("other", "hi"))).await.engine.is_some();
    wait_until("the second model is known", has_engine).await;

    let response = fleet.choose(ChooseRequest { path: "/v1/models".into(), ..new_request() }).await;
    assert_eq!((response.reason.as_str(), response.engine.is_some()), ("no_prompt", true));
    let unreadable = ChooseRequest { path: CHAT.into(), body: "{".into(), ..new_request() };
    assert_eq!(fleet.choose(unreadable).await.engine, None);
    fleet.stop().await;
}

#[tokio::test]
async fn the_engines_of_a_model_are_sent_whenever_they_have_changed() {
    let fleet = Fleet::start(&[]).await;
    let first = fleet.choose(ChooseRequest { excluded_engines: vec!["a".into()], ..of_tokens(tokens()) }).await;
    assert_eq!(first.engines.len(), 2);
    let knowing = || ChooseRequest { known_engines_version: first.engines_version, ..of_tokens(tokens()) };
    let second = fleet.choose(knowing()).await;
    assert_eq!((second.engines_version, second.engines.len()), (first.engines_version, 0));
    register(&fleet.server, engine("c", "127.0.0.1:9"), &[]).await;
    wait_until("the new engine is listed", async || fleet.choose(knowing()).await.engines.len() == 3).await;
    assert_eq!(fleet.choose(of_body(CHAT, &chat("other", "hi"))).await.engines_version, 0);
    fleet.stop().await;
}

#[tokio::test]
async fn refuses_invalid_fields() {
    let fleet = Fleet::start(&[]).await;
    let mut client = GatewayClient::new(fleet.server.channel().await);
    let valid = || of_tokens(tokens());
    let long = "x".repeat(1_025);
    let requests = [
        ChooseRequest { request_id: 0, ..valid() },
        ChooseRequest { tenant_id: String::new(), ..valid() },
        ChooseRequest { model: String::new(), ..valid() },
        ChooseRequest { body: "{}".into(), ..valid() },
        ChooseRequest { model: long.clone(), ..valid() },
        ChooseRequest { excluded_engines: vec![long.clone()], ..valid() },
        ChooseRequest { allowed_engines: vec![String::new(); 4_097], ..valid() },
        of_tokens(vec![1; (1 << 20) + 1]),
    ];
    for (number, request) in requests.into_iter().enumerate() {
        assert_eq!(client.choose(request).await.unwrap_err().code(), Code::InvalidArgument, "{number}");
    }
    for progress in [vec![Progress::default(); 4_097], vec![Progress { response_id: long, ..Progress::default() }]] {
        let request = ReportProgressRequest { tenant_id: "t".into(), progress };
        assert_eq!(client.report_progress(request).await.unwrap_err().code(), Code::InvalidArgument);
    }
    fleet.stop().await;
}

#[tokio::test]
async fn a_request_counts_once_and_a_dry_run_not_at_all() {
    for flags in [&[][..], &[("engine_networks", "127.0.0.0/8")]] {
        let fleet = Fleet::start(flags).await;
        if !flags.is_empty() {
            register(&fleet.server, wire::RegisteredReplica { address: String::new(), ..engine("c", "") }, &[]).await;
        }
        let mut dry_run = Request::new(of_tokens(tokens()));
        dry_run.metadata_mut().insert(DRY_RUN_HEADER, "1".parse().unwrap());
        let answer = GatewayClient::new(fleet.server.channel().await).choose(dry_run).await.unwrap();
        assert!(answer.get_ref().engine.is_some() && answer.metadata().contains_key("x-prefixd-stale-ms"));

        let request = of_tokens((0..5_000).collect());
        let answers = join_all((0..8).map(|_| fleet.choose(request.clone()))).await;
        assert!(answers.iter().all(|answer| answer.engine.is_some() && answer.engine == answers[0].engine));
        for _ in 0..2 {
            fleet.report(request.request_id, Event::Completed, "").await;
        }
        let asked = fleet.server.metric("prefixd_route_prompt_tokens_total{kind=\"asked\"}").await;
        assert_eq!((asked, fleet.responses("ok").await), (Some(5_000.0), Some(1.0)));
        let overview = fleet.overview_of(1).await.index;
        assert_eq!((overview.traffic.lookups, overview.traffic.asked.iter().sum()), (1, 5_000_u64));
        assert!(overview.findings.iter().all(|finding| finding.code.name != "no_frontend"));
        fleet.server.stop().await;
    }
}

#[tokio::test]
async fn without_tokens_conversations_stay_and_the_overview_says_what_to_set() {
    let fleet = Fleet::start(&[]).await;
    for number in 0..12 {
        let mut body = chat("m", &format!("{number} {}", text().repeat(10)));
        let first = of_body(CHAT, &body);
        let home = fleet.choose(first.clone()).await;
        fleet.report(first.request_id, Event::Completed, "").await;
        let turn = [json!({"role": "assistant", "content": "Yes"}), json!({"role": "user", "content": "More"})];
        body["messages"].as_array_mut().unwrap().extend(turn);
        let second = of_body(CHAT, &body);
        let later = fleet.choose(second.clone()).await;
        fleet.report(second.request_id, Event::Completed, "").await;
        assert_eq!((replica(&later), &*later.reason, later.is_exact), (replica(&home), "conversation", false));
    }
    let overview = overview(&fleet.server).await.index;
    assert_eq!(overview.summary.level, "ok");
    assert!(overview.notices[0].contains("24 of 24") && overview.notices[0].contains("--tokenizer-models-dir"));
    fleet.stop().await;
}

#[tokio::test]
async fn a_stored_response_is_continued_on_its_engine() {
    let fleet = Fleet::start(&[]).await;
    let body = json!({"model": "m", "input": "hi"});
    let first = ChooseRequest { excluded_engines: vec!["a".into()], ..of_body("/v1/responses", &body) };
    fleet.choose(first.clone()).await;
    fleet.report(first.request_id, Event::Completed, "resp_1").await;
    let body = json!({"model": "m", "input": "more", "previous_response_id": "resp_1"});
    let second = fleet.choose(of_body("/v1/responses", &body)).await;
    assert_eq!((replica(&second), &*second.reason), ("b", "stored_response"));
    fleet.stop().await;
}

#[tokio::test]
async fn the_other_calls_answer_the_same_after_the_first_choice() {
    let fleet = Fleet::start(&[]).await;
    let answers = async || {
        let mut client = fleet.server.client().await;
        let request = wire::LookupPdRouteRequest {
            tenant_id: "t".into(),
            model_id: "m".into(),
            token_ids: tokens(),
            ..Default::default()
        };
        let pd_route = client.lookup_pd_route(request).await.unwrap().into_inner();
        let request = wire::LookupRouteRequest { token_ids: tokens(), ..lookup("") };
        let route = client.lookup_route(request).await.unwrap().into_inner();
        let matches: Vec<_> = route.replica_scores.into_iter().map(|score| score.matched_tokens).collect();
        // A router with settings refuses the address of its own node.
        let own_address = engine("own", &fleet.server.bound.http.to_string());
        register(&fleet.server, wire::RegisteredReplica { adapters: Vec::new(), ..own_address }, &[]).await;
        (pd_route, route.reason_code, matches, fleet.server.internal("GET", "/extension/page.js", "").await.0)
    };
    let before = answers().await;
    for _ in 0..20 {
        fleet.choose(of_tokens(tokens())).await;
    }
    assert_eq!(answers().await, before);
    assert!(!fleet.server.get("/metrics").await.1.contains("prefixd_engine_condition"));
    fleet.stop().await;
}

#[tokio::test]
async fn choices_heal_the_index_and_reveal_a_wrong_model() {
    let fleet = Fleet::start(&[]).await;
    let prompt: Vec<u32> = (0..40).collect();
    let replica_id = replica(&fleet.choose(of_tokens(prompt.clone())).await).to_owned();
    let orphans =
        vec![Orphan { adapter_id: String::new(), content_hashes: vec![fingerprint::content_hash(&prompt[12..16])] }];
    let request = FindAncestorsRequest { tenant_id: "t".into(), model_id: "m".into(), replica_id, orphans };
    let found = EngineReportsClient::new(fleet.server.channel().await).find_ancestors(request).await.unwrap();
    let expected: Vec<u64> = fingerprint::chain(&prompt[..12], 4).collect();
    assert_eq!(found.into_inner().ancestors[0].prefix_hashes, expected);

    let has_finding = async || {
        fleet.choose(of_body(CHAT, &chat("typo", "hi"))).await;
        overview(&fleet.server).await.index.findings.iter().any(|finding| finding.problem.contains("\"typo\""))
    };
    wait_until("the finding", has_finding).await;
    fleet.stop().await;
}

#[tokio::test]
async fn a_prompt_whose_tokens_are_late_gets_an_engine_before_the_deadline() {
    let stub = StubEngine::with_model("m");
    stub.route("/tokenize", axum::routing::post(std::future::pending::<()>));
    let server = start_node(&[("engine_networks", "127.0.0.0/8")]).await;
    register(&server, engine("a", &stub.address.to_string()), &[]).await;
    let mut client = GatewayClient::new(server.channel().await);
    // A slow machine may need more than the time that is kept for the answer.
    let is_chosen =
        async || client.choose(of_body(CHAT, &chat("m", "hi"))).await.is_ok_and(|one| replica(one.get_ref()) == "a");
    wait_until("an engine is chosen", is_chosen).await;
    server.stop().await;
}

#[tokio::test]
async fn a_caller_needs_the_right_to_look_up_and_no_engine_gets_its_token() {
    let stub = StubEngine::with_model("m");
    stub.set_page("/tokenize", json!({"tokens": tokens()}));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("tokens");
    std::fs::write(&path, "gateway lookup:t\nsidecar report:t\nneighbor lookup:u\n").unwrap();
    let flags = [("tenant_token_file", path.to_str().unwrap()), ("engine_networks", "127.0.0.0/8")];
    let server = start_node(&flags).await;
    let mut reports = EngineReportsClient::new(server.channel().await);
    let registration = prefixd_proto::engine::RegisterRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        replica: Some(engine("a", &stub.address.to_string())),
        new_cache: true,
        registration_id: 1,
    };
    let epoch = reports.register(with_token(registration, "sidecar")).await.unwrap().into_inner().epoch;
    let update = Some(wire::CacheStateUpdate { replica_id: "a".into(), prefixes: Vec::new(), ..update("", 0) });
    let report = prefixd_proto::engine::ReportRequest { epoch, sequence: 1, update, ..Default::default() };
    reports.report(with_token(report, "sidecar")).await.unwrap();

    let mut client = GatewayClient::new(server.channel().await);
    for (token, code) in
        [("", Code::Unauthenticated), ("sidecar", Code::PermissionDenied), ("neighbor", Code::PermissionDenied)]
    {
        assert_eq!(client.choose(with_token(of_tokens(tokens()), token)).await.unwrap_err().code(), code);
        let progress = ReportProgressRequest { tenant_id: "t".into(), progress: Vec::new() };
        assert_eq!(client.report_progress(with_token(progress, token)).await.unwrap_err().code(), code);
    }
    let is_exact = async || {
        client.choose(with_token(of_body(CHAT, &chat("m", "hi")), "gateway")).await.unwrap().into_inner().is_exact
    };
    wait_until("the engine tokenizes", is_exact).await;
    assert!(stub.request_count("/tokenize") > 0);
    assert!(stub.authorizations("/tokenize").iter().all(|header| !header.contains("gateway")));
    server.stop().await;
}

#[tokio::test]
async fn a_repeated_call_does_not_predict_its_own_prompt() {
    let fleet = Fleet::start(&[]).await;
    let request = of_tokens((1_000..1_600).collect());
    for _ in 0..2 {
        assert_eq!(fleet.choose(request.clone()).await.cached_tokens, 0);
    }
    fleet.stop().await;
}

#[tokio::test]
async fn a_salt_applies_to_a_body() {
    let fleet = Fleet::start(&[]).await;
    let body = json!({"model": "m", "prompt": tokens()});
    for (salt, cached_tokens) in [("", 80), ("salt", 0)] {
        let request = ChooseRequest { cache_salt: salt.into(), ..of_body("/v1/completions", &body) };
        assert_eq!(fleet.choose(request).await.cached_tokens, cached_tokens, "{salt}");
    }
    fleet.stop().await;
}

#[tokio::test]
async fn a_lookup_of_a_prefix_that_all_engines_hold_counts_as_matched() {
    let server = start_node(&[]).await;
    for name in ["a", "b"] {
        register(&server, engine(name, &format!("{name}.invalid:8000")), &tokens()).await;
    }
    let request = prefixd_proto::inferencecache::LookupRouteRequest {
        tenant_id: "t".into(),
        model_id: "m".into(),
        hash_scheme: "vllm".into(),
        token_ids: tokens(),
        ..Default::default()
    };
    let response = server.client().await.lookup_route(request).await.unwrap().into_inner();
    assert_ne!(response.reason_code, "PREFIX_MATCH");
    assert_eq!(server.metric(MATCHED).await, Some(80.0));
    server.stop().await;
}

#[tokio::test]
async fn a_replica_without_a_registration_matches_by_the_rule_of_the_lookups() {
    let prompt: Vec<u32> = (0..20 * 16 + 1).collect();
    for (rule, cached_tokens) in [("leading-run", 0), ("deepest-block", 20 * 16)] {
        let server = start_node(&[("match_rule", rule)]).await;
        let mut report = update("", 0);
        report.prefixes.clear();
        // The index lacks the first blocks, as after the expiry of a system prompt.
        for (hash, blocks) in fingerprint::chain(&prompt, 16).zip(1..).skip(8) {
            let prefix_hash = fingerprint::to_bytes(hash).to_vec().into();
            report.prefixes.push(wire::PrefixEntry { prefix_hash, token_count: 16 * blocks, ..Default::default() });
        }
        server.client().await.report_cache_state(tokio_stream::iter([report])).await.unwrap();
        let mut gateway = GatewayClient::new(server.channel().await);
        let response = gateway.choose(of_tokens(prompt.clone())).await.unwrap().into_inner();
        assert!(response.engine.is_some(), "{rule}");
        assert_eq!(response.cached_tokens, cached_tokens, "{rule}");
        server.stop().await;
    }
}
