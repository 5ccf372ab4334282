//! The check of `--send-request`: sends a new chat to an engine twice. The nodes must recommend the engine after the
//! first request, and the engine must reuse its cache for the second.

use super::report::{Outcome, Problem};
use super::setup::{Engine, Setup};
use anyhow::{Context, Result, ensure};
use prefixd_net::error_chain;
use prefixd_net::http_client::StatusCode;
use serde_json::{Value, json};
use std::time::Duration;

/// Words of the chat: enough for the minimum of most policies.
const WORDS: usize = 400;
/// Time for an answer. An engine may have many requests before this one.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a chat to the first engine, looks it up if the engine has events, and sends it again.
pub(crate) async fn check(setup: &Setup) -> Result<Outcome, Problem> {
    if !setup.args.send_request {
        return Ok(Outcome::Skipped("test requests are only sent with --send-request".to_owned()));
    }
    let words: Vec<String> = (0..WORDS).map(|_| rand::random_range(100..1_000).to_string()).collect();
    let messages = json!([{"role": "user", "content": format!("Say yes. {}", words.join(" "))}]);
    let Some(engine) = setup.engines.first() else {
        let Some((api, found)) = setup.inspected.first().cloned() else {
            return Ok(Outcome::Skipped("no engine is known".to_owned()));
        };
        let engine = Engine { api, found, replicas: Vec::new(), prompt: Vec::new() };
        setup.chat(&engine, &messages).await?;
        return repeat(setup, &engine, &messages, format!("{} has answered a chat", engine.api)).await;
    };
    let tokens = match setup.tokenize(engine, &messages).await {
        Ok(tokens) => tokens,
        Err(error) => return Ok(Outcome::Skipped(format!("{} can't tokenize: {}", engine.api, error_chain(&*error)))),
    };
    setup.chat(engine, &messages).await?;
    let found = setup.wait_for_match(engine, &tokens).await?;
    repeat(setup, engine, &messages, found).await
}

/// Sends a chat for the second time. `found` describes the first time.
async fn repeat(setup: &Setup, engine: &Engine, messages: &Value, found: String) -> Result<Outcome, Problem> {
    match setup.chat(engine, messages).await? {
        Some(0) => Err(Problem::new(
            format!("{} recomputed a repeated chat of {WORDS} words", engine.api),
            "Enable prefix caching in the engine's settings.",
        )),
        Some(cached) => Ok(Outcome::Ok(format!("{found}; the engine reused {cached} tokens"))),
        None => Ok(Outcome::Ok(found)),
    }
}

impl Setup {
    /// Token ids that an engine gives a chat.
    pub(crate) async fn tokenize(&self, engine: &Engine, messages: &Value) -> Result<Vec<u32>> {
        let request = json!({"model": self.engine_model(engine), "messages": messages});
        let tokenizer = engine.found.kind.profile().tokenizer;
        let path = tokenizer.context("prefixd doesn't use this kind of engine for tokenization")?.path();
        let (status, answer) = post(engine, path, &request).await?;
        let tokens = answer["tokens"].as_array().into_iter().flatten();
        let tokens: Vec<u32> = tokens.filter_map(|token| u32::try_from(token.as_u64()?).ok()).collect();
        ensure!(!tokens.is_empty(), "{path} answers {status}");
        Ok(tokens)
    }

    /// Sends a chat and returns the number of prompt tokens that were cached, if the engine tells it.
    async fn chat(&self, engine: &Engine, messages: &Value) -> Result<Option<u64>, Problem> {
        let request = json!({"model": self.engine_model(engine), "messages": messages, "max_tokens": 1});
        let reason = match post(engine, "/v1/chat/completions", &request).await {
            Ok((status, answer)) if status.is_success() => {
                return Ok(answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64());
            }
            Ok((status, answer)) => format!("HTTP status {status} {}", answer["message"].as_str().unwrap_or_default()),
            Err(error) => error_chain(&*error),
        };
        Err(Problem::new(format!("{} refuses a chat: {reason}", engine.api), "Check the engine's log."))
    }

    /// Name of the model for the engine itself, which may differ from the one that gateways use.
    fn engine_model<'e>(&'e self, engine: &'e Engine) -> &'e str {
        let models = &engine.found.models;
        models.iter().find(|model| **model == self.model).or(models.first()).unwrap_or(&self.model)
    }
}

/// Sends JSON to an engine. Returns the status and the JSON of the response, which is null if it has none.
async fn post(engine: &Engine, path: &str, request: &Value) -> Result<(StatusCode, Value)> {
    let response = engine.api.post(path, request.to_string(), TIMEOUT).await?;
    Ok((response.status, serde_json::from_slice(&response.body).unwrap_or_default()))
}
