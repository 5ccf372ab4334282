//! What happens in a round through `Choose`: a plan of the engines and requests, and what becomes of the processes.

use crate::plan::{EnginePlan, NamedBehavior, Plan};
use crate::requests::MODEL;
use crate::setup::{ENGINES, Setup};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::ops::Range;
use std::time::Duration;

/// Requests of a round, and the time between two of them. An early fault is followed by at least 39 s of requests, which
/// outlast `--replica-timeout` and several ejections.
const REQUESTS: usize = 180;
pub const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// Gateways on each side. They get the requests in turn.
pub const GATEWAYS: usize = 2;
/// Numbers at which the bad requests may begin. No other behavior changes such late requests.
const BAD_REQUEST_NUMBERS: Range<usize> = 100..120;
/// Requests after the bad requests that begin new conversations, and the tokens of their answers. They keep every
/// engine busy for 12 s, so that a chooser has no reason to prefer one.
const BUSY_REQUESTS: usize = 48;
const BUSY_ANSWER_TOKENS: usize = 50;
const FAILING_WORD: &str = "malformed";

/// The tenant and the model of an engine.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    pub tenant: &'static str,
    pub model: &'static str,
}

/// The owner of all requests, and of the engines with which a round begins.
pub const OWNER: Owner = Owner { tenant: "default", model: MODEL };

/// The behaviors that only the rounds through `Choose` have.
const BEHAVIORS: &[fn(&mut Script)] = &[
    scale_down,
    |script| reused_address(script, Owner { tenant: "other", ..OWNER }),
    |script| reused_address(script, Owner { model: "other", ..OWNER }),
    sidecar_restart,
    bad_request,
];

/// What happens to the processes of a round.
#[derive(Debug)]
pub enum Operation {
    /// The sidecars of these engines stop, and the engines keep running.
    StopSidecars(Range<usize>),
    /// All sidecars stop, and start again after this time.
    RestartSidecars(Duration),
    /// The added engines and their sidecar stop.
    ScaleDown,
    /// The same with one added engine, whose address then goes to an engine of this owner.
    ReuseAddress(Owner),
}

/// Everything that happens in a round.
pub struct Script {
    /// Its engines after the first [`ENGINES`] are the added engines, which share a sidecar.
    pub plan: Plan,
    pub nodes: u32,
    pub operation: Option<Operation>,
    /// Time from the first request to the operation.
    pub operation_delay: Duration,
    /// True if the operation kills sidecars, which then announce no shutdown.
    pub kills_sidecars: bool,
    /// Numbers of the requests that fail on every engine.
    pub bad_requests: Range<usize>,
}

impl Script {
    /// Returns the number of consecutive seeds that have each behavior with and without killed sidecars.
    pub fn variants() -> u32 {
        2 * (BEHAVIORS.len() + NamedBehavior::without_proxy().len()) as u32
    }

    /// Draws a round. The behaviors take turns from seed to seed, and half of the rounds have a second behavior on
    /// another engine.
    pub fn draw(seed: u64) -> Self {
        let variant = (seed % u64::from(Self::variants())) as usize;
        let mut plan = Plan::without_behaviors(Setup::Plain, REQUESTS, StdRng::seed_from_u64(seed));
        let mut targets: Vec<usize> = (0..ENGINES).collect();
        targets.shuffle(&mut plan.rng);
        let mut script = Self {
            nodes: *[1, 1, 1, 3].choose(&mut plan.rng).unwrap(),
            operation: None,
            operation_delay: REQUEST_INTERVAL * plan.early_request() as u32,
            kills_sidecars: variant % 2 == 1,
            bad_requests: 0..0,
            plan,
        };

        let mut engine_behaviors = NamedBehavior::without_proxy();
        match BEHAVIORS.get(variant / 2) {
            Some(apply) => apply(&mut script),
            None => script.plan.add(engine_behaviors.remove(variant / 2 - BEHAVIORS.len()), targets[0]),
        }
        if script.plan.rng.random_bool(0.5) {
            let second = engine_behaviors.choose(&mut script.plan.rng).unwrap();
            script.plan.add(second, targets[1]);
        }
        if script.kills_sidecars && script.operation.is_none() {
            let engines = if script.plan.rng.random() { targets[0]..targets[0] + 1 } else { 0..ENGINES };
            script.operation = Some(Operation::StopSidecars(engines));
        }
        script
    }

    /// Describes the round for the output.
    pub fn description(&self) -> String {
        let mut text = format!("nodes={} engines={}{}", self.nodes, self.plan.engines.len(), self.plan.description);
        if let Some(operation) = &self.operation {
            let signal = if self.kills_sidecars { "SIGKILL" } else { "SIGTERM" };
            text += &format!(" {operation:?} with {signal} at {:?}", self.operation_delay);
        }
        text
    }

    fn add_engines(&mut self, count: usize) {
        self.plan.engines.extend(vec![EnginePlan::new(None); count]);
    }
}

/// Up to three quarters of the engines leave. Without an announcement, at most half do, because failures never exclude
/// more than that.
fn scale_down(script: &mut Script) {
    let counts = if script.kills_sidecars { 1..=ENGINES } else { ENGINES..=3 * ENGINES };
    let count = script.plan.rng.random_range(counts);
    script.add_engines(count);
    script.operation = Some(Operation::ScaleDown);
}

fn reused_address(script: &mut Script, successor: Owner) {
    script.add_engines(1);
    script.operation = Some(Operation::ReuseAddress(successor));
}

fn sidecar_restart(script: &mut Script) {
    let pause = Duration::from_secs(script.plan.rng.random_range(0..=10));
    script.operation = Some(Operation::RestartSidecars(pause));
}

/// One request fails on every engine. Each gateway gets it so often that it could blame all engines but one.
fn bad_request(script: &mut Script) {
    script.add_engines(ENGINES);
    let plan = &mut script.plan;
    for engine in &mut plan.engines {
        engine.behavior.failing_word = Some(FAILING_WORD.to_owned());
    }
    let first = plan.rng.random_range(BAD_REQUEST_NUMBERS);
    let mut request = plan.requests[first].clone();
    request.turns = vec![FAILING_WORD.to_owned()];
    request.attempts = plan.engines.len() - 1;
    // The engines leave a request for a single token out of their counters.
    request.answer_tokens = 1;
    script.bad_requests = first..first + GATEWAYS;
    plan.requests[script.bad_requests.clone()].fill(request);
    for request in &mut plan.requests[script.bad_requests.end..][..BUSY_REQUESTS] {
        request.turns = Vec::from_iter(request.turns.pop());
        request.answer_tokens = BUSY_ANSWER_TOKENS;
    }
    plan.description += " bad_request";
}
