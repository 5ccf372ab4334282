//! With `--shortest-first`, a long prompt reaches its engine in slices, and its client notices nothing.

use super::engine::{Arrival, LONG_MODEL, SELF_ORDERING_MODEL, Site, json};
use axum::Json;
use axum::http::StatusCode;
use axum::response::Response;
use prefixd_harness::in_process::wait_until;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

const LONG_TOKENS: u32 = 20_000;

fn send(site: &Site, tokens: u32, mut body: Value) -> JoinHandle<Response> {
    body["model"] = LONG_MODEL.into();
    body["prompt"] = (0..tokens).rev().collect();
    site.send("POST", "/v1/completions", &[super::JSON], body.to_string())
}

/// Starts a node that has recently had short requests.
async fn start_busy(flags: &[(&str, &str)]) -> Site {
    let mut site = Site::start(&[LONG_MODEL], &[&[("shortest_first", "*")], flags].concat()).await;
    for _ in 0..20 {
        site.answer_all(send(&site, 5, json!({})), StatusCode::OK).await;
    }
    site
}

/// A slice or a request at the engine.
struct Part {
    arrival: Arrival,
    body: Value,
    tokens: u32,
    priority: u64,
}

impl Part {
    async fn next(site: &mut Site) -> Self {
        let mut arrival = site.arrival().await;
        let body: Value = serde_json::from_slice(&arrival.body().await).unwrap();
        let tokens = body["prompt"].as_array().unwrap().len() as u32;
        let priority = arrival.request.headers()["x-vllm-priority"].to_str().unwrap().parse().unwrap();
        Self { arrival, body, tokens, priority }
    }

    /// The first two slices, the shorter one first.
    async fn first_two(site: &mut Site) -> [Self; 2] {
        let mut parts = [Self::next(site).await, Self::next(site).await];
        parts.sort_by_key(|part| part.tokens);
        parts
    }

    async fn answer(self, cached_tokens: u32) {
        self.arrival.answer(Json(completion(self.tokens, cached_tokens))).await;
    }
}

fn completion(tokens: u32, cached_tokens: u32) -> Value {
    json!({"usage": {"prompt_tokens": tokens, "prompt_tokens_details": {"cached_tokens": cached_tokens}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_prompt_overtakes_slices_and_the_usage_leaves_them_out() {
    let mut site = start_busy(&[]).await;
    let long = send(&site, LONG_TOKENS, json!({"cache_salt": "salt"}));
    let [mut current, mut next] = Part::first_two(&mut site).await;
    assert_eq!([current.tokens, next.tokens], [4_097, 8_193]);
    assert!(current.priority < next.priority);

    let short = send(&site, 5, json!({}));
    let overtaking = Part::next(&mut site).await;
    assert!(overtaking.tokens == 5 && overtaking.priority < current.priority);
    overtaking.answer(0).await;
    assert_eq!(short.await.unwrap().status(), StatusCode::OK);

    let mut cached_tokens = 32;
    loop {
        assert_eq!(current.body["cache_salt"], "salt");
        assert_eq!(current.body["model"], LONG_MODEL);
        let end = current.tokens - 1;
        current.answer(cached_tokens).await;
        cached_tokens = end;
        if next.tokens == LONG_TOKENS {
            break;
        }
        current = std::mem::replace(&mut next, Part::next(&mut site).await);
    }
    next.answer(cached_tokens).await;
    assert_eq!(json(long.await.unwrap()).await, completion(LONG_TOKENS, 32));
    assert_eq!(site.server.metric(r#"prefixd_proxy_slices_total{outcome="ok"}"#).await, Some(4.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_that_passes_the_backlog_of_another_key_is_sliced() {
    let mut site = start_busy(&[("priority_header", "x-priority")]).await;
    // The engine has a queue, but reveals no limit of its slots, which would prevent slices.
    site.show_metrics(site.engines[0], "vllm:num_requests_running 0\nvllm:num_requests_waiting 100\n", 1).await;
    let mut batch = Vec::new();
    let add_to_backlog = async || {
        let body = json!({"model": LONG_MODEL, "prompt": vec![batch.len(); 50]}).to_string();
        batch.push(site.send("POST", "/v1/completions", &[super::JSON, ("x-api-key", "batch")], body));
        site.server.metric("prefixd_admission_waiting_requests").await > Some(10.0)
    };
    wait_until("a backlog", add_to_backlog).await;
    for _ in batch {
        Part::next(&mut site).await.answer(0).await;
    }

    let _long = send(&site, LONG_TOKENS, json!({}));
    let slice = Part::next(&mut site).await;
    assert!(slice.tokens < LONG_TOKENS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_leaves_cancels_its_slices() {
    let mut site = start_busy(&[]).await;
    let long = send(&site, LONG_TOKENS, json!({}));
    let slices = Part::first_two(&mut site).await;
    long.abort();
    for mut slice in slices {
        tokio::time::timeout(super::TIMEOUT, slice.arrival.respond.closed()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_slice_fails_no_request() {
    for status in [StatusCode::BAD_REQUEST, StatusCode::INTERNAL_SERVER_ERROR] {
        let mut site = start_busy(&[]).await;
        let long = send(&site, LONG_TOKENS, json!({}));
        for slice in Part::first_two(&mut site).await {
            slice.arrival.answer(status).await;
        }
        Part::next(&mut site).await.answer(0).await;
        assert_eq!(json(long.await.unwrap()).await, completion(LONG_TOKENS, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_is_not_sliced_without_a_gain() {
    let without_short_requests = Site::start(&[LONG_MODEL], &[("shortest_first", "default")]).await;
    for (mut site, fields) in [
        (without_short_requests, json!({})),
        (start_busy(&[("shortest_first", "")]).await, json!({})),
        (start_busy(&[]).await, json!({"prompt_logprobs": 1})),
    ] {
        let _long = send(&site, LONG_TOKENS, fields);
        assert_eq!(Part::next(&mut site).await.tokens, LONG_TOKENS);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_without_exact_tokens_is_not_sliced() {
    let mut site = start_busy(&[]).await;
    let body = json!({"model": LONG_MODEL, "prompt": "word ".repeat(20_000)}).to_string();
    let _long = site.send("POST", "/v1/completions", &[super::JSON], body.clone());
    assert_eq!(site.arrival().await.body().await, body);
    let series = r#"prefixd_proxy_unsliced_prompts_total{reason="unknown_tokens"}"#;
    assert_eq!(site.server.metric(series).await, Some(1.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_with_its_own_order_is_left_alone() {
    let mut site = Site::start(&[SELF_ORDERING_MODEL], &[("shortest_first", "*")]).await;
    let until_settings_are_read = async {
        loop {
            let _call = site.chat(SELF_ORDERING_MODEL, &[]);
            let arrival = site.arrival().await;
            if !arrival.request.headers().contains_key("x-vllm-priority") {
                break;
            }
            arrival.answer(StatusCode::OK).await;
        }
    };
    tokio::time::timeout(super::TIMEOUT, until_settings_are_read).await.unwrap();
}
