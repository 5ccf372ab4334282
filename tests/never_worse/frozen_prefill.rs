//! The one exception to "never worse": a prefill engine freezes with a long prompt. The proxy can't distinguish this
//! from a prefill that blocks the health checks, and waits for longer than the clients of a round do. The requests on
//! that engine must be retried within the time in docs/contributing/proxy-design.md, and then be answered.

use super::fleet::Engine;
use super::plan::{PREFILL_RATE, Plan};
use super::round::PATIENCE;
use super::setup::ENGINES;
use prefixd_test_simulation::engine::Fault;
use prefixd_test_simulation::simulation::{self, SentRequest};
use std::time::Duration;

/// The documented wait is this multiple of the expected prefill time, plus the time to confirm a stall.
const PREFILL_FACTOR: f64 = 4.0;
const CONFIRMATION: Duration = Duration::from_secs(5);
/// Factor by which the expected prefill time may exceed the real one. A node times short prompts, and its times include
/// the network.
const MAX_OVERESTIMATE: f64 = 1.5;

/// A frozen prefill engine for which the documented wait exceeds the patience of the clients.
pub struct FrozenPrefill {
    max_wait: Duration,
    /// The number of each request that the engine has received, and its entry in the trace.
    received: Vec<(usize, SentRequest)>,
}

impl FrozenPrefill {
    /// Finds such an engine in the trace of the simulation. A round on sockets has no trace, and so no exception.
    pub fn find(plan: &Plan, fleet: &[Engine]) -> Option<Self> {
        let freeze = plan.changes.iter().find(|change| change.fault == Some(Fault::Frozen))?;
        if !plan.setup.has_roles() || freeze.engine < ENGINES {
            return None;
        }
        let mut received = Vec::new();
        let mut longest_prompt = 0;
        for step in simulation::trace() {
            if step.server == fleet[freeze.engine].addr
                && let Some(number) = request_number(&step)
            {
                let words = plan.requests[number].turns.concat().split_whitespace().count();
                longest_prompt = words.max(longest_prompt);
                received.push((number, step));
            }
        }
        let max_wait = max_wait(longest_prompt);
        (max_wait > PATIENCE).then_some(Self { max_wait, received })
    }

    /// Returns the longest time until a retry.
    pub fn max_wait(&self) -> Duration {
        self.max_wait
    }

    /// Returns the step of a request that went to the engine.
    pub fn step_of(&self, request: usize) -> Option<&SentRequest> {
        let (_, step) = self.received.iter().find(|(number, _)| *number == request)?;
        Some(step)
    }

    /// Checks that another engine got the request of this step in time.
    pub fn check_retry(&self, step: &SentRequest) -> Result<(), String> {
        for later in simulation::trace() {
            let is_retry = later.id == step.id && later.server != step.server && later.time > step.time;
            if is_retry && later.time <= step.time + self.max_wait {
                return Ok(());
            }
        }
        Err(format!("no retry within {:?} after a frozen prefill engine", self.max_wait))
    }
}

/// Returns the longest time until a retry, if the frozen engine's longest prompt has this number of tokens.
pub fn max_wait(tokens: usize) -> Duration {
    let expected_seconds = MAX_OVERESTIMATE * tokens as f64 / f64::from(PREFILL_RATE);
    Duration::from_secs_f64(PREFILL_FACTOR * expected_seconds) + CONFIRMATION
}

/// Returns the number of the request to whose first attempt a step belongs.
fn request_number(step: &SentRequest) -> Option<usize> {
    let id = step.id.as_ref()?.to_str().ok()?;
    id.strip_suffix(".0")?.parse().ok()
}
