//! Changes of the settings file while the proxy serves.

use super::site::{Site, expect_text};
use crate::start_node;
use axum::http::StatusCode;
use prefixd_harness::in_process::wait_until;
use prefixd_test_support::certs::TestFiles;
use std::net::SocketAddr;

const RELOADS: &str = r#"prefixd_file_reloads_total{file="config",result="ok"}"#;
const FAILURES: &str = r#"prefixd_file_reloads_total{file="config",result="error"}"#;
const REJECTED: &str = r#"prefixd_findings{code="settings_rejected",severity="degraded"}"#;

/// Starts two engines, and a node whose settings file has the first engine and these further lines.
pub async fn start(files: &TestFiles, lines: &str) -> Site {
    let mut site = Site::start(&["m", "m"], &[]).await;
    let settings = files.write("settings", &format!("engines = '{}'\n{lines}", site.engines[0]));
    let flags = [("config", &*settings), ("proxy_addr", "127.0.0.1:0"), ("reload_interval", "20ms")];
    std::mem::replace(&mut site.server, start_node(&flags).await).stop().await;
    site.wait_for_condition(site.engines[0], "healthy").await;
    site
}

/// Writes the settings file, and waits until the node has applied it.
pub async fn reload(site: &Site, files: &TestFiles, content: &str) {
    write_and_wait(site, files, content, RELOADS).await;
}

async fn write_and_wait(site: &Site, files: &TestFiles, content: &str, counter: &str) {
    let before = site.server.metric(counter).await;
    files.write("settings", content);
    wait_until(counter, async || site.server.metric(counter).await > before).await;
}

/// Sends a chat with a token. Returns the engine that got it, and the Authorization header there.
async fn deliver(site: &mut Site, token: &str) -> (SocketAddr, String) {
    let call = site.chat("m", &[("x-api-key", token)]);
    let arrival = site.arrival().await;
    let engine = arrival.engine;
    let key = arrival.request.headers().get("authorization").map_or("", |key| key.to_str().unwrap()).to_owned();
    arrival.answer(()).await;
    assert_eq!(call.await.unwrap().status(), StatusCode::OK);
    (engine, key)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_valid_file_replaces_an_engine_and_its_stream_continues() {
    let files = TestFiles::new();
    let mut site = start(&files, "").await;
    let call = site.chat("m", &[]);
    let events = site.arrival().await.stream().await;
    events.send(Ok("one".into())).await.unwrap();
    let mut response = call.await.unwrap();
    expect_text(response.body_mut(), "one").await;

    let valid = format!("engines = '{}'\n", site.engines[1]);
    for invalid in ["", "log_level = 'info'\n", &valid[..15], &format!("{valid}routing = 'unknown=sticky'")] {
        write_and_wait(&site, &files, invalid, FAILURES).await;
        assert_eq!(site.server.metric(REJECTED).await, Some(1.0));
        assert_eq!(deliver(&mut site, "any").await.0, site.engines[0], "{invalid}");
    }
    reload(&site, &files, &valid).await;
    assert_eq!(site.server.metric(REJECTED).await, None);
    site.wait_for_condition(site.engines[1], "healthy").await;
    assert_eq!(deliver(&mut site, "any").await.0, site.engines[1]);
    events.send(Ok("two".into())).await.unwrap();
    expect_text(response.body_mut(), "two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_paths_of_keys_take_effect_together() {
    const OLD: &str = "old-token-0123456789";
    const NEW: &str = "new-token-0123456789";
    let files = TestFiles::new();
    let old_tokens = files.write("old-tokens", &format!("{OLD} default"));
    let mut site = start(&files, &format!("tenant_token_file = '{old_tokens}'")).await;
    let tokens = files.write("new-tokens", &format!("{NEW} default"));
    let key = files.write("key", "");
    let content = format!("engines = '{}'\ntenant_token_file = '{tokens}'\nengine_key_file = '{key}'", site.engines[0]);
    write_and_wait(&site, &files, &content, FAILURES).await;
    assert_eq!(deliver(&mut site, OLD).await.1, "");

    files.write("key", "secret");
    wait_until("the next attempt", async || site.server.metric(REJECTED).await.is_none()).await;
    wait_until("the engine gets the key", async || deliver(&mut site, NEW).await.1 == "Bearer secret").await;
    assert_eq!(site.chat("m", &[("x-api-key", OLD)]).await.unwrap().status(), StatusCode::UNAUTHORIZED);
    files.write("key", "rotated");
    wait_until("the key file is watched", async || deliver(&mut site, NEW).await.1 == "Bearer rotated").await;

    files.write("new-tokens", &format!("{OLD} default"));
    let reloads = r#"prefixd_file_reloads_total{file="tenant-token-file",result="ok"}"#;
    wait_until("the new path is watched", async || site.server.metric(reloads).await == Some(2.0)).await;
    deliver(&mut site, OLD).await;
}
