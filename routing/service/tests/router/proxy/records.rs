//! The access log, request ids, and the metrics of requests. `tests/engines/causes.rs` has engines with KV events.

use super::JSON;
use super::site::{Site, bytes, expect_text};
use axum::http::StatusCode;
use prefixd_harness::in_process::wait_until;
use prefixd_routing::journal::{Cause, RequestRecord};
use serde_json::{Value, json};
use std::io;
use tempfile::NamedTempFile;

const ID: &str = "x-request-id";
const CHAT: &str = "/v1/chat/completions";
const TOKEN: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"Yes\"}}]}\n\n";

/// The file of an access log.
pub(super) struct Log(NamedTempFile);

impl Log {
    pub(super) fn new() -> Self {
        Self(NamedTempFile::new().unwrap())
    }

    pub(super) fn flag(&self) -> (&str, &str) {
        ("access_log", self.0.path().to_str().unwrap())
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.0).unwrap_or_default()
    }

    /// Waits for the line of a request, and checks that it has these fields.
    pub(super) async fn expect(&self, id: &str, fields: Value) -> RequestRecord {
        let find = || self.text().lines().filter_map(|line| line.parse::<Value>().ok()).find(|line| line["id"] == id);
        wait_until(id, async || find().is_some()).await;
        let line = find().unwrap();
        for (name, value) in fields.as_object().unwrap() {
            assert_eq!(&line[name], value, "{name} in {line}");
        }
        let record: RequestRecord = serde_json::from_value(line).unwrap();
        let before_engine_us = record.read_us + record.queue_us + record.choice_us + record.retry_us;
        assert_eq!(before_engine_us + record.engine_us + record.output_us, record.duration_us);
        record
    }
}

fn usage(prompt: usize, cached: u32) -> Value {
    let details = json!({"cached_tokens": cached});
    json!({"usage": {"prompt_tokens": prompt, "completion_tokens": 3, "prompt_tokens_details": details}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_has_the_figures_but_no_prompt_and_no_key() {
    let log = Log::new();
    let mut site = Site::with_tokens(&["m"], "secret-0123456789 default name=team", &[log.flag()]).await;
    let headers = [JSON, (ID, "ok"), ("x-api-key", "secret-0123456789"), ("x-session-id", "s"), ("user-agent", "a/1")];
    let body = json!({"model": "m", "messages": [{"role": "user", "content": "secret"}]});
    let call = site.send("POST", "/v1/chat/completions?key=secret", &headers, body.to_string());
    let events = site.arrival().await.stream().await;
    let stream = format!("{TOKEN}data: {}\n\ndata: [DONE]\n\n", usage(50, 16));
    events.send(Ok(stream.clone().into())).await.unwrap();
    // The client leaves after the last event, before the end of the body.
    expect_text(call.await.unwrap().body_mut(), &stream).await;
    let engine = site.engines[0].to_string();
    let fields = json!({
        "key": "team", "session": "s", "user_agent": "a/1", "path": CHAT, "pool": "default", "model": "m",
        "engine": engine, "attempts": 1, "status": 200, "error": null, "prompt_tokens": 50, "cached_tokens": 16,
        "output_tokens": 3, "computed": [{"cause": "new", "tokens": 34}],
    });
    let record = log.expect("ok", fields).await;
    assert_eq!(record.first_token_us, Some(record.wait_us()));
    let labels = format!(r#"{{gen_ai_operation_name="chat",gen_ai_request_model="m",engine="{engine}"}}"#);
    for (series, value) in [
        (&*format!("gen_ai_server_time_to_first_token_seconds_count{labels}"), 1.0),
        (&*format!("gen_ai_server_time_per_output_token_seconds_count{labels}"), 1.0),
        (r#"prefixd_key_tokens_total{key="team",gen_ai_token_type="input"}"#, 50.0),
        (r#"prefixd_computed_tokens_total{cause="new"}"#, 34.0),
    ] {
        assert_eq!(site.server.metric(series).await, Some(value), "{series}");
    }

    site.chat("m", &[(ID, "stranger"), ("authorization", "Bearer secret-too")]).await.unwrap();
    // A node that stops writes what is queued.
    site.server.stop().await;
    assert!(log.text().lines().count() == 2 && !log.text().contains("secret"), "{}", log.text());
    log.expect("stranger", json!({"status": 401, "key": null, "attempts": 0})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_failed_and_abandoned_requests_have_one_line_each() {
    let log = Log::new();
    let mut site = Site::start(&["m"; 3], &[log.flag()]).await;
    site.chat("m", &[(ID, "refused"), ("x-prefixd-pool", "x")]).await.unwrap();
    log.expect("refused", json!({"error": "pool_not_found", "engine": null, "computed": []})).await;

    site.answer_all(site.chat("m", &[(ID, "invalid")]), StatusCode::BAD_REQUEST).await;
    log.expect("invalid", json!({"status": 400, "error": "400", "failures": [], "computed": []})).await;

    let call = site.chat("m", &[(ID, "early")]);
    let _unanswered = site.arrival().await;
    call.abort();
    log.expect("early", json!({"status": null, "error": "client_closed", "attempts": 1, "failures": []})).await;

    for (error, failures) in [("client_closed", 0), ("incomplete_response", 1)] {
        let call = site.chat("m", &[(ID, error)]);
        let events = site.arrival().await.stream().await;
        events.send(Ok(TOKEN.into())).await.unwrap();
        let mut body = call.await.unwrap().into_body();
        expect_text(&mut body, TOKEN).await;
        if failures == 0 {
            drop(body);
        } else {
            events.send(Err(io::Error::other("the engine dies"))).await.unwrap();
        }
        assert_eq!(log.expect(error, json!({"status": 200, "error": error})).await.failures.len(), failures);
    }

    site.answer_all(site.chat("m", &[(ID, "failed")]), StatusCode::SERVICE_UNAVAILABLE).await;
    let record = log.expect("failed", json!({"status": 503, "error": "503", "attempts": 3, "computed": []})).await;
    assert!(record.failures.len() == 3 && record.retry_us > 0, "{record:?}");
    let mut errors = 0.0;
    for engine in &site.engines {
        errors += site.server.metric(&format!("prefixd_engine_errors_total{{engine=\"{engine}\"}}")).await.unwrap();
    }
    assert_eq!((errors, log.text().lines().count()), (4.0, 6));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_engine_the_client_and_the_log_get_the_same_id() {
    let log = Log::new();
    let mut site = Site::start(&["m"], &[log.flag()]).await;
    let long = "x".repeat(2_000);
    for (headers, is_kept) in [
        (&[(ID, "mine")][..], true),
        (&[(ID, r#""},{"id":"\n"#)], true),
        (&[(ID, "long-headers"), ("user-agent", &long), ("x-session-id", &long)], true),
        (&[], false),
        (&[(ID, "")], false),
        (&[(ID, "a\tb")], false),
        (&[(ID, "\u{9b}2J")], false),
        (&[(ID, &long)], false),
        (&[(ID, "first"), (ID, &long)], true),
    ] {
        let call = site.chat("m", headers);
        let arrival = site.arrival().await;
        let passed: Vec<_> = arrival.request.headers().get_all(ID).iter().cloned().collect();
        arrival.answer([(ID, "of-the-engine")]).await;
        let response = call.await.unwrap();
        let id = response.headers()[ID].to_str().unwrap();
        assert_eq!(passed, [id]);
        assert_eq!(headers.contains(&(ID, id)), is_kept, "{id}");
        log.expect(id, json!({"error": null})).await;
    }
    assert!(log.text().lines().all(|line| line.len() < long.len()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_was_rotated_is_created_again() {
    let log = Log::new();
    let site = Site::start(&["m"], &[log.flag()]).await;
    std::fs::remove_file(&log.0).unwrap();
    wait_until("a new file", async || {
        site.chat("m", &[("x-prefixd-pool", "x")]).await.unwrap();
        !log.text().is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_fails_no_request_and_each_lost_line_is_counted() {
    let site = Site::start(&["m"], &[("access_log", "/dev/full")]).await;
    for call in [(); 10].map(|()| site.send("GET", "/v1/models", &[], "")) {
        assert_eq!(call.await.unwrap().status(), StatusCode::OK);
    }
    let dropped = r#"prefixd_request_records_dropped_total{by="access_log"}"#;
    wait_until(dropped, async || site.server.metric(dropped).await == Some(10.0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_key_has_its_own_series_and_invented_models_have_none() {
    let log = Log::new();
    let tokens: String = (0..270).map(|number| format!("{number} default name=key-{number}\n")).collect();
    let mut site = Site::with_tokens(&["m"], &tokens, &[log.flag()]).await;
    for status in [StatusCode::BAD_REQUEST, StatusCode::TEMPORARY_REDIRECT] {
        bytes(site.answer_all(site.chat("unserved", &[("x-api-key", "0")]), status).await.into_body()).await;
    }
    // Some engines accept any name.
    for number in 0..270 {
        let call =
            site.chat(&format!("\"{number}\n"), &[(ID, &number.to_string()), ("x-api-key", &number.to_string())]);
        bytes(site.answer_all(call, StatusCode::OK).await.into_body()).await;
    }
    log.expect("269", json!({"error": null})).await;
    let (_, page) = site.server.get("/metrics").await;
    let series = page.lines().filter(|line| line.starts_with("gen_ai_server_time_to_first_token_seconds_count"));
    assert_eq!(series.count(), 1);
    let keys = (0..270).filter(|number| page.contains(&format!(r#"key="key-{number}""#)));
    assert_eq!(keys.count(), 270);
    assert!(!page.contains(r#"key="other""#));
    assert!(!page.contains("unserved"));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_events_a_cause_is_named_only_if_it_can_be_known() {
    let log = Log::new();
    let mut site = Site::start(&["m"; 2], &[log.flag()]).await;
    // Each letter is a message of 1,000 tokens, and a capital one is a system message.
    for (letters, cached, cause, tokens, detail) in [
        ("Ab", 0, Cause::New, 2_000, ""),
        ("Abcd", 2_000, Cause::New, 2_000, ""),
        ("Abcdef", 1_000, Cause::Unknown, 3_000, "KV events and exact"),
        ("Abxdefgh", 2_000, Cause::ClientChange, 4_000, "message 3 (assistant)"),
        ("Abxdefghij", 0, Cause::OtherEngine, 8_000, "failed the request"),
        ("Kl", 0, Cause::New, 2_000, ""),
        ("KlmnO", 1_000, Cause::TemplateChange, 1_000, "probably message 5 (system)"),
    ] {
        let mut messages = Vec::new();
        for (at, letter) in letters.char_indices() {
            let role = if letter.is_uppercase() { "system" } else { ["assistant", "user"][at % 2] };
            messages.push(json!({"role": role, "content": letter.to_string().repeat(4_000 - role.len())}));
        }
        let body = json!({"model": "m", "messages": messages});
        let call = site.send("POST", CHAT, &[JSON, (ID, letters)], body.to_string());
        if cause == Cause::OtherEngine {
            site.arrival().await.answer(StatusCode::SERVICE_UNAVAILABLE).await;
        }
        site.arrival().await.answer(([JSON], usage(1_000 * letters.len(), cached).to_string())).await;
        bytes(call.await.unwrap().into_body()).await;
        let record = log.expect(letters, json!({"error": null, "first_token_us": null})).await;
        let first = &record.computed[0];
        assert!(first.cause == cause && first.tokens == tokens && first.detail.contains(detail), "{record:?}");
        assert_eq!(Some(cached + record.computed_tokens()), record.prompt_tokens);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_without_usage_is_charged_an_estimate_when_its_client_leaves() {
    let log = Log::new();
    let mut site = Site::with_tokens(&["m"], "a default name=team", &[log.flag()]).await;
    let call = site.chat("m", &[(ID, "left"), ("x-api-key", "a")]);
    let events = site.arrival().await.stream().await;
    events.send(Ok(TOKEN.repeat(20).into())).await.unwrap();
    expect_text(call.await.unwrap().body_mut(), &TOKEN.repeat(20)).await;
    let fields = json!({"error": "client_closed", "output_tokens": 20, "is_output_estimated": true});
    assert!(log.expect("left", fields).await.is_prompt_estimated);
    for name in ["prefixd_key_tokens_total", "prefixd_key_estimated_tokens_total"] {
        let series = format!(r#"{name}{{key="team",gen_ai_token_type="output"}}"#);
        assert_eq!(site.server.metric(&series).await, Some(20.0), "{name}");
    }
}
