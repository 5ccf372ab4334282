//! Requests token ids from engines. A path that renders the original request is preferred to a path that
//! tokenizes a text or a chat.

use crate::engines::engine::Engine;
use crate::request::prompt::{Api, Content, MAX_PROMPTS, Prompt};
use crate::tokenize::tokens::Tokens;
use crate::tokenize::{Target, text_messages};
use bytes::Bytes;
use prefixd_kinds::rendered::Rendered;
use prefixd_kinds::tokenizer::{Chat, TokenizeCall, Tokenizer};
use prefixd_net::bounded_json::FirstElements;
use prefixd_net::environment;
use prefixd_net::http_client::{HttpError, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::time::Duration;

/// Timeout of a call. Callers usually give up earlier.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Size limits of a response: for each byte of the request, for what a template and images add, and in total.
const RESPONSE_BYTES_PER_BYTE: usize = 8;
const MIN_RESPONSE_BYTES: usize = 1 << 20;
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// Longest response that is parsed on a thread that serves connections.
const MAX_INLINE_BYTES: usize = 64 << 10;
/// Concurrent calls that each engine may get, whatever the node's limit is.
const CALLS_PER_ENGINE: usize = 2;

/// Reason why an engine gave no ids.
enum Failure {
    /// It doesn't have the path.
    Absent,
    /// It refuses the prompt or the key, as any other engine would.
    Refused(StatusCode),
    /// The engine is unreachable or returned an error.
    Broken,
}

#[derive(Deserialize)]
struct Tokenized {
    tokens: Vec<u32>,
}

/// True if an engine that can tokenize has fewer than [`CALLS_PER_ENGINE`] calls in flight.
pub(super) fn has_spare_engine(to: &Target) -> bool {
    to.engines.iter().any(|engine| {
        let (has_failed, calls) = engine.tokenizer_load();
        engine.may_be_contacted()
            && !has_failed
            && calls < CALLS_PER_ENGINE
            && engine.kind().profile().tokenizer.is_some()
    })
}

/// Token ids of the first sequences of a prompt, from the engine that has the fewest such calls in flight. Another
/// engine is tried only after a failure.
pub(super) async fn tokenize(to: &Target, prompt: &Prompt) -> Option<Vec<Tokens>> {
    if matches!(prompt.api, Api::Other | Api::Unknown) {
        return None;
    }
    let mut engines: Vec<_> =
        to.engines.iter().map(|engine| (engine.tokenizer_load(), environment::random::<u32>(), engine)).collect();
    engines.retain(|(.., engine)| engine.may_be_contacted());
    engines.sort_unstable_by_key(|(load, random, _)| (*load, *random));
    let able = engines.into_iter().filter_map(|(.., engine)| Some((engine, engine.kind().profile().tokenizer?)));
    let able: Vec<_> = able.take(2).collect();
    for (engine, tokenizer) in able {
        let _in_flight = engine.start_tokenizing();
        let render_path = tokenizer.render_path(prompt.api);
        let tokens = match render(to, engine, render_path, prompt).await {
            Some(tokens) => Ok(tokens),
            None => tokenize_each(to, engine, tokenizer, prompt).await,
        };
        match tokens {
            Ok(tokens) => return Some(tokens),
            Err(Failure::Refused(_)) => return None,
            Err(Failure::Absent | Failure::Broken) => engine.record_failed_tokenization(),
        }
    }
    None
}

/// Sends the unchanged body to the path that renders its API, if the engine has that.
async fn render(to: &Target, engine: &Engine, path: Option<&'static str>, prompt: &Prompt) -> Option<Vec<Tokens>> {
    let path = path.filter(|_| !engine.needs_key())?;
    let question = json!([{"role": "user", "content": ""}]);
    let (field, empty) = match prompt.api {
        Api::Chat | Api::Messages => ("messages", question),
        Api::Responses => ("input", question),
        Api::Completions => ("prompt", json!("")),
        Api::Other | Api::Unknown => return None,
    };
    let call = async |body: Bytes| match prompt.api {
        Api::Completions => post(to, engine, path, body).await.map(|all: FirstElements<Rendered, MAX_PROMPTS>| all.0),
        _ => post(to, engine, path, body).await.map(|rendered| vec![rendered]),
    };
    // An empty prompt finds out whether the path exists, so that no server gets a user's prompt at a path it doesn't
    // know.
    if engine.has_path(path).is_none() {
        match call(json!({"model": &*to.model, field: empty, "max_tokens": 1}).to_string().into()).await {
            Err(Failure::Refused(StatusCode::UNAUTHORIZED)) => return None,
            // vLLM answers 403 without --enable-scale-out.
            Err(Failure::Refused(StatusCode::FORBIDDEN)) => engine.record_path(path, false),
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
        if matches!(failure, Failure::Absent | Failure::Refused(StatusCode::FORBIDDEN)) {
            engine.forget_path(path);
        }
    });
    let is_exact = prompt.conversation().is_none_or(|chat| !chat.disables_thinking);
    let mut sequences = Vec::new();
    for sequence in rendered.ok()? {
        let (ids, media) = sequence.into_parts()?;
        sequences.push(Tokens { ids: ids.into(), media, is_complete: true, is_exact });
    }
    (!sequences.is_empty()).then_some(sequences)
}

/// Tokenizes the sequences of a prompt with one call each.
async fn tokenize_each(
    to: &Target,
    engine: &Engine,
    tokenizer: &dyn Tokenizer,
    prompt: &Prompt,
) -> Result<Vec<Tokens>, Failure> {
    let path = tokenizer.path();
    if engine.has_path(path) == Some(false) {
        return Err(Failure::Absent);
    }
    let mut all = Vec::new();
    for sequence in &prompt.sequences {
        let call = tokenize_call(tokenizer, &to.model, prompt, &sequence.content);
        let (call, is_complete) = call.ok_or(Failure::Refused(StatusCode::BAD_REQUEST))?;
        let answer = post(to, engine, path, call.body.into()).await;
        if matches!(answer, Err(Failure::Absent)) {
            engine.record_path(path, false);
        }
        let Tokenized { tokens } = answer?;
        // Some servers answer a body that they don't understand with no tokens.
        if tokens.is_empty() {
            return Err(Failure::Refused(StatusCode::BAD_REQUEST));
        }
        all.push(Tokens::of_template(tokens.into(), is_complete, call.is_exact).truncated(prompt.truncation));
    }
    Ok(all)
}

/// The call for a sequence, and whether it covers the whole sequence. The ids would not tell images apart, so a chat
/// ends before the first image.
fn tokenize_call(
    tokenizer: &dyn Tokenizer,
    model: &str,
    prompt: &Prompt,
    content: &Content,
) -> Option<(TokenizeCall, bool)> {
    let chat = match content {
        Content::Text(text) => return Some((tokenizer.text_call(model, text, prompt.add_special_tokens), true)),
        Content::Chat(chat) => chat,
        Content::TokenIds(_) => return None,
    };
    let (messages, is_complete) = text_messages(chat);
    let call = tokenizer.chat_call(&Chat {
        api: prompt.api,
        body: &prompt.body,
        model,
        messages,
        is_complete,
        is_lossless: !chat.needs_engine(),
        tools: chat.tools.as_ref(),
        template_arguments: &chat.template_arguments,
        add_generation_prompt: chat.add_generation_prompt && is_complete,
        continue_final_message: chat.continue_final_message && is_complete,
        add_special_tokens: prompt.add_special_tokens,
    })?;
    Some((call, is_complete))
}

async fn post<T: DeserializeOwned + Send + 'static>(
    to: &Target,
    engine: &Engine,
    path: &str,
    body: Bytes,
) -> Result<T, Failure> {
    let max_bytes = (RESPONSE_BYTES_PER_BYTE * body.len() + MIN_RESPONSE_BYTES).min(MAX_RESPONSE_BYTES);
    let key = engine.key().or_else(|| to.authorization.clone());
    let request = to.client.post(engine.url.as_ref().ok_or(Failure::Absent)?, path, body).authorization(key.as_deref());
    let response = request.max_bytes(max_bytes).send(TIMEOUT).await.map_err(|error| {
        tracing::debug!(engine = %engine.id, path, %error, "an engine failed to tokenize a prompt");
        if matches!(error, HttpError::Refused) {
            engine.record_unreachable();
        }
        Failure::Broken
    })?;
    match response.status {
        StatusCode::OK => {}
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => return Err(Failure::Absent),
        status if status.is_client_error() => return Err(Failure::Refused(status)),
        _ => return Err(Failure::Broken),
    }
    let is_short = response.body.len() <= MAX_INLINE_BYTES;
    let parse = move || serde_json::from_slice(&response.body).ok();
    let parsed = if is_short { parse() } else { environment::run_blocking(parse).await.flatten() };
    parsed.ok_or(Failure::Broken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parse::parse;
    use crate::tokenize::PromptTokenizer;
    use axum::extract::Request;
    use parking_lot::Mutex;
    use prefixd_net::http_client::HttpClient;
    use prefixd_test_support::ports::reserve_addr;
    use prefixd_test_support::stub_engine::StubEngine;
    use prefixd_tokenizer::{TokenLimits, Tokenizers};
    use serde_json::Value;
    use std::net::SocketAddr;
    use std::sync::Arc;

    const TOKENIZE: &str = "/tokenize";

    /// Path and body of each call.
    type Calls = Arc<Mutex<Vec<(String, Value)>>>;

    /// Starts an engine that gives the id 1 at `/tokenize`, and 2 at the other paths, with this status.
    fn engine(render_status: StatusCode, calls: &Calls) -> Arc<Engine> {
        let calls = Arc::clone(calls);
        let answer = async move |request: Request| {
            let path = request.uri().path().to_owned();
            let body = axum::body::to_bytes(request.into_body(), usize::MAX).await.unwrap();
            calls.lock().push((path.clone(), serde_json::from_slice(&body).unwrap()));
            (
                if path == TOKENIZE { StatusCode::OK } else { render_status },
                json!({"tokens": [1], "token_ids": [2]}).to_string(),
            )
        };
        let stub = StubEngine::start();
        stub.route_other_paths(axum::routing::any(answer));
        at(stub.address)
    }

    fn at(address: SocketAddr) -> Arc<Engine> {
        Arc::new(Engine::new(address, &address.into()))
    }

    fn target(engines: &[Arc<Engine>]) -> Target {
        Target {
            tenant: "t".into(),
            pool: String::new(),
            model: "m".into(),
            version: String::new(),
            engines: engines.into(),
            client: HttpClient::default(),
            authorization: None,
        }
    }

    /// The first id of a body, and whether it is exact.
    async fn ask(engines: &[Arc<Engine>], body: &Value) -> Option<(u32, bool)> {
        let to = target(engines);
        let tokens = tokenize(&to, &parse(body.to_string().into(), Api::Unknown, None).unwrap()).await?.remove(0);
        Some((tokens.ids[0], tokens.is_exact))
    }

    #[tokio::test]
    async fn prefers_render_and_marks_what_tokenize_cannot_know() {
        let messages = json!([{"role": "assistant", "content": "secret", "reasoning_content": "r"}]);
        let chat = json!({"messages": messages, "reasoning_effort": "none"});
        let anthropic = json!({"system": "s", "messages": messages});
        let calls = Calls::default();
        let with_render = [engine(StatusCode::OK, &calls)];
        assert_eq!(ask(&with_render, &anthropic).await, Some((2, true)));
        assert_eq!(calls.lock().pop().unwrap(), ("/v1/messages/render".to_owned(), anthropic.clone()));
        let no_thinking = json!({"system": "s", "messages": [], "thinking": {"type": "disabled"}});
        assert_eq!(ask(&with_render, &no_thinking).await, Some((2, false)));

        let without = [engine(StatusCode::FORBIDDEN, &calls)];
        assert_eq!(ask(&without, &anthropic).await, Some((1, false)));
        assert_eq!(ask(&without, &chat).await, Some((1, true)));
        let (_, sent) = calls.lock().pop().unwrap();
        assert_eq!(sent["messages"][0]["reasoning"], "r");
        assert_eq!(sent["chat_template_kwargs"], json!({"reasoning_effort": "none", "enable_thinking": false}));
        assert!(calls.lock().iter().all(|(path, body)| path == TOKENIZE || !body.to_string().contains("secret")));
    }

    #[test]
    fn sglang_gets_the_chat_that_it_would_make_of_a_request() {
        let call = |body: Value| {
            let prompt = parse(body.to_string().into(), Api::Unknown, None).unwrap();
            let tokenizer = prefixd_kinds::Kind::Sglang.profile().tokenizer.unwrap();
            let (call, _) = tokenize_call(tokenizer, "m", &prompt, &prompt.sequences[0].content).unwrap();
            (serde_json::from_slice::<Value>(&call.body).unwrap(), call.is_exact)
        };
        let messages = json!([{"role": "assistant", "content": "a"}]);
        let chat = json!({"messages": messages, "stream": true, "add_generation_prompt": false, "tool_choice": "none"});
        assert_eq!(call(chat), (json!({"messages": messages, "tool_choice": "none"}), true));

        let system = json!([{"type": "text", "text": "x-anthropic-billing-header"}, {"type": "text", "text": "s"}]);
        let (sent, is_exact) = call(json!({"system": system, "messages": messages}));
        assert_eq!((&sent["messages"][0]["content"], is_exact), (&json!("x-anthropic-billing-header\ns"), true));

        let tool = json!({"type": "function", "parameters": {}, "description": "d", "name": "f"});
        let (sent, is_exact) = call(json!({"input": "q", "tools": [tool]}));
        let function = r#"{"name":"f","description":"d","parameters":{},"strict":false}"#;
        assert_eq!((&*sent["tools"][0]["function"].to_string(), is_exact), (function, true));

        let tool = json!({"input_schema": {"type": "object"}, "name": "f"});
        let (sent, is_exact) = call(json!({"messages": messages, "tools": [tool]}));
        let function = r#"{"name":"f","parameters":{"type":"object"},"strict":false}"#;
        assert_eq!((&*sent["tools"][0]["function"].to_string(), is_exact), (function, true));

        for estimated in [
            json!({"system": "s", "messages": messages, "thinking": {"type": "adaptive"}}),
            json!({"input": [{"role": "developer", "content": "d"}]}),
            json!({"input": "q", "tools": [{"type": "function", "name": "f"}]}),
        ] {
            assert!(!call(estimated).1);
        }
    }

    #[tokio::test]
    async fn each_engine_takes_some_calls_beyond_the_limit_of_the_node() {
        let engines = [engine(StatusCode::NOT_FOUND, &Calls::default())];
        let limits = TokenLimits { max_bytes: 0, max_concurrent: 0, timeout: TIMEOUT, request_wait: TIMEOUT };
        let tokenizer = PromptTokenizer::new(Arc::new(Tokenizers::new(Default::default(), limits)), 0);
        let prompt = Arc::new(parse(r#"{"prompt": "hi"}"#.into(), Api::Completions, None).unwrap());
        let tokens = || tokenizer.tokenize(target(&engines), Arc::clone(&prompt), false).0;
        let _first = engines[0].start_tokenizing();
        assert!(tokens().await.is_some());
        let _second = engines[0].start_tokenizing();
        assert!(tokens().await.is_none());
    }

    #[tokio::test]
    async fn avoids_engines_that_fail_or_are_busy() {
        let calls = Calls::default();
        let busy_calls = Calls::default();
        let text = json!({"prompt": "hi"});
        let engines = [engine(StatusCode::NOT_FOUND, &calls), at(reserve_addr())];
        for _ in 0..20 {
            assert_eq!(ask(&engines, &text).await, Some((1, true)));
        }
        let engines = [Arc::clone(&engines[0]), engine(StatusCode::NOT_FOUND, &busy_calls)];
        let _in_flight = engines[1].start_tokenizing();
        for _ in 0..20 {
            ask(&engines, &text).await;
        }
        assert!(busy_calls.lock().is_empty());
        assert_eq!(ask(&[], &text).await, None);
    }
}
