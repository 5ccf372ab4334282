//! When engines tokenize a prompt for the proxy. Token ids serve routing, and never change a request.

use crate::gateway::{engine, register};
use crate::start_node;
use axum::Json;
use axum::http::Uri;
use axum::routing::post;
use prefixd_harness::in_process::{Server, TIMEOUT, wait_until};
use prefixd_net::http_client::HttpClient;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const CHAT: &str = "/v1/chat/completions";
const MESSAGE_TOKENS: usize = 400;

/// A node in front of engines with events. An engine answers with its number and the body that it has received.
struct Fleet {
    server: Server,
    /// The tokens that the engines have returned from `/render`.
    rendered_tokens: Arc<AtomicUsize>,
}

/// Renders each byte of the messages' texts as one token.
fn tokens_of(body: &Value) -> Vec<u32> {
    let mut tokens = Vec::new();
    for message in body["messages"].as_array().unwrap() {
        tokens.extend(message["content"].as_str().unwrap().bytes().map(u32::from));
    }
    tokens
}

/// A turn of a conversation, counted from 0.
fn turn(number: usize) -> Value {
    let mut messages = Vec::new();
    for position in 0..=2 * number {
        let role = if position % 2 == 0 { "user" } else { "assistant" };
        messages.push(json!({"role": role, "content": format!("{position:MESSAGE_TOKENS$}")}));
    }
    json!({"model": "m", "messages": messages})
}

impl Fleet {
    /// Starts an engine for each element of `caches`, which has the tokens that the engine reports as cached.
    async fn start(caches: &[&[u32]]) -> Self {
        let server = start_node(&[("proxy_addr", "127.0.0.1:0"), ("default_tenant", "t")]).await;
        let rendered_tokens = Arc::new(AtomicUsize::new(0));
        for (number, cache) in caches.iter().enumerate() {
            let rendered_tokens = Arc::clone(&rendered_tokens);
            let answer = async move |uri: Uri, body: String| {
                let body: Value = serde_json::from_str(&body).unwrap();
                if !uri.path().ends_with("/render") {
                    return Json(json!({"engine": number, "body": body}));
                }
                let tokens = tokens_of(&body);
                rendered_tokens.fetch_add(tokens.len(), Ordering::Relaxed);
                Json(json!({"token_ids": tokens}))
            };
            let stub = StubEngine::start();
            stub.set_page("/health", "");
            stub.set_page("/v1/models", json!({"data": [{"id": "m", "owned_by": "vllm"}]}));
            stub.route_other_paths(post(answer));
            let address = stub.address.to_string();
            register(&server, engine(&address, &address), cache).await;
            let series = format!(r#"prefixd_engine_condition{{tenant="t",endpoint="{address}",condition="healthy"}}"#);
            wait_until(&series, async || server.metric(&series).await.is_some()).await;
        }
        Self { server, rendered_tokens }
    }

    async fn ask(&self, path: &str, body: &Value) -> Value {
        let url = self.server.bound.extension["proxy"].into();
        let response = HttpClient::default().post(&url, path, body.to_string()).send(TIMEOUT).await.unwrap();
        assert_eq!(response.status, 200);
        serde_json::from_slice(&response.body).unwrap()
    }

    fn rendered_tokens(&self) -> usize {
        self.rendered_tokens.load(Ordering::Relaxed)
    }

    /// Sends a request, and waits until an engine has tokenized it for the node.
    async fn ask_and_tokenize(&self, path: &str, body: &Value) -> Value {
        let expected = self.rendered_tokens() + tokens_of(body).len();
        let answer = self.ask(path, body).await;
        wait_until("the tokenization", async || self.rendered_tokens() >= expected).await;
        answer
    }
}

#[tokio::test]
async fn a_tokenized_request_reaches_its_engine_unchanged() {
    let fleet = Fleet::start(&[&[], &[]]).await;
    for path in [CHAT, "/v1/messages"] {
        assert_eq!(fleet.ask_and_tokenize(path, &turn(0)).await["body"], turn(0));
    }
}

#[tokio::test]
async fn most_turns_of_a_cached_conversation_are_not_tokenized() {
    const TURNS: usize = 40;
    let whole = tokens_of(&turn(TURNS));
    let fleet = Fleet::start(&[&whole, &whole]).await;
    let mut prompt_tokens = 0;
    for number in 0..TURNS {
        fleet.ask(CHAT, &turn(number)).await;
        prompt_tokens += tokens_of(&turn(number)).len();
    }
    // Background tokenizations may be late and overlap on a busy machine, so `identify::turns` tests the exact share.
    assert!(fleet.rendered_tokens() < prompt_tokens / 2, "{} of {prompt_tokens}", fleet.rendered_tokens());
}

#[tokio::test]
async fn each_turn_of_an_evicted_conversation_is_tokenized() {
    let fleet = Fleet::start(&[&[], &[]]).await;
    for number in 0..5 {
        fleet.ask_and_tokenize(CHAT, &turn(number)).await;
    }
}

#[tokio::test]
async fn a_request_for_the_only_engine_does_not_wait_for_its_tokens() {
    let fleet = Fleet::start(&[&[]]).await;
    fleet.ask_and_tokenize(CHAT, &turn(0)).await;
    assert_eq!(fleet.server.metric("prefixd_route_tokenizations_total").await, Some(0.0));
    assert_eq!(fleet.server.metric(r#"prefixd_route_requests_total{reason="load"}"#).await, Some(1.0));
}

#[tokio::test]
async fn token_ids_for_the_native_api_of_vllm_are_routed_by_the_cache() {
    let caches: [&[u32]; 3] = [&[0; 900], &[1; 900], &[2; 900]];
    let fleet = Fleet::start(&caches).await;
    for (number, cache) in caches.iter().enumerate() {
        let body = json!({"token_ids": cache, "features": null, "sampling_params": {}});
        assert_eq!(fleet.ask("/inference/v1/generate", &body).await, json!({"engine": number, "body": body}));
    }
}

#[tokio::test]
async fn a_repeated_turn_that_was_not_tokenized_stays_on_its_engine() {
    let cached = tokens_of(&turn(1));
    let fleet = Fleet::start(&[&cached, &cached, &cached]).await;
    for number in 0..2 {
        fleet.ask_and_tokenize(CHAT, &turn(number)).await;
    }
    let mut long = turn(2);
    long["messages"][4]["content"] = "a".repeat(10_000).into();
    let first = fleet.ask(CHAT, &long).await;
    for _ in 0..3 {
        assert_eq!(fleet.ask(CHAT, &long).await["engine"], first["engine"]);
    }
}

#[tokio::test]
async fn after_a_known_system_prompt_only_a_long_message_waits_for_its_tokens() {
    let chat = |question: &str| {
        let system = json!({"role": "system", "content": "s".repeat(4_000)});
        json!({"model": "m", "messages": [system, {"role": "user", "content": question}]})
    };
    let document = chat(&"d".repeat(3_000));
    let fleet = Fleet::start(&[&tokens_of(&chat("")), &tokens_of(&document)]).await;
    let waits = async || fleet.server.metric("prefixd_route_tokenizations_total").await.unwrap();
    for question in ["Why?", "Who?", "How?"] {
        fleet.ask_and_tokenize(CHAT, &chat(question)).await;
    }
    let earlier_waits = waits().await;
    fleet.ask_and_tokenize(CHAT, &chat("When?")).await;
    assert_eq!(waits().await, earlier_waits);
    fleet.ask_and_tokenize(CHAT, &document).await;
    assert_eq!(waits().await, earlier_waits + 1.0);
}
