//! Conversations in all APIs, with and without streams, and whether a request was answered.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use futures::StreamExt;
use prefixd_net::BaseUrl;
use prefixd_net::http_stream::StreamingClient;
use prefixd_test_simulation::engine::random_text;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use std::time::Duration;

/// The model of all engines.
pub const MODEL: &str = "model";
const CONVERSATIONS: usize = 16;
const MAX_TURNS: usize = 5;
const SYSTEM_WORDS: usize = 128;
const TURN_WORDS: usize = 100;
const ANSWER_TOKENS: usize = 8;
/// What the assistant has said in every earlier turn. It is fixed, so that both fleets get the same requests.
const EARLIER_ANSWER: &str = "Yes.";
/// Fields that describe a side channel.
const SIDE_CHANNEL_FIELDS: [&str; 5] =
    ["bootstrap_", "remote_host", "remote_port", "remote_block_ids", "remote_request_id"];

/// An API that generates text.
#[derive(Clone, Copy, Debug)]
enum Api {
    Completions,
    Chat,
    Responses,
    Messages,
}

impl Api {
    const ALL: [Self; 4] = [Self::Completions, Self::Chat, Self::Responses, Self::Messages];

    fn path(self) -> &'static str {
        match self {
            Self::Completions => "/v1/completions",
            Self::Chat => "/v1/chat/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
        }
    }

    /// Text that a stream first has in the event of its first token.
    fn token_event(self) -> &'static str {
        match self {
            Self::Completions | Self::Chat => "\"choices\"",
            Self::Responses => "event: response.output_text.delta",
            Self::Messages => "event: content_block_delta",
        }
    }

    /// Text that only the last event of a complete stream has.
    fn end_of_stream(self) -> &'static str {
        match self {
            Self::Completions | Self::Chat => "data: [DONE]",
            Self::Responses => "event: response.completed",
            Self::Messages => "event: message_stop",
        }
    }
}

/// Request of a client.
#[derive(Clone)]
pub struct Request {
    api: Api,
    pub model: &'static str,
    pub is_stream: bool,
    system: String,
    /// What the user has said so far.
    pub turns: Vec<String>,
    pub answer_tokens: usize,
    /// How often the client sends the request while it fails.
    pub attempts: usize,
    /// Time after which the client closes its connection, which is no failure.
    pub leaves_after: Option<Duration>,
}

/// What a request got instead of an answer.
pub struct Failure {
    pub kind: FailureKind,
    pub description: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The connection failed before the headers of a response.
    NoResponse,
    /// The response has this status of an error.
    Status(StatusCode),
    /// The response has the status 200, but no whole answer.
    Incomplete,
}

/// Clients whose conversations begin with the same system prompt.
pub struct Clients {
    rng: StdRng,
    /// Extra words of each first turn.
    document_words: usize,
    /// The latest request of each conversation.
    conversations: Vec<Request>,
}

impl Clients {
    /// Creates the same number of clients for each API.
    pub fn new(seed: u64, document_words: usize) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let system = random_text(&mut rng, SYSTEM_WORDS);
        let mut conversations = Vec::new();
        for api in Api::ALL.into_iter().cycle().take(CONVERSATIONS) {
            conversations.push(Request {
                api,
                model: MODEL,
                is_stream: false,
                system: system.clone(),
                turns: Vec::new(),
                answer_tokens: ANSWER_TOKENS,
                attempts: 1,
                leaves_after: None,
            });
        }
        Self { rng, document_words, conversations }
    }

    /// Returns the next turn of a random conversation.
    pub fn next_request(&mut self) -> Request {
        let request = &mut self.conversations[self.rng.random_range(..CONVERSATIONS)];
        if request.turns.len() == MAX_TURNS {
            request.turns.clear();
        }
        let extra_words = if request.turns.is_empty() { self.document_words } else { 0 };
        request.turns.push(random_text(&mut self.rng, TURN_WORDS + extra_words));
        request.is_stream = self.rng.random();
        request.clone()
    }
}

impl Request {
    /// Sends the request, and reads the whole response.
    ///
    /// # Errors
    /// The status isn't 200, or the answer is incomplete or has an error event.
    ///
    /// # Panics
    /// The response reveals a side channel.
    pub async fn send(&self, server: &BaseUrl, id: &str) -> Result<(), String> {
        self.send_and_watch(server, id, || ()).await.map_err(|failure| failure.description)
    }

    /// Like [`Request::send`], and calls `on_token` for each piece of a stream that comes after the prefill.
    pub async fn send_and_watch(&self, server: &BaseUrl, id: &str, mut on_token: impl FnMut()) -> Result<(), Failure> {
        let path = self.path();
        let failure = |kind, text: String| Failure { kind, description: format!("{path}: {text}") };
        let request =
            axum::http::Request::post(path).header(CONTENT_TYPE, "application/json").header("x-request-id", id);
        let request = request.body(Body::from(self.body().to_string())).unwrap();
        // Each request has a connection of its own, because a server may close an idle one just as it is used again.
        let client = StreamingClient::default();
        let response = client.send(server, request).await;
        let response = response.map_err(|error| failure(FailureKind::NoResponse, error.to_string()))?;
        let status = response.status();
        let kind = if status.is_success() { FailureKind::Incomplete } else { FailureKind::Status(status) };
        let headers = format!("{:?}", response.headers());
        let mut pieces = response.into_body().into_data_stream();
        let mut body = String::new();
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(|error| failure(kind, format!("{status}, and then {error}")))?;
            body += &String::from_utf8_lossy(&piece);
            if self.is_stream && body.contains(self.api.token_event()) {
                on_token();
            }
        }
        for field in SIDE_CHANNEL_FIELDS {
            assert!(!headers.contains(field) && !body.contains(field), "{path} reveals {field}: {headers} {body}");
        }
        if status.is_success() && self.is_answered_by(&body) {
            return Ok(());
        }
        Err(failure(kind, format!("{status} {:.200}", body.replace('\n', " "))))
    }

    pub fn path(&self) -> &'static str {
        self.api.path()
    }

    /// Returns about how many tokens the prompt has.
    pub fn prompt_words(&self) -> usize {
        SYSTEM_WORDS + self.turns.iter().map(|turn| turn.split_whitespace().count()).sum::<usize>()
    }

    fn is_answered_by(&self, body: &str) -> bool {
        if !self.is_stream {
            return serde_json::from_str::<Value>(body).is_ok_and(|answer| answer["usage"].is_object());
        }
        for line in body.lines() {
            if let Some(data) = line.strip_prefix("data: ")
                && let Ok(event) = serde_json::from_str::<Value>(data)
                && (event["type"] == "error" || !event["error"].is_null())
            {
                return false;
            }
        }
        body.contains(self.api.end_of_stream())
    }

    pub fn body(&self) -> Value {
        let mut messages = Vec::new();
        for turn in &self.turns {
            if !messages.is_empty() {
                messages.push(json!({"role": "assistant", "content": EARLIER_ANSWER}));
            }
            messages.push(json!({"role": "user", "content": turn}));
        }
        let system = &self.system;
        let tokens = self.answer_tokens;
        let mut body = match self.api {
            Api::Completions => json!({"prompt": system.clone() + &self.turns.concat(), "max_tokens": tokens}),
            Api::Chat => {
                messages.insert(0, json!({"role": "system", "content": system}));
                json!({"messages": messages, "max_tokens": tokens})
            }
            Api::Responses => json!({"instructions": system, "input": messages, "max_output_tokens": tokens}),
            Api::Messages => json!({"system": system, "messages": messages, "max_tokens": tokens}),
        };
        body["model"] = self.model.into();
        body["stream"] = self.is_stream.into();
        body
    }
}
