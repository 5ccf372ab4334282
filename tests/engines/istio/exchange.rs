//! An engine whose responses follow from a seed, and a client that compares each byte.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Request, Response};
use axum::routing::post;
use futures::{StreamExt, stream};
use prefixd_harness::cluster::WAIT_LIMIT;
use prefixd_net::BaseUrl;
use prefixd_net::http_stream::StreamingClient;
use prefixd_test_support::stub_engine::StubEngine;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::convert::Infallible;
use tokio::sync::watch;
use tokio::time::timeout;

/// Response header that says whether the picker chose the engine. Envoy would hide an absent picker otherwise.
const PICKED_HEADER: &str = "x-picked";

/// A request, which determines its response.
#[derive(Copy, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Exchange {
    pub seed: u64,
    /// Number of events, if the response is streamed.
    pub events: Option<u64>,
    /// Words of 20 bytes in each event, or in the whole response.
    pub words: usize,
    /// The engine pauses after the first event while its gate is closed.
    pub is_held: bool,
}

impl Exchange {
    /// Half of the responses are streamed, and a few exceed the window of an HTTP/2 stream.
    pub fn ordinary(seed: u64) -> Self {
        let events = seed.is_multiple_of(2).then_some(1 + seed % 7);
        let words = if seed.is_multiple_of(499) { 20_000 } else { 1 + (seed % 31) as usize };
        Self { seed, events, words, is_held: false }
    }

    /// A stream that stays open while the gate is closed.
    pub fn held(seed: u64) -> Self {
        Self { seed, events: Some(2), words: 1, is_held: true }
    }

    fn chunks(self) -> Vec<String> {
        let completion = |number: u64| {
            let text = format!("{:016x}€ ", self.seed.wrapping_add(number << 32)).repeat(self.words);
            format!(r#"{{"choices":[{{"text":"{text}"}}],"usage":{{"prompt_tokens":2,"completion_tokens":1}}}}"#)
        };
        let Some(events) = self.events else { return vec![completion(0)] };
        (0..events).map(completion).chain(["[DONE]".to_owned()]).map(|data| format!("data: {data}\n\n")).collect()
    }

    /// Sends the request, and waits for the headers of the response.
    ///
    /// # Errors
    /// There is no response with status 200, or the picker didn't choose the engine.
    pub async fn begin(self, client: &StreamingClient, gateway: &BaseUrl) -> Result<OpenResponse, String> {
        let mut body = json!(self);
        body["model"] = "model".into();
        body["prompt"] = format!("{} words", self.seed).into();
        body["stream"] = self.events.is_some().into();
        let request = Request::post("/v1/completions").header(CONTENT_TYPE, "application/json");
        let response = timeout(WAIT_LIMIT, client.send(gateway, request.body(body.to_string().into()).unwrap())).await;
        let response = response.map_err(|_| "no response")?.map_err(|error| error.to_string())?;
        if response.status() != 200 {
            return Err(format!("status {}", response.status()));
        }
        if response.headers()[PICKED_HEADER] != "true" {
            return Err("the picker chose no engine".to_owned());
        }
        Ok(OpenResponse { exchange: self, body: response.into_body() })
    }
}

/// A response whose body hasn't been read. Dropping it cancels the request.
pub struct OpenResponse {
    exchange: Exchange,
    body: Body,
}

impl OpenResponse {
    /// Reads the body.
    ///
    /// # Errors
    /// The body isn't exactly what the engine sent.
    pub async fn finish(self) -> Result<(), String> {
        let body = timeout(WAIT_LIMIT, axum::body::to_bytes(self.body, usize::MAX)).await;
        let body = body.map_err(|_| "the body stalled")?.map_err(|_| "the body was aborted")?;
        let expected = self.exchange.chunks().concat();
        if body != expected {
            return Err(format!("damaged: {} bytes for the {} of {:?}", body.len(), expected.len(), self.exchange));
        }
        Ok(())
    }
}

/// Starts an engine, and returns its port.
pub fn start_engine(is_gate_open: watch::Receiver<bool>) -> u16 {
    let engine = StubEngine::with_model("model");
    engine.set_page("/health", "");
    engine.route("/v1/completions", post(respond).with_state(is_gate_open));
    engine.address.port()
}

async fn respond(
    State(is_gate_open): State<watch::Receiver<bool>>,
    headers: HeaderMap,
    Json(exchange): Json<Exchange>,
) -> Response<Body> {
    let is_picked = headers.contains_key("x-gateway-destination-endpoint");
    let response = Response::builder().header(PICKED_HEADER, is_picked.to_string());
    if exchange.events.is_none() {
        return response.header(CONTENT_TYPE, "application/json").body(exchange.chunks().concat().into()).unwrap();
    }
    let events = stream::iter(exchange.chunks()).enumerate().then(move |(number, event)| {
        let mut is_gate_open = is_gate_open.clone();
        async move {
            if exchange.is_held && number == 1 {
                _ = is_gate_open.wait_for(|is_open| *is_open).await;
            }
            // Each event gets a write of its own.
            tokio::task::yield_now().await;
            Ok::<_, Infallible>(event)
        }
    });
    response.header(CONTENT_TYPE, "text/event-stream").body(Body::from_stream(events)).unwrap()
}
