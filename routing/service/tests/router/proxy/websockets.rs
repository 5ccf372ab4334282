//! WebSockets through the proxy.

use super::engine_admin::run;
use super::records::Log;
use super::site::Site;
use axum::http::StatusCode;
use axum::response::Response;
use futures::{SinkExt, StreamExt};
use hyper::upgrade::{self, Upgraded};
use hyper_util::rt::TokioIo;
use prefixd_harness::in_process::{TIMEOUT, wait_until};
use serde_json::{Value, json};
use std::net::SocketAddr;
use tokio::task::JoinHandle;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

const UPGRADE: [(&str, &str); 2] = [("connection", "upgrade"), ("upgrade", "websocket")];
const TOKENS: &str = "a infer:default name=a salt=a\nb infer:default\nc report:default";

type Socket = WebSocketStream<TokioIo<Upgraded>>;

fn handshake(site: &Site, path: &str, key: &str) -> JoinHandle<Response> {
    let headers = [
        ("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA=="),
        ("sec-websocket-extensions", "permessage-deflate"),
        ("x-api-key", key),
        ("x-request-id", key),
    ];
    site.send("GET", path, &[&UPGRADE[..], &headers].concat(), "")
}

/// Both ends of a WebSocket.
struct Pair {
    client: Socket,
    engine: Socket,
    address: SocketAddr,
}

impl Pair {
    async fn open(site: &mut Site, path: &str, key: &str) -> Self {
        let call = handshake(site, path, key);
        let mut arrival = site.arrival().await;
        assert!(!arrival.request.headers().contains_key("sec-websocket-extensions"));
        let address = arrival.engine;
        let engine = upgrade::on(&mut arrival.request);
        arrival.answer((StatusCode::SWITCHING_PROTOCOLS, UPGRADE)).await;
        let client = upgrade::on(call.await.unwrap());
        Self {
            client: Socket::from_raw_socket(TokioIo::new(client.await.unwrap()), Role::Client, None).await,
            engine: Socket::from_raw_socket(TokioIo::new(engine.await.unwrap()), Role::Server, None).await,
            address,
        }
    }

    /// Returns what the engine gets of a client's message.
    async fn request(&mut self, message: Value) -> Value {
        self.client.send(message.to_string().into()).await.unwrap();
        next_json(&mut self.engine).await
    }

    async fn respond(&mut self) {
        let usage = json!({"input_tokens": 9, "output_tokens": 2});
        for event in [
            json!({"type": "response.created", "response": {"id": "resp_1"}}),
            json!({"type": "response.output_text.delta", "delta": "Yes"}),
            json!({"type": "response.completed", "response": {"id": "resp_1", "usage": usage}}),
        ] {
            self.engine.send(event.to_string().into()).await.unwrap();
            assert_eq!(next_json(&mut self.client).await, event);
        }
    }
}

async fn next(socket: &mut Socket) -> Message {
    tokio::time::timeout(TIMEOUT, socket.next()).await.unwrap().unwrap().unwrap()
}

async fn next_json(socket: &mut Socket) -> Value {
    next(socket).await.to_text().unwrap().parse().unwrap()
}

async fn close_code(mut socket: Socket) -> u16 {
    match next(&mut socket).await {
        Message::Close(Some(frame)) => frame.code.into(),
        other => panic!("{other:?} is no close frame"),
    }
}

fn create(field: &str, value: Value) -> Value {
    json!({"type": "response.create", "model": "m", "input": "Hello", field: value})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_is_426_and_does_not_count_against_the_engine() {
    let mut site = Site::with_tokens(&["m"], TOKENS, &[]).await;
    for status in [200, 403, 404, 405, 500].repeat(4) {
        let call = handshake(&site, "/v1/responses", "b");
        site.arrival().await.answer(StatusCode::from_u16(status).unwrap()).await;
        assert_eq!(call.await.unwrap().status(), 426);
    }
    site.wait_for_condition(site.engines[0], "healthy").await;
    for (path, key, status) in
        [("/v1/responses", "wrong", 401), ("/v1/responses", "c", 403), ("/sleep", "b", 403), ("/v1/realtime", "a", 426)]
    {
        assert_eq!(handshake(&site, path, key).await.unwrap().status(), status, "{path} {key}");
    }
    assert_eq!(site.send("GET", "/v1/responses", &[("x-api-key", "b")], "").await.unwrap().status(), 426);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_is_sanitized_and_recorded() {
    let log = Log::new();
    let mut site = Site::with_tokens(&["m"; 3], TOKENS, &[log.flag()]).await;
    let mut pair = Pair::open(&mut site, "/v1/responses", "a").await;
    let continued = create("previous_response_id", json!("resp_1"));
    for (id, message) in [("a.1", create("kv_transfer_params", json!({}))), ("a.2", continued.clone())] {
        let received = pair.request(message).await;
        assert!(received.get("kv_transfer_params").is_none());
        assert!(received["cache_salt"].as_str().unwrap().starts_with("prefixd-"));
        pair.respond().await;
        log.expect(id, json!({"key": "a", "engine": pair.address, "output_tokens": 2, "error": null})).await;
    }
    pair.client.close(None).await.unwrap();
    assert!(next(&mut pair.engine).await.is_close());
    drop(pair);
    log.expect("a", json!({"status": 101, "error": null})).await;

    for (message, status) in [(continued, 404), (create("response", json!({"priority": -1})), 400)] {
        let mut pair = Pair::open(&mut site, "/v1/responses", "b").await;
        pair.client.send(Message::binary(message.to_string())).await.unwrap();
        assert_eq!(next_json(&mut pair.client).await["status"], status);
        assert_eq!(close_code(pair.engine).await, 1008);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_url_names_the_model_and_audio_passes() {
    let mut site = Site::start(&["m", "org/voice"], &[]).await;
    assert_eq!(handshake(&site, "/v1/responses", "b").await.unwrap().status(), 426);
    let mut pair = Pair::open(&mut site, "/v1/realtime?model=org%2Fvoice", "b").await;
    assert_eq!(pair.address, site.engines[1]);
    let audio = Message::binary(&b"\xff{\"\0"[..]);
    pair.client.send(audio.clone()).await.unwrap();
    assert_eq!(next(&mut pair.engine).await, audio);
    drop(pair.engine);
    assert_eq!(next_json(&mut pair.client).await["error"]["code"], "engine_failed");
    assert_eq!(close_code(pair.client).await, 1011);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_closes_between_responses() {
    let mut site = Site::start(&["m"], &[]).await;
    let proxy = site.server.bound.extension["proxy"];
    let mut busy = Pair::open(&mut site, "/v1/responses", "b").await;
    busy.request(create("store", json!(false))).await;
    let idle = Pair::open(&mut site, "/v1/responses", "b").await;
    let stopped = tokio::spawn(site.server.stop());
    assert_eq!(close_code(idle.client).await, 1012);
    wait_until("a closed port", async || tokio::net::TcpStream::connect(proxy).await.is_err()).await;
    busy.respond().await;
    assert_eq!(close_code(busy.client).await, 1012);
    stopped.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_engine_is_left_between_responses() {
    let mut site = Site::with_tokens(&["m", "m"], "b infer:default\nadmin admin:default", &[]).await;
    let mut pair = Pair::open(&mut site, "/v1/responses", "b").await;
    run(&site, "drain", json!({"engine": pair.address, "deadline_seconds": 3_600})).await;
    pair.request(create("store", json!(false))).await;
    run(&site, "drain", json!({"engine": pair.address, "deadline_seconds": 0})).await;
    pair.respond().await;
    assert_eq!(close_code(pair.client).await, 1012);
    assert_ne!(Pair::open(&mut site, "/v1/responses", "b").await.address, pair.address);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_for_another_message_does_not_end_a_response() {
    let log = Log::new();
    let mut site = Site::with_tokens(&["m"], TOKENS, &[log.flag()]).await;
    let mut pair = Pair::open(&mut site, "/v1/responses", "a").await;
    for has_failed in [false, true] {
        pair.request(create("store", json!(false))).await;
        pair.request(json!({"type": "keepalive"})).await;
        pair.engine.send(json!({"type": "error"}).to_string().into()).await.unwrap();
        next(&mut pair.client).await;
        if has_failed {
            pair.request(create("store", json!(false))).await;
        }
        pair.respond().await;
    }
    log.expect("a.1", json!({"output_tokens": 2, "error": null})).await;
    log.expect("a.2", json!({"output_tokens": null, "error": "error_event"})).await;
    log.expect("a.3", json!({"output_tokens": 2, "error": null})).await;

    // The error for an earlier message ends the turn, but the usage still counts.
    pair.request(json!({"type": "keepalive"})).await;
    pair.request(create("store", json!(false))).await;
    pair.engine.send(json!({"type": "error"}).to_string().into()).await.unwrap();
    next(&mut pair.client).await;
    log.expect("a.4", json!({"error": "error_event"})).await;
    pair.respond().await;
    let series = r#"prefixd_key_tokens_total{key="a",gen_ai_token_type="output"}"#;
    wait_until(series, async || site.server.metric(series).await == Some(6.0)).await;
}
