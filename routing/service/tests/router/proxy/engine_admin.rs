//! The operations on engines over HTTP.

use super::rights::register;
use super::site::{Site, json};
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

const TOKENS: &str = "admin admin:default\nuser default\nother other,admin:other\n";

fn start(site: &Site, key: &str, operation: &str, arguments: &Value) -> JoinHandle<Response> {
    site.send("POST", &format!("/prefixd/engines/{operation}"), &[("x-api-key", key)], arguments.to_string())
}

/// Runs an operation that must succeed, and returns its first engine.
pub(super) async fn run(site: &Site, operation: &str, arguments: Value) -> Value {
    let mut outcome = json(start(site, "admin", operation, &arguments).await.unwrap()).await;
    assert!(outcome["error"].is_null(), "{operation}: {outcome}");
    outcome["engines"].get_mut(0).map(Value::take).unwrap_or_default()
}

/// Sends a turn of a conversation, and returns its engine. All conversations have the same system prompt and greeting.
async fn turn(site: &mut Site, topic: &str, earlier_turns: usize) -> Option<String> {
    let message = |role, content: &str| json!({"role": role, "content": content});
    let mut messages = vec![
        message("system", &"s".repeat(8_000)),
        message("assistant", "Hello!"),
        message("user", &topic.repeat(8_000)),
    ];
    for _ in 0..earlier_turns {
        messages.extend([message("assistant", "Yes."), message("user", "Why?")]);
    }
    let body = json!({"model": "m", "messages": messages}).to_string();
    let call = site.send("POST", "/v1/chat/completions", &[("x-api-key", "user")], body);
    let response = site.answer_all(call, StatusCode::OK).await;
    Some(response.headers().get("x-prefixd-engine")?.to_str().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_engine_keeps_only_its_conversations() {
    let mut site = Site::with_tokens(&["m", "m"], TOKENS, &[]).await;
    turn(&mut site, "a", 0).await;
    let home = turn(&mut site, "a", 1).await.unwrap();
    let drained = run(&site, "drain", json!({"engine": home, "deadline_seconds": 3_600})).await;
    assert_eq!(drained["state"], "draining");
    assert_eq!(drained["conversations"], 1);
    assert!(run(&site, "drain", json!({"engine": home})).await["seconds_left"].as_u64() > Some(3_000));
    assert!((4_000..4_100).contains(&drained["exclusive_tokens"].as_u64().unwrap()), "{drained}");

    let other = turn(&mut site, "b", 1).await.unwrap();
    assert_ne!(other, home);
    assert_eq!(turn(&mut site, "c", 0).await.unwrap(), other);
    assert_eq!(turn(&mut site, "a", 2).await.unwrap(), home);

    let ended = run(&site, "drain", json!({"engine": home, "deadline_seconds": 0})).await;
    assert!((2_000..2_600).contains(&ended["exclusive_tokens"].as_u64().unwrap()), "the system prompt counts: {ended}");
    assert_eq!(turn(&mut site, "a", 3).await.unwrap(), other);

    run(&site, "drain", json!({"engine": other, "deadline_seconds": 3_600, "force": true})).await;
    assert_eq!(turn(&mut site, "d", 0).await.unwrap(), other, "the last engine serves until its deadline");
    run(&site, "remove", json!({"engine": other, "force": true})).await;
    assert_eq!(turn(&mut site, "d", 1).await, None);
    assert_eq!(run(&site, "undrain", json!({"engine": home})).await["state"], "active");
    assert_eq!(turn(&mut site, "d", 1).await.unwrap(), home);
    assert_eq!(run(&site, "add", json!({"engine": other})).await["source"], "settings");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_healthy_engine_of_a_model_stays() {
    let site = Site::with_tokens(&["m", "m", "other"], TOKENS, &[]).await;
    let status = async |operation, engine: usize| {
        start(&site, "admin", operation, &json!({"engine": site.engines[engine]})).await.unwrap().status()
    };
    assert_eq!([status("drain", 2).await, status("remove", 2).await], [400, 400]);
    site.crash(site.engines[1]);
    site.wait_for_condition(site.engines[1], "unhealthy").await;
    assert_eq!([status("drain", 0).await, status("remove", 0).await], [409, 409]);
    assert_eq!(status("remove", 1).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_engine_joins_those_of_sidecars() {
    let site = Site::with_tokens(&["canary=m"], TOKENS, &[]).await;
    assert_eq!(run(&site, "add", json!({"engine": "127.0.0.1:7"})).await["pools"], json!(["canary"]));
    register(&site.server, "user", "default", "http://127.0.0.1:9").await.unwrap();
    let added = run(&site, "add", json!({"engine": site.engines[0], "pool": "default"})).await;
    assert_eq!(added["pools"], json!(["canary", "default"]));
    let of_sidecar = run(&site, "drain", json!({"engine": "127.0.0.1:9"})).await;
    assert_eq!(
        [&of_sidecar["pools"][0], &of_sidecar["source"], &of_sidecar["state"]],
        ["default", "sidecar", "draining"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_check_rights_and_arguments() {
    let site = Site::with_tokens(&["m"], TOKENS, &[]).await;
    register(&site.server, "other", "other", "http://127.0.0.1:9").await.unwrap();
    let engine = site.engines[0];
    for (key, operation, arguments, status) in [
        ("user", "list", json!({}), 403),
        ("other", "drain", json!({"engine": engine}), 404),
        ("other", "add", json!({"engine": "127.0.0.1:7"}), 400),
        ("admin", "add", json!({"engine": "127.0.0.1:9"}), 400),
        ("admin", "add", json!({"engine": site.server.bound.internal}), 400),
        ("admin", "add", json!({"engine": "169.254.169.254"}), 400),
        ("admin", "drain", json!({"engine": engine, "deadline_seconds": u64::MAX}), 400),
        ("admin", "drain", json!({"engine": engine, "deadline": 1}), 400),
        ("admin", "call", json!({"engine": engine, "path": "/../x"}), 400),
        ("admin", "wake", json!({}), 400),
        ("admin", "wake", json!({"pool": "none"}), 404),
    ] {
        let response = start(&site, key, operation, &arguments).await.unwrap();
        assert_eq!(response.status(), status, "{key} {operation} {arguments}");
    }
    let list = site.send("GET", "/prefixd/engines", &[("x-api-key", "admin")], Body::empty());
    assert_eq!(json(list.await.unwrap()).await["engines"][0]["state"], "active");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_reaches_every_engine_of_a_pool_and_reports_each() {
    let mut site = Site::with_tokens(&["m", "m", "m", "canary=m"], TOKENS, &[]).await;
    site.crash(site.engines[0]);
    site.wait_for_condition(site.engines[0], "unhealthy").await;
    let call = start(&site, "admin", "reset-cache", &json!({"pool": "default"}));
    let mut expected = Vec::new();
    for (status, body, ok) in [(200, "", true), (200, r#"{"success": false}"#, false), (404, "Not Found", false)] {
        let arrival = site.arrival().await;
        assert_eq!(arrival.request.headers()["authorization"], "Bearer secret");
        expected.push(json!({"engine": arrival.engine, "ok": ok, "status": status, "message": body}));
        arrival.answer((StatusCode::from_u16(status).unwrap(), body)).await;
    }
    expected.sort_by_key(|result| result["engine"].to_string());
    let response = call.await.unwrap();
    assert_eq!(response.status(), StatusCode::BAD_GATEWAY);
    assert_eq!(json(response).await["results"], json!(expected));
}
