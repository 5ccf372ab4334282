//! Follows a request from the choice to its end, where a gateway shows the response. That tells the ledger what is no
//! longer queued, and health whether the engine works.

use crate::engines::engine::Engine;
use crate::live::Booked;
use crate::metrics::RouterMetrics;
use crate::pick::Progress;
use crate::router::route::Route;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A ticket that ends sooner without a response says nothing about the engine: its gateway doesn't show responses.
const MIN_WAIT: Duration = Duration::from_millis(500);

/// A request in flight. Dropping it ends the request. Events may be missing or repeated.
pub(crate) struct Ticket {
    booked: Booked,
    engine: Arc<Engine>,
    authorization: Option<Arc<str>>,
    metrics: Arc<RouterMetrics>,
    state: State,
    /// When the state was entered.
    since: Instant,
    /// True if dropping the ticket cancels the request at its engine.
    cancels: bool,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum State {
    Sent,
    /// The response has a successful status. A stream has it before its prompt is computed.
    Accepted,
    Answered,
    Complete,
    /// The engine doesn't work on the request.
    Failed,
}

impl Ticket {
    pub(super) fn new(route: &Route, authorization: Option<Arc<str>>, metrics: Arc<RouterMetrics>) -> Self {
        let (booked, engine, since) = (route.booked.clone(), Arc::clone(&route.replica.engine), Instant::now());
        booked.update(&Progress::Followed);
        engine.health().record_request(authorization.as_ref(), since);
        Self { booked, engine, authorization, metrics, state: State::Sent, since, cancels: false }
    }

    /// Marks the ticket of a caller that holds the connection to the engine, so that the request ends with the ticket.
    pub(crate) fn cancelling(mut self) -> Self {
        self.cancels = true;
        self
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
        self.state = State::Failed;
        self.booked.update(&Progress::Rejected);
        let mut health = self.engine.health();
        if status >= 500 {
            health.record_failure(self.authorization.as_ref());
        }
        health.stop_waiting();
    }

    /// Records the first token of a stream.
    pub(crate) fn first_token(&mut self) {
        self.answer(State::Answered, &Progress::FirstToken);
    }

    /// Records that the engine has generated the whole response.
    pub(crate) fn complete(&mut self) {
        self.answer(State::Complete, &Progress::Ended);
    }

    fn answer(&mut self, state: State, progress: &Progress) {
        self.status(200);
        if matches!(self.state, State::Accepted | State::Answered) && self.state != state {
            self.state = state;
            self.booked.update(progress);
            self.engine.health().record_answer(Instant::now());
        }
    }

    /// Records the id under which the engine has stored the response.
    pub(crate) fn stored_response(&self, id: &str) {
        if self.state != State::Failed {
            self.booked.tenant.responses.remember(id, self.engine.address);
        }
    }

    /// The engine's address.
    pub(crate) fn address(&self) -> std::net::SocketAddr {
        self.engine.address
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let (is_waiting, is_early) =
            (matches!(self.state, State::Sent | State::Accepted), self.since.elapsed() < MIN_WAIT);
        match self.state {
            State::Complete | State::Failed => {}
            _ if is_waiting && self.cancels => self.booked.update(&Progress::Rejected),
            _ if is_waiting && is_early => self.booked.update(&Progress::Unfollowed),
            _ => self.booked.update(&Progress::Ended),
        }
        if is_waiting && is_early {
            self.engine.health().stop_waiting();
        }
    }
}
