//! A load balancer that shares no code with the router, and holds no request. It is the rival of the router, and it
//! puts several engines behind one address.

use crate::simulation;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use futures::{StreamExt, future};
use parking_lot::Mutex;
use prefixd_net::http_stream::StreamingClient;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Header that names the conversation of a request, for [`Balancing::Sticky`]. The router ignores it.
pub const CONVERSATION_HEADER: &str = "x-conversation";

/// How a balancer chooses the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancing {
    /// Each engine in turn. Every path has its own turns.
    RoundRobin,
    /// The engine with the fewest requests in flight.
    LeastRequests,
    /// A conversation stays on the engine that had the fewest requests when the conversation began.
    Sticky,
}

struct Balancer {
    balancing: Balancing,
    engines: Vec<SocketAddr>,
    /// Requests in flight on each engine.
    requests: Vec<usize>,
    /// Number of the requests so far, by path.
    turns: BTreeMap<String, usize>,
    /// The engine of each conversation.
    homes: BTreeMap<HeaderValue, usize>,
}

/// Counts a request as in flight until it is dropped.
struct InFlight {
    balancer: Arc<Mutex<Balancer>>,
    engine: usize,
}

/// Starts a balancer, which runs until the simulation ends.
pub fn start(addr: SocketAddr, engines: Vec<SocketAddr>, balancing: Balancing) {
    let requests = vec![0; engines.len()];
    let balancer = Balancer { balancing, engines, requests, turns: BTreeMap::new(), homes: BTreeMap::new() };
    let routes = axum::Router::new().fallback(forward).with_state(Arc::new(Mutex::new(balancer)));
    tokio::spawn(simulation::serve(addr, routes));
}

async fn forward(State(balancer): State<Arc<Mutex<Balancer>>>, request: Request) -> Result<Response, StatusCode> {
    let engine = balancer.lock().assign(&request);
    let addr = balancer.lock().engines[engine];
    let in_flight = InFlight { balancer, engine };
    let response = StreamingClient::default().send(&addr.into(), request).await.or(Err(StatusCode::BAD_GATEWAY))?;
    let (head, body) = response.into_parts();
    let pieces = body.into_data_stream().scan(in_flight, |_in_flight, piece| future::ready(Some(piece)));
    Ok(Response::from_parts(head, Body::from_stream(pieces)))
}

impl Balancer {
    /// Returns the position of the engine for a request, and counts the request there.
    fn assign(&mut self, request: &Request) -> usize {
        let count = self.engines.len();
        let turns = self.turns.entry(request.uri().path().to_owned()).or_default();
        let next = *turns % count;
        *turns += 1;
        let in_turn = (next..count).chain(0..next);
        let least_loaded = in_turn.min_by_key(|engine| self.requests[*engine]).unwrap_or(next);
        let engine = match (self.balancing, request.headers().get(CONVERSATION_HEADER)) {
            (Balancing::RoundRobin, _) => next,
            (Balancing::Sticky, Some(conversation)) => *self.homes.entry(conversation.clone()).or_insert(least_loaded),
            (Balancing::LeastRequests | Balancing::Sticky, _) => least_loaded,
        };
        self.requests[engine] += 1;
        engine
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.balancer.lock().requests[self.engine] -= 1;
    }
}
