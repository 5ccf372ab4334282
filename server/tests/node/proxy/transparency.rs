//! A request through the proxy equals a direct request, unless it could affect other clients.
//! `tests/engines/differential/` checks this with real engines.

use super::engine::{SGLANG_MODEL, Site};
use super::{FORM, JSON, form};
use axum::http::StatusCode;
use serde_json::{Value, json};

const ID: &str = "x-request-id";
const CHAT: &str = "/v1/chat/completions";

#[tokio::test(flavor = "multi_thread")]
async fn a_client_names_its_request_unless_the_engine_would_abort_others_by_that_name() {
    let mut site = Site::start(&["m", SGLANG_MODEL], &[]).await;
    for (model, path, is_kept) in
        [("m", CHAT, true), ("m", "/v1/responses", true), (SGLANG_MODEL, "/v1/responses", false)]
    {
        let body = json!({"model": model, "messages": [], "input": "a", "request_id": "resp_", "rid": "0"});
        let call = site.send("POST", path, &[JSON, ("x-override-rid", "0")], body.to_string());
        let mut arrival = site.arrival().await;
        let received: Value = serde_json::from_slice(&arrival.body().await).unwrap();
        assert_eq!(received["request_id"] == "resp_", is_kept, "{model} {path}");
        assert!(received["rid"].is_null());
        assert!(!arrival.request.headers().contains_key(ID));
        assert!(!arrival.request.headers().contains_key("x-override-rid"));
        arrival.answer(StatusCode::OK).await;
        assert!(call.await.unwrap().headers().contains_key(ID));
    }
    let _call = site.send("POST", "/v1/audio/transcriptions", &[FORM, (ID, "1")], form("m"));
    assert!(!site.arrival().await.request.headers().contains_key(ID));
}
