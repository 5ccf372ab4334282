//! Sends conversations, and measures what their clients see.

use super::scenario::{Application, Scenario, TOKEN_TARGET_S};
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, request};
use futures::StreamExt;
use futures::future::join_all;
use prefixd_net::environment;
use prefixd_net::http_stream::StreamingClient;
use prefixd_simulator::engine::DECODE_TIME_HEADER;
use prefixd_test_simulation::balancer::CONVERSATION_HEADER;
use prefixd_test_simulation::cluster::Node;
use prefixd_test_simulation::engine::random_text;
use prefixd_test_simulation::gateway::MAX_WAIT_HEADER;
use prefixd_test_simulation::simulation::SmallBuffer;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub const MODEL: &str = "m";
/// The first token may take this many seconds, plus twice the prefill of the whole prompt.
const FIRST_TOKEN_TARGET_S: f64 = 2.0;
/// Standard deviation of the logarithm of a length, and the largest multiple of the mean.
const LENGTH_SPREAD: f64 = 0.7;
const MAX_LENGTH_FACTOR: f64 = 4.0;
/// Tokens of the prompt and of the answer of a request whose client doesn't read.
const UNREAD_TOKENS: usize = 150;

/// Means over the measured requests. Times are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    pub within_targets: f64,
    pub first_token_s: f64,
    pub between_tokens_s: f64,
    pub end_to_end_s: f64,
    pub cached_share: f64,
    pub computed_tokens: f64,
    pub requests_per_s: f64,
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:.0}% within targets, first token {:.2} s, between tokens {:.0} ms, end to end {:.1} s, {:.0}% cached, \
             {:.2} requests/s",
            100.0 * self.within_targets,
            self.first_token_s,
            1e3 * self.between_tokens_s,
            self.end_to_end_s,
            100.0 * self.cached_share,
            self.requests_per_s,
        )
    }
}

/// What a client saw of one request.
pub struct Reply {
    pub sent_at: Instant,
    pub ended_at: Instant,
    first_token_s: f64,
    end_to_end_s: f64,
    text: String,
    usage: Value,
}

/// How conversations are sent.
#[derive(Clone)]
pub struct Client {
    pub proxies: Vec<SocketAddr>,
    pub key: Option<&'static str>,
    pub is_streamed: bool,
    /// How long a gateway lets the requests wait in the queue; `None` for the default of the client libraries.
    pub max_wait_ms: Option<u32>,
    /// The requests that are sent in this period are measured. No request is sent after it.
    pub period: Range<Instant>,
}

impl Client {
    pub fn new(proxies: Vec<SocketAddr>, period: Range<Instant>) -> Self {
        Self { proxies, key: None, is_streamed: true, max_wait_ms: None, period }
    }

    pub fn of_nodes(nodes: &[Node], period: Range<Instant>) -> Self {
        Self::new(nodes.iter().map(|node| node.addr).collect(), period)
    }

    /// Lets each user begin a new conversation as soon as the previous conversation has ended.
    pub async fn closed_loop(self, application: Application, users: Range<u64>) -> Vec<Reply> {
        let user = |seed| {
            let client = self.clone();
            tokio::spawn(async move {
                let mut rng = StdRng::seed_from_u64(seed);
                let mut replies = Vec::new();
                while Instant::now() < client.period.end {
                    replies.extend(converse(application, &client, &mut rng).await);
                }
                replies
            })
        };
        join_all(users.map(user)).await.into_iter().flat_map(Result::unwrap).collect()
    }

    /// Begins conversations at random times, at a mean rate per second.
    pub async fn open_loop(self, application: Application, rate: f64) -> Vec<Reply> {
        self.begin_conversations(application, |rng| exponential(rng) / rate).await
    }

    /// Begins conversations at equal intervals, at a rate per second.
    pub async fn regular_loop(self, application: Application, rate: f64) -> Vec<Reply> {
        self.begin_conversations(application, |_| 1.0 / rate).await
    }

    async fn begin_conversations(self, application: Application, pause_s: impl Fn(&mut StdRng) -> f64) -> Vec<Reply> {
        let mut conversations = Vec::new();
        while Instant::now() < self.period.end {
            let mut rng = StdRng::seed_from_u64(environment::random());
            sleep(Duration::from_secs_f64(pause_s(&mut rng))).await;
            let client = self.clone();
            conversations.push(tokio::spawn(async move { converse(application, &client, &mut rng).await }));
        }
        join_all(conversations).await.into_iter().flat_map(Result::unwrap).collect()
    }

    /// Asks for streams at a mean rate per second, reads nothing, and closes each connection after `unread_time`.
    pub async fn send_without_reading(self, rate: f64, unread_time: Duration) {
        let mut rng = StdRng::seed_from_u64(0);
        while Instant::now() < self.period.end {
            sleep(Duration::from_secs_f64(exponential(&mut rng) / rate)).await;
            let messages = [json!({"role": "user", "content": random_text(&mut rng, UNREAD_TOKENS)})];
            let body = json!({"model": MODEL, "messages": messages, "stream": true, "min_tokens": UNREAD_TOKENS});
            let request = self.request().extension(SmallBuffer).body(Body::from(body.to_string())).unwrap();
            let proxy = *self.proxies.choose(&mut rng).unwrap();
            tokio::spawn(async move {
                let _response = StreamingClient::default().send(&proxy.into(), request).await;
                sleep(unread_time).await;
            });
        }
    }

    /// The head of a chat request.
    fn request(&self) -> request::Builder {
        let mut request = Request::post("/v1/chat/completions").header(CONTENT_TYPE, "application/json");
        if let Some(max_wait_ms) = self.max_wait_ms {
            request = request.header(MAX_WAIT_HEADER, max_wait_ms);
        }
        match self.key {
            Some(key) => request.header("x-api-key", key),
            None => request,
        }
    }
}

pub fn adapter_name(number: usize) -> String {
    format!("a{number}")
}

/// Sends the turns of a conversation until the traffic ends, and returns the replies that are measured.
pub async fn converse(application: Application, client: &Client, rng: &mut StdRng) -> Vec<Reply> {
    let is_streamed = client.is_streamed;
    let systems: Vec<usize> = (1..=application.systems).collect();
    let system = *systems.choose_weighted(rng, |rank| 1.0 / *rank as f64).unwrap();
    let model = if application.has_adapters { adapter_name(system) } else { MODEL.to_owned() };
    let mut messages = Vec::new();
    if application.system > 0 {
        let mut rng = StdRng::seed_from_u64(u64::from(application.first) << 32 | system as u64);
        messages.push(json!({"role": "system", "content": random_text(&mut rng, application.system as usize)}));
    }
    let conversation: u64 = environment::random();
    let mut replies = Vec::new();
    for turn in 0..application.turns {
        let sent_at = Instant::now();
        if sent_at > client.period.end {
            break;
        }
        let words = length(rng, if turn == 0 { application.first } else { application.later });
        messages.push(json!({"role": "user", "content": random_text(rng, words as usize)}));
        // The router doesn't read `min_tokens`, so it can't know the length of the answer.
        let answer_tokens = length(rng, application.answer);
        let mut body =
            json!({"model": model, "messages": messages, "stream": is_streamed, "min_tokens": answer_tokens});
        if application.has_tools {
            body["tools"] = json!([{"type": "function", "function": {"name": "read"}}]);
        }
        let request = client.request().header(CONVERSATION_HEADER, conversation);
        let reply = send(*client.proxies.choose(rng).unwrap(), request, &body).await;
        let answer = if application.keeps_answers { &reply.text } else { "Done." };
        messages.push(json!({"role": "assistant", "content": answer}));
        if sent_at >= client.period.start {
            replies.push(reply);
        }
        sleep(Duration::from_secs_f64(application.pause_s * exponential(rng))).await;
    }
    replies
}

/// Sends a chat request, and panics unless it is answered.
async fn send(proxy: SocketAddr, request: request::Builder, body: &Value) -> Reply {
    let sent_at = Instant::now();
    let request = request.body(Body::from(body.to_string())).unwrap();
    let (head, body) = StreamingClient::default().send(&proxy.into(), request).await.unwrap().into_parts();
    let mut pieces = body.into_data_stream();
    let mut received = Vec::new();
    // A keep-alive is no token.
    while !received.contains(&b'{') {
        received.extend_from_slice(&pieces.next().await.unwrap().unwrap());
    }
    let decode_us = head.headers.get(DECODE_TIME_HEADER).map_or(0.0, |value| value.to_str().unwrap().parse().unwrap());
    let first_token_s = sent_at.elapsed().as_secs_f64() - decode_us / 1e6;
    while let Some(piece) = pieces.next().await {
        received.extend_from_slice(&piece.unwrap());
    }
    let received = String::from_utf8(received).unwrap();
    let mut text = String::new();
    let mut usage = Value::Null;
    for line in received.lines() {
        let Ok(mut event) = serde_json::from_str::<Value>(line.trim_start_matches("data: ")) else { continue };
        text.extend(["delta", "message"].iter().filter_map(|field| event["choices"][0][field]["content"].as_str()));
        usage = event["usage"].take();
    }
    assert!(usage.is_object(), "{}: {received}", head.status);
    Reply {
        sent_at,
        ended_at: Instant::now(),
        first_token_s,
        end_to_end_s: sent_at.elapsed().as_secs_f64(),
        text,
        usage,
    }
}

pub fn summarize(scenario: &Scenario, replies: &[Reply]) -> Outcome {
    let token_s = scenario.engines.iter().map(|engine| engine.token).fold(f64::INFINITY, f64::min) / 1e6;
    let count = replies.len() as f64;
    let began = replies.iter().map(|reply| reply.sent_at).min().unwrap();
    let ended = replies.iter().map(|reply| reply.ended_at).max().unwrap();
    let mut outcome = Outcome { requests_per_s: count / (ended - began).as_secs_f64(), ..Outcome::default() };
    for Reply { first_token_s, end_to_end_s, usage, .. } in replies {
        let prompt_tokens = usage["prompt_tokens"].as_f64().unwrap();
        let between_tokens_s = (end_to_end_s - first_token_s) / (usage["completion_tokens"].as_f64().unwrap() - 1.0);
        if *first_token_s <= FIRST_TOKEN_TARGET_S + 2.0 * token_s * prompt_tokens && between_tokens_s <= TOKEN_TARGET_S
        {
            outcome.within_targets += 1.0 / count;
        }
        outcome.first_token_s += first_token_s / count;
        outcome.between_tokens_s += between_tokens_s / count;
        outcome.end_to_end_s += end_to_end_s / count;
        let cached_tokens = usage["prompt_tokens_details"]["cached_tokens"].as_f64().unwrap();
        outcome.cached_share += cached_tokens / prompt_tokens / count;
        outcome.computed_tokens += (prompt_tokens - cached_tokens) / count;
    }
    outcome
}

/// Draws from a log-normal distribution, by the Box-Muller transform.
fn length(rng: &mut StdRng, mean: u32) -> u32 {
    let normal = (2.0 * exponential(rng)).sqrt() * rng.random_range(0.0..std::f64::consts::TAU).cos();
    let factor = (LENGTH_SPREAD * normal - LENGTH_SPREAD.powi(2) / 2.0).exp();
    ((f64::from(mean) * factor.min(MAX_LENGTH_FACTOR)) as u32).max(8)
}

/// Draws from the exponential distribution with the mean 1.
pub fn exponential(rng: &mut StdRng) -> f64 {
    -(1.0 - rng.random::<f64>()).ln()
}
