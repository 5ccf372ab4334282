//! What an engine gets of a client's request, and what one client can learn about another.

use super::site::{PRIVATE_MODEL, Site, bytes};
use crate::gateway::{body, process};
use axum::body::Body;
use axum::http::StatusCode;
use flate2::Compression;
use flate2::write::GzEncoder;
use prefixd_harness::in_process::with_token;
use prefixd_proto::gateway::gateway_client::GatewayClient;
use prefixd_proto::gateway::progress::Event;
use prefixd_proto::gateway::{ChooseRequest, ChooseResponse, Progress, ReportProgressRequest};
use prefixd_routing_protocols::ext_proc::body_mutation::Mutation;
use prefixd_routing_protocols::ext_proc::processing_response::Response as Answer;
use prefixd_test_support::certs::TestFiles;
use serde_json::{Value, json};
use std::io::Write;

const CHAT: &str = "/v1/chat/completions";
const RESPONSES: &str = "/v1/responses";

/// The body that an engine gets for a request. The engine answers with the id that it was told, if it `obeys`.
async fn at_engine(site: &mut Site, path: &str, headers: &[(&str, &str)], body: impl Into<Body>, obeys: bool) -> Value {
    let call = site.send("POST", path, headers, body);
    let mut arrival = site.arrival().await;
    let mut received: Value = serde_json::from_slice(&arrival.body().await).unwrap();
    if !obeys {
        received["request_id"] = "resp_1".into();
    }
    arrival.answer(json!({"id": received["request_id"]}).to_string()).await;
    bytes(call.await.unwrap().into_body()).await;
    received
}

#[tokio::test(flavor = "multi_thread")]
async fn instructions_for_engines_pass_only_from_trusted_clients() {
    for is_trusted in [false, true] {
        let flags = [
            ("trust_clients", &*is_trusted.to_string()),
            ("endpoint_picker_addr", "127.0.0.1:0"),
            ("endpoint_picker_tls", "false"),
        ];
        let mut site = Site::start(&["m"], &flags).await;
        let request =
            |length| format!(r#"{{"model": "m", "prompt": "{}", "kv_transfer_params": {{}}}}"#, "a".repeat(length));
        let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
        compressed.write_all(request(100_000).as_bytes()).unwrap();
        for (coding, body) in [
            ("identity", request(1).into()),
            ("identity", request(11 << 20).into()),
            ("gzip", compressed.finish().unwrap()),
        ] {
            let received = at_engine(&mut site, "/v1/completions", &[("content-encoding", coding)], body, true).await;
            assert_eq!((received.get("kv_transfer_params").is_some(), &received["model"]), (is_trusted, &json!("m")));
        }
        assert_eq!(site.chat("m", &[("content-encoding", "br")]).await.unwrap().status(), 415);
        assert_eq!(site.chat("m", &[("content-encoding", "gzip")]).await.unwrap().status(), 400);

        let answers = process(&site.server, vec![body(&request(1), true)]).await;
        let Some(Answer::RequestBody(answer)) = answers[0].response.clone() else { panic!("{answers:?}") };
        let expected = Mutation::Body(request(1).replace(r#", "kv_transfer_params": {}"#, &" ".repeat(26)).into());
        assert_eq!(
            answer.response.unwrap().body_mutation.and_then(|body| body.mutation),
            (!is_trusted).then_some(expected)
        );

        let _call = site.chat("m", &[("x-vllm-priority", "-1"), ("x-data-parallel-rank", "1")]);
        let arrival = site.arrival().await;
        assert_eq!(
            [("x-vllm-priority", "-1"), ("x-data-parallel-rank", "1")].map(|(name, sent)| arrival
                .request
                .headers()
                .get(name)
                .is_some_and(|value| value == sent)),
            [is_trusted; 2]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_with_different_salts_share_no_prompt() {
    let mut site = Site::with_tokens(&["m"], "a team-a salt=a\nb team-b salt=b\nc team-c cache=shared", &[]).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "word ".repeat(1_000)}]}).to_string();
    let salted = at_engine(&mut site, CHAT, &[("x-api-key", "a")], chat.clone(), true).await;
    for (key, is_known) in [("a", true), ("b", false), ("c", false)] {
        let response =
            site.answer_all(site.send("POST", CHAT, &[("x-api-key", key)], chat.clone()), StatusCode::OK).await;
        assert_eq!(response.headers()["x-prefixd-reason"] == "conversation", is_known, "{key}");
    }
    let copied = at_engine(&mut site, CHAT, &[("x-api-key", "b")], salted.to_string(), true).await;
    assert_ne!(copied["cache_salt"], salted["cache_salt"]);
    let forged = site.send("POST", CHAT, &[("x-api-key", "c")], salted.to_string());
    assert_eq!(site.answer_all(forged, StatusCode::OK).await.status(), StatusCode::BAD_REQUEST);
}

/// The salt that an engine gets with a chat; null if there is none.
async fn salt_at_engine(site: &mut Site, prefix: &str, key: &str) -> Value {
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "Hello"}]}).to_string();
    at_engine(site, &format!("{prefix}{CHAT}"), &[("x-api-key", key)], chat, true).await["cache_salt"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_that_share_engines_have_different_salts() {
    let tokens = "a team-a\na2 team-a\nb team-b\nany *\nshared team-b cache=shared\noperator default\n\
                  x team-a salt=team-a\ny team-b salt=team-a";
    let mut site = Site::with_tokens(&["m"], tokens, &[]).await;
    let a = salt_at_engine(&mut site, "", "a").await;
    let b = salt_at_engine(&mut site, "", "b").await;
    let x = salt_at_engine(&mut site, "", "x").await;
    assert!(a.is_string() && b.is_string() && a != b && a != x, "{a} {b} {x}");
    for (prefix, key, expected) in [
        ("", "a2", &a),
        ("/t/team-a", "any", &a),
        ("/t/team-b", "any", &b),
        ("", "y", &x),
        ("", "shared", &Value::Null),
        ("", "operator", &Value::Null),
    ] {
        assert_eq!(salt_at_engine(&mut site, prefix, key).await, *expected, "{prefix} {key}");
    }

    let refused = site.send("POST", "/api/chat", &[("x-api-key", "a")], r#"{"model": "m"}"#).await.unwrap();
    assert_eq!(refused.status(), StatusCode::FORBIDDEN);
    assert!(String::from_utf8_lossy(&bytes(refused.into_body()).await).contains("cache=shared"));
}

/// Calls Choose for a chat of the default tenant, with the token `gateway`.
async fn choose(site: &Site, chat: &Value, allowed_engines: Vec<String>) -> (u64, ChooseResponse) {
    let request_id = rand::random::<u64>() | 1;
    let request = ChooseRequest {
        tenant_id: "default".into(),
        request_id,
        path: CHAT.into(),
        body: chat.to_string().into(),
        allowed_engines,
        ..Default::default()
    };
    let response = GatewayClient::new(site.server.channel().await).choose(with_token(request, "gateway")).await;
    (request_id, response.unwrap().into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_learns_nothing_of_the_prompts_of_other_tenants() {
    let mut site = Site::with_tokens(&["m"], "a team-a\nb team-b\ngateway lookup:default", &[]).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "word ".repeat(1_000)}]});
    let salted = at_engine(&mut site, CHAT, &[("x-api-key", "a")], chat.to_string(), true).await;
    assert_eq!(choose(&site, &salted, Vec::new()).await.1.cached_tokens, 0);

    let mut other_site = Site::with_tokens(&["m"], "other team-a\nb team-b", &[]).await;
    assert_ne!(salt_at_engine(&mut other_site, "", "other").await, salted["cache_salt"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_failures_that_a_gateway_reports_take_no_engine_from_other_tenants() {
    let mut site = Site::with_tokens(&["m", "m"], "a team-a\nb team-b\ngateway lookup:default", &[]).await;
    let chat = |words| {
        let content = format!("{} ", rand::random::<u64>()).repeat(words);
        json!({"model": "m", "messages": [{"role": "user", "content": content}]})
    };
    let accused = site.engines[0].to_string();
    for _ in 0..20 {
        let (request_id, _) = choose(&site, &chat(1_000), vec![accused.clone()]).await;
        let progress = vec![Progress { request_id, event: Event::Failed.into(), status: 503, ..Default::default() }];
        let report = with_token(ReportProgressRequest { tenant_id: "default".into(), progress }, "gateway");
        GatewayClient::new(site.server.channel().await).report_progress(report).await.unwrap();
    }
    let mut share = 0;
    for _ in 0..20 {
        let call = site.send("POST", CHAT, &[("x-api-key", "a")], chat(10).to_string());
        share += usize::from(site.answer_all(call, StatusCode::OK).await.headers()["x-prefixd-engine"] == accused);
    }
    assert!(share >= 5, "the engine got {share} of 20 chats");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_tenant_has_no_salt() {
    let mut site = Site::with_tokens(&["m"], "a team\nb team\nsidecar report:other", &[]).await;
    assert_eq!(salt_at_engine(&mut site, "", "a").await, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_response_belongs_to_its_key() {
    let tokens = "old team name=a\nnew team name=a\nother team";
    let mut site = Site::with_tokens(&["m"], tokens, &[]).await;
    let mut restarted = Site::with_tokens(&["m"], tokens, &[]).await;
    for obeys in [true, false] {
        let request = r#"{"model": "m", "input": "Hello", "request_id": "resp_of_another"}"#;
        let received = at_engine(&mut site, RESPONSES, &[("x-api-key", "old")], request, obeys).await;
        let id = received["request_id"].as_str().unwrap();
        assert_ne!(id, "resp_of_another");
        let next = json!({"model": "m", "input": "Repeat", "previous_response_id": id}).to_string();
        let path = format!("{RESPONSES}/{id}");
        for (method, path, body) in
            [("GET", &*path, ""), ("POST", &format!("{path}/cancel"), ""), ("POST", RESPONSES, &next)]
        {
            let succeeds = async |site: &mut Site, key| {
                let call = site.send(method, path, &[("x-api-key", key)], body.to_owned());
                site.answer_all(call, StatusCode::OK).await.status() == StatusCode::OK
            };
            assert!(succeeds(&mut site, "new").await, "{path}");
            assert_eq!(succeeds(&mut restarted, "new").await, obeys, "{path}");
            assert!(!succeeds(&mut site, "other").await && !succeeds(&mut restarted, "other").await, "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_prompt_of_a_wrong_key_is_not_examined() {
    let files = TestFiles::new();
    let mut site = Site::start(&["m"], &[("engine_key_file", &files.write("key", "secret"))]).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "word ".repeat(1_000)}]}).to_string();
    for (key, status, reason) in [
        ("Bearer secret", StatusCode::OK, Some("no_cache_reports")),
        ("Bearer wrong", StatusCode::UNAUTHORIZED, None),
        ("Bearer secret", StatusCode::OK, Some("conversation")),
    ] {
        let response = site.answer_all(site.send("POST", CHAT, &[("authorization", key)], chat.clone()), status).await;
        assert_eq!(response.headers().get("x-prefixd-reason").map(|value| value.to_str().unwrap()), reason);
        assert_eq!(response.headers().contains_key("x-prefixd-engine"), reason.is_some());
    }
    assert_eq!(site.server.metric("prefixd_route_requests_total{reason=\"conversation\"}").await, Some(1.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preflight_has_no_prompt() {
    let mut site = Site::start(&["m"], &[]).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "word ".repeat(1_000)}]}).to_string();
    at_engine(&mut site, CHAT, &[], chat.clone(), true).await;
    let response = site.answer_all(site.send("OPTIONS", CHAT, &[], chat), StatusCode::OK).await;
    assert_eq!(response.headers()["x-prefixd-reason"], "no_prompt");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_spelling_of_a_passed_key_is_checked_separately() {
    let files = TestFiles::new();
    let mut site = Site::start(&["m"], &[("engine_key_file", &files.write("key", "secret"))]).await;
    // The engine refuses only the first spelling.
    for (key, is_accepted) in [("Bearer wrong", false), ("bearer wrong", true), ("Bearer wrong", false)] {
        let response = site.answer_all(site.chat("m", &[("authorization", key)]), StatusCode::BAD_REQUEST).await;
        assert_eq!(response.headers().contains_key("x-prefixd-reason"), is_accepted, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_whose_check_times_out_is_not_accepted() {
    let files = TestFiles::new();
    let mut site = Site::start(&["m"], &[("engine_key_file", &files.write("key", "secret"))]).await;
    let response = site.answer_all(site.chat("m", &[("authorization", "Bearer slow")]), StatusCode::BAD_REQUEST).await;
    assert!(!response.headers().contains_key("x-prefixd-reason"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_key_is_checked_for_an_engine_that_needs_none() {
    let mut site = Site::start(&["m"], &[]).await;
    let response = site.answer_all(site.chat("m", &[("authorization", "Bearer wrong")]), StatusCode::BAD_REQUEST).await;
    assert!(response.headers().contains_key("x-prefixd-reason"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_passed_key_is_checked_for_each_model() {
    let files = TestFiles::new();
    let mut site = Site::start(&["m", PRIVATE_MODEL], &[("engine_key_file", &files.write("key", "secret"))]).await;
    for (model, is_examined) in [("m", true), (PRIVATE_MODEL, false)] {
        let call = site.chat(model, &[("authorization", "Bearer public")]);
        let response = site.answer_all(call, StatusCode::BAD_REQUEST).await;
        let reason = response.headers().get("x-prefixd-reason");
        assert_eq!(reason.is_some_and(|reason| reason == "no_cache_reports"), is_examined, "{model}: {reason:?}");
    }
}
