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
        ("sec€ret", "document.getElementById('sign-in-error').textContent.includes('ASCII')"),
        ("\u{feff}secret\u{200b} ", "document.getElementById('engines-title').checkVisibility()"),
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

/// Opens the overview of a node that has these engines.
async fn open_overview(engines: Vec<wire::CacheStateUpdate>) -> (Server, Browser) {
    let mut browser = Browser::start().await;
    let server = Server::start().await;
    let count = engines.len();
    server.client().await.report_cache_state(tokio_stream::iter(engines)).await.unwrap();
    browser.open(&format!("http://{}/", server.bound.internal)).await;
    browser.wait_for(&format!("document.getElementById('engines-summary').textContent.startsWith('{count} ')")).await;
    (server, browser)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn a_hidden_tab_shows_an_outage_and_greys_its_figures() {
    let (server, mut browser) = open_overview(vec![engine("r1")]).await;
    browser.wait_for("document.title.startsWith('Healthy')").await;
    let hide = "Object.defineProperty(document, 'hidden', {value: true}); document.dispatchEvent(new Event('visibilitychange'))";
    browser.value(hide).await;
    server.stop().await;
    browser.wait_for("document.title.startsWith('No answer')").await;
    assert_eq!(browser.value("getComputedStyle(document.getElementById('overview')).filter").await, "grayscale(1)");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn the_mean_hit_rate_includes_engines_without_hits() {
    let mut engines = vec![engine("r1"), engine("r2"), engine("r3")];
    for (engine, hit_rate) in engines.iter_mut().zip([0.9, 0.0, 0.0]) {
        engine.stats.as_mut().unwrap().hit_rate = hit_rate;
    }
    let (server, mut browser) = open_overview(engines).await;
    assert_eq!(browser.value("document.querySelector('#share .figure').textContent").await, "30%");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn a_filter_that_is_in_use_stays_when_engines_leave() {
    let (server, mut browser) = open_overview((0..14).map(|number| engine(&format!("r{number:02}"))).collect()).await;
    browser.value("document.getElementById('filter').focus()").await;
    browser.enter("r13").await;
    let drop_engines = "document.getElementById('filter').blur(); const original = fetch; window.fetch = async (...call) => {
        const overview = await (await original(...call)).json();
        return Response.json({...overview, engine_count: 7, engines: overview.engines.filter(({replica}) => replica < 'r07')});
    }";
    browser.value(drop_engines).await;
    browser.wait_for("document.getElementById('engines-summary').textContent.startsWith('7 ')").await;
    let shown = "['filter', 'no-match'].map((id) => document.getElementById(id).checkVisibility())";
    assert_eq!(browser.value(shown).await, json!([true, true]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn a_phone_shows_tenants_and_has_no_invisible_buttons() {
    let tenant = "a-tenant-with-a-name-that-is-wider-than-the-screen-of-a-phone";
    let (server, mut browser) =
        open_overview(vec![wire::CacheStateUpdate { tenant_id: tenant.into(), ..engine("r1") }]).await;
    let phone = json!({"width": 390, "height": 740, "deviceScaleFactor": 1, "mobile": true});
    browser.call("Emulation.setDeviceMetricsOverride", phone).await;
    assert_eq!(
        browser.value(&format!("document.getElementById('engines').innerText.includes('{tenant}')")).await,
        true
    );
    let overflow = "document.getElementById('explain').scrollWidth - document.getElementById('explain').clientWidth";
    assert_eq!(browser.value(overflow).await, 0);
    let takes_focus =
        "const sort = document.querySelector('#engines thead button'); sort.focus(); document.activeElement === sort";
    assert_eq!(browser.value(takes_focus).await, false);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium (Debian package chromium)"]
async fn explain_names_an_invalid_token_id_and_answers_only_the_current_question() {
    let other = wire::CacheStateUpdate { model_id: "other".into(), ..engine("r2") };
    let (server, mut browser) = open_overview(vec![engine("r1"), other]).await;
    browser.value("document.getElementById('prompt').focus()").await;
    browser.enter("-1, 2").await;
    browser.press("Tab").await;
    browser.press("Enter").await;
    browser.wait_for("document.getElementById('answer').textContent.startsWith('\"-1\" is no token id')").await;
    browser.value("document.getElementById('prompt').value = '1, 2'").await;
    browser.press("Enter").await;
    browser.wait_for("document.getElementById('looked-up').textContent").await;
    assert_eq!(browser.value("document.activeElement.textContent").await, "Explain");
    let select = "const menu = document.getElementById('scope'); menu.selectedIndex = 1; menu.dispatchEvent(new Event('change'))";
    browser.value(select).await;
    assert_eq!(browser.value("document.getElementById('explanation').innerText.trim()").await, "");
    server.stop().await;
}
