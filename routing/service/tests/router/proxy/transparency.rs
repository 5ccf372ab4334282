//! A request through the proxy equals a direct request, unless it could affect other clients.
//! `tests/engines/differential/` checks this with real engines.

use super::site::{PRIVATE_MODEL, SGLANG_MODEL, Site, json};
use super::{FORM, JSON, form};
use axum::http::StatusCode;
use serde_json::{Value, json};

const ID: &str = "x-request-id";
const CHAT: &str = "/v1/chat/completions";

#[tokio::test(flavor = "multi_thread")]
async fn a_client_names_its_request_unless_the_engine_would_abort_others_by_that_name() {
    let mut site = Site::start(&["m", SGLANG_MODEL], &[]).await;
    for (model, path, is_kept) in
        [("m", CHAT, true), ("m", "/v1/responses", true), (SGLANG_MODEL, "/v1/responses", false)]
    {
        let body = json!({"model": model, "messages": [], "input": "a", "request_id": "resp_", "rid": "0"});
        let call = site.send("POST", path, &[JSON, ("x-override-rid", "0")], body.to_string());
        let mut arrival = site.arrival().await;
        let received: Value = serde_json::from_slice(&arrival.body().await).unwrap();
        assert_eq!(received["request_id"] == "resp_", is_kept, "{model} {path}");
        assert!(received["rid"].is_null());
        assert!(!arrival.request.headers().contains_key(ID));
        assert!(!arrival.request.headers().contains_key("x-override-rid"));
        arrival.answer(StatusCode::OK).await;
        assert!(call.await.unwrap().headers().contains_key(ID));
    }
    let _call = site.send("POST", "/v1/audio/transcriptions", &[FORM, (ID, "1")], form("m"));
    assert!(!site.arrival().await.request.headers().contains_key(ID));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_path_gets_an_error_that_names_the_mistake() {
    let site = Site::start(&["m"], &[]).await;
    for (method, path, status, advice) in [
        ("POST", "/v1/v1/chat/completions", 404, "did you mean /v1/chat/completions?"),
        ("POST", "/messages", 404, "did you mean /v1/messages?"),
        ("POST", "/v1/api/chat", 404, "did you mean /api/chat?"),
        ("POST", "/jobs", 404, "--proxy-paths"),
        ("GET", CHAT, 405, "only POST"),
        ("POST", "/props", 403, "admin:"),
        ("POST", "/inference/v1/abort_requests", 403, "admin:"),
    ] {
        let response = site.send(method, path, &[], "").await.unwrap();
        assert_eq!(response.status(), status, "{path}");
        let error = json(response).await.to_string();
        assert!(error.contains(advice), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_on_which_vllm_checks_no_key_needs_a_key_that_it_accepts() {
    let mut site = Site::start(&[PRIVATE_MODEL], &[]).await;
    for (key, status) in [("Bearer wrong", 401), ("Bearer secret", 200)] {
        let call = site.send("POST", "/invocations", &[JSON, ("authorization", key)], r#"{"prompt": "a"}"#);
        assert_eq!(site.answer_all(call, StatusCode::OK).await.status(), status);
    }
    site.crash(site.engines[0]);
    site.wait_for_condition(site.engines[0], "unhealthy").await;
    let call = site.send("POST", "/invocations", &[JSON], r#"{"prompt": "a"}"#);
    assert_eq!(site.answer_all(call, StatusCode::OK).await.status(), 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_with_a_salt_is_refused_by_the_kind_that_would_ignore_it() {
    let mut site = Site::with_tokens(&["m", SGLANG_MODEL], "a infer:default salt=a", &[]).await;
    for (model, status) in [("m", 200), (SGLANG_MODEL, 403)] {
        let call = site.send("POST", "/v1/systemone", &[JSON, ("x-api-key", "a")], json!({"model": model}).to_string());
        assert_eq!(site.answer_all(call, StatusCode::OK).await.status(), status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_list_takes_no_query() {
    let mut site = Site::start(&["m"], &[]).await;
    for (method, path) in [("GET", "/models?reload=1"), ("HEAD", "/v1/models/?reload=1")] {
        let _call = site.send(method, path, &[], "");
        assert_eq!(site.arrival().await.request.uri().query(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_comes_from_the_engine_of_the_model_in_its_query() {
    let mut site = Site::start(&["a=a", "b=org/b"], &[]).await;
    let _call = site.send("GET", "/props?model=org%2Fb", &[], "");
    assert_eq!(site.arrival().await.engine, site.engines[1]);
}
