//! The pages of the HTTP ports in a browser.

use super::*;
use prefixd_harness::browser::{Browser, MARKUP, assert_readable};
use prefixd_test_support::certs::TestFiles;
use serde_json::json;

fn engine(replica: &str) -> wire::CacheStateUpdate {
    let entry = wire::PrefixEntry {
        block_hashes: vec![b"a".as_slice().into(), b"b".as_slice().into()],
        block_token_counts: vec![64; 2],
        ..Default::default()
    };
    let stats =
        wire::ReplicaStats { hit_rate: 0.5, running_requests: Some(7), kv_usage: Some(0.25), ..Default::default() };
    wire::CacheStateUpdate { replica_id: replica.into(), prefixes: vec![entry], stats: Some(stats), ..update("", 0) }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn shows_the_cluster_and_explains_a_lookup() {
    let mut browser = Browser::start().await;
    let server = Server::start().await;
    server.client().await.report_cache_state(tokio_stream::iter([engine("r1"), engine(MARKUP)])).await.unwrap();
    browser.open(&format!("http://{}/", server.bound.internal)).await;
    browser.wait_for("document.querySelector('h1').textContent === 'Healthy'").await;
    browser.wait_for("document.querySelectorAll('#engines tbody tr').length === 2").await;
    assert_eq!(browser.value("document.querySelector('#entries .figure').textContent").await, "4");
    let names = browser.value("[...document.querySelectorAll('#engines tbody th')].map((th) => th.innerText)").await;
    assert_eq!(names, json!([MARKUP, "r1"]), "names must be shown as text");
    let cells =
        "[...document.querySelector('#engines tbody').rows[1].cells].slice(3, 8).map((td) => td.innerText.trim())";
    assert_eq!(browser.value(cells).await, json!(["7", "–", "25%", "50%", "2"]));

    // By keyboard alone.
    browser.value("document.getElementById('kind').value = 'tokens'; document.getElementById('prompt').focus()").await;
    browser.enter("1, 2, 3").await;
    browser.press("Tab").await;
    browser.press("Enter").await;
    browser.wait_for("document.getElementById('answer').textContent.includes(\"don't fill a block\")").await;

    assert_readable(&mut browser).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn asks_for_a_token_and_keeps_it_in_the_tab() {
    let mut browser = Browser::start().await;
    let files = TestFiles::new();
    let (policy, controller) = (files.write("policy", "for-policies\n"), files.write("controller", "secret\n"));
    let server = Server::start_with(&[("policy_token_file", &policy), ("controller_token_file", &controller)]).await;
    let url = format!("http://{}/", server.bound.internal);
    browser.open(&url).await;
    browser.wait_for("document.activeElement.id === 'token'").await;
    for (token, expected) in [
        ("wrong", "document.getElementById('sign-in-error').textContent.includes(\"doesn't know\")"),
        ("for-policies", "document.getElementById('sign-in-error').textContent.includes('not a controller token')"),
        ("secret", "document.getElementById('engines-title').checkVisibility()"),
    ] {
        browser.value("document.getElementById('token').focus()").await;
        browser.enter(token).await;
        browser.press("Enter").await;
        browser.wait_for(expected).await;
    }
    assert_eq!(browser.value("location.href").await, url, "the token must not be in the URL");
    assert_eq!(browser.value("localStorage.length + document.cookie.length").await, 0);
    browser.open(&url).await;
    browser.wait_for("document.getElementById('engines-title').checkVisibility()").await;
    browser.value("document.getElementById('sign-out').click()").await;
    browser.wait_for("document.getElementById('token').checkVisibility() && !sessionStorage.length").await;
    assert_eq!(browser.problems, Vec::<String>::new());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_public_port_shows_the_verdict_only() {
    let server = Server::start().await;
    let (status, text) = server.get("/").await;
    assert_eq!((status, text.lines().next()), (200, Some("No engine has reported its cache yet")), "{text}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn a_browser_shows_the_verdict_of_the_public_port() {
    let server = Server::start().await;
    let mut browser = Browser::start().await;
    browser.open(&format!("http://{}/", server.bound.http)).await;
    browser.wait_for("document.querySelector('h1').textContent === 'No engine has reported its cache yet'").await;
    assert_eq!(browser.problems, Vec::<String>::new());
    server.stop().await;
}
