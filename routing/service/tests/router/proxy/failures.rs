//! What the proxy does after an engine has refused or failed a request.

use super::site::{Site, bytes, json};
use crate::start_node;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures::future::join_all;
use parking_lot::Mutex;
use prefixd_harness::in_process::{TIMEOUT, wait_until};
use prefixd_net::http_client::HttpClient;
use prefixd_net::http_stream::StreamingClient;
use prefixd_test_support::stub_engine::StubEngine;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Instant;
use tokio::task::JoinHandle;

/// Sends a chat with a first question that is long enough to be worth keeping, and so many further turns.
fn turn(site: &Site, question: usize, turns: usize) -> JoinHandle<Response> {
    let mut messages = vec![json!({"role": "user", "content": format!("{question} ").repeat(10_000)})];
    for _ in 0..turns {
        messages.push(json!({"role": "assistant", "content": "Yes."}));
        messages.push(json!({"role": "user", "content": "Go on."}));
    }
    site.send("POST", "/v1/chat/completions", &[], json!({"model": "m", "messages": messages}).to_string())
}

fn error_event() -> Response {
    ([("content-type", "text/event-stream")], "data: {\"error\": {\"code\": 503}}\n\n").into_response()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_that_refuses_fails_no_request_and_gets_few() {
    let refusals: [fn() -> Response; 5] = [
        || StatusCode::TOO_MANY_REQUESTS.into_response(),
        || StatusCode::UNAUTHORIZED.into_response(),
        || StatusCode::NOT_FOUND.into_response(),
        error_event,
        || ([("content-type", "text/event-stream")], "").into_response(),
    ];
    for refusal in refusals {
        let mut site = Site::start(&["m"; 2], &[]).await;
        let mut refused = 0;
        for question in 0..60 {
            let call = turn(&site, question, 0);
            let mut arrival = site.arrival().await;
            if arrival.engine == site.engines[0] {
                refused += 1;
                arrival.answer(refusal()).await;
                arrival = site.arrival().await;
            }
            arrival.answer("answer").await;
            assert_eq!(bytes(call.await.unwrap().into_body()).await, "answer");
        }
        assert!((1..20).contains(&refused), "{refused} of 60 requests were refused");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversation_belongs_to_the_engine_that_answered_it() {
    let mut site = Site::start(&["m"; 2], &[]).await;
    for question in 0..2 {
        let call = turn(&site, question, 0);
        site.arrival().await.answer(StatusCode::SERVICE_UNAVAILABLE).await;
        let first = site.answer_all(call, StatusCode::OK).await;
        let second = site.answer_all(turn(&site, question, 1), StatusCode::OK).await;
        assert_eq!(second.headers()["x-prefixd-engine"], first.headers()["x-prefixd-engine"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_does_not_count_if_the_client_leaves_during_the_retry() {
    let mut site = Site::start(&["m"; 2], &[]).await;
    let home = site.engines[0];
    let mut questions_at_home = Vec::new();
    for question in 10..24 {
        let call = turn(&site, question, 0);
        let arrival = site.arrival().await;
        if arrival.engine == home {
            questions_at_home.push(question);
        }
        arrival.answer("answer").await;
        bytes(call.await.unwrap().into_body()).await;
    }
    let unaffected = questions_at_home.pop().unwrap();
    for question in questions_at_home {
        let call = turn(&site, question, 1);
        site.arrival().await.answer(StatusCode::INTERNAL_SERVER_ERROR).await;
        let mut retry = site.arrival().await;
        retry.body().await;
        call.abort();
        retry.respond.closed().await;
    }
    let _call = turn(&site, unaffected, 1);
    assert_eq!(site.arrival().await.engine, home);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_crashes_engines_ends_two() {
    let mut site = Site::start(&["m"; 4], &[]).await;
    let call = turn(&site, 0, 0);
    for _ in 0..2 {
        let arrival = site.arrival().await;
        site.crash(arrival.engine);
        arrival.answer(StatusCode::INTERNAL_SERVER_ERROR).await;
    }
    let response = site.answer_all(call, StatusCode::OK).await;
    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    let repeated = site.answer_all(turn(&site, 0, 0), StatusCode::OK).await;
    assert_eq!(repeated.status(), StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(json(repeated).await["error"]["code"], "crashes_engines");
    assert_eq!(site.answer_all(turn(&site, 1, 0), StatusCode::OK).await.status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_counts_although_the_client_has_given_up() {
    let mut site = Site::start(&["m"; 4], &[]).await;
    for _ in 0..2 {
        let call = turn(&site, 0, 0);
        let mut arrival = site.arrival().await;
        arrival.body().await;
        call.abort();
        arrival.respond.closed().await;
        site.crash(arrival.engine);
        site.wait_for_condition(arrival.engine, "unhealthy").await;
    }
    let repeated = site.answer_all(turn(&site, 0, 0), StatusCode::OK).await;
    assert_eq!(repeated.status(), StatusCode::UNPROCESSABLE_ENTITY);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_all_engines_is_not_the_fault_of_a_request() {
    let mut site = Site::start(&["m"; 2], &[]).await;
    for engine in site.engines.clone() {
        site.crash(engine);
    }
    for _ in 0..3 {
        let response = site.answer_all(turn(&site, 0, 0), StatusCode::SERVICE_UNAVAILABLE).await;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_client_has_its_own_budget_of_retries() {
    /// Concurrent requests. Each takes four file descriptors.
    const BATCH: usize = 50;
    let mut site = Site::start(&["m"; 2], &[]).await;
    let other = site.chat("m", &[("authorization", "Bearer other")]);
    let other_arrival = site.arrival().await;
    let began = Instant::now();
    let mut sent = 0;
    let mut retried = 0;
    while retried == sent {
        let mut calls = Vec::new();
        let mut arrivals = Vec::new();
        for _ in 0..BATCH {
            calls.push(site.chat("m", &[("authorization", "Bearer greedy")]));
            arrivals.push(site.arrival().await);
        }
        join_all(arrivals.into_iter().map(|arrival| arrival.answer(StatusCode::TOO_MANY_REQUESTS))).await;
        for call in calls {
            retried += usize::from(site.answer_all(call, StatusCode::OK).await.status() == StatusCode::OK);
        }
        sent += BATCH;
        // The budget is a fifth of the recent requests, and 100 retries in each window of 9 to 10 seconds.
        let windows = 1 + began.elapsed().as_secs() as usize / 9;
        assert!(retried <= sent / 5 + 100 * windows, "{retried} of {sent}");
        assert!(sent < 20 * BATCH, "the budget is never exhausted");
    }
    assert!(retried >= 100, "{retried}");
    let denied = site.server.metric("prefixd_proxy_retries_total{result=\"budget_exhausted\"}").await;
    assert_eq!(denied, Some((sent - retried) as f64));
    other_arrival.answer(StatusCode::TOO_MANY_REQUESTS).await;
    assert_eq!(site.answer_all(other, StatusCode::OK).await.status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_paths_behind_one_ingress_are_two_engines() {
    let ingress = StubEngine::start();
    let host = format!("localhost:{}", ingress.address.port());
    let echo = async |request: axum::extract::Request<Body>| {
        format!("{}{}", request.headers()["host"].to_str().unwrap(), request.uri().path())
    };
    ingress.route_other_paths(axum::routing::any(echo));
    let engines = format!("http://{host}/a,http://{host}/b");
    let server = start_node(&[("engines", &engines), ("proxy_addr", "127.0.0.1:0")]).await;
    let client = HttpClient::default();
    let proxy = server.bound.extension["proxy"].into();
    let seen = Mutex::new(BTreeSet::new());
    wait_until("both engines have answered", async || {
        let response = client.post(&proxy, "/v1/embeddings", "{}").send(TIMEOUT).await.unwrap();
        if response.status == StatusCode::OK {
            seen.lock().insert(String::from_utf8_lossy(&response.body).into_owned());
        }
        seen.lock().len() == 2
    })
    .await;
    assert_eq!(seen.into_inner(), ["a", "b"].map(|path| format!("{host}/{path}/v1/embeddings")).into());
    let escape = axum::extract::Request::get("/v1/%2e%2E/../other").body(Body::empty()).unwrap();
    assert_eq!(StreamingClient::default().send(&proxy, escape).await.unwrap().status(), StatusCode::BAD_REQUEST);
}

/// Waits for the 20 seconds of silence after which requests leave a hanging engine.
#[tokio::test(flavor = "multi_thread")]
async fn a_request_leaves_a_hanging_engine_only_if_another_engine_can_answer() {
    let mut site = Site::start(&["m", "m", "single"], &[]).await;
    let staying_call = site.chat("single", &[]);
    let staying = site.arrival().await;
    site.hang(staying.engine);
    let moving_call = site.chat("m", &[]);
    let mut moving = site.arrival().await;
    site.hang(moving.engine);
    moving.body().await;
    tokio::time::timeout(3 * TIMEOUT, moving.respond.closed()).await.expect("the attempt was not cancelled");
    let moved = site.answer_all(moving_call, StatusCode::OK).await;
    assert_eq!(moved.status(), StatusCode::OK);
    assert_eq!(moved.headers()["x-prefixd-attempts"], "2");
    staying.answer(StatusCode::OK).await;
    assert_eq!(staying_call.await.unwrap().status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abort_is_retried_unless_it_has_output() {
    let mut site = Site::start(&["m"; 2], &[]).await;
    for (content, attempts) in [("Hi", "1"), ("", "2")] {
        let call = site.chat("m", &[]);
        let aborted = json!({"choices": [{"message": {"content": content}, "finish_reason": "abort"}]});
        site.arrival().await.answer(aborted.to_string()).await;
        assert_eq!(site.answer_all(call, StatusCode::OK).await.headers()["x-prefixd-attempts"], attempts);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_model_is_retried_even_if_the_node_has_learned_of_it_meanwhile() {
    let mut site = Site::start(&["m", "m"], &[]).await;
    let call = site.chat("m", &[]);
    let first = site.arrival().await;
    site.replace_model(first.engine, "other").await;
    first.answer(StatusCode::NOT_FOUND).await;
    assert_eq!(site.answer_all(call, StatusCode::OK).await.status(), StatusCode::OK);
}
