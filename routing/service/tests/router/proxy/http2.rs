//! HTTP/2 at the proxy port.

use super::site::Site;
use axum::http::{Request, StatusCode, Version};
use bytes::Bytes;
use h2::RecvStream;
use h2::client::{ResponseFuture, SendRequest};
use prefixd_harness::in_process::{TIMEOUT, wait_until};
use prefixd_net::{ALPN_GRPC, client_config, roots};
use prefixd_test_support::certs::{TestCa, TestFiles};
use prefixd_test_support::stub_engine::Pieces;
use tokio::net::TcpStream;
use tokio::time::timeout;

const CHAT: &str = r#"{"model": "m", "messages": [{"role": "user", "content": "Hello"}]}"#;

struct Client(SendRequest<Bytes>);

impl Client {
    /// Connects a client that takes so many bytes of each response.
    async fn connect(site: &Site, window_bytes: u32) -> Self {
        let socket = TcpStream::connect(site.server.bound.extension["proxy"]).await.unwrap();
        let handshake = h2::client::Builder::new().initial_window_size(window_bytes).handshake(socket);
        let (requests, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        Self(requests)
    }

    async fn chat(&self, headers: &[(&str, &str)]) -> ResponseFuture {
        let mut request = Request::post("http://proxy/v1/chat/completions").header("x-test", "1");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut ready = self.0.clone().ready().await.unwrap();
        let (response, mut body) = ready.send_request(request.body(()).unwrap(), false).unwrap();
        // Fails if the proxy has already answered.
        _ = body.send_data(CHAT.into(), true);
        response
    }

    /// Both ends of a response that has begun.
    async fn stream(&self, site: &mut Site) -> (Pieces, RecvStream) {
        let response = self.chat(&[("x-api-key", "a")]).await;
        let events = site.arrival().await.stream().await;
        events.send(Ok("one".into())).await.unwrap();
        let mut body = response.await.unwrap().into_body();
        assert_eq!(body.data().await.unwrap().unwrap(), "one");
        (events, body)
    }
}

async fn expect_completion((events, mut body): (Pieces, RecvStream)) {
    events.send(Ok("two".into())).await.unwrap();
    drop(events);
    let mut rest = Vec::new();
    while let Some(piece) = body.data().await {
        rest.extend(piece.unwrap());
    }
    assert_eq!(rest, b"two");
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_get_valid_http1() {
    let mut site = Site::start(&["m"], &[]).await;
    let client = Client::connect(&site, 1_000).await;
    let length = CHAT.len().to_string();
    let ambiguous = client.chat(&[("content-length", &length), ("content-length", "1")]).await;
    assert!(ambiguous.await.ok().is_none_or(|response| response.status() == StatusCode::BAD_REQUEST));
    let response = client.chat(&[("cookie", "a=1"), ("cookie", "b=2")]).await;
    let mut arrival = site.arrival().await;
    assert_eq!(arrival.request.version(), Version::HTTP_11);
    assert_eq!(arrival.request.headers()["cookie"], "a=1; b=2");
    assert_eq!(arrival.body().await, CHAT);
    arrival.answer("text").await;
    assert_eq!(response.await.unwrap().status(), StatusCode::OK);

    let call = site.chat("m", &[("connection", "upgrade"), ("upgrade", "h2c")]);
    assert_eq!(site.answer_all(call, StatusCode::OK).await.status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_cancelled_broken_or_stalled_ends_alone() {
    let mut site = Site::start(&["m"], &[("http_timeout", "1s")]).await;
    let client = Client::connect(&site, 10).await;
    let healthy = client.stream(&mut site).await;

    let (events, cancelled) = client.stream(&mut site).await;
    drop(cancelled);
    timeout(TIMEOUT, events.closed()).await.expect("the cancelled stream goes on");

    let (events, _stalled) = client.stream(&mut site).await;
    events.send(Ok("more than the window".into())).await.unwrap();
    timeout(TIMEOUT, events.closed()).await.expect("the stalled stream goes on");

    let (events, mut broken) = client.stream(&mut site).await;
    events.send(Err(std::io::Error::other("the engine dies"))).await.unwrap();
    assert!(broken.data().await.unwrap().is_err());
    expect_completion(healthy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_limited_and_strangers_give_way() {
    let mut site = Site::with_tokens(&["m"], "a team-a", &[("max_connections", "4")]).await;
    let stranger = Client::connect(&site, 1).await;
    let mut unread = Vec::new();
    for status in [401, 401, 401, 401, 401, 503] {
        let response = stranger.chat(&[]).await.await.unwrap();
        assert_eq!(response.status(), status);
        unread.push(response);
    }
    let client = Client::connect(&site, 1_000).await;
    for stream in [client.stream(&mut site).await, client.stream(&mut site).await, client.stream(&mut site).await] {
        expect_completion(stream).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_lets_streams_end() {
    let mut site = Site::start(&["m"], &[]).await;
    let client = Client::connect(&site, 1_000).await;
    let stream = client.stream(&mut site).await;
    let stopped = tokio::spawn(site.server.stop());
    wait_until("GOAWAY", async || client.0.clone().ready().await.is_err()).await;
    expect_completion(stream).await;
    stopped.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_offers_http2() {
    let ca = TestCa::new();
    let files = TestFiles::new();
    let (cert, key) = files.pair("node", &ca.issue(&["127.0.0.1"]));
    let mut site = Site::start(&["m"], &[("tls_cert_file", &cert), ("tls_key_file", &key)]).await;
    let config = client_config(roots(ca.pem().as_bytes()).unwrap(), None, Some(ALPN_GRPC)).unwrap();
    let socket = prefixd_net::tls::dial(&site.server.bound.extension["proxy"].to_string(), None, config).await.unwrap();
    assert_eq!(socket.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let (requests, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    expect_completion(Client(requests).stream(&mut site).await).await;
}
