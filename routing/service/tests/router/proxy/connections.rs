//! The proxy port at its connection limit.

use super::site::{Site, expect_text};
use axum::http::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const TOKENS: &str = "a team-a\nb team-b";

/// Sends a request whose response has no body, and returns its status line.
async fn head(connection: &mut TcpStream, path: &str) -> String {
    connection.write_all(format!("HEAD {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(connection.read_u8().await.unwrap());
    }
    String::from_utf8_lossy(&response[..12]).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_neither_keep_clients_out_nor_end_their_streams() {
    let mut site = Site::with_tokens(&["m"], TOKENS, &[("max_connections", "20")]).await;
    let proxy = site.server.bound.extension["proxy"];
    let call = site.chat("m", &[("x-api-key", "a")]);
    let events = site.arrival().await.stream().await;
    events.send(Ok("one".into())).await.unwrap();
    let mut response = call.await.unwrap();
    let mut strangers = Vec::new();
    for _ in 0..40 {
        strangers.push(TcpStream::connect(proxy).await.unwrap());
        let mut refused = TcpStream::connect(proxy).await.unwrap();
        assert_eq!(head(&mut refused, "/").await, "HTTP/1.1 401");
        strangers.push(refused);
    }
    assert_eq!(site.answer_all(site.chat("m", &[("x-api-key", "b")]), StatusCode::OK).await.status(), StatusCode::OK);
    events.send(Ok("two".into())).await.unwrap();
    expect_text(response.body_mut(), "onetwo").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_key_leaves_connections_for_others() {
    let mut site = Site::with_tokens(&["m"], TOKENS, &[("max_connections", "18")]).await;
    let mut running = Vec::new();
    for _ in 0..16 {
        running.push((site.chat("m", &[("x-api-key", "a")]), site.arrival().await));
    }
    for (key, status) in [("a", StatusCode::TOO_MANY_REQUESTS), ("b", StatusCode::OK)] {
        assert_eq!(site.answer_all(site.chat("m", &[("x-api-key", key)]), StatusCode::OK).await.status(), status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_outlasts_the_timeout_for_headers() {
    let site = Site::start(&["m"], &[("http_timeout", "2s")]).await;
    let proxy = site.server.bound.extension["proxy"];
    let mut idle = TcpStream::connect(proxy).await.unwrap();
    assert_eq!(head(&mut idle, "/readyz").await, "HTTP/1.1 200");
    let mut stalled = TcpStream::connect(proxy).await.unwrap();
    stalled.write_all(b"GET / HT").await.unwrap();
    assert!(stalled.read_u8().await.is_err());
    assert_eq!(head(&mut idle, "/readyz").await, "HTTP/1.1 200");
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_do_not_end_a_request_whose_body_was_streamed() {
    let mut site = Site::start(&["m"], &[("max_connections", "20")]).await;
    let call = site.send("POST", "/v1/audio/transcriptions", &[super::FORM], super::form("m"));
    let mut arrival = site.arrival().await;
    arrival.body().await;
    let mut strangers = Vec::new();
    for _ in 0..40 {
        let mut stranger = TcpStream::connect(site.server.bound.extension["proxy"]).await.unwrap();
        assert_eq!(head(&mut stranger, "/sleep").await, "HTTP/1.1 403");
        strangers.push(stranger);
    }
    arrival.answer("text").await;
    assert_eq!(call.await.unwrap().status(), StatusCode::OK);
}
