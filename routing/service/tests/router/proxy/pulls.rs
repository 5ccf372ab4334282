//! A conversation that moves pulls its blocks from its former engine, and is answered even if the pull hangs.

use super::engine_admin::run;
use super::records::Log;
use super::site::{PEER_MODELS, Site, expect_text};
use axum::Json;
use axum::http::StatusCode;
use axum::response::Response;
use futures::future::join_all;
use prefixd_harness::in_process::wait_until;
use prefixd_routing::journal::Pattern;
use prefixd_test_support::stub_engine::Arrival;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

const CONVERSATIONS: u32 = 4;
const TOKENS: u32 = 8_192;

/// An engine with conversations, and an engine that has joined it.
struct Pair {
    site: Site,
    log: Log,
    model: &'static str,
}

/// A request at its engine.
struct Turn {
    call: JoinHandle<Response>,
    arrival: Arrival,
    params: Value,
}

impl Pair {
    async fn start(model: &'static str) -> Self {
        let log = Log::new();
        let site = Site::with_tokens(&[model; 2], "admin admin:default\nuser default\n", &[log.flag()]).await;
        join_all(site.engines.iter().map(|engine| site.show_metrics(*engine, "", 2))).await;
        let mut pair = Self { site, log, model };
        pair.drain(1).await;
        for conversation in 0..CONVERSATIONS {
            pair.send(conversation, TOKENS).await.answer().await;
        }
        run(&pair.site, "undrain", json!({"engine": pair.site.engines[1]})).await;
        pair
    }

    async fn drained(model: &'static str) -> Self {
        let pair = Self::start(model).await;
        pair.drain(0).await;
        pair
    }

    async fn drain(&self, engine: usize) {
        run(&self.site, "drain", json!({"engine": self.site.engines[engine], "deadline_seconds": 0})).await;
    }

    async fn send(&mut self, conversation: u32, tokens: u32) -> Turn {
        let body = json!({"model": self.model, "prompt": vec![conversation; tokens as usize]});
        let id = format!("{conversation}-{tokens}");
        let headers = [("x-api-key", "user"), ("x-request-id", &id)];
        let call = self.site.send("POST", "/v1/completions", &headers, body.to_string());
        self.attempt_of(call).await
    }

    async fn next_turn(&mut self, conversation: u32) -> Turn {
        self.send(conversation, TOKENS + 8).await
    }

    async fn attempt_of(&mut self, call: JoinHandle<Response>) -> Turn {
        let mut arrival = self.site.arrival().await;
        let mut body: Value = serde_json::from_slice(&arrival.body().await).unwrap();
        Turn { call, arrival, params: body["kv_transfer_params"].take() }
    }

    /// Sends the next turn of a conversation, which the second engine must pull from the first.
    async fn pull(&mut self, conversation: u32) -> Turn {
        let turn = self.next_turn(conversation).await;
        assert_eq!(turn.arrival.engine, self.site.engines[1]);
        assert_eq!(turn.params["remote_kv_source"]["remote_host"], "127.0.0.1");
        assert_eq!(turn.params["remote_kv_source"]["remote_port"], self.site.engines[0].port());
        turn
    }

    async fn show(&self, waiting: u32, blocked: u32, pulled_tokens: u32, readings: usize) {
        let text = format!(
            "vllm:num_requests_waiting {waiting}\nvllm:num_requests_waiting_by_reason{{reason=\"deferred\"}} {blocked}\n\
             vllm:prompt_tokens_cached_by_source_total{{source=\"p2p\"}} {pulled_tokens}\n"
        );
        self.site.show_metrics(self.site.engines[1], &text, readings).await;
    }

    async fn expect_outcomes(&self, outcome: &str, count: f64) {
        let series = format!("prefixd_proxy_pulls_total{{outcome=\"{outcome}\"}}");
        wait_until(&series, async || self.site.server.metric(&series).await == Some(count)).await;
    }
}

impl Turn {
    async fn answer(self) {
        self.arrival.answer("the answer").await;
        expect_text(self.call.await.unwrap().body_mut(), "the answer").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_queue_nor_a_long_answer_is_a_hung_pull() {
    let mut pair = Pair::drained(PEER_MODELS[0]).await;
    let turn = pair.pull(0).await;
    pair.show(1, 0, 0, 5).await;
    // Another request is blocked.
    pair.show(1, 1, TOKENS, 5).await;
    let usage = json!({"prompt_tokens": 8_200, "prompt_tokens_details": {"cached_tokens": 8_000}});
    turn.arrival.answer(Json(json!({"usage": usage}))).await;
    super::site::json(turn.call.await.unwrap()).await;
    let fields = json!({"attempts": 1, "pull_source": pair.site.engines[0], "pulled_tokens": 8_000});
    pair.log.expect("0-8200", fields).await;
    pair.expect_outcomes("ok", 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_pull_is_repeated_without_its_source_which_is_then_avoided() {
    let mut pair = Pair::drained(PEER_MODELS[0]).await;
    let mut whole = pair.pull(0).await;
    let stream = pair.pull(1).await;
    let events = stream.arrival.stream().await;
    pair.show(2, 2, 0, 0).await;
    for _ in 0..2 {
        let mut retry = pair.site.arrival().await;
        let body: Value = serde_json::from_slice(&retry.body().await).unwrap();
        assert_eq!(body["kv_transfer_params"], json!({"max_load_tokens": 0}));
        retry.answer("the answer").await;
    }
    whole.arrival.respond.closed().await;
    events.closed().await;
    for call in [whole.call, stream.call] {
        expect_text(call.await.unwrap().body_mut(), "the answer").await;
    }
    let fields = json!({"pull_source": null, "failed_pull_source": pair.site.engines[0], "failures": []});
    assert_eq!(pair.log.expect("0-8200", fields).await.computed[0].pattern, Some(Pattern::FailedPull));
    assert_eq!(pair.next_turn(2).await.params, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_is_avoided_after_errors_and_misses() {
    let mut pair = Pair::drained(PEER_MODELS[0]).await;
    let failing = pair.pull(0).await;
    failing.arrival.answer(StatusCode::INTERNAL_SERVER_ERROR).await;
    pair.attempt_of(failing.call).await.answer().await;
    pair.pull(1).await.answer().await;
    pair.pull(2).await.answer().await;
    pair.expect_outcomes("missed", 2.0).await;
    assert_eq!(pair.next_turn(3).await.params, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversation_moves_to_a_new_engine_until_pulls_prove_slow() {
    let mut pair = Pair::start(PEER_MODELS[0]).await;
    pair.drain(1).await;
    let _long_prefill = pair.send(CONVERSATIONS, 3 * TOKENS).await;
    run(&pair.site, "undrain", json!({"engine": pair.site.engines[1]})).await;
    pair.pull(0).await.answer().await;
    let slow = "vllm:prompt_tokens_cached_by_source_total{source=\"p2p\"} 8192\n\
                vllm:kv_offload_lookup_async_delay_seconds_sum 9\n";
    pair.site.show_metrics(pair.site.engines[1], slow, 3).await;
    pair.drain(0).await;
    assert_eq!(pair.next_turn(1).await.params, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_address_is_named_that_may_be_outside_the_pool() {
    for model in &PEER_MODELS[1..] {
        assert_eq!(Pair::drained(model).await.next_turn(0).await.params, Value::Null, "{model}");
    }
    let mut pair = Pair::start(PEER_MODELS[0]).await;
    run(&pair.site, "remove", json!({"engine": pair.site.engines[0]})).await;
    assert_eq!(pair.next_turn(0).await.params, Value::Null);
}
