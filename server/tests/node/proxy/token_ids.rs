//! The token ids that the proxy passes on, so that an engine tokenizes a prompt once.

use crate::gateway::{engine, register};
use axum::Json;
use axum::http::Uri;
use axum::routing::{get, post};
use prefixd_harness::in_process::{Server, TIMEOUT, wait_until};
use prefixd_net::http_client::HttpClient;
use prefixd_proto::inferencecache::RegisteredReplica;
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";
const PROMPT_TOKENS: usize = 300;

/// An engine that renders every prompt as a repetition of one token.
#[derive(Copy, Clone)]
struct Vllm {
    version: &'static str,
    token: u32,
}

const USUAL: Vllm = Vllm { version: "0.32.0", token: 1 };

/// Starts a node whose engines answer with their own token, and with the `kv_transfer_params` that they got.
async fn start(engines: &[Vllm]) -> Server {
    let flags = [("proxy_addr", "127.0.0.1:0"), ("default_tenant", "t"), ("trust_clients", "true")];
    let server = Server::start_with(&flags).await;
    for &Vllm { version, token } in engines {
        let models = json!({"data": [{"id": "m", "owned_by": "vllm"}]});
        let answer = async move |uri: Uri, body: String| {
            let body: Value = serde_json::from_str(&body).unwrap();
            if uri.path().ends_with("/render") {
                return Json(json!({"token_ids": vec![token; PROMPT_TOKENS]}));
            }
            Json(json!({"token": token, "params": body["kv_transfer_params"]}))
        };
        let routes = axum::Router::new()
            .route("/health", get(async || ()))
            .route("/v1/models", get(async || Json(models)))
            .route("/v1/{*path}", post(answer));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(listener, routes).into_future());
        register(&server, RegisteredReplica { engine_version: version.into(), ..engine(&address, &address) }, &[])
            .await;
        let series = format!(r#"prefixd_engine_condition{{tenant="t",endpoint="{address}",condition="healthy"}}"#);
        wait_until(&series, async || server.metric(&series).await.is_some()).await;
    }
    server
}

/// Sends a new prompt with further fields.
async fn ask(server: &Server, path: &str, mut body: Value) -> Value {
    let field = if path == "/v1/responses" { "input" } else { "messages" };
    let unique = format!("{:?}", std::time::Instant::now());
    body["model"] = json!("m");
    body["cache_salt"] = json!(unique);
    if body[field].is_null() {
        body[field] = json!([{"role": "user", "content": unique}]);
    }
    let url = server.bound.proxy.unwrap().into();
    let response = HttpClient::default().post(&url, path, body.to_string()).send(TIMEOUT).await.unwrap();
    assert_eq!(response.status, 200);
    serde_json::from_slice(&response.body).unwrap()
}

#[tokio::test]
async fn ids_are_passed_on_unless_the_response_would_change() {
    let server = start(&[USUAL]).await;
    let ids = json!({"prompt_token_ids": vec![USUAL.token; PROMPT_TOKENS]});
    for path in [CHAT, "/v1/messages", "/v1/responses"] {
        wait_until(path, async || ask(&server, path, json!({"echo": false})).await["params"] == ids).await;
    }
    for fields in [
        json!({"echo": true}),
        json!({"return_prompt_text": 1}),
        json!({"enable_response_messages": true}),
        json!({"truncate_prompt_tokens": 500}),
        json!({"kv_transfer_params": {"do_remote_decode": true}}),
        json!({"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "u"}}]}]}),
    ] {
        assert_eq!(ask(&server, CHAT, fields.clone()).await["params"], fields["kv_transfer_params"], "{fields}");
    }
}

#[tokio::test]
async fn an_engine_gets_only_ids_that_it_would_render_itself() {
    let unknown_version = Vllm { version: "0.31.0", token: 3 };
    let server = start(&[USUAL, Vllm { token: 2, ..USUAL }, unknown_version]).await;
    for _ in 0..50 {
        let answer = ask(&server, CHAT, json!({})).await;
        if !answer["params"].is_null() {
            assert_eq!(answer["params"]["prompt_token_ids"][0], answer["token"]);
            assert_ne!(answer["token"], unknown_version.token);
        }
    }
}

#[tokio::test]
async fn equal_engines_get_each_other_s_ids() {
    let server = start(&[USUAL; 4]).await;
    wait_until("ids in 12 requests in a row", async || {
        for _ in 0..12 {
            if ask(&server, CHAT, json!({})).await["params"].is_null() {
                return false;
            }
        }
        true
    })
    .await;
}
