//! The proxy port, between a client and engines that the test plays itself.

mod admission;
mod browsers;
mod connections;
mod engine_admin;
mod failures;
mod http2;
mod keys;
mod overview;
mod pulls;
mod records;
mod reload;
mod rights;
mod roles;
mod separate_prefill;
mod site;
mod sticky;
mod token_ids;
mod transparency;
mod unlisted;
mod websockets;

use crate::start_node;
use axum::body::Body;
use axum::http::StatusCode;
use bytes::Bytes;
use prefixd_harness::in_process::{TIMEOUT, wait_until};
use prefixd_net::http_client::HttpClient;
use prefixd_net::{ALPN_HTTP, client_config, roots};
use prefixd_test_support::certs::{TestCa, TestFiles};
use prefixd_test_support::ports::reserve_addr;
use prefixd_test_support::stub_engine::body_channel;
use site::{Site, bytes, expect_text, json};
use std::collections::BTreeSet;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const JSON: (&str, &str) = ("content-type", "application/json");
const FORM: (&str, &str) = ("content-type", "multipart/form-data; boundary=b");

/// Bytes that aren't periodic in any usual size of a buffer.
fn noise(length: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..65_521u32).map(|at| b'a' + (at.wrapping_mul(at) % 23) as u8).collect();
    let mut all = period.repeat(length / period.len() + 1);
    all.truncate(length);
    all
}

fn long_chat(model: &str, length: usize) -> Bytes {
    [b"{\"messages\": [{\"content\": \"", &noise(length)[..], b"\"}], \"model\": \"", model.as_bytes(), b"\"}"]
        .concat()
        .into()
}

fn form(model: &str) -> Bytes {
    let part = |name: &str| format!("\r\n--b\r\ncontent-disposition: form-data; name=\"{name}\"\r\n\r\n").into_bytes();
    [part("file"), vec![0xff; 1 << 20], part("model"), model.into(), b"\r\n--b--\r\n".into()].concat().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_all_methods_and_bodies_unchanged() {
    let mut site = Site::start(&["m"], &[("proxy_paths", "/a/**")]).await;
    let (mut connections, trace) = (BTreeSet::new(), "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
    let small = ["GET", "DELETE", "PATCH", "OPTIONS", "PUT", "GET"]
        .map(|method| (method, "/a/x%2Fy/b?c=%20&d", JSON, Bytes::new()));
    let large = [
        ("POST", "/v1/chat/completions", JSON, "{\"model\": ".into()),
        ("POST", "/v1/chat/completions", JSON, long_chat("m", 1 << 20)),
        ("POST", "/v1/chat/completions", JSON, long_chat("m", 30 << 20)),
        ("POST", "/v1/audio/transcriptions", FORM, form("m")),
    ];
    for (method, path, kind, body) in small.into_iter().chain(large) {
        let forged = [
            ("x-prefiller-host-port", "evil:1"),
            ("x-prefixd-endpoints", "evil:1"),
            ("connection", "x-hop"),
            ("x-hop", "1"),
        ];
        let kept = [kind, ("authorization", "Bearer own"), ("traceparent", trace)];
        let call = site.send(method, path, &[&forged[..], &kept].concat(), body.clone());
        let mut arrival = site.arrival().await;
        let (request, headers) = (&arrival.request, arrival.request.headers());
        assert_eq!((request.method().as_str(), request.uri().to_string().as_str()), (method, path));
        assert!(kept.iter().all(|(name, value)| headers[*name] == value), "{headers:?}");
        assert!(forged.iter().all(|(name, _)| !headers.contains_key(*name)), "{headers:?}");
        assert!(arrival.body().await == body, "{method} {path}");
        connections.insert(arrival.from);
        arrival.answer((StatusCode::IM_A_TEAPOT, [("x-own", "1")], body.clone())).await;
        let (head, answer) = call.await.unwrap().into_parts();
        assert!(bytes(answer).await == body, "{method} {path}");
        assert_eq!((head.status, &head.headers["x-own"]), (StatusCode::IM_A_TEAPOT, &1.into()));
        assert_eq!(head.headers["x-prefixd-engine"], site.engines[0].to_string());
        assert!(head.headers.contains_key("x-prefixd-reason"));
    }
    assert!(connections.len() < 10, "no connection was used twice");
}

#[tokio::test(flavor = "multi_thread")]
async fn nginx_is_told_not_to_buffer_a_stream() {
    let mut site = Site::start(&["m"], &[]).await;
    let mut client = tokio::net::TcpStream::connect(site.server.bound.extension["proxy"]).await.unwrap();
    let body = r#"{"model": "m", "prompt": "a", "stream": true}"#;
    let length = body.len();
    let request = format!("POST /v1/completions HTTP/1.0\r\nx-test: 1\r\ncontent-length: {length}\r\n\r\n{body}");
    client.write_all(request.as_bytes()).await.unwrap();
    let pieces = site.arrival().await.stream().await;
    pieces.send(Ok("data: 1\n\n".into())).await.unwrap();
    drop(pieces);
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("x-accel-buffering: no\r\n"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_both_ways_and_cancels_when_the_client_goes() {
    let mut site = Site::start(&["m"], &[("proxy_paths", "/upload")]).await;
    let (upload, body) = body_channel();
    let call = site.send("GET", "/upload", &[("transfer-encoding", "chunked")], body);
    upload.send(Ok("up".into())).await.unwrap();
    let mut arrival = site.arrival().await;
    expect_text(arrival.request.body_mut(), "up").await;
    drop(upload);
    let events = arrival.stream().await;
    events.send(Ok("one".into())).await.unwrap();
    let mut response = call.await.unwrap();
    expect_text(response.body_mut(), "one").await;
    events.send(Ok("two".into())).await.unwrap();
    expect_text(response.body_mut(), "two").await;
    assert_eq!(site.server.metric("prefixd_proxy_requests_in_flight").await, Some(1.0));
    drop(response);
    tokio::time::timeout(TIMEOUT, events.closed()).await.expect("the stream goes on");

    let call = site.chat("m", &[]);
    let mut arrival = site.arrival().await;
    arrival.body().await;
    call.abort();
    tokio::time::timeout(TIMEOUT, arrival.respond.closed()).await.expect("the engine still computes the prompt");
    wait_until("no request in flight", async || {
        site.server.metric("prefixd_proxy_requests_in_flight").await == Some(0.0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_until_the_response_begins() {
    let mut site = Site::start(&["m"; 4], &[("proxy_paths", "/sleep")]).await;
    for body in [long_chat("m", 100), long_chat("m", 12 << 20)] {
        let call = site.send("POST", "/v1/chat/completions", &[JSON], body.clone());
        let first = site.arrival().await;
        let mut tried = BTreeSet::from([first.engine]);
        first.answer(StatusCode::SERVICE_UNAVAILABLE).await;
        let second = site.arrival().await;
        tried.insert(second.engine);
        second.stream().await.send(Err(io::Error::other("the engine dies"))).await.unwrap();
        let mut third = site.arrival().await;
        assert!(tried.insert(third.engine) && tried.len() == 3 && third.body().await == body);

        let events = third.stream().await;
        events.send(Ok("one".into())).await.unwrap();
        let mut response = call.await.unwrap();
        assert_eq!((response.status(), &response.headers()["x-prefixd-attempts"]), (StatusCode::OK, &3.into()));
        expect_text(response.body_mut(), "one").await;
        events.send(Err(io::Error::other("the engine dies"))).await.unwrap();
        assert!(axum::body::to_bytes(response.into_body(), usize::MAX).await.is_err(), "the response seems complete");
    }
    for (status, attempts) in [(StatusCode::BAD_REQUEST, 1), (StatusCode::INTERNAL_SERVER_ERROR, 3)] {
        let response = site.answer_all(site.chat("m", &[]), status).await;
        assert_eq!((response.status(), &response.headers()["x-prefixd-attempts"]), (status, &attempts.into()));
        assert_eq!(bytes(response.into_body()).await, "from the engine");
    }
    let response =
        site.answer_all(site.send("POST", "/sleep", &[], Body::empty()), StatusCode::INTERNAL_SERVER_ERROR).await;
    assert_eq!(response.headers()["x-prefixd-attempts"], "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn finds_the_pool_by_the_model() {
    let mut site = Site::start(&["a", "canary=a", "other=b"], &[]).await;
    for (path, header, body, expected) in [
        ("/v1/chat/completions", JSON, long_chat("a", 10), 0),
        ("/v1/chat/completions", ("x-prefixd-pool", "canary"), long_chat("a", 10), 1),
        ("/v1/chat/completions", JSON, long_chat("b", 10), 2),
        ("/v1/chat/completions", JSON, long_chat("b", 11 << 20), 2),
        ("/v1/audio/transcriptions", FORM, form("b"), 2),
    ] {
        let response = site.answer_all(site.send("POST", path, &[header], body), StatusCode::OK).await;
        assert_eq!(response.headers()["x-prefixd-engine"], site.engines[expected].to_string(), "{path}, {header:?}");
    }
    let response = site.answer_all(site.send("GET", "/v1/models/b", &[], Body::empty()), StatusCode::OK).await;
    assert_eq!(response.headers()["x-prefixd-engine"], site.engines[2].to_string());
    assert_eq!(site.chat("c", &[]).await.unwrap().status(), StatusCode::NOT_FOUND);
    let models = json(site.send("GET", "/v1/models", &[], Body::empty()).await.unwrap()).await;
    let model = |id| serde_json::json!({"id": id, "max_model_len": 1_000_000});
    assert_eq!(models, serde_json::json!({"object": "list", "data": [model("a"), model("b")]}));
    let refused = site.send("GET", "/v1/models", &[("authorization", "Bearer wrong")], Body::empty());
    assert_eq!(refused.await.unwrap().status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_have_the_form_of_the_api() {
    let site = Site::start(&["a", "b"], &[("proxy_timeout", "2s")]).await;
    let openai = json(site.chat("c", &[]).await.unwrap()).await;
    assert_eq!(openai["error"]["code"], "model_not_found", "{openai}");
    let anthropic = json(site.send("POST", "/v1/messages", &[], long_chat("c", 10)).await.unwrap()).await;
    assert_eq!((&anthropic["type"], &anthropic["error"]["type"]), (&"error".into(), &"not_found_error".into()));
    assert_eq!(
        json(site.chat("a", &[("x-prefixd-pool", "x")]).await.unwrap()).await["error"]["code"],
        "pool_not_found"
    );

    // The engine never responds.
    assert_eq!(site.chat("a", &[]).await.unwrap().status(), StatusCode::GATEWAY_TIMEOUT);
    let engine = site.engines[0].to_string();
    let impatient = start_node(&[("engines", &engine), ("proxy_addr", "127.0.0.1:0"), ("http_timeout", "100ms")]).await;
    let answer = crate::gateway::stall_in_the_body(impatient.bound.extension["proxy"], "/v1/completions").await;
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");

    let dead = format!("{},{}", reserve_addr(), reserve_addr());
    for (engines, status) in [("", 503), (&*dead, 502)] {
        let server = start_node(&[("engines", engines), ("proxy_addr", "127.0.0.1:0")]).await;
        let (client, url) = (HttpClient::default(), server.bound.extension["proxy"].into());
        assert_eq!(client.post(&url, "/v1/completions", "{}").status(TIMEOUT).await.unwrap(), status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_comes_back_is_refused() {
    let mut site = Site::start(&["m"], &[]).await;
    let (_call, arrival) = (site.chat("m", &[]), site.arrival().await);
    let via = ("via", arrival.request.headers()["via"].to_str().unwrap());
    assert_eq!(site.chat("m", &[via]).await.unwrap().status(), StatusCode::LOOP_DETECTED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_token_is_replaced_by_the_key_of_the_engines() {
    let files = TestFiles::new();
    let tokens = files.write("tokens", "own-token-0123456789 default\nother-token-0123456789 other engines=own\n");
    let key = files.write("key", "secret");
    let (own, other) = (("authorization", "Bearer own-token-0123456789"), ("x-api-key", "other-token-0123456789"));
    let flags = [("tenant_token_file", &*tokens), ("engine_key_file", &*key), ("insecure_anonymous_clients", "true")];
    let mut site = Site::start(&["m"], &flags[..2]).await;
    for (headers, status) in [(&[][..], 401), (&[("authorization", "Bearer secret")], 401), (&[other], 503)] {
        assert_eq!(site.chat("m", headers).await.unwrap().status(), status, "{headers:?}");
    }
    assert_eq!(site.send("GET", "/t/default/version", &[other], Body::empty()).await.unwrap().status(), 403);
    let key_at_engine = async |site: &mut Site, header| {
        let (call, arrival) =
            (site.send("GET", "/t/default/version?b", &[header], Body::empty()), site.arrival().await);
        assert_eq!(arrival.request.uri(), "/version?b");
        let keys = ["authorization", "x-api-key"].map(|name| arrival.request.headers().get(name).cloned());
        arrival.answer(()).await;
        call.await.unwrap();
        keys.iter().flatten().map(|key| key.to_str().unwrap()).collect::<String>()
    };
    for header in [own, ("x-api-key", "own-token-0123456789")] {
        assert_eq!(key_at_engine(&mut site, header).await, "Bearer secret");
    }
    let mut open = Site::start(&["m"], &flags).await;
    assert_eq!(open.chat("m", &[other]).await.unwrap().status(), 503);
    for (header, expected) in [(own, "Bearer secret"), (("x-api-key", "mine"), "mine"), (JSON, "")] {
        assert_eq!(key_at_engine(&mut open, header).await, expected, "{header:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_http_ports_for_gateways_have_tls() {
    let (ca, files) = (TestCa::new(), TestFiles::new());
    let (cert, key) = files.pair("node", &ca.issue(&["127.0.0.1"]));
    let site =
        Site::start(&["m"], &[("tls_cert_file", &cert), ("tls_key_file", &key), ("route_addr", "127.0.0.1:0")]).await;
    let config = client_config(roots(ca.pem().as_bytes()).unwrap(), None, Some(ALPN_HTTP)).unwrap();
    for (address, path) in
        [(site.server.bound.extension["proxy"], "/v1/completions"), (site.server.bound.extension["route"], "/v1/route")]
    {
        let mut stream = prefixd_net::tls::dial(&address.to_string(), None, config.clone()).await.unwrap();
        stream.write_all(format!("POST {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200", "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_lets_responses_end() {
    let mut site = Site::start(&["m"], &[]).await;
    let (call, proxy) = (site.chat("m", &[]), site.server.bound.extension["proxy"]);
    let events = site.arrival().await.stream().await;
    let stopped = tokio::spawn(site.server.stop());
    wait_until("a closed port", async || tokio::net::TcpStream::connect(proxy).await.is_err()).await;
    events.send(Ok("one".into())).await.unwrap();
    let response = call.await.unwrap();
    assert!(!stopped.is_finished());
    drop(events);
    assert_eq!(bytes(response.into_body()).await, "one");
    stopped.await.unwrap();
}
