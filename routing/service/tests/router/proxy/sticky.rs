//! Which requests `--routing sticky` takes for one session.

use super::site::Site;
use prefixd_test_support::stub_engine::Arrival;
use serde_json::json;

/// Sends a chat in which the user and the assistant alternate. It stays in flight until the result is dropped, so a new
/// session prefers another engine.
async fn open(site: &mut Site, model: &str, headers: &[(&str, &str)], texts: &[&str]) -> Arrival {
    let mut messages = vec![json!({"role": "system", "content": "Be brief."})];
    for (text, role) in texts.iter().zip(["user", "assistant"].iter().cycle()) {
        messages.push(json!({"role": role, "content": text}));
    }
    site.send("POST", "/v1/chat/completions", headers, json!({"model": model, "messages": messages}).to_string());
    site.arrival().await
}

#[tokio::test(flavor = "multi_thread")]
async fn chats_with_the_same_example_are_separate_sessions() {
    let mut site = Site::start(&["m"; 3], &[("routing", "sticky")]).await;
    let first = open(&mut site, "m", &[], &["example", "answer", "one"]).await;
    let other = open(&mut site, "m", &[], &["example", "answer", "two"]).await;
    let next = open(&mut site, "m", &[], &["example", "answer", "one", "yes", "why"]).await;
    assert_ne!(other.engine, first.engine);
    assert_eq!(next.engine, first.engine);
}

#[tokio::test(flavor = "multi_thread")]
async fn chats_with_the_same_greeting_are_separate_sessions() {
    let mut site = Site::start(&["m"; 2], &[("routing", "sticky")]).await;
    let _greetings = [open(&mut site, "m", &[], &["hi"]).await, open(&mut site, "m", &[], &["hi"]).await];
    let first = open(&mut site, "m", &[], &["hi", "hello", "one"]).await;
    let other = open(&mut site, "m", &[], &["hi", "hello", "two"]).await;
    assert_ne!(other.engine, first.engine);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chat_stays_if_only_its_last_question_has_documents() {
    let mut site = Site::start(&["m"; 2], &[("routing", "sticky")]).await;
    let first = open(&mut site, "m", &[], &["one", "yes", "documents, two"]).await;
    let next = open(&mut site, "m", &[], &["one", "yes", "two", "no", "documents, three"]).await;
    assert_eq!(next.engine, first.engine);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_has_an_engine_for_each_model() {
    let mut site = Site::start(&["m", "m", "small"], &[("routing", "sticky")]).await;
    let session = [("x-session-id", "agent")];
    let first = open(&mut site, "m", &session, &["one"]).await;
    let _title = open(&mut site, "small", &session, &["title"]).await;
    let next = open(&mut site, "m", &session, &["two"]).await;
    assert_eq!(next.engine, first.engine);
}

#[tokio::test(flavor = "multi_thread")]
async fn subagents_with_one_session_header_spread_and_stay() {
    let mut site = Site::start(&["m"; 2], &[("routing", "sticky")]).await;
    let mut arrivals = Vec::new();
    for texts in [&["one"][..], &["two"], &["one", "yes", "more"], &["one", "yes", "more", "yes", "again"]] {
        let mut messages = Vec::new();
        for (text, role) in texts.iter().zip(["user", "assistant"].iter().cycle()) {
            messages.push(json!({"role": role, "content": text}));
        }
        let tools = json!([{"type": "function", "function": {"name": "read"}}]);
        let body = json!({"model": "m", "messages": messages, "tools": tools}).to_string();
        site.send("POST", "/v1/chat/completions", &[("x-session-id", "parent")], body);
        arrivals.push(site.arrival().await);
    }
    let is_on_first_engine: Vec<bool> = arrivals.iter().map(|arrival| arrival.engine == arrivals[0].engine).collect();
    assert_eq!(is_on_first_engine, [true, false, true, true]);
}
