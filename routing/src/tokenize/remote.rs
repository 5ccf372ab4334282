//! Asks engines for token ids: vLLM's `/render` paths, which run the code of the request itself, or else `/tokenize`.

use crate::engines::engine::Engine;
use crate::request::prompt::{Api, Content, MAX_PROMPTS, Prompt};
use crate::tokenize::rendered::Rendered;
use crate::tokenize::tokens::Tokens;
use crate::tokenize::{Target, text_messages};
use bytes::Bytes;
use prefixd_net::bounded_json::FirstElements;
use prefixd_net::http_client::{HttpError, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::time::Duration;

/// Timeout of a call. Callers usually give up earlier.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Size limits of a response: for each byte of the request, for what a template and images add, and in total.
const RESPONSE_BYTES_PER_BYTE: usize = 8;
const MIN_RESPONSE_BYTES: usize = 1 << 20;
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// Longest response that is parsed on a thread that serves connections.
const MAX_INLINE_BYTES: usize = 64 << 10;
const TOKENIZE: &str = "/tokenize";

/// Reason why an engine gave no ids.
enum Failure {
    /// It doesn't have the path.
    Absent,
    /// It refuses the prompt or the key, as any other engine would.
    Refused(StatusCode),
    /// It can't be reached, or has failed.
    Broken,
}

#[derive(Serialize)]
struct TokenizeChat<'a> {
    model: &'a str,
    messages: &'a [Value],
    #[serde(skip_serializing_if = "Option::is_none")]
    tools: Option<&'a Value>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    chat_template_kwargs: &'a Map<String, Value>,
    add_generation_prompt: bool,
    continue_final_message: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    add_special_tokens: bool,
}

#[derive(Deserialize)]
struct Tokenized {
    tokens: Vec<u32>,
}

/// Token ids of the first sequences of a prompt, from the engine that has the fewest such calls in flight. Another one is
/// asked only if that one fails.
pub(super) async fn tokenize(to: &Target, prompt: &Prompt) -> Option<Vec<Tokens>> {
    let mut engines: Vec<_> =
        to.engines.iter().map(|engine| (engine.tokenizer_load(), rand::random::<u32>(), engine)).collect();
    engines.sort_unstable_by_key(|(load, random, _)| (*load, *random));
    for (.., engine) in engines.into_iter().take(2) {
        let _in_flight = engine.start_tokenizing();
        let tokens = match render(to, engine, prompt).await {
            Some(tokens) => Ok(tokens),
            None => tokenize_first(to, engine, prompt).await.map(|tokens| vec![tokens]),
        };
        match tokens {
            Ok(tokens) => return Some(tokens),
            Err(Failure::Refused(_)) => return None,
            Err(Failure::Absent | Failure::Broken) => engine.record_failed_tokenization(),
        }
    }
    None
}

/// Sends the unchanged body to the `/render` path of its API, if the engine has that.
async fn render(to: &Target, engine: &Engine, prompt: &Prompt) -> Option<Vec<Tokens>> {
    if engine.needs_key() {
        return None;
    }
    let question = json!([{"role": "user", "content": ""}]);
    let (path, field, empty) = match prompt.api {
        Api::Chat => ("/v1/chat/completions/render", "messages", question),
        Api::Messages => ("/v1/messages/render", "messages", question),
        Api::Responses => ("/v1/responses/render", "input", question),
        Api::Completions => ("/v1/completions/render", "prompt", json!("")),
        Api::Other | Api::Unknown => return None,
    };
    let call = async |body: Bytes| match prompt.api {
        Api::Completions => post(to, engine, path, body).await.map(|all: FirstElements<Rendered, MAX_PROMPTS>| all.0),
        _ => post(to, engine, path, body).await.map(|rendered| vec![rendered]),
    };
    // An empty prompt finds out whether the path exists, so that no server gets a user's prompt at a path it doesn't know.
    if engine.has_path(path).is_none() {
        match call(json!({"model": &*to.model, field: empty, "max_tokens": 1}).to_string().into()).await {
            Err(Failure::Refused(StatusCode::UNAUTHORIZED)) => return None,
            answer => engine.record_path(path, matches!(answer, Ok(_) | Err(Failure::Refused(_)))),
        }
    }
    if engine.has_path(path) != Some(true) {
        return None;
    }
    let body = match prompt.conversation().and_then(|chat| chat.first_media()) {
        // Else the response has the processed images.
        Some(_) => [b"{\"mm_payload\":\"none\",", prompt.body.trim_ascii_start().get(1..)?].concat().into(),
        None => prompt.body.clone(),
    };
    let rendered = call(body).await.inspect_err(|failure| {
        if matches!(failure, Failure::Absent) {
            engine.forget_path(path);
        }
    });
    let sequences: Option<Vec<Tokens>> = rendered.ok()?.into_iter().map(Rendered::into_tokens).collect();
    sequences.filter(|all| !all.is_empty())
}

/// Asks `/tokenize`, which takes one text or chat. It would not tell images apart, so a chat ends before the first one.
async fn tokenize_first(to: &Target, engine: &Engine, prompt: &Prompt) -> Result<Tokens, Failure> {
    if engine.has_path(TOKENIZE) == Some(false) {
        return Err(Failure::Absent);
    }
    let model = &*to.model;
    let add_special_tokens = prompt.add_special_tokens;
    let (body, is_complete, is_faithful) = match prompt.sequences.first().map(|first| &first.content) {
        Some(Content::Text(text)) => {
            let body = json!({"model": model, "prompt": text, "add_special_tokens": add_special_tokens});
            (serde_json::to_vec(&body), true, true)
        }
        Some(Content::Chat(chat)) => {
            let (messages, is_complete) = text_messages(chat);
            let body = TokenizeChat {
                model,
                messages,
                tools: chat.tools.as_ref(),
                chat_template_kwargs: &chat.template_arguments,
                add_generation_prompt: chat.add_generation_prompt && is_complete,
                continue_final_message: chat.continue_final_message && is_complete,
                add_special_tokens,
            };
            (serde_json::to_vec(&body), is_complete, prompt.api == Api::Chat && !chat.needs_engine())
        }
        Some(Content::TokenIds(_)) | None => return Err(Failure::Refused(StatusCode::BAD_REQUEST)),
    };
    let answer = post(to, engine, TOKENIZE, body.unwrap_or_default().into()).await;
    let Tokenized { tokens } = answer.inspect_err(|failure| {
        if matches!(failure, Failure::Absent) {
            engine.record_path(TOKENIZE, false);
        }
    })?;
    Ok(Tokens::of_template(tokens.into(), is_complete, is_faithful).truncated(prompt.truncation))
}

async fn post<T: DeserializeOwned + Send + 'static>(
    to: &Target,
    engine: &Engine,
    path: &str,
    body: Bytes,
) -> Result<T, Failure> {
    let max_bytes = (RESPONSE_BYTES_PER_BYTE * body.len() + MIN_RESPONSE_BYTES).min(MAX_RESPONSE_BYTES);
    let key = engine.key().or_else(|| to.authorization.clone());
    let request = to.client.post(&engine.url, path, body).authorization(key.as_deref());
    let response = request.max_bytes(max_bytes).send(TIMEOUT).await.map_err(|error| {
        tracing::debug!(engine = %engine.address, path, %error, "an engine didn't tokenize a prompt");
        if matches!(error, HttpError::Refused) {
            engine.record_unreachable();
        }
        Failure::Broken
    })?;
    match response.status {
        StatusCode::OK => {}
        // vLLM answers 403 without --enable-scale-out.
        StatusCode::FORBIDDEN if path != TOKENIZE => return Err(Failure::Absent),
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => return Err(Failure::Absent),
        status if status.is_client_error() => return Err(Failure::Refused(status)),
        _ => return Err(Failure::Broken),
    }
    let is_short = response.body.len() <= MAX_INLINE_BYTES;
    let parse = move || serde_json::from_slice(&response.body).ok();
    let parsed = if is_short { parse() } else { tokio::task::spawn_blocking(parse).await.ok().flatten() };
    parsed.ok_or(Failure::Broken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse::parse;
    use axum::extract::Request;
    use parking_lot::Mutex;
    use prefixd_net::http_client::HttpClient;
    use prefixd_test_support::ports::reserve_addr;
    use std::net::SocketAddr;
    use std::sync::Arc;

    /// Path and body of each call.
    type Calls = Arc<Mutex<Vec<(String, Value)>>>;

    /// Starts an engine that gives the id 1 at `/tokenize`, and 2 at the other paths, with this status.
    async fn engine(render_status: StatusCode, calls: &Calls) -> Arc<Engine> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let calls = Arc::clone(calls);
        let address = listener.local_addr().unwrap();
        let answer = async move |request: Request| {
            let path = request.uri().path().to_owned();
            let body = axum::body::to_bytes(request.into_body(), usize::MAX).await.unwrap();
            calls.lock().push((path.clone(), serde_json::from_slice(&body).unwrap()));
            (
                if path == TOKENIZE { StatusCode::OK } else { render_status },
                json!({"tokens": [1], "token_ids": [2]}).to_string(),
            )
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(answer)).into_future());
        at(address)
    }

    fn at(address: SocketAddr) -> Arc<Engine> {
        Arc::new(Engine::new(address, &address.into()))
    }

    /// The first id of a body, and whether it is exact.
    async fn ask(engines: &[Arc<Engine>], body: &Value) -> Option<(u32, bool)> {
        let tenant = "t".into();
        let model = "m".into();
        let client = HttpClient::default();
        let (pool, version) = Default::default();
        let to = Target { tenant, pool, model, version, engines: engines.into(), client, authorization: None };
        let tokens = tokenize(&to, &parse(body.to_string().into(), Api::Unknown, None).unwrap()).await?.remove(0);
        Some((tokens.ids[0], tokens.is_exact))
    }

    #[tokio::test]
    async fn prefers_render_and_marks_what_tokenize_cannot_know() {
        let messages = json!([{"role": "assistant", "content": "secret", "reasoning_content": "r"}]);
        let chat = json!({"messages": messages, "reasoning_effort": "none"});
        let anthropic = json!({"system": "s", "messages": messages});
        let calls = Calls::default();
        let with_render = [engine(StatusCode::OK, &calls).await];
        assert_eq!(ask(&with_render, &anthropic).await, Some((2, true)));
        assert_eq!(calls.lock().pop().unwrap(), ("/v1/messages/render".to_owned(), anthropic.clone()));

        let without = [engine(StatusCode::FORBIDDEN, &calls).await];
        assert_eq!(ask(&without, &anthropic).await, Some((1, false)));
        assert_eq!(ask(&without, &chat).await, Some((1, true)));
        let (_, sent) = calls.lock().pop().unwrap();
        assert_eq!(sent["messages"][0]["reasoning"], "r");
        assert_eq!(sent["chat_template_kwargs"], json!({"reasoning_effort": "none", "enable_thinking": false}));
        assert!(calls.lock().iter().all(|(path, body)| path == TOKENIZE || !body.to_string().contains("secret")));
    }

    #[tokio::test]
    async fn avoids_engines_that_fail_or_are_busy() {
        let calls = Calls::default();
        let busy_calls = Calls::default();
        let text = json!({"prompt": "hi"});
        let engines = [engine(StatusCode::NOT_FOUND, &calls).await, at(reserve_addr())];
        for _ in 0..20 {
            assert_eq!(ask(&engines, &text).await, Some((1, true)));
        }
        let engines = [Arc::clone(&engines[0]), engine(StatusCode::NOT_FOUND, &busy_calls).await];
        let _in_flight = engines[1].start_tokenizing();
        for _ in 0..20 {
            ask(&engines, &text).await;
        }
        assert!(busy_calls.lock().is_empty());
        assert_eq!(ask(&[], &text).await, None);
    }
}
