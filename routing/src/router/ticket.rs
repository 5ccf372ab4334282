//! Follows a request from the choice to its end, where a gateway shows the response. That tells the picker what is no
//! longer queued, and health whether the engine works.

use crate::ReadIndex;
use crate::engines::engine::Engine;
use crate::metrics::RouterMetrics;
use crate::pick::Progress;
use crate::router::route::{Bookings, Route};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A ticket that ends sooner without a response says nothing about the engine: its gateway doesn't show responses.
const MIN_WAIT: Duration = Duration::from_millis(500);

/// A request in flight. Dropping it ends the request. Events may be missing or repeated.
pub(crate) struct Ticket {
    bookings: Bookings,
    engine: Arc<Engine>,
    authorization: Option<Arc<str>>,
    index: ReadIndex,
    metrics: Arc<RouterMetrics>,
    state: State,
    /// When the state was entered.
    since: Instant,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum State {
    Sent,
    /// The response has a successful status. A stream has it before its prompt is computed.
    Accepted,
    Answered,
    /// The engine doesn't work on the request.
    Closed,
}

impl Ticket {
    pub(super) fn new(
        route: &Route,
        authorization: Option<Arc<str>>,
        index: ReadIndex,
        metrics: Arc<RouterMetrics>,
    ) -> Self {
        let (bookings, engine, since) = (route.bookings.clone(), Arc::clone(&route.replica.engine), Instant::now());
        bookings.update(Progress::Started);
        engine.health().record_request(authorization.as_ref(), since);
        Self { bookings, engine, authorization, index, metrics, state: State::Sent, since }
    }

    /// Records the status of the response. A gateway that couldn't connect, or had to try another engine, gives 502.
    pub(crate) fn status(&mut self, status: u16) {
        if self.state != State::Sent {
            return;
        }
        let outcome = match status {
            ..400 => "ok",
            400..500 => "rejected",
            500.. => "failed",
        };
        self.metrics.responses(outcome).inc();
        if status < 400 {
            (self.state, self.since) = (State::Accepted, Instant::now());
            return;
        }
        self.state = State::Closed;
        self.bookings.update(Progress::Rejected { now_us: (self.index)().now_us });
        let mut health = self.engine.health();
        if status >= 500 {
            health.record_failure(self.authorization.as_ref());
        }
        health.stop_waiting();
    }

    /// Records the first token, or a whole response.
    pub(crate) fn first_token(&mut self) {
        self.status(200);
        if self.state == State::Accepted {
            self.state = State::Answered;
            self.bookings.update(Progress::FirstToken);
            self.engine.health().record_answer(Instant::now());
        }
    }

    /// Records the id under which the engine has stored the response.
    pub(crate) fn stored_response(&self, id: &str) {
        if self.state != State::Closed {
            self.bookings.tenant.responses.remember(id, self.engine.address);
        }
    }

    /// The engine's address.
    pub(crate) fn address(&self) -> std::net::SocketAddr {
        self.engine.address
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.bookings.update(Progress::Ended);
        if matches!(self.state, State::Sent | State::Accepted) && self.since.elapsed() < MIN_WAIT {
            self.engine.health().stop_waiting();
        }
    }
}
