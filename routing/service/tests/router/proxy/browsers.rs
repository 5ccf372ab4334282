//! Pages of other origins that call the proxy.

use super::site::Site;
use crate::start_node;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::any;
use prefixd_harness::browser::Browser;
use prefixd_harness::in_process::Server;
use prefixd_net::http_stream::StreamingClient;
use prefixd_test_support::certs::TestFiles;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use std::net::SocketAddr;

const ALLOW_ORIGIN: &str = "access-control-allow-origin";
const CHAT: &str = "/v1/chat/completions";
const STREAM: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"Yes\"}}]}\n\ndata: [DONE]\n\n";

/// An engine with a key that allows only pages on loopback, and serves such a page.
async fn engine(request: Request) -> Response {
    let origin = request.headers().get("origin").map_or("", |origin| origin.to_str().unwrap());
    if !origin.is_empty() && !origin.starts_with("http://127.0.0.1") {
        return StatusCode::FORBIDDEN.into_response();
    }
    let has_key = request.headers().get("authorization").is_some_and(|key| key == "Bearer secret");
    let response = match request.uri().path() {
        _ if request.method() == "OPTIONS" => {
            assert!(!has_key, "a request without a key has got the operator's key");
            [("access-control-allow-headers", "authorization,content-type")].into_response()
        }
        "/page" | "/health" => Html("<title>Chat</title>").into_response(),
        "/v1/models" if has_key => json!({"data": [{"id": "m"}]}).to_string().into_response(),
        CHAT if has_key => ([("content-type", "text/event-stream")], STREAM).into_response(),
        _ => StatusCode::NOT_FOUND.into_response(),
    };
    ([(ALLOW_ORIGIN, origin)], response).into_response()
}

/// Starts a node that requires the key `key`, and returns the address of its engine too.
async fn start() -> (Server, SocketAddr) {
    let stub = StubEngine::start();
    stub.route_other_paths(any(engine));
    let address = stub.address;
    let files = TestFiles::new();
    let server = start_node(&[
        ("engines", &address.to_string()),
        ("proxy_addr", "127.0.0.1:0"),
        ("tenant_token_file", &files.write("tokens", "key infer:default")),
        ("engine_key_file", &files.write("key", "secret")),
        ("reload_interval", "1h"),
    ])
    .await;
    (server, address)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_engines_decide_on_a_preflight_which_needs_no_key() {
    let (server, _) = start().await;
    for (origin, path, status) in [
        ("http://127.0.0.1:3000", CHAT, 200),
        ("https://other.example", CHAT, 403),
        ("http://127.0.0.1:3000", "/t/without-engines/v1/models", 204),
        ("http://127.0.0.1:3000", "/sleep", 401),
    ] {
        let request = Request::options(path).header("origin", origin).header("access-control-request-method", "POST");
        let proxy = server.bound.extension["proxy"].into();
        let response = StreamingClient::default().send(&proxy, request.body("".into()).unwrap()).await.unwrap();
        assert_eq!(response.status(), status, "{origin} {path}");
        assert_eq!(response.headers().contains_key(ALLOW_ORIGIN), status != 403, "{origin} {path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_consent_of_one_model_among_many_is_enough() {
    let mut site = Site::start(&["a", "b", "c", "d", "e", "f"], &[]).await;
    let call = site.send("OPTIONS", CHAT, &[("origin", "http://a"), ("access-control-request-method", "POST")], "");
    let _unanswered = site.arrival().await;
    for _ in 0..4 {
        site.arrival().await.answer(StatusCode::BAD_REQUEST).await;
    }
    site.arrival().await.answer([(ALLOW_ORIGIN, "*")]).await;
    assert_eq!(call.await.unwrap().status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn a_page_of_another_origin_streams_a_chat_with_a_key() {
    let (server, engine) = start().await;
    let proxy = server.bound.extension["proxy"];
    let mut browser = Browser::start().await;
    browser.open(&format!("http://{engine}/page")).await;
    browser.wait_for("document.title == 'Chat'").await;
    let chat = json!({"model": "m", "stream": true, "messages": [{"role": "user", "content": "Hello"}]}).to_string();
    for (path, key, body, expected) in [
        ("/health", "key", None, "200"),
        ("/v1/models", "key", None, r#""id":"m""#),
        (CHAT, "key", Some(&chat), STREAM),
        (CHAT, "wrong", Some(&chat), "invalid_api_key"),
    ] {
        let headers = json!({"authorization": format!("Bearer {key}"), "content-type": "application/json"});
        let options = json!({"method": if body.is_some() { "POST" } else { "GET" }, "headers": headers, "body": body});
        let script = format!(
            "fetch('http://{proxy}{path}', {options}).then(async (response) => {{
                let text = `${{response.status}} `;
                for await (const piece of response.body.pipeThrough(new TextDecoderStream())) text += piece;
                return text;
            }})"
        );
        let text = browser.value(&script).await;
        assert!(text.as_str().unwrap().contains(expected), "{path}: {text}");
    }
}
