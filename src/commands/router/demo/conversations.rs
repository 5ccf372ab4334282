//! Multi-turn conversations, as a client sends them. The cached tokens are those that the engines give in `usage`.

use crate::commands::demo::site::MODEL;
use anyhow::{Context, Result};
use axum::body::Body;
use axum::http::Request;
use axum::http::header::CONTENT_TYPE;
use futures::StreamExt;
use futures::future::join_all;
use prefixd_net::BaseUrl;
use prefixd_net::http_stream::StreamingClient;
use prefixd_routing::Reason;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

pub(super) const CONVERSATIONS: u64 = 16;
/// Number of system prompts that the conversations share.
const SYSTEM_PROMPTS: u64 = 4;
/// Words of a system prompt, a question and an answer. Each is one token.
const SYSTEM_WORDS: usize = 800;
const QUESTION_WORDS: usize = 200;
const ANSWER_WORDS: usize = 16;
/// Messages after which a conversation starts again.
const MAX_MESSAGES: usize = 21;
/// Longest time between an answer and the next turn.
const MAX_PAUSE: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A set of conversations. All sets ask the same questions.
pub(super) struct Conversations {
    all: Vec<Conversation>,
    client: StreamingClient,
    sent: AtomicUsize,
}

struct Conversation {
    messages: Vec<Value>,
    rng: StdRng,
}

/// What became of a request.
struct Answer {
    text: String,
    usage: Value,
    /// Time to the first token.
    wait: Duration,
    is_by_index: bool,
}

/// Sums over requests.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) requests: u32,
    /// Requests for which the proxy gave the reason `cached_prefix`.
    pub(super) by_index: u32,
    pub(super) errors: Vec<anyhow::Error>,
    pub(super) prompt_tokens: f64,
    cached_tokens: f64,
    wait: Duration,
}

impl Tally {
    pub(super) fn cached_share(&self) -> f64 {
        self.cached_tokens / self.prompt_tokens.max(1.0)
    }

    /// Mean time to the first token of the requests that succeeded.
    pub(super) fn mean_wait(&self) -> Duration {
        self.wait / (self.requests - self.errors.len() as u32).max(1)
    }

    fn add(&mut self, outcome: Result<Answer>) {
        self.requests += 1;
        match outcome {
            Ok(Answer { usage, wait, is_by_index, .. }) => {
                self.prompt_tokens += usage["prompt_tokens"].as_f64().unwrap_or(0.0);
                self.cached_tokens += usage["prompt_tokens_details"]["cached_tokens"].as_f64().unwrap_or(0.0);
                self.wait += wait;
                self.by_index += u32::from(is_by_index);
            }
            Err(error) => self.errors.push(error),
        }
    }
}

impl Conversations {
    pub(super) fn new() -> Self {
        let conversation = |number: u64| {
            let system = words(&mut StdRng::seed_from_u64(number % SYSTEM_PROMPTS), SYSTEM_WORDS);
            Conversation {
                messages: vec![message("system", system)],
                rng: StdRng::seed_from_u64(SYSTEM_PROMPTS + number),
            }
        };
        Self {
            all: (0..CONVERSATIONS).map(conversation).collect(),
            client: StreamingClient::default(),
            sent: AtomicUsize::new(0),
        }
    }

    /// Continues each conversation for some turns. The requests go to `servers` round-robin.
    pub(super) async fn play(&mut self, turns: usize, servers: &[BaseUrl]) -> Tally {
        let Self { all, client, sent } = self;
        let play = async |Conversation { messages, rng }: &mut Conversation| {
            let mut outcomes = Vec::new();
            for _ in 0..turns {
                tokio::time::sleep(MAX_PAUSE.mul_f64(rng.random())).await;
                if messages.len() >= MAX_MESSAGES {
                    messages.truncate(1);
                }
                messages.push(message("user", words(rng, QUESTION_WORDS)));
                let server = &servers[sent.fetch_add(1, Ordering::Relaxed) % servers.len()];
                let outcome = tokio::time::timeout(TIMEOUT, ask(client, server, messages)).await;
                let outcome = outcome.unwrap_or_else(|late| Err(late.into())).with_context(|| server.to_string());
                messages.push(message("assistant", outcome.as_ref().map_or("", |answer| &answer.text).to_owned()));
                outcomes.push(outcome);
            }
            outcomes
        };
        let mut tally = Tally::default();
        join_all(all.iter_mut().map(play)).await.into_iter().flatten().for_each(|outcome| tally.add(outcome));
        tally
    }
}

/// Sends a chat, and reads the streamed answer.
async fn ask(client: &StreamingClient, server: &BaseUrl, messages: &[Value]) -> Result<Answer> {
    let body = json!({"model": MODEL, "messages": messages, "max_tokens": ANSWER_WORDS, "stream": true});
    let request = Request::post("/v1/chat/completions").header(CONTENT_TYPE, "application/json");
    let (request, started) = (request.body(Body::from(body.to_string()))?, Instant::now());
    let (head, body) = client.send(server, request).await?.into_parts();
    let (mut pieces, mut events, mut wait) = (body.into_data_stream(), Vec::new(), None);
    while let Some(piece) = pieces.next().await {
        wait.get_or_insert_with(|| started.elapsed());
        events.extend_from_slice(&piece?);
    }
    let events = String::from_utf8_lossy(&events);
    anyhow::ensure!(head.status.is_success(), "{}: {events}", head.status);
    let is_by_index =
        head.headers.get("x-prefixd-reason").is_some_and(|reason| reason == Reason::CachedPrefix.as_str());
    let mut answer = Answer { text: String::new(), usage: Value::Null, wait: wait.unwrap_or_default(), is_by_index };
    for mut event in events.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok())
    {
        answer.text += event["choices"][0]["delta"]["content"].as_str().unwrap_or_default();
        answer.usage = event["usage"].take();
    }
    Ok(answer)
}

fn message(role: &str, content: String) -> Value {
    json!({"role": role, "content": content})
}

fn words(rng: &mut StdRng, count: usize) -> String {
    (0..count).map(|_| format!("{} ", rng.random::<u16>())).collect()
}
