//! The proxy's requests in the overview and on the page.

use super::site::{Site, bytes};
use crate::overview;
use crate::start_node;
use prefixd_harness::browser::{Browser, MARKUP, assert_readable};
use prefixd_harness::in_process::wait_until;
use prefixd_test_support::certs::TestFiles;
use serde_json::json;

const ID: &str = "<img/src=x>?#%";

/// A site that has answered one chat of a hostile client, and whose first engine has then failed.
async fn site_after_a_failure() -> Site {
    let mut site = Site::with_tokens(&["m"; 2], "token-of-a-0123456789 default name=team-a\n", &[]).await;
    let call = site.chat("m", &[("x-api-key", "token-of-a-0123456789"), ("x-request-id", ID), ("user-agent", MARKUP)]);
    let usage = json!({"prompt_tokens": 100, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": 64}});
    site.arrival().await.answer(axum::Json(json!({"usage": usage}))).await;
    bytes(call.await.unwrap().into_body()).await;
    site.crash(site.engines[0]);
    let ejection = format!("Engine {} was ejected: it fails its health check.", site.engines[0]);
    wait_until(&ejection, async || {
        let shown = overview(&site.server).await;
        shown.requests.totals.requests == 1 && shown.index.events.iter().any(|event| event.text == ejection)
    })
    .await;
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn has_requests_keys_and_events() {
    let site = site_after_a_failure().await;
    let shown = overview(&site.server).await;
    assert_eq!(&*shown.requests.keys[0].name, "team-a");
    assert_eq!(shown.slowest[0].record.id, ID);
    assert!(shown.index.engines.iter().any(|row| row.engine.as_deref() == shown.latest[0].record.engine.as_deref()));
    assert_eq!(shown.index.engines.iter().filter(|row| row.problem.is_some()).count(), 1);
    assert_eq!(shown.index.events.iter().filter(|event| event.text.ends_with("is the leader.")).count(), 1);
    assert_eq!(site.server.internal("GET", "/requests?id=other", "").await.0, 404);

    let name = site.engines[0].to_string();
    let (_, public) = site.server.get("/").await;
    assert!(shown.index.summary.explanation.contains(&name));
    assert!(public.starts_with(&shown.index.summary.title) && !public.contains(&name), "{public}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_needs_a_controller_token() {
    let files = TestFiles::new();
    let policy = files.write("policy", "for-policies\n");
    let controller = files.write("controller", "secret\n");
    let server = start_node(&[("policy_token_file", &policy), ("controller_token_file", &controller)]).await;
    for (token, status) in [("wrong", 401), ("for-policies", 403), ("secret", 404)] {
        assert_eq!(server.status_with_token("GET", "/requests?id=a", token, "").await, status);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn the_page_opens_a_request_and_shows_its_names_as_text() {
    let mut browser = Browser::start().await;
    let mut site = site_after_a_failure().await;
    browser.open(&format!("http://{}/", site.server.bound.internal)).await;
    let shows = |id: &str, text: &str| format!("document.getElementById({id:?}).innerText.includes({text:?})");
    for (id, text) in [
        ("cached", "64%"),
        ("helping", "estimate"),
        ("keys", "team-a"),
        ("engines", "fails its health check"),
        ("events", "ejected"),
    ] {
        browser.wait_for(&shows(id, text)).await;
    }
    browser.wait_for("document.querySelectorAll('#proxy canvas').length === 2").await;
    browser.value("document.querySelector('#requests tbody button').focus()").await;
    browser.press("Enter").await;
    for (id, text) in [("request", MARKUP), ("timeline", "Choosing the engine"), ("candidates", "chosen")] {
        browser.wait_for(&shows(id, text)).await;
    }
    browser.value("document.getElementById('request').close(); document.getElementById('request-id').focus()").await;
    browser.enter(ID).await;
    browser.press("Enter").await;
    browser.wait_for("document.getElementById('request').open").await;
    assert_eq!(browser.value("document.images.length").await, 0);
    assert_eq!(browser.value("document.getElementById('lookups').hidden").await, true);

    let call = site.chat("m", &[("x-api-key", "token-of-a-0123456789"), ("x-request-id", "refused")]);
    site.arrival().await.answer(axum::http::StatusCode::UNPROCESSABLE_ENTITY).await;
    bytes(call.await.unwrap().into_body()).await;
    browser.wait_for(&shows("error-chart", "422")).await;
    browser.value("document.querySelector('#count button').click()").await;
    browser.wait_for(&shows("requests", "refused")).await;
    assert_eq!(browser.value("document.getElementById('requests').tBodies[0].rows.length").await, 1);
    assert_readable(&mut browser).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn the_page_explains_its_own_failures() {
    let mut browser = Browser::start().await;
    let site = site_after_a_failure().await;
    let url = format!("http://{}/", site.server.bound.internal);
    let shows = |id: &str, text: &str| format!("document.getElementById({id:?}).innerText.includes({text:?})");
    browser.call("Network.enable", json!({})).await;
    browser.call("Network.setBlockedURLs", json!({"urls": ["*sections.html"]})).await;
    browser.open(&url).await;
    browser.wait_for(&shows("summary", "didn't load")).await;
    browser.call("Network.setBlockedURLs", json!({"urls": []})).await;
    browser.wait_for(&shows("cached", "64%")).await;

    for (id, message) in [("..", "not among the latest"), (" ", "Enter the id")] {
        browser.value("document.getElementById('request-id').select()").await;
        browser.enter(id).await;
        browser.press("Enter").await;
        browser.wait_for(&shows("find-error", message)).await;
    }
    let explain = "const $ = (id) => document.getElementById(id); $('kind').value = 'tokens'; $('prompt').value = '[]';
        $('explain').dispatchEvent(new Event('submit'))";
    browser.value(explain).await;
    browser.wait_for("document.getElementById('answer').textContent.includes('at least one token id')").await;
    let prose = "import('./elements.js').then(({prose}) => prose('a`b`c: `prefixd top`').map((part) => part.outerHTML ?? part).join(''))";
    assert_eq!(browser.value(prose).await, "a`b`c: <code>prefixd top</code>");

    // A reverse proxy passes on a name that the port refuses.
    let refuse = "window.fetch = async () => new Response('must be called by its IP address', {status: 403}); true";
    browser.value(refuse).await;
    browser.wait_for(&shows("summary", "its IP address")).await;
    assert_eq!(browser.value("document.getElementById('sign-in').hidden").await, true);
}
