//! A gateway as in docs/choose-reference.md. It gets its engines from prefixd or by round-robin, and treats their
//! failures in the same way with both.

use super::script::OWNER;
use crate::requests::{Failure, FailureKind, Request};
use axum::http::StatusCode;
use prefixd_client::{ChosenRequest, Client};
use prefixd_proto::gateway::ChooseRequest;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

/// Engines that a gateway tries for one request, as in examples/gateway.py.
const MAX_ENGINES: usize = 3;

/// The engines that a Kubernetes Service lists.
#[derive(Clone)]
pub struct Service(Arc<Mutex<Vec<SocketAddr>>>);

impl Service {
    pub fn new(engines: Vec<SocketAddr>) -> Self {
        Self(Arc::new(Mutex::new(engines)))
    }

    /// Keeps only the first engines.
    pub fn truncate(&self, engines: usize) {
        self.0.lock().unwrap().truncate(engines);
    }
}

/// Round-robin in one gateway.
pub struct Rotation {
    service: Service,
    turn: Mutex<usize>,
}

impl Rotation {
    pub fn new(service: Service) -> Self {
        Self { service, turn: Mutex::default() }
    }

    /// Returns the next engine that a request hasn't tried.
    fn next(&self, tried: &[SocketAddr]) -> Option<SocketAddr> {
        let engines = self.service.0.lock().unwrap();
        let mut turn = self.turn.lock().unwrap();
        let mut next_engine = || {
            *turn += 1;
            engines[*turn % engines.len()]
        };
        engines.iter().map(|_| next_engine()).find(|engine| !tried.contains(engine))
    }
}

/// Where a gateway gets its engines.
pub enum Balancer {
    Prefixd(Client),
    RoundRobin(Rotation),
}

/// A request that a gateway has sent to an engine.
#[derive(Clone, Copy)]
pub struct Attempt {
    /// Number of the request in the plan.
    pub request: usize,
    /// When the gateway asked for the engine.
    pub asked_at: Instant,
    pub engine: SocketAddr,
    /// True if the client library chose the engine, because no node did.
    pub is_fallback: bool,
}

pub struct Gateway {
    balancer: Balancer,
    attempts: Mutex<Vec<Attempt>>,
}

impl Gateway {
    pub fn new(balancer: Balancer) -> Self {
        Self { balancer, attempts: Mutex::default() }
    }

    /// Returns all attempts so far.
    pub fn attempts(&self) -> Vec<Attempt> {
        self.attempts.lock().unwrap().clone()
    }

    /// Sends a request to an engine, and to others while they fail. Dropping the future cancels the request.
    pub async fn forward(&self, number: usize, request: &Request) -> Result<(), Failure> {
        let mut asked_at = Instant::now();
        let mut choice = Choice::new(&self.balancer, request).await;
        let mut tried = Vec::new();
        loop {
            let engine = choice.engine()?;
            tried.push(engine);
            let attempt = Attempt { request: number, asked_at, engine, is_fallback: choice.is_fallback() };
            self.attempts.lock().unwrap().push(attempt);
            let result = request.send_and_watch(&engine.into(), &number.to_string(), || choice.first_token()).await;
            let Err(failure) = result else {
                choice.complete();
                return Ok(());
            };
            let (status, may_retry) = match failure.kind {
                FailureKind::NoResponse => (None, true),
                FailureKind::Status(status) => {
                    (Some(status.as_u16()), status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS)
                }
                FailureKind::Incomplete => (None, false),
            };
            asked_at = Instant::now();
            if !may_retry || tried.len() == MAX_ENGINES || !choice.retry(status, &tried).await {
                choice.fail(status);
                return Err(failure);
            }
        }
    }
}

/// The engine of a request in flight. Round-robin learns nothing from the request.
enum Choice<'g> {
    Prefixd(Box<ChosenRequest>),
    RoundRobin(&'g Rotation, Option<SocketAddr>),
}

impl<'g> Choice<'g> {
    async fn new(balancer: &'g Balancer, request: &Request) -> Self {
        match balancer {
            Balancer::Prefixd(client) => Self::Prefixd(Box::new(choose(client, request).await)),
            Balancer::RoundRobin(rotation) => Self::RoundRobin(rotation, rotation.next(&[])),
        }
    }

    fn engine(&self) -> Result<SocketAddr, Failure> {
        let (engine, reason) = match self {
            Self::Prefixd(chosen) => {
                let addr = chosen.engine().map(|engine| engine.url.trim_start_matches("http://").parse().unwrap());
                (addr, chosen.reason())
            }
            Self::RoundRobin(_, engine) => (*engine, "the Service is empty"),
        };
        let kind = FailureKind::Status(StatusCode::SERVICE_UNAVAILABLE);
        engine.ok_or_else(|| Failure { kind, description: format!("no engine: {reason}") })
    }

    fn is_fallback(&self) -> bool {
        matches!(self, Self::Prefixd(chosen) if chosen.reason().starts_with("fallback"))
    }

    fn first_token(&mut self) {
        if let Self::Prefixd(chosen) = self {
            chosen.first_token();
        }
    }

    /// Replaces an engine that has failed. Returns false if no other is left.
    async fn retry(&mut self, status: Option<u16>, tried: &[SocketAddr]) -> bool {
        match self {
            Self::Prefixd(chosen) => chosen.retry(status).await,
            Self::RoundRobin(rotation, engine) => {
                *engine = rotation.next(tried);
                engine.is_some()
            }
        }
    }

    fn complete(self) {
        if let Self::Prefixd(chosen) = self {
            chosen.complete();
        }
    }

    fn fail(self, status: Option<u16>) {
        if let Self::Prefixd(chosen) = self {
            chosen.fail(status);
        }
    }
}

/// Asks prefixd for the engine of a request.
pub async fn choose(client: &Client, request: &Request) -> ChosenRequest {
    let (path, body) = (request.path().to_owned(), request.body().to_string().into());
    client.choose(ChooseRequest { tenant_id: OWNER.tenant.to_owned(), path, body, ..Default::default() }).await
}
