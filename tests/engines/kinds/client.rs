//! A blocking client for OpenAI's chat API and for the native APIs of the engines.

use serde_json::{Value, json};
use std::time::Duration;
use ureq::Body;
use ureq::http::Response;

const ANSWER_TOKENS: u32 = 8;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The content type that `curl -d` sends.
const FORM: &str = "application/x-www-form-urlencoded";
/// Locations of the generated text in the responses and events of all APIs.
const TEXT_POINTERS: [&str; 6] =
    ["/choices/0/message/content", "/choices/0/delta/content", "/message/content", "/response", "/content", "/text"];

/// An API, with the model's name if its requests have one.
#[derive(Copy, Clone, Debug)]
pub enum Api {
    Chat(&'static str),
    LlamaCppCompletion,
    OllamaChat(&'static str),
    OllamaGenerate(&'static str),
    SglangGenerate,
}

/// Prompt tokens, and the cached ones among them.
#[derive(Copy, Clone, Debug, Default)]
pub struct Tokens {
    pub prompt: u64,
    pub cached: u64,
}

impl Tokens {
    pub fn cached_percent(self) -> f64 {
        100.0 * self.cached as f64 / self.prompt.max(1) as f64
    }
}

/// A complete response.
pub struct Reply {
    /// The engine and the reason for its choice; empty without the proxy.
    pub engine: String,
    pub reason: String,
    pub text: String,
    /// The body, or the last event of a stream.
    pub last_event: Value,
}

impl Api {
    /// The body of a request. `texts` has the system prompt, and then questions and answers in turn.
    pub fn body(self, texts: &[String], is_stream: bool) -> Value {
        let mut messages = vec![json!({"role": "system", "content": texts[0]})];
        for (text, role) in texts[1..].iter().zip(["user", "assistant"].iter().cycle()) {
            messages.push(json!({"role": role, "content": text}));
        }
        let prompt = texts.concat();
        let options = json!({"num_predict": ANSWER_TOKENS});
        let mut body = match self {
            Self::Chat(model) => json!({"model": model, "messages": messages, "max_tokens": ANSWER_TOKENS}),
            Self::LlamaCppCompletion => json!({"prompt": prompt, "n_predict": ANSWER_TOKENS}),
            Self::OllamaChat(model) => json!({"model": model, "messages": messages, "options": options}),
            Self::OllamaGenerate(model) => json!({"model": model, "prompt": prompt, "options": options}),
            Self::SglangGenerate => json!({"text": prompt, "sampling_params": {"max_new_tokens": ANSWER_TOKENS}}),
        };
        let streams_by_default = matches!(self, Self::OllamaChat(_) | Self::OllamaGenerate(_));
        if is_stream != streams_by_default {
            body["stream"] = is_stream.into();
        }
        body
    }

    /// Sends a request, and waits for the headers of a successful response.
    pub fn post(self, url: &str, body: &Value) -> Response<Body> {
        let (path, content_type) = match self {
            Self::Chat(_) => ("/v1/chat/completions", "application/json"),
            Self::LlamaCppCompletion => ("/completion", FORM),
            Self::OllamaChat(_) => ("/api/chat", FORM),
            Self::OllamaGenerate(_) => ("/api/generate", FORM),
            Self::SglangGenerate => ("/generate", "application/json"),
        };
        let config = ureq::Agent::config_builder().timeout_global(Some(RESPONSE_TIMEOUT)).http_status_as_error(false);
        let request = config.build().new_agent().post(format!("{url}{path}")).header("content-type", content_type);
        let mut response = request.send(body.to_string()).unwrap_or_else(|error| panic!("{path}: {error}"));
        let status = response.status();
        assert!(status.is_success(), "{path}: {status} {:?}", response.body_mut().read_to_string());
        response
    }

    /// Sends a request, and reads the whole response: JSON, NDJSON or server-sent events.
    pub fn ask(self, url: &str, texts: &[String], is_stream: bool) -> Reply {
        let mut response = self.post(url, &self.body(texts, is_stream));
        let body = response.body_mut().read_to_string().unwrap();
        let mut text = String::new();
        let mut last_event = Value::Null;
        for line in body.lines() {
            let data = line.trim_start_matches("data: ");
            if !data.starts_with('{') {
                continue;
            }
            last_event = serde_json::from_str(data).unwrap();
            assert!(last_event["error"].is_null(), "{self:?}: {body}");
            // Each event of this API repeats the text so far.
            if matches!(self, Self::SglangGenerate) {
                text.clear();
            }
            text.extend(TEXT_POINTERS.iter().find_map(|pointer| last_event.pointer(pointer)?.as_str()));
        }
        assert_eq!(text.split_whitespace().count(), ANSWER_TOKENS as usize, "{self:?}: {body}");
        let engine = header(&response, "x-prefixd-engine");
        Reply { engine, reason: header(&response, "x-prefixd-reason"), text, last_event }
    }

    /// Asks the questions that follow the system prompt in `script`, each with the conversation so far. Every second
    /// response is a stream.
    pub fn converse(self, url: &str, script: &[String]) -> Vec<Reply> {
        let mut texts = vec![script[0].clone()];
        let mut replies = Vec::new();
        for (turn, question) in script[1..].iter().enumerate() {
            texts.push(question.clone());
            let reply = self.ask(url, &texts, turn % 2 == 0);
            texts.push(reply.text.clone());
            replies.push(reply);
        }
        replies
    }
}

/// The value of a header; empty if it is missing.
pub fn header(response: &Response<Body>, name: &str) -> String {
    response.headers().get(name).map_or("", |value| value.to_str().unwrap()).to_owned()
}
