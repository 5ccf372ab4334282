use super::*;
use axum::http::HeaderValue;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const DELAY: Duration = Duration::from_secs(45);

fn keep_alives() -> KeepAlives {
    KeepAlives::plan(DELAY, None, &HeaderMap::new()).unwrap()
}

/// The stream that a client receives if the exchange responds `seconds` after the first keep-alive.
async fn late(keep_alives: KeepAlives, path: &str, seconds: u32, response: impl IntoResponse) -> String {
    let response = response.into_response();
    let exchange = sleep(seconds * SECOND).map(|()| response).boxed();
    let format = StreamFormat::of(path, Some(true)).unwrap();
    let body = keep_alives.respond_early(format, exchange, HeaderMap::new()).into_body();
    String::from_utf8(to_bytes(body, usize::MAX).await.unwrap().into()).unwrap()
}

#[test]
fn only_lines_are_streamed_by_default() {
    assert_eq!(StreamFormat::of("/api/chat", None), Some(StreamFormat::Lines));
    assert_eq!(StreamFormat::of("/api/chat", Some(false)), None);
    assert_eq!(StreamFormat::of("/v1/messages", None), None);
    assert_eq!(StreamFormat::of("/v1/embeddings", Some(true)), None);
}

#[test]
fn the_setting_or_a_short_timeout_disables_keep_alives() {
    let headers = HeaderMap::new();
    assert!(KeepAlives::plan(Duration::ZERO, None, &headers).is_none());
    assert!(KeepAlives::plan(DELAY, Some(60 * SECOND), &headers).is_none());
    assert!(KeepAlives::plan(DELAY, Some(61 * SECOND), &headers).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_late_error_has_the_form_of_its_api() {
    let error = (StatusCode::BAD_REQUEST, r#"{"error": {"message": "long", "code": 400}}"#);
    for (path, keep_alive, start, json) in [
        ("/v1/completions", COMMENT, "data: ", r#"{"error":{"message":"long","type":"invalid_request_error""#),
        ("/v1/responses", COMMENT, "event: error\ndata: ", r#"{"type":"error","code":"400","message":"long""#),
        ("/v1/messages", PING_EVENT, "event: error\ndata: ", r#"{"type":"error","error":{"type":"invalid_req"#),
        ("/api/generate", " ", "", r#"{"error":"long"}"#),
    ] {
        let body = late(keep_alives(), path, 1, error).await;
        assert!(body.starts_with(&format!("{keep_alive}{start}{json}")), "{body}");
    }
    let compressed = [(CONTENT_TYPE, "text/event-stream"), (CONTENT_ENCODING, "gzip")];
    assert!(late(keep_alives(), "/v1/completions", 1, compressed).await.contains(r#""code":"502""#));
}

#[tokio::test(start_paused = true)]
async fn codex_receives_events_and_a_failed_response() {
    let mut headers = HeaderMap::new();
    headers.insert("originator", HeaderValue::from_static("codex_exec"));
    let keep_alives = KeepAlives::plan(DELAY, None, &headers).unwrap();
    for (status, code) in [(400, "invalid_prompt"), (429, "rate_limit_exceeded"), (502, "server_error")] {
        let error = (StatusCode::from_u16(status).unwrap(), r#"{"error": "cause"}"#);
        let body = late(keep_alives, "/v1/responses", 1, error).await;
        assert!(body.starts_with(CODEX_EVENT), "{body}");
        let (_, failed) = body.split_once("event: response.failed\ndata: ").unwrap();
        let failed: Value = serde_json::from_str(failed).unwrap();
        assert_eq!(failed["response"]["error"], json!({"code": code, "message": "cause"}));
    }
}

#[tokio::test(start_paused = true)]
async fn keep_alives_end_when_the_response_begins() {
    let pieces = stream::iter(["data: 1\n\n", "data: 2\n\n"])
        .then(|piece| sleep(100 * SECOND).map(move |()| Ok::<_, axum::Error>(piece)));
    let response = ([(CONTENT_TYPE, "text/event-stream")], Body::from_stream(pieces));
    let body = late(keep_alives(), "/v1/responses", 20, response).await;
    assert_eq!(body, ": keep-alive\n: keep-alive\ndata: 1\n\ndata: 2\n\n");
}

#[tokio::test(start_paused = true)]
async fn keep_alives_do_not_extend_the_timeout_of_the_client() {
    let started = Instant::now();
    let keep_alives = KeepAlives::plan(DELAY, Some(70 * SECOND), &HeaderMap::new()).unwrap();
    let body = late(keep_alives, "/v1/completions", 500, StatusCode::OK).await;
    assert!(body.contains("engine_timeout"), "{body}");
    assert_eq!(started.elapsed().as_secs(), 70);
}
