//! Passes the messages of an open WebSocket in both directions, and decides when to close it.

use crate::api::proxy::call::split_tenant;
use crate::api::proxy::error::ProxyError;
use crate::api::proxy::exchange::Exchange;
use crate::api::proxy::step::HEALTH_INTERVAL;
use crate::api::proxy::websocket::socket::{self, Receiver, Sender};
use crate::api::proxy::websocket::turn::{self, Turn};
use crate::api::request_record::REQUEST_ID;
use crate::engines::health::Silence;
use crate::engines::service::Service;
use crate::request::memory::{Part, ReservedBytes};
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::request::sanitize::Sanitizer;
use crate::router::recorder::Recorder;
use crate::router::route::Route;
use crate::router::ticket::Ticket;
use axum::http::request::Parts;
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use prefixd_net::environment;
use prefixd_net::keys::Right;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role};
use tokio_tungstenite::tungstenite::{Error, Message};

/// Maximum number of requests of a WebSocket that wait for the end of their responses. Engines answer them in order.
const MAX_TURNS: usize = 8;
/// Pause in the messages in which a WebSocket is closed if its client should connect anew.
const RECONNECT_PAUSE: Duration = Duration::from_secs(2);
/// Pause after an ambiguous error from which the error is attributed to the oldest turn.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);
/// Maximum wait for the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A WebSocket between a client and an engine.
pub(super) struct Session {
    exchange: Box<Exchange>,
    /// The client's handshake, and its route.
    head: Parts,
    route: Route,
    /// True for the Responses API. In other APIs, the whole session counts as one running request.
    has_turns: bool,
    /// True if the engine was in one of the operator's pools at the handshake.
    was_listed: bool,
    /// A random number below 1, which decides when the session leaves a draining engine.
    drain_draw: f64,
    _ticket: Ticket,
    state: Mutex<State>,
}

struct State {
    turns: VecDeque<Turn>,
    begun_turns: u64,
    /// True while a request waits for admission.
    is_routing: bool,
    last_message_at: Instant,
}

/// Why a session ends.
enum End {
    ClientClosed(Option<CloseFrame>),
    EngineClosed(Option<CloseFrame>),
    /// The proxy closes both sides, with a code and a reason.
    Closed(CloseCode, &'static str),
    /// The same after an error event for the client.
    Failed(ProxyError),
}

const RECONNECT: End = End::Closed(CloseCode::Restart, "reconnect");
const CLIENT_GONE: End = End::Closed(CloseCode::Away, "client_closed");

impl From<ProxyError> for End {
    fn from(error: ProxyError) -> Self {
        Self::Failed(error)
    }
}

impl End {
    fn of_client_error(error: Error) -> Self {
        match error {
            Error::Capacity(_) => Self::Closed(CloseCode::Size, "message_too_large"),
            Error::Io(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                Self::Closed(CloseCode::Again, "no_memory")
            }
            _ => CLIENT_GONE,
        }
    }

    fn of_engine_error(error: Error) -> Self {
        Self::Failed(ProxyError::Engine(error.to_string()))
    }

    /// The error for the access log.
    fn error(&self) -> Option<&'static str> {
        match self {
            Self::ClientClosed(_) | Self::EngineClosed(_) | Self::Closed(CloseCode::Normal | CloseCode::Restart, _) => {
                None
            }
            Self::Closed(_, reason) => Some(reason),
            Self::Failed(error) => Some(error.code()),
        }
    }

    fn close_frame(&self) -> Option<CloseFrame> {
        let (code, reason) = match self {
            Self::ClientClosed(frame) | Self::EngineClosed(frame) => return frame.clone(),
            Self::Closed(code, reason) => (*code, *reason),
            Self::Failed(error) => match error.status().as_u16() {
                429 | 503 => (CloseCode::Again, error.code()),
                500.. => (CloseCode::Error, error.code()),
                _ => (CloseCode::Policy, error.code()),
            },
        };
        Some(CloseFrame { code, reason: reason.into() })
    }
}

impl Session {
    pub(super) fn new(exchange: Box<Exchange>, head: Parts, route: Route, mut ticket: Ticket) -> Self {
        let has_turns = api_of_path(exchange.call.uri.path()) == Api::Responses;
        if has_turns {
            ticket.complete();
        } else {
            ticket.first_token();
        }
        let state =
            State { turns: VecDeque::new(), begun_turns: 0, is_routing: false, last_message_at: Instant::now() };
        Self {
            was_listed: route.replica.engine.is_listed(),
            drain_draw: environment::random(),
            exchange,
            head,
            route,
            has_turns,
            _ticket: ticket,
            state: Mutex::new(state),
        }
    }

    /// Takes both connections over after their handshakes, and serves them to their end.
    pub(super) async fn run(mut self, client: OnUpgrade, engine: OnUpgrade) {
        let Ok((client, engine)) = tokio::try_join!(client, engine) else { return };
        let memory =
            ReservedBytes::new(self.exchange.worker.proxy.router.body_memory.clone(), self.exchange.call.account());
        let (mut to_client, mut from_client) =
            socket::open(client, Role::Server, memory.for_same_account(Part::Bodies)).await;
        let (mut to_engine, mut from_engine) = socket::open(engine, Role::Client, memory).await;
        let end = tokio::select! {
            Err(end) = self.pass_requests(&mut from_client, &mut to_engine) => end,
            Err(end) = self.pass_events(&mut from_engine, &mut to_client) => end,
            end = self.watch() => end,
            () = self.exchange.worker.proxy.config.closing.cancelled() => RECONNECT,
            () = self.exchange.protection.evicted() => return,
        };
        self.record(&end);
        let close_client = async {
            if let End::Failed(error) = &end {
                _ = to_client.send(Message::text(error.to_event())).await;
            }
            close(to_client, from_client, end.close_frame()).await;
        };
        let close_both = futures::future::join(close_client, close(to_engine, from_engine, end.close_frame()));
        tokio::select! {
            _ = tokio::time::timeout(CLOSE_TIMEOUT, close_both) => {}
            () = self.exchange.protection.evicted() => {}
        }
    }

    async fn pass_requests(&self, client: &mut Receiver, engine: &mut Sender) -> Result<Infallible, End> {
        loop {
            let message = client.next().await.ok_or(CLIENT_GONE)?.map_err(End::of_client_error)?;
            if let Message::Close(frame) = message {
                return Err(End::ClientClosed(frame));
            }
            self.check_key()?;
            let is_text = message.is_text();
            let data = message.into_data();
            let is_request = self.has_turns && turn::is_request(&data)?;
            let data = self.sanitize(data)?;
            if self.is_engine_closed() && self.state.lock().turns.is_empty() {
                return Err(RECONNECT);
            }
            if is_request {
                tokio::select! {
                    biased;
                    start = self.begin_turn(data.clone()) => start?,
                    () = closed(client) => return Err(CLIENT_GONE),
                }
            } else if let Some(turn) = self.state.lock().turns.front_mut() {
                turn.other_messages += 1;
            }
            let message = match is_text {
                true => Message::Text(data.try_into().map_err(|_| ProxyError::InvalidMessage)?),
                false => Message::Binary(data),
            };
            self.state.lock().last_message_at = Instant::now();
            engine.send(message).await.map_err(End::of_engine_error)?;
        }
    }

    async fn pass_events(&self, engine: &mut Receiver, client: &mut Sender) -> Result<Infallible, End> {
        loop {
            let message = engine.next().await.ok_or(End::EngineClosed(None))?.map_err(End::of_engine_error)?;
            if let Message::Close(frame) = message {
                return Err(End::EngineClosed(frame));
            }
            let ends_turn = self.observe(&message);
            client.send(message).await.map_err(End::of_client_error)?;
            if ends_turn {
                let mut state = self.state.lock();
                state.turns.pop_front();
                if state.turns.is_empty() && !state.is_routing && self.should_reconnect() {
                    return Err(RECONNECT);
                }
            }
        }
    }

    /// Reads a message of the engine. Returns true if the message ends the oldest turn.
    fn observe(&self, message: &Message) -> bool {
        let mut state = self.state.lock();
        state.last_message_at = Instant::now();
        let Some(text) = message.to_text().ok().filter(|_| self.has_turns) else { return false };
        let kind = turn::kind_of(text);
        let may_be_of_next_turn = matches!(kind.as_str(), "response.created" | "error") && state.turns.len() > 1;
        if may_be_of_next_turn {
            state.turns.pop_front_if(|turn| turn.may_have_failed);
        }
        if let Some(turn) = state.turns.front_mut() {
            return turn.observe(&kind, text);
        }
        if turn::LAST_EVENTS.contains(&kind.as_str()) {
            turn::record_without_turn(self.recorder_of_turn(state.begun_turns), text);
        }
        false
    }

    /// Resolves when the session has had no message for too long.
    async fn watch(&self) -> End {
        let config = &self.exchange.worker.proxy.config;
        loop {
            tokio::time::sleep(HEALTH_INTERVAL).await;
            let mut state = self.state.lock();
            let pause = state.last_message_at.elapsed();
            if pause >= FAILURE_PAUSE {
                state.turns.pop_front_if(|turn| turn.may_have_failed);
            }
            if state.is_routing {
                continue;
            }
            if !state.turns.is_empty() {
                let has_stopped = self.route.replica.engine.health().silence(Instant::now()) == Silence::Final;
                if has_stopped || pause >= config.response_timeout {
                    return ProxyError::EngineTimeout.into();
                }
            } else if pause >= config.idle_timeout {
                return End::Closed(CloseCode::Normal, "idle");
            } else if pause >= RECONNECT_PAUSE && self.should_reconnect() {
                return RECONNECT;
            }
        }
    }

    /// True if the engine was removed, or the deadline of its drain has passed.
    fn is_engine_closed(&self) -> bool {
        !self.route.replica.engine.service().allows_requests(self.exchange.worker.proxy.router.index().now_us)
    }

    /// True if the client should continue on a new WebSocket.
    fn should_reconnect(&self) -> bool {
        let proxy = &self.exchange.worker.proxy;
        let engine = &self.route.replica.engine;
        if proxy.config.stopping.is_cancelled() {
            return true;
        }
        match engine.service() {
            Service::Active => self.was_listed && !engine.is_listed(),
            Service::Draining(drain) => {
                self.drain_draw >= drain.stay_probability(drain.since_us, proxy.router.index().now_us)
            }
            Service::Removed => true,
        }
    }

    /// Checks that the key of the handshake still has its right and its salt. The token file may have changed.
    fn check_key(&self) -> Result<(), End> {
        let Exchange { worker, call, .. } = &*self.exchange;
        if call.key.is_none() {
            return Ok(());
        }
        let key = worker.proxy.key(&self.head.headers).ok_or(ProxyError::Unauthenticated)?;
        let access = worker.proxy.authorize(Some(&key), Right::Infer, split_tenant(&self.head.uri).0)?;
        if access.salt == call.salt && access.tenant.name == call.tenant.name { Ok(()) } else { Err(RECONNECT) }
    }

    /// Applies the rules for bodies to a message, unless it is binary data such as audio.
    fn sanitize(&self, data: Bytes) -> Result<Bytes, ProxyError> {
        if !self.has_turns && std::str::from_utf8(&data).is_err() {
            return Ok(data);
        }
        Ok(Sanitizer::new(self.exchange.call.body_rules()).push(&data, true)?)
    }

    async fn begin_turn(&self, message: Bytes) -> Result<(), ProxyError> {
        let number = {
            let mut state = self.state.lock();
            if state.turns.len() >= MAX_TURNS {
                return Err(ProxyError::TooManyTurns);
            }
            state.is_routing = true;
            state.begun_turns += 1;
            state.begun_turns
        };
        let turn = Turn::begin(&self.exchange, &self.route, self.recorder_of_turn(number), message).await?;
        let mut state = self.state.lock();
        state.is_routing = false;
        state.turns.push_back(turn);
        Ok(())
    }

    fn recorder_of_turn(&self, number: u64) -> Recorder {
        let journal = Arc::clone(self.exchange.worker.proxy.router.journal());
        let handshake = &self.exchange.recorder.record;
        let mut recorder = Recorder::of_head(&self.head, &self.head.headers[REQUEST_ID], journal);
        recorder.record.id = format!("{}.{number}", handshake.id);
        recorder.record.key = handshake.key.clone();
        recorder.record.tenant = handshake.tenant.clone();
        recorder
    }

    /// Records the end of the session, and of the turns that it cuts off.
    fn record(&mut self, end: &End) {
        if let End::Failed(error) = end {
            self.exchange.worker.proxy.router.metrics().proxy_errors(error.code()).inc();
        }
        if let Some(code) = end.error() {
            self.exchange.recorder.error(code);
        }
        self.exchange.recorder.is_complete = true;
        for mut turn in self.state.get_mut().turns.drain(..) {
            if !matches!(end, End::ClientClosed(_)) {
                turn.recorder.error(end.error().unwrap_or("incomplete_response"));
            }
        }
    }
}

/// Resolves if the next thing that a peer does is to close. It takes no message.
async fn closed(peer: &mut Receiver) {
    if matches!(Pin::new(peer).peek().await, Some(Ok(Message::Text(_) | Message::Binary(_)))) {
        std::future::pending::<()>().await;
    }
}

/// Begins or answers the closing handshake, and waits for its end. Errors only mean that the peer has closed before.
async fn close(mut sender: Sender, mut receiver: Receiver, frame: Option<CloseFrame>) {
    _ = sender.send(Message::Close(frame)).await;
    while receiver.next().await.is_some() {}
}
