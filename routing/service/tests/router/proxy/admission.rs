//! The queue at all frontends, before one engine whose cache has room for one large conversation.

use super::reload::reload;
use super::site::{SGLANG_MODEL, Site, json};
use crate::gateway::{body, part, post_json, process};
use axum::http::StatusCode;
use axum::response::Response;
use futures::FutureExt;
use prefixd_harness::findings::findings_text;
use prefixd_harness::in_process::wait_until;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{ManageEnginesRequest, StatusRequest};
use prefixd_routing_protocols::ext_proc::processing_request::Request as Part;
use prefixd_routing_protocols::ext_proc::processing_response::Response as Answer;
use prefixd_routing_protocols::ext_proc::{HeaderMap, HeaderValue, HttpHeaders};
use prefixd_test_support::certs::TestFiles;
use prefixd_test_support::stub_engine::Pieces;
use tokio::task::JoinHandle;

const WAITING: &str = "prefixd_admission_waiting_requests";
const WAITS: &str = "prefixd_admission_waits_total";
const QUERIED: &str = r#"prefixd_engine_prompt_tokens_total{kind="queried"}"#;
/// The metrics of an engine without work.
const IDLE: &str = "vllm:num_requests_running 0\nvllm:num_requests_waiting 0\n";
const NEEDED: &str = r#"prefixd_pool_needed_engines{tenant="default",pool="default",model="m",role="both"}"#;
/// The protection starts only if turns reuse three tokens for each new token.
const TURNS_FOR_EACH_NEW_CONVERSATION: usize = 4;

fn prompt(conversation: u32, tokens: u32) -> String {
    serde_json::json!({"model": "m", "prompt": vec![conversation; tokens as usize]}).to_string()
}

fn send(site: &Site, conversation: u32, tokens: u32) -> JoinHandle<Response> {
    site.send("POST", "/v1/completions", &[super::JSON], prompt(conversation, tokens))
}

/// Starts a node, and a response for conversation 1 that goes on until the result is dropped.
async fn start_full(flags: &[(&str, &str)]) -> (Site, (Pieces, Response)) {
    let mut site = Site::start(&["m"], flags).await;
    let running = fill(&mut site, &[super::JSON]).await;
    (site, running)
}

/// Lets new conversations evict conversation 1 until the node protects it. That requires counters that
/// show many computed tokens.
async fn start_protection(site: &mut Site, headers: &[(&str, &str)]) {
    let engine = site.engines[0];
    for computed_tokens in [1_000, 5_000_000] {
        let counters = format!("vllm:generation_tokens_total 0\nvllm:prompt_tokens_total {computed_tokens}\n");
        site.show_metrics(engine, &format!("{IDLE}{counters}"), 1).await;
        let is_read = async || site.server.metric(QUERIED).await == Some(computed_tokens.into());
        wait_until("the node has read the counters", is_read).await;
        pass_metrics_to_ledger(site).await;
    }
    site.show_metrics(engine, "", 1).await;
    for new_conversation in 100..130 {
        for _ in 0..TURNS_FOR_EACH_NEW_CONVERSATION {
            let turn = site.send("POST", "/v1/completions", headers, prompt(1, 75_000));
            site.answer_all(turn, StatusCode::OK).await;
        }
        let new = send(site, new_conversation, 50_000);
        wait_until("the request is answered or waits", async || {
            if let Some(arrival) = site.arrival().now_or_never() {
                arrival.answer(StatusCode::OK).await;
            }
            new.is_finished() || site.server.metric(WAITS).await > Some(0.0)
        })
        .await;
        if site.server.metric(WAITS).await > Some(0.0) {
            new.abort();
            wait_until("the queue is empty", async || site.server.metric(WAITING).await == Some(0.0)).await;
            return;
        }
    }
    panic!("no new conversation has waited");
}

/// Lists the engines. The ledger receives the latest metrics only when something uses the pools.
async fn pass_metrics_to_ledger(site: &Site) {
    let node = tonic::transport::Endpoint::from_shared(format!("http://{}", site.server.bound.node)).unwrap();
    let list = ManageEnginesRequest { tenant: None, operation: "list".into(), arguments: "{}".into() };
    AdminClient::new(node.connect_lazy()).manage_engines(list).await.unwrap();
}

/// Ends the response for conversation 1, after which the engine has no work.
async fn finish(site: &Site, running: (Pieces, Response)) {
    drop(running);
    site.show_metrics(site.engines[0], IDLE, 1).await;
}

async fn fill(site: &mut Site, headers: &[(&str, &str)]) -> (Pieces, Response) {
    wait_until("the capacity is known", async || site.server.metric(NEEDED).await == Some(0.0)).await;
    start_protection(site, headers).await;
    let call = site.send("POST", "/v1/completions", headers, prompt(1, 75_000));
    let pieces = site.arrival().await.stream().await;
    pieces.send(Ok("data".into())).await.unwrap();
    let response = call.await.unwrap();
    (pieces, response)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_holds_a_conversation_until_there_is_room() {
    let (mut site, running) = start_full(&[]).await;
    let (leaves, stays) = (send(&site, 2, 50_000), send(&site, 3, 50_000));
    wait_until("two wait", async || site.server.metric(WAITING).await == Some(2.0)).await;
    let for_cache = r#"prefixd_waiting_requests{cause="cache"}"#;
    wait_until("both are counted with their cause", async || site.server.metric(for_cache).await == Some(2.0)).await;
    let small = send(&site, 4, 1_000);
    assert_eq!(site.answer_all(small, StatusCode::OK).await.status(), StatusCode::OK);
    leaves.abort();
    wait_until("one has left", async || site.server.metric(WAITING).await == Some(1.0)).await;
    finish(&site, running).await;
    assert_eq!(site.answer_all(stays, StatusCode::OK).await.status(), StatusCode::OK);
    let queued = r#"prefixd_request_queue_seconds_sum{gen_ai_operation_name="text_completion",gen_ai_request_model="",engine="",error_type="client_closed"}"#;
    wait_until("the wait of the client that left", async || site.server.metric(queued).await > Some(0.0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_refused_after_its_timeout_and_the_route_api_never_waits() {
    let ports =
        [("route_addr", "127.0.0.1:0"), ("endpoint_picker_addr", "127.0.0.1:0"), ("endpoint_picker_tls", "false")];
    let (site, _running) = start_full(&[&ports[..], &[("admission_timeout", "500ms")]].concat()).await;
    let response = send(&site, 2, 50_000).await.unwrap();
    assert_eq!((response.status(), &response.headers()["retry-after"]), (StatusCode::TOO_MANY_REQUESTS, &10.into()));
    assert_eq!(json(response).await["error"]["code"], "overloaded");

    let path = HeaderValue { key: ":path".into(), value: "/v1/completions".into(), ..HeaderValue::default() };
    let head = HttpHeaders { headers: Some(HeaderMap { headers: vec![path] }), end_of_stream: false };
    let messages = vec![part(Part::RequestHeaders(head)), body(&prompt(3, 50_000), true)];
    let answers = process(&site.server, messages).await;
    let Some(Answer::ImmediateResponse(refusal)) = &answers[0].response else { panic!("{answers:?}") };
    assert_eq!(refusal.status.unwrap().code, 429);

    let (_, answer) = post_json(site.server.bound.extension["route"], "/v1/route", prompt(4, 50_000)).await;
    assert_eq!(answer["endpoint"], site.engines[0].to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_refused_before_the_timeout_of_its_sdk() {
    let (site, _running) = start_full(&[]).await;
    let call = site.send("POST", "/v1/completions", &[super::JSON, ("x-stainless-timeout", "0.3")], prompt(2, 50_000));
    wait_until("the request has ended", async || call.is_finished()).await;
    assert_eq!(call.await.unwrap().status(), StatusCode::TOO_MANY_REQUESTS);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_form_of_a_request_jumps_the_queue() {
    let (mut site, _running) = start_full(&[("admission_timeout", "200ms")]).await;
    let text = "word ".repeat(20_000);
    let fields: String = (0..300).map(|number| format!(r#""x{number}": 0, "#)).collect();
    for (form, body) in [
        ("many fields", format!(r#"{{"model": "m", {fields} "prompt": "{text}"}}"#)),
        ("not quite JSON", format!(r#"{{"model": "m", "seed": NaN, "prompt": "{text}"}}"#)),
        ("an invalid option", format!(r#"{{"model": "m", "truncation_side": 1, "prompt": "{text}"}}"#)),
        ("a second prompt", format!(r#"{{"model": "m", "prompt": ["a", "{text}"]}}"#)),
        ("many prompts", format!(r#"{{"model": "m", "prompt": [{} "{text}"]}}"#, r#""a", "#.repeat(20))),
        ("embeddings", format!(r#"{{"model": "m", "prompt": "a", "prompt_embeds": "{text}"}}"#)),
        ("an unlisted model", format!(r#"{{"model": "x", "prompt": "{text}"}}"#)),
        ("padding", format!(r#"{{"model": "m", "prompt": "{text}{}"}}"#, " ".repeat(500_000))),
    ] {
        let response = site.answer_all(site.send("POST", "/v1/completions", &[], body), StatusCode::OK).await;
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS, "{form}");
    }
    let tool = serde_json::json!({"type": "function", "defer_loading": true, "function": {"description": text}});
    let chat = serde_json::json!({"model": "m", "messages": [{"role": "user", "content": "a"}], "tools": [tool]});
    let call = site.send("POST", "/v1/chat/completions", &[], chat.to_string());
    assert_eq!(site.answer_all(call, StatusCode::OK).await.status(), StatusCode::TOO_MANY_REQUESTS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_that_turns_the_queue_off_releases_its_requests() {
    let files = TestFiles::new();
    let settings = files.write("settings", "");
    let mut site = Site::start(&["m"], &[("config", &settings), ("reload_interval", "20ms")]).await;
    let _running = fill(&mut site, &[super::JSON]).await;
    let held = send(&site, 2, 50_000);
    wait_until("the request waits", async || site.server.metric(WAITING).await == Some(1.0)).await;
    reload(&site, &files, "queue = false").await;
    assert_eq!(site.answer_all(held, StatusCode::OK).await.status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn vllm_gets_priorities_on_the_scale_of_its_other_clients() {
    let mut site = Site::start(&["m", SGLANG_MODEL], &[("priority_header", "x-priority")]).await;
    for (model, header, field, expected) in [
        ("m", None, None, None),
        ("m", Some(("x-priority", "9")), None, Some("-9")),
        ("m", Some(("x-priority", "-3")), None, Some("3")),
        ("m", Some(("x-priority", "9")), Some(10), Some("10")),
        ("m", Some(("x-vllm-priority", "4")), Some(10), Some("4")),
        ("m", Some(("x-vllm-priority", "-4")), None, None),
        ("m", None, Some(-10), None),
        (SGLANG_MODEL, None, Some(10), None),
    ] {
        let body = serde_json::json!({"model": model, "prompt": "a", "priority": field}).to_string();
        let call = site.send("POST", "/v1/completions", header.as_slice(), body);
        let mut arrival = site.arrival().await;
        let sent = arrival.request.headers().get("x-vllm-priority").map(|value| value.to_str().unwrap());
        assert_eq!(sent, expected, "{model} {header:?} {field:?}");
        assert!(!String::from_utf8_lossy(&arrival.body().await).contains("priority"));
        arrival.answer(StatusCode::OK).await;
        call.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_queue_a_request_can_only_go_last() {
    let mut site = Site::start(&["m"], &[("priority_header", "x-priority"), ("queue", "false")]).await;
    for (priority, has_header) in [("9", false), ("-9", true)] {
        let call = site.chat("m", &[("x-priority", priority)]);
        let arrival = site.arrival().await;
        assert_eq!(arrival.request.headers().contains_key("x-vllm-priority"), has_header);
        arrival.answer(StatusCode::OK).await;
        call.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saturated_pool_names_its_scarce_resource() {
    let (site, _running) = start_full(&[]).await;
    let _waiting = [2, 3, 4].map(|conversation| send(&site, conversation, 50_000));
    wait_until("more engines are needed", async || site.server.metric(NEEDED).await > Some(1.1)).await;
    let node = tonic::transport::Endpoint::from_shared(format!("http://{}", site.server.bound.node)).unwrap();
    wait_until("the waits have lasted long enough for a warning", async || {
        let status = AdminClient::new(node.connect_lazy()).status(StatusRequest {}).await.unwrap().into_inner();
        findings_text(&status).contains("wait for KV cache for live conversations")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_engine_refuses_only_the_busiest_key() {
    let tokens = "batch default\nperson default";
    let mut site = Site::with_tokens(&["m"], tokens, &[("max_waiting_requests", "2")]).await;
    let _call = site.chat("m", &[("x-api-key", "batch")]);
    let _running = site.arrival().await;
    site.show_metrics(site.engines[0], "vllm:num_requests_waiting 2\n", 2).await;
    let mut status_for = async |key: &str| {
        let call = site.chat("m", &[("x-api-key", key)]);
        site.answer_all(call, StatusCode::OK).await.status()
    };
    wait_until("the batch job is refused", async || status_for("batch").await == StatusCode::TOO_MANY_REQUESTS).await;
    assert_eq!(status_for("person").await, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_request_that_seems_too_long_gets_only_a_rejection_early() {
    let (mut site, running) = start_full(&[]).await;
    let too_long = |conversation: u32| {
        serde_json::json!({"model": "m", "prompt": vec![conversation; 50_000], "max_tokens": 990_000}).to_string()
    };
    let rejected = site.send("POST", "/v1/completions", &[super::JSON], too_long(2));
    site.arrival().await.answer((StatusCode::BAD_REQUEST, r#"{"error": "too long"}"#)).await;
    let response = rejected.await.unwrap();
    assert_eq!(response.status(), StatusCode::BAD_REQUEST);
    assert_eq!(json(response).await["error"], "too long");

    let accepted = site.send("POST", "/v1/completions", &[super::JSON], too_long(3));
    let trial = site.arrival().await.stream().await;
    // The stub notices a closed connection only when it writes.
    wait_until("the trial is cancelled", async || trial.send(Ok("data".into())).await.is_err()).await;
    assert!(!accepted.is_finished());
    finish(&site, running).await;
    assert_eq!(site.answer_all(accepted, StatusCode::CREATED).await.status(), StatusCode::CREATED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trial_does_not_pass_on_that_one_engine_has_lost_the_model() {
    let (mut site, running) = start_full(&[]).await;
    let body = serde_json::json!({"model": "m", "prompt": vec![2_u32; 50_000], "max_tokens": 990_000}).to_string();
    let call = site.send("POST", "/v1/completions", &[super::JSON], body);
    site.arrival().await.answer(StatusCode::NOT_FOUND).await;
    finish(&site, running).await;
    assert_eq!(site.answer_all(call, StatusCode::CREATED).await.status(), StatusCode::CREATED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_request_moves_to_the_pool_that_replaces_its_own() {
    let files = TestFiles::new();
    let mut site = super::reload::start(&files, "").await;
    let _running = fill(&mut site, &[super::JSON]).await;
    let call = send(&site, 2, 50_000);
    wait_until("the request waits", async || site.server.metric(WAITING).await == Some(1.0)).await;
    super::reload::reload(&site, &files, &format!("engines = 'renamed={}'", site.engines[1])).await;
    assert_eq!(site.answer_all(call, StatusCode::OK).await.status(), StatusCode::OK);
}
