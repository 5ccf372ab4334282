//! The pages of the HTTP ports in a browser.

use super::*;
use crate::browser::Browser;
use prefixd_test_support::certs::TestFiles;
use serde_json::json;

/// Name that would run a script if it were inserted as HTML.
pub(super) const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// Smallest contrast between the visible texts and their backgrounds. 4.5 is required by WCAG 2 AA.
const SMALLEST_CONTRAST: &str = r"(() => {
    const context = Object.assign(document.createElement('canvas'), {width: 1, height: 1}).getContext('2d', {willReadFrequently: true});
    const parts = (color) => {
        context.clearRect(0, 0, 1, 1);
        context.fillStyle = color;
        context.fillRect(0, 0, 1, 1);
        return [...context.getImageData(0, 0, 1, 1).data];
    };
    const luminance = (color) => {
        const [r, g, b] = parts(color).map((c) => (c / 255 <= 0.04045 ? c / 255 / 12.92 : ((c / 255 + 0.055) / 1.055) ** 2.4));
        return 0.2126 * r + 0.7152 * g + 0.0722 * b;
    };
    const background = (element) => {
        const color = getComputedStyle(element).backgroundColor;
        return parts(color)[3] === 255 || !element.parentElement ? color : background(element.parentElement);
    };
    const hasText = (element) => [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
    const texts = [...document.body.querySelectorAll('*')].filter((element) => element.checkVisibility() && hasText(element));
    return Math.min(...texts.map((element) => {
        const [dark, light] = [getComputedStyle(element).color, background(element)].map(luminance).sort((a, b) => a - b);
        return (light + 0.05) / (dark + 0.05);
    }));
})()";

/// Checks the labels, the contrast, the width on a phone, and that no script has failed.
pub(super) async fn assert_readable(browser: &mut Browser) {
    let unlabelled =
        "[...document.querySelectorAll('input, select, textarea')].filter((field) => !field.labels.length).length";
    assert_eq!(browser.value(unlabelled).await, 0);
    for scheme in ["light", "dark"] {
        let feature = json!({"name": "prefers-color-scheme", "value": scheme});
        browser.call("Emulation.setEmulatedMedia", json!({"features": [feature]})).await;
        let contrast = browser.value(SMALLEST_CONTRAST).await;
        assert!(contrast.as_f64().unwrap() >= 4.5, "{scheme}: {contrast}");
    }
    let phone = json!({"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true});
    browser.call("Emulation.setDeviceMetricsOverride", phone).await;
    assert_eq!(browser.value("document.documentElement.scrollWidth").await, 360, "a phone must not scroll sideways");
    assert_eq!(browser.problems, Vec::<String>::new());
}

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
