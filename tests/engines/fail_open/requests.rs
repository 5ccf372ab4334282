//! Requests of every kind, and whether they succeed.

use super::site::{MODEL, OTHER_MODEL};
use crate::envoy::ENGINE_HEADER;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// More than the picker reads, and than Envoy buffers.
const LARGE_BYTES: usize = 11 << 20;
const CONVERSATIONS: usize = 8;
const MAX_MESSAGES: usize = 9;

/// Request of a client.
#[derive(Clone)]
pub struct Request {
    path: &'static str,
    content_type: &'static str,
    /// `None` for GET.
    body: Option<Arc<str>>,
    /// Status that a working engine of the model gives.
    status: u16,
}

/// What became of a request.
pub struct Outcome {
    /// Address of the engine that answered; empty if none did.
    pub engine: String,
    /// What the client got instead of the engine's answer.
    pub failure: Option<String>,
}

/// Source of requests.
pub struct Requests {
    rng: StdRng,
    conversations: [Vec<Value>; CONVERSATIONS],
}

impl Requests {
    pub fn new(seed: u64) -> Self {
        Self { rng: StdRng::seed_from_u64(seed), conversations: Default::default() }
    }

    /// The next request. Envoy can't retry one with a large body, so `may_be_large` needs all engines to work.
    pub fn next(&mut self, has_other_model: bool, may_be_large: bool) -> Request {
        let model = if has_other_model && self.rng.random_bool(0.2) { OTHER_MODEL } else { MODEL };
        let post = |path, status, mut body: Value| {
            (body["model"], body["max_tokens"]) = (model.into(), 2.into());
            Request { path, content_type: "application/json", body: Some(body.to_string().into()), status }
        };
        let chat = |body| post("/v1/chat/completions", 200, body);
        match self.rng.random_range(0..100) {
            0..20 => chat(json!({"messages": self.next_turn()})),
            20..35 => chat(json!({"messages": self.next_turn(), "stream": true})),
            35..45 => post("/v1/messages", 200, json!({"system": "Be brief.", "messages": self.next_turn()})),
            45..55 => post("/v1/responses", 200, json!({"input": self.next_turn()})),
            55..60 => post("/v1/responses", 200, json!({"input": "Go on.", "previous_response_id": "resp_unknown"})),
            60..70 => {
                let ids: Vec<u32> = (0..100).map(|_| self.rng.random_range(20..1_000)).collect();
                post("/v1/completions", 200, json!({"prompt": ids}))
            }
            70..74 => Request { path: "/v1/models", body: None, ..chat(json!({})) },
            74..77 => Request { body: Some("{\"model\": ".into()), status: 400, ..chat(json!({})) },
            77..80 => Request {
                content_type: "multipart/form-data; boundary=b",
                body: Some("--b\r\ncontent-disposition: form-data; name=\"file\"\r\n\r\nRIFF\r\n--b--\r\n".into()),
                ..post("/v1/audio/transcriptions", 404, json!({}))
            },
            80 if may_be_large => {
                let small = post("/v1/completions", 200, json!({"prompt": "Hello"}));
                Request { body: small.body.map(|body| (body.to_string() + &" ".repeat(LARGE_BYTES)).into()), ..small }
            }
            _ => post("/v1/completions", 200, json!({"prompt": self.text()})),
        }
    }

    fn text(&mut self) -> String {
        (0..60).map(|_| format!("w{} ", self.rng.random::<u16>())).collect()
    }

    fn next_turn(&mut self) -> Vec<Value> {
        let (question, at) = (self.text(), self.rng.random_range(..CONVERSATIONS));
        let messages = &mut self.conversations[at];
        match messages.len() {
            0 | MAX_MESSAGES.. => messages.clear(),
            _ => messages.push(json!({"role": "assistant", "content": "Yes."})),
        }
        messages.push(json!({"role": "user", "content": question}));
        messages.clone()
    }
}

impl Request {
    /// Sends the request from a thread of its own, to one gateway after the other until one gives a response.
    pub fn send(&self, gateways: Vec<String>, timeout: Duration) -> JoinHandle<Outcome> {
        let Self { path, content_type, body, status } = self.clone();
        tokio::task::spawn_blocking(move || {
            let config = ureq::Agent::config_builder().timeout_global(Some(timeout)).http_status_as_error(false);
            let agent = config.build().new_agent();
            let send = |gateway: &String| match &body {
                Some(body) => agent.post(format!("{gateway}{path}")).content_type(content_type).send(&**body),
                None => agent.get(format!("{gateway}{path}")).call(),
            };
            let response =
                gateways[1..].iter().fold(send(&gateways[0]), |response, next| response.or_else(|_| send(next)));
            let mut response = match response {
                Ok(response) => response,
                Err(error) => return Outcome { engine: String::new(), failure: Some(format!("{path}: {error}")) },
            };
            let engine = response.headers().get(ENGINE_HEADER).map_or("", |engine| engine.to_str().unwrap()).to_owned();
            // No router can save a response that has begun when its engine ends, so an aborted body doesn't count.
            let text = response.body_mut().read_to_string();
            let has_lost_body = status == 200 && text.as_ref().is_ok_and(String::is_empty);
            let has_failed = response.status() != status || has_lost_body;
            let failure = has_failed.then(|| format!("{path}: {} {engine} {text:?}", response.status()));
            Outcome { engine, failure }
        })
    }
}
