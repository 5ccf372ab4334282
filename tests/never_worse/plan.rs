//! The behaviors that rounds are drawn from, and the plan of a round: its engines, their faults and the requests.
//!
//! To add a behavior, add an entry to [`BEHAVIORS`].

use super::requests::{Clients, Request};
use super::setup::{DRAIN_REQUEST, ENGINES, SOURCE, Setup};
use axum::http::StatusCode;
use prefixd_simulator::model::Profile;
use prefixd_test_simulation::engine::{Behavior, Connector, Fault, random_text};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::time::Duration;

/// Requests of a round, and the time between two of them.
const REQUESTS: usize = 120;
pub const REQUEST_INTERVAL: Duration = Duration::from_millis(160);
/// Faults and unusual requests begin within this many requests.
const EARLY_REQUESTS: usize = 24;
/// Tokens in a second of an ordinary engine.
pub const PREFILL_RATE: u32 = 2_000;
pub const DECODE_RATE: u32 = 25;
const CACHE_TOKENS: u64 = 100_000;
const FEW_SLOTS: usize = 2;
const ADAPTER: &str = "adapter";
const FATAL_WORD: &str = "fatal";

/// Something that real engines or their clients do.
pub struct NamedBehavior {
    /// The name in the output.
    name: &'static str,
    /// Changes a plan. A behavior of a single engine applies to the one with the given number.
    apply: fn(&mut Plan, usize),
    /// The setup that the behavior needs. Such a behavior applies to the engine [`SOURCE`].
    setup: Option<Setup>,
    /// True if only the proxy promises to cope with the behavior.
    needs_proxy: bool,
}

impl NamedBehavior {
    const fn new(name: &'static str, apply: fn(&mut Plan, usize)) -> Self {
        Self { name, apply, setup: None, needs_proxy: false }
    }

    const fn only_with(self, setup: Setup) -> Self {
        Self { setup: Some(setup), ..self.only_with_proxy() }
    }

    const fn only_with_proxy(self) -> Self {
        Self { needs_proxy: true, ..self }
    }

    /// Returns the behaviors that also apply to gateways which call `Choose`.
    pub fn without_proxy() -> Vec<&'static Self> {
        BEHAVIORS.iter().filter(|behavior| !behavior.needs_proxy).collect()
    }
}

/// All behaviors. Engines without events, and early events in the Responses API, are part of every round.
const BEHAVIORS: &[NamedBehavior] = &[
    NamedBehavior::new("few_slots", few_slots),
    NamedBehavior::new("slow", slow),
    NamedBehavior::new("short_context", short_context),
    NamedBehavior::new("long_prefill", long_prefill),
    NamedBehavior::new("blocking_prefill", blocking_prefill),
    NamedBehavior::new("full_engines", full_engines),
    NamedBehavior::new("short_stall", short_stall),
    NamedBehavior::new("stall", |plan, engine| plan.fail(engine, Fault::Stall)),
    NamedBehavior::new("frozen", |plan, engine| plan.fail(engine, Fault::Frozen)),
    NamedBehavior::new("error_event", |plan, engine| plan.fail(engine, Fault::ErrorEvent)),
    NamedBehavior::new("status_401", |plan, engine| plan.refuse(engine, StatusCode::UNAUTHORIZED)),
    NamedBehavior::new("status_429", |plan, engine| plan.refuse(engine, StatusCode::TOO_MANY_REQUESTS)),
    NamedBehavior::new("status_5xx", server_error),
    NamedBehavior::new("status_4xx", client_error),
    NamedBehavior::new("adapter_unloaded", adapter_unloaded),
    NamedBehavior::new("fatal_request", fatal_request).only_with_proxy(),
    NamedBehavior::new("long_documents", long_documents),
    NamedBehavior::new("prefill_crash", prefill_crash).only_with(Setup::Roles),
    NamedBehavior::new("prefill_crash", prefill_crash).only_with(Setup::SglangRoles),
    NamedBehavior::new("hanging_reads", hanging_reads).only_with(Setup::Roles),
    NamedBehavior::new("hanging_pulls", hanging_pulls).only_with(Setup::HostTiers),
];

/// One engine of both fleets.
#[derive(Clone)]
pub struct EnginePlan {
    pub behavior: Behavior,
    pub profile: Profile,
}

impl EnginePlan {
    /// Returns an ordinary engine.
    pub fn new(connector: Option<Connector>) -> Self {
        let behavior = Behavior { connector, ..Behavior::default() };
        Self { behavior, profile: Profile::from_rates(CACHE_TOKENS, PREFILL_RATE, DECODE_RATE) }
    }
}

/// A fault that begins or ends.
pub struct Change {
    /// Number of the request before which it happens.
    pub before_request: usize,
    pub engine: usize,
    pub fault: Option<Fault>,
}

/// Everything that happens in a round, to both fleets alike.
pub struct Plan {
    /// The behaviors and their engines, for the output.
    pub description: String,
    pub setup: Setup,
    pub engines: Vec<EnginePlan>,
    pub changes: Vec<Change>,
    pub requests: Vec<Request>,
    /// Number of engines that can't take their full share of the requests at some time.
    pub impaired_engines: usize,
    /// The engine that is drained before [`DRAIN_REQUEST`], with a deadline of a second.
    pub drained_engine: Option<usize>,
    pub rng: StdRng,
}

impl Plan {
    /// Draws a round. The behaviors take turns from seed to seed, and half of the rounds have a second behavior on
    /// another engine.
    pub fn draw(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let first = &BEHAVIORS[seed as usize % BEHAVIORS.len()];
        let mut behaviors = vec![first];
        if rng.random_bool(0.5) {
            let others = BEHAVIORS.iter().filter(|other| other.name != first.name && other.setup.is_none());
            behaviors.extend(others.choose(&mut rng));
        }
        let setup = first.setup.unwrap_or(*Setup::CHOICES.choose(&mut rng).unwrap());
        let mut plan = Self::without_behaviors(setup, REQUESTS, rng);

        let with_events = *[0, ENGINES / 2, ENGINES].choose(&mut plan.rng).unwrap();
        for (number, engine) in plan.engines.iter_mut().enumerate() {
            engine.behavior.has_events = number % ENGINES < with_events;
        }
        plan.description = format!("{setup:?} events={with_events}");

        let mut targets: Vec<usize> = (0..setup.engines()).filter(|engine| *engine != SOURCE).collect();
        targets.shuffle(&mut plan.rng);
        for (behavior, engine) in behaviors.iter().zip(targets) {
            plan.add(behavior, if behavior.setup.is_some() { SOURCE } else { engine });
        }
        plan
    }

    /// Draws this number of ordinary requests, for ordinary engines.
    pub fn without_behaviors(setup: Setup, requests: usize, mut rng: StdRng) -> Self {
        let mut clients = Clients::new(rng.random(), setup.document_words());
        Self {
            description: String::new(),
            setup,
            engines: (0..setup.engines()).map(|number| EnginePlan::new(setup.connector(number))).collect(),
            changes: Vec::new(),
            requests: (0..requests).map(|_| clients.next_request()).collect(),
            impaired_engines: 0,
            drained_engine: (setup == Setup::HostTiers).then_some(SOURCE),
            rng,
        }
    }

    /// Adds a behavior. If it is that of a single engine, it applies to the given one.
    pub fn add(&mut self, behavior: &NamedBehavior, engine: usize) {
        self.description += &format!(" {}@{engine}", behavior.name);
        (behavior.apply)(self, engine);
    }

    /// Returns the engines for round-robin, which answer alone.
    pub fn plain_engines(&self) -> Vec<EnginePlan> {
        let mut engines = self.engines.clone();
        if self.setup == Setup::SglangRoles {
            for engine in &mut engines {
                engine.behavior.connector = None;
            }
        }
        engines
    }

    /// Returns the engines among which round-robin chooses for a request.
    pub fn round_robin_engines(&self, request: usize) -> impl Iterator<Item = usize> {
        let count = if self.setup.has_roles() { ENGINES } else { self.setup.engines() };
        (0..count).filter(move |engine| request < DRAIN_REQUEST || self.drained_engine != Some(*engine))
    }

    /// True if some clients close their connections early.
    pub fn has_leaving_clients(&self) -> bool {
        self.requests.iter().any(|request| request.leaves_after.is_some())
    }

    /// True if an engine has this fault at some time.
    pub fn has_fault(&self, fault: Fault) -> bool {
        self.changes.iter().any(|change| change.fault == Some(fault))
    }

    /// True if the only impairment is an engine whose refusals the proxy always retries.
    pub fn has_only_retried_refusals(&self) -> bool {
        let faults =
            [Fault::Status(StatusCode::UNAUTHORIZED), Fault::Status(StatusCode::TOO_MANY_REQUESTS), Fault::ErrorEvent];
        self.impaired_engines == 1 && faults.into_iter().any(|fault| self.has_fault(fault))
    }

    /// Returns the number of a request near the start of the round.
    pub fn early_request(&mut self) -> usize {
        self.rng.random_range(..EARLY_REQUESTS)
    }

    /// Gives an engine a fault from an early request to the end of the round.
    fn fail(&mut self, engine: usize, fault: Fault) {
        let before_request = self.early_request();
        self.changes.push(Change { before_request, engine, fault: Some(fault) });
        self.impaired_engines += 1;
    }

    /// Lets an engine answer with a status from an early request to the end of the round.
    fn refuse(&mut self, engine: usize, status: StatusCode) {
        self.description += &format!("({})", status.as_u16());
        self.fail(engine, Fault::Status(status));
    }
}

fn few_slots(plan: &mut Plan, engine: usize) {
    plan.engines[engine].profile.slots = FEW_SLOTS;
    plan.impaired_engines += 1;
}

fn slow(plan: &mut Plan, engine: usize) {
    let profile = &mut plan.engines[engine].profile;
    *profile = profile.with_speed(0.5);
    plan.impaired_engines += 1;
}

/// Only the first two turns of a conversation fit into the engine's context.
fn short_context(plan: &mut Plan, engine: usize) {
    plan.engines[engine].behavior.context_tokens = Some(400 + plan.setup.document_words());
    plan.impaired_engines += 1;
}

/// One prompt blocks its engine for twelve seconds.
fn long_prefill(plan: &mut Plan, _engine: usize) {
    // A new node needs a moment to subscribe to the events, and only then can it miss those of the prompt.
    let number = EARLY_REQUESTS / 2 + plan.early_request() / 2;
    plan.requests[number].turns = vec![random_text(&mut plan.rng, 12 * PREFILL_RATE as usize)];
    plan.impaired_engines += 1;
}

/// Some prompts are long enough for the queue to hold them, and come after enough short prompts for that.
fn long_documents(plan: &mut Plan, _engine: usize) {
    for number in (EARLY_REQUESTS - 1..REQUESTS).step_by(EARLY_REQUESTS + 1) {
        plan.requests[number].turns = vec![random_text(&mut plan.rng, 11_000)];
    }
    plan.impaired_engines += 1;
}

/// During a long prefill, its engine doesn't answer `/health` and `/metrics` either.
fn blocking_prefill(plan: &mut Plan, engine: usize) {
    for engine in &mut plan.engines {
        engine.behavior.has_blocking_prefill = true;
    }
    long_prefill(plan, engine);
}

/// All engines have few slots, and there is an answer of ten seconds for each slot. None of these answers is streamed.
fn full_engines(plan: &mut Plan, _engine: usize) {
    for engine in &mut plan.engines {
        engine.profile.slots = FEW_SLOTS;
    }
    let first = plan.early_request();
    for request in &mut plan.requests[first..first + ENGINES * FEW_SLOTS] {
        request.answer_tokens = 10 * DECODE_RATE as usize;
        request.is_stream = false;
    }
    // An engine that gets more of these answers than it has slots is full for twice as long.
    plan.impaired_engines += 1;
}

/// The engine computes nothing for about six seconds, and then answers all its requests.
fn short_stall(plan: &mut Plan, engine: usize) {
    let first = plan.early_request();
    plan.changes.push(Change { before_request: first, engine, fault: Some(Fault::Stall) });
    plan.changes.push(Change { before_request: first + 40, engine, fault: None });
    plan.impaired_engines += 1;
}

fn server_error(plan: &mut Plan, engine: usize) {
    let statuses = [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::BAD_GATEWAY, StatusCode::SERVICE_UNAVAILABLE];
    let status = *statuses.choose(&mut plan.rng).unwrap();
    plan.refuse(engine, status);
}

/// The engine blames requests that the other engines answer, as with a wrong chat template or a wrong ingress.
fn client_error(plan: &mut Plan, engine: usize) {
    let statuses = [StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN, StatusCode::NOT_FOUND];
    let status = *statuses.choose(&mut plan.rng).unwrap();
    plan.refuse(engine, status);
}

/// All requests are for an adapter, which one engine unloads.
fn adapter_unloaded(plan: &mut Plan, engine: usize) {
    for engine in &mut plan.engines {
        engine.behavior.adapters = vec![ADAPTER.to_owned()];
    }
    for request in &mut plan.requests {
        request.model = ADAPTER;
    }
    plan.fail(engine, Fault::AdapterUnloaded);
}

/// One request crashes every engine that computes it. Its client repeats it twice, as those of OpenAI and Anthropic do.
fn fatal_request(plan: &mut Plan, _engine: usize) {
    for engine in &mut plan.engines {
        engine.behavior.fatal_word = Some(FATAL_WORD.to_owned());
    }
    // It comes after the early requests, so that no other behavior changes it.
    let number = EARLY_REQUESTS + ENGINES * FEW_SLOTS + plan.early_request();
    plan.requests[number].turns = vec![format!("{} {FATAL_WORD}", random_text(&mut plan.rng, 50))];
    plan.requests[number].attempts = 3;
    plan.impaired_engines += 2;
}

/// A prefill engine crashes between the two steps of a request.
fn prefill_crash(plan: &mut Plan, engine: usize) {
    let before_request = plan.early_request() / 2;
    plan.changes.push(Change { before_request, engine, fault: Some(Fault::CrashInTransfer) });
}

/// A prefill engine keeps computing prompts, but the decode engines can no longer read its blocks.
fn hanging_reads(plan: &mut Plan, engine: usize) {
    let before_request = plan.early_request() / 2;
    plan.changes.push(Change { before_request, engine, fault: Some(Fault::SilentSideChannel) });
}

/// The drained engine stops replying to pulls, when its drain begins or soon after.
fn hanging_pulls(plan: &mut Plan, engine: usize) {
    let before_request = DRAIN_REQUEST + plan.early_request() / 4;
    plan.changes.push(Change { before_request, engine, fault: Some(Fault::SilentSideChannel) });
}
