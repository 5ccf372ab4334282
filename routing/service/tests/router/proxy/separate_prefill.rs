//! The proxy runs prefill and decode on separate engines, and answers the request when either step fails.

use super::site::{LONG_MODEL, Site, expect_text, json};
use axum::Json;
use axum::http::StatusCode;
use axum::response::Response;
use prefixd_test_support::stub_engine::Arrival;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

/// Starts a decode engine, and so many prefill engines.
async fn start(prefill_engines: usize) -> Site {
    Site::start(&[vec!["decode=long"], vec!["prefill=long"; prefill_engines]].concat(), &[]).await
}

fn send(site: &Site, tokens: u32, mut body: Value) -> JoinHandle<Response> {
    body["model"] = LONG_MODEL.into();
    body["prompt"] = (0..tokens).collect();
    site.send("POST", "/v1/completions", &[super::JSON], body.to_string())
}

fn blocks() -> Value {
    json!({
        "do_remote_prefill": true, "remote_block_ids": [[1, 2]], "remote_request_id": "r",
        "remote_engine_id": "e", "remote_host": "h", "remote_port": 5600
    })
}

fn completion(cached_tokens: u32, blocks: &Value) -> Value {
    json!({"usage": {"prompt_tokens_details": {"cached_tokens": cached_tokens}}, "kv_transfer_params": blocks})
}

async fn next(site: &mut Site) -> (Arrival, Value) {
    let mut arrival = site.arrival().await;
    let body = serde_json::from_slice(&arrival.body().await).unwrap();
    (arrival, body)
}

/// Answers the first step, and returns the second.
async fn second_step(site: &mut Site) -> Arrival {
    let (prefill, body) = next(site).await;
    assert_ne!(prefill.engine, site.engines[0]);
    assert_eq!(body["kv_transfer_params"], json!({"do_remote_decode": true}));
    assert_eq!(body["max_tokens"], 1);
    assert_eq!(body["stream"], false);
    prefill.answer(Json(completion(32, &blocks()))).await;
    let (decode, body) = next(site).await;
    assert_eq!(decode.engine, site.engines[0]);
    assert_eq!(body["kv_transfer_params"], blocks());
    assert_eq!(body["max_tokens"], Value::Null);
    decode
}

/// Expects a request without a transfer at an engine, and its answer at the client.
async fn expect_single_step(site: &mut Site, engine: usize, call: JoinHandle<Response>) {
    let (arrival, body) = loop {
        let (arrival, body) = next(site).await;
        if body["model"] == LONG_MODEL {
            break (arrival, body);
        }
    };
    assert_eq!(arrival.engine, site.engines[engine]);
    assert_eq!(body["kv_transfer_params"], Value::Null);
    arrival.answer("the answer").await;
    expect_text(call.await.unwrap().body_mut(), "the answer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_gets_the_usage_of_the_prefill_and_no_side_channel() {
    let mut site = start(1).await;
    let call = send(&site, 4_000, json!({}));
    second_step(&mut site).await.answer(Json(completion(4_000, &blocks()))).await;
    let response = call.await.unwrap();
    assert_eq!(response.headers()["x-prefixd-prefill-engine"], site.engines[1].to_string());
    assert_eq!(json(response).await, completion(32, &Value::Null));

    let next_turn = send(&site, 4_100, json!({}));
    expect_single_step(&mut site, 0, next_turn).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn some_requests_have_one_step() {
    for (tokens, fields) in [(100, json!({})), (4_000, json!({"n": 2})), (4_000, json!({"prompt_logprobs": 1}))] {
        let mut site = start(1).await;
        let call = send(&site, tokens, fields);
        expect_single_step(&mut site, 0, call).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_two_failed_prefills_the_decode_engine_computes_the_prompt() {
    let mut site = start(3).await;
    let call = send(&site, 4_000, json!({}));
    let first = site.arrival().await;
    let first_engine = first.engine;
    first.answer(StatusCode::INTERNAL_SERVER_ERROR).await;
    let second = site.arrival().await;
    assert!(second.engine != first_engine && second.engine != site.engines[0]);
    let mut without_ids = blocks();
    without_ids["remote_block_ids"] = json!([[]]);
    second.answer(Json(completion(0, &without_ids))).await;
    expect_single_step(&mut site, 0, call).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_transfer_is_repeated_without_a_prefill_engine() {
    let mut site = start(1).await;
    let call = send(&site, 4_000, json!({"stream": true}));
    let pieces = second_step(&mut site).await.stream().await;
    pieces.send(Ok("data: {\"error\": {\"code\": 500}}\n\n".into())).await.unwrap();
    expect_single_step(&mut site, 0, call).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_the_decode_engine_refuses_are_released() {
    let mut site = start(1).await;
    let call = send(&site, 4_000, json!({}));
    second_step(&mut site).await.answer((StatusCode::BAD_REQUEST, Json(blocks()))).await;
    let response = call.await.unwrap();
    assert_eq!(response.status(), StatusCode::BAD_REQUEST);
    assert!(!json(response).await.to_string().contains("remote_"));
    let (_arrival, release) = next(&mut site).await;
    assert_eq!(release["kv_transfer_params"], blocks());
}

#[tokio::test(flavor = "multi_thread")]
async fn either_engine_answers_alone_when_the_other_is_down() {
    for down in [0, 1] {
        let mut site = start(1).await;
        site.crash(site.engines[down]);
        site.wait_for_condition(site.engines[down], "unhealthy").await;
        let call = send(&site, 4_000, json!({}));
        expect_single_step(&mut site, 1 - down, call).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_crashes_two_prefill_engines_reaches_no_decode_engine() {
    let mut site = start(2).await;
    let call = send(&site, 4_000, json!({}));
    for _ in 0..2 {
        let prefill = site.arrival().await;
        site.crash(prefill.engine);
        prefill.answer(StatusCode::INTERNAL_SERVER_ERROR).await;
    }
    assert_eq!(site.answer_all(call, StatusCode::OK).await.status(), StatusCode::BAD_GATEWAY);
}
