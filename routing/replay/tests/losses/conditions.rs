//! What real sites add to steady traffic on ideal engines, and how that is drawn at random.

use super::scenario::{Application, Scenario, Setup, draw_fleet, log_uniform, one_of};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fmt;
use std::time::Duration;

/// Limits of the steady traffic and of a rush. With them, hundreds of draws take minutes.
const MAX_REQUESTS: f64 = 900.0;
const MAX_PROMPT_TOKENS: f64 = 3e6;
const MAX_AGENTS: u64 = 80;
const MAX_BATCH_USERS: u64 = 400;
/// Times in which the users of a rush send requests. A batch job sends all at once, so every policy gets the same work.
const AGENTS_TIME: Duration = Duration::from_secs(40);
const BATCH_TIME: Duration = Duration::from_millis(1);
/// Most requests that count as filling an engine, when a job is sized.
const MAX_JOB_SLOTS: usize = 32;
/// Share of the engines' time that people may need for their prompts if nothing is cached.
const MAX_PEOPLE_PREFILL_SHARE: f64 = 0.7;

/// Users who each begin a new conversation as soon as the previous conversation has ended.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    pub application: Application,
    pub users: u64,
}

/// A job that joins the traffic for a short time.
#[derive(Clone, Copy, Debug)]
pub struct Rush {
    pub job: Job,
    /// Time in which its users send requests.
    pub sending_time: Duration,
}

/// A job that bypasses the proxy.
#[derive(Clone, Copy, Debug)]
pub struct DirectJob {
    pub job: Job,
    /// Number of the leading addresses of the fleet that it uses.
    pub addresses: usize,
}

/// The default has none of the conditions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    pub rush: Option<Rush>,
    /// True if each application and the rush have their own keys.
    pub has_keys: bool,
    /// Seconds between two gaps in the events of all engines.
    pub gap_interval_s: Option<u64>,
    /// True if the metrics of the first engine are late from time to time.
    pub has_late_metrics: bool,
    pub other_clients: Option<DirectJob>,
    /// Tokens of reasoning before the first visible token of an answer.
    pub hidden_tokens: usize,
    /// Further requests per second whose clients don't read the response.
    pub unread_per_s: Option<f64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RushKind {
    /// Agents overflow the caches.
    Agents,
    /// The same, and the steady traffic consists of slow chats that also need most of the caches.
    AgentsBesidePeople,
    /// A batch job has more requests than the engines have slots.
    Batch,
}

/// The choices that don't depend on the fleet. They are drawn only once, so that a choice for which few fleets are
/// playable doesn't become rare.
struct Kind {
    rush: Option<RushKind>,
    setup: Setup,
    has_gaps: bool,
    has_other_clients: bool,
}

impl Scenario {
    /// Draws a fleet, its traffic and its conditions.
    pub fn draw(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let kind = Kind::draw(rng);
        loop {
            if let Some(scenario) = kind.draw_scenario(seed, rng) {
                return scenario;
            }
        }
    }
}

impl Kind {
    fn draw(rng: &mut StdRng) -> Self {
        let rush = one_of(rng, &[RushKind::Agents, RushKind::AgentsBesidePeople, RushKind::Batch, RushKind::Batch]);
        let unusual_setup = one_of(rng, &[Setup::Ollama, Setup::SharedAddresses(2), Setup::SharedAddresses(4)]);
        let setup = if rng.random_bool(0.2) { unusual_setup } else { Setup::Plain };
        Self {
            rush: rng.random_bool(0.5).then_some(rush),
            setup,
            has_gaps: setup == Setup::Plain && rng.random_bool(0.2),
            has_other_clients: rng.random_bool(0.2),
        }
    }

    /// Returns `None` if the draw isn't playable.
    fn draw_scenario(&self, seed: u64, rng: &mut StdRng) -> Option<Scenario> {
        let mut scenario = Scenario {
            seed,
            engines: draw_fleet(rng),
            setup: self.setup,
            nodes: one_of(rng, &[1, 1, 1, 3]),
            has_events: self.has_gaps || self.setup == Setup::Plain && rng.random(),
            is_streamed: rng.random_bool(0.75),
            applications: (0..one_of(rng, &[1, 1, 2])).map(|_| Application::draw(rng)).collect(),
            ..Scenario::default()
        };
        let has_priorities = self.setup != Setup::Ollama && rng.random_bool(0.4);
        for engine in &mut scenario.engines {
            engine.has_priorities = has_priorities;
        }
        let max_load = if self.rush.is_some() || self.has_other_clients { 0.7 } else { 1.25 };
        scenario.conversations_per_s = rng.random_range(0.2..max_load) * scenario.capacity();
        if self.rush == Some(RushKind::AgentsBesidePeople) {
            replace_with_people(&mut scenario, rng)?;
        }
        let rush = match self.rush {
            None => None,
            Some(RushKind::Agents | RushKind::AgentsBesidePeople) => Some(draw_agents(&scenario, rng)?),
            Some(RushKind::Batch) => Some(draw_batch(&scenario, rng)?),
        };
        scenario.conditions = Conditions {
            rush,
            has_keys: rng.random(),
            gap_interval_s: self.has_gaps.then(|| rng.random_range(15..60)),
            has_late_metrics: self.setup != Setup::Ollama && rng.random_bool(0.25),
            other_clients: self.has_other_clients.then(|| draw_direct_job(&scenario, rng)),
            hidden_tokens: one_of(rng, &[0, 0, 0, 0, 0, 0, 128, 256]),
            unread_per_s: rng.random_bool(0.15).then(|| rng.random_range(0.1..0.3) * scenario.engines.len() as f64),
        };
        let is_small = scenario.requests() < MAX_REQUESTS && scenario.prompt_tokens() < MAX_PROMPT_TOKENS;
        (is_small && scenario.is_playable() && fits_setup(&scenario)).then_some(scenario)
    }
}

fn fits_setup(scenario: &Scenario) -> bool {
    let has_adapters = scenario.applications.iter().any(|application| application.has_adapters);
    match scenario.setup {
        Setup::Ollama => !has_adapters && scenario.engines[0].slots <= MAX_JOB_SLOTS,
        Setup::SharedAddresses(engines) => scenario.engines.len().is_multiple_of(engines),
        Setup::Plain | Setup::Roles | Setup::HostTiers => true,
    }
}

/// Number of conversations of an application that fill the caches of the fleet.
fn conversations_in_caches(scenario: &Scenario, application: &Application) -> f64 {
    let cache_tokens: u64 = scenario.engines.iter().map(|engine| engine.cache_tokens).sum();
    cache_tokens as f64 / application.prompt()
}

/// Replaces the traffic with slow chats. Returns `None` if their cache misses could overload the engines.
fn replace_with_people(scenario: &mut Scenario, rng: &mut StdRng) -> Option<()> {
    let questions = Application::questions(rng.random_range(3_000..7_000), 100);
    let people = Application { later: 50, turns: 8, pause_s: 15.0, keeps_answers: true, ..questions };
    let live_conversations = rng.random_range(0.8..1.8) * conversations_in_caches(scenario, &people);
    let turns_per_s = live_conversations / people.pause_s;
    scenario.applications = vec![people];
    scenario.conversations_per_s = turns_per_s / f64::from(people.turns);
    let prefill_tokens_per_s: f64 = scenario.engines.iter().map(|engine| 1e6 / engine.token).sum();
    (turns_per_s * people.prompt() < MAX_PEOPLE_PREFILL_SHARE * prefill_tokens_per_s).then_some(())
}

fn draw_agents(scenario: &Scenario, rng: &mut StdRng) -> Option<Rush> {
    let questions = Application::questions(rng.random_range(3_000..8_000), 30);
    let application = Application { later: 100, turns: 12, pause_s: 1.0, keeps_answers: true, ..questions };
    let users = (rng.random_range(1.0..2.5) * conversations_in_caches(scenario, &application)) as u64;
    (users <= MAX_AGENTS).then_some(Rush { job: Job { application, users }, sending_time: AGENTS_TIME })
}

fn draw_batch(scenario: &Scenario, rng: &mut StdRng) -> Option<Rush> {
    let application = Application::questions(log_uniform(rng, 100.0..2_000.0) as u32, rng.random_range(150..500));
    let users = (rng.random_range(2.0..10.0) * job_slots(scenario)) as u64;
    (users <= MAX_BATCH_USERS).then_some(Rush { job: Job { application, users }, sending_time: BATCH_TIME })
}

/// Draws a job for the first address or for all addresses, which may keep their engines full.
fn draw_direct_job(scenario: &Scenario, rng: &mut StdRng) -> DirectJob {
    let all_addresses = scenario.engines.len().div_ceil(scenario.setup.engines_per_address());
    let addresses = one_of(rng, &[1, all_addresses]);
    let slots = job_slots(scenario) * addresses as f64 / all_addresses as f64;
    let users = (rng.random_range(0.3..2.0) * slots) as u64;
    DirectJob { job: Job { application: Application::questions(500, 400), users }, addresses }
}

fn job_slots(scenario: &Scenario) -> f64 {
    scenario.engines.iter().map(|engine| engine.slots.min(MAX_JOB_SLOTS) as f64).sum()
}

impl fmt::Display for Conditions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "keys={} late_metrics={}", self.has_keys, self.has_late_metrics)?;
        write!(formatter, " hidden_tokens={}", self.hidden_tokens)?;
        if let Some(seconds) = self.gap_interval_s {
            write!(formatter, " gap_interval_s={seconds}")?;
        }
        if let Some(rate) = self.unread_per_s {
            write!(formatter, " unread_per_s={rate:.1}")?;
        }
        if let Some(DirectJob { job, addresses }) = self.other_clients {
            write!(formatter, " other_clients={} on {addresses} addresses", job.users)?;
        }
        if let Some(Rush { job, sending_time }) = self.rush {
            write!(formatter, "\n    rush of {} users for {sending_time:?}: {:?}", job.users, job.application)?;
        }
        Ok(())
    }
}
