use super::*;
use tokio::time::sleep;

async fn text(response: Response) -> String {
    String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().into()).unwrap()
}

async fn late(path: &str, response: impl IntoResponse) -> String {
    let response = response.into_response();
    let exchange = sleep(INTERVAL / 2).map(|()| response).boxed();
    text(StreamFormat::of(path, Some(true)).unwrap().respond_early(exchange, HeaderMap::new())).await
}

#[test]
fn only_lines_are_streamed_by_default() {
    assert_eq!(StreamFormat::of("/api/chat", None), Some(StreamFormat::Lines));
    assert_eq!(StreamFormat::of("/api/chat", Some(false)), None);
    assert_eq!(StreamFormat::of("/v1/messages", None), None);
    assert_eq!(StreamFormat::of("/v1/embeddings", Some(true)), None);
}

#[tokio::test(start_paused = true)]
async fn a_late_error_has_the_form_of_its_api() {
    let error = (StatusCode::BAD_REQUEST, r#"{"error": {"message": "long", "code": 400}}"#);
    for (path, start, json) in [
        ("/v1/completions", ": keep-alive\n\ndata: ", r#"{"error":{"message":"long","type":"invalid_request_error""#),
        ("/v1/responses", ": keep-alive\n\nevent: error\ndata: ", r#"{"type":"error","code":"400","message":"long""#),
        ("/v1/messages", ": keep-alive\n\nevent: error\ndata: ", r#"{"type":"error","error":{"type":"invalid_req"#),
        ("/api/generate", " ", r#"{"error":"long"}"#),
    ] {
        let body = late(path, error).await;
        assert!(body.starts_with(&format!("{start}{json}")), "{body}");
    }
    let compressed = [(CONTENT_TYPE, "text/event-stream"), (CONTENT_ENCODING, "gzip")];
    assert!(late("/v1/completions", compressed).await.contains(r#""code":"502""#));
}

#[tokio::test(start_paused = true)]
async fn keep_alives_never_split_an_event() {
    let pieces = stream::iter([(29, "data: 1\n\n"), (50, "data:"), (50, " 2\n\n")])
        .then(|(seconds, piece)| sleep(Duration::from_secs(seconds)).map(move |()| Ok::<_, axum::Error>(piece)));
    let response = ([(CONTENT_TYPE, "text/event-stream")], Body::from_stream(pieces)).into_response();
    let body = text(StreamFormat::Responses.keep_alive(response)).await;
    assert_eq!(body, "data: 1\n\n: keep-alive\n\n: keep-alive\n\ndata: 2\n\n");
}
