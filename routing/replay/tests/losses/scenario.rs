//! Fleets and their traffic, and how both are drawn at random.

use super::conditions::Conditions;
use prefixd_simulator::model::{Profile, RACE};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::fmt;
use std::ops::Range;

/// Target for the mean time between the tokens of an answer, in seconds.
pub const TOKEN_TARGET_S: f64 = 0.05;
/// Time in which conversations begin, in seconds.
pub const DURATION_S: f64 = 180.0;
/// Large blocks keep the index cheap.
pub const ENGINE: Profile = Profile { block_tokens: 64, server_request: 4_000.0, ..RACE };
/// A draw with fewer requests would mostly show chance, and a larger draw would take too long.
const REQUESTS: Range<f64> = 300.0..2_500.0;
const MAX_PROMPT_TOKENS: f64 = 6e6;
/// Mean prompts that fit into the smallest cache, at least.
const MIN_PROMPTS_IN_CACHE: f64 = 6.0;

/// Conversations of one application. Lengths are means in tokens.
#[derive(Clone, Copy, Debug, Default)]
pub struct Application {
    /// Number of system prompts, whose shares follow Zipf's law, and the length of each.
    pub systems: usize,
    pub system: u32,
    /// The first message of the user, each later message, and each answer.
    pub first: u32,
    pub later: u32,
    pub answer: u32,
    pub turns: u32,
    /// Mean time from an answer to the next turn.
    pub pause_s: f64,
    /// True if the next turn contains the answer. Otherwise the answer is reasoning, which the client drops.
    pub keeps_answers: bool,
    /// True if each system prompt has its own adapter.
    pub has_adapters: bool,
    pub has_tools: bool,
}

/// An optional feature of a fleet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Setup {
    #[default]
    Plain,
    /// Half of the engines only compute prompts.
    Roles,
    /// The engines can pull from each other's host tiers.
    HostTiers,
    /// The engines are Ollama servers, with more slots than a node assumes.
    Ollama,
    /// Each address is a load balancer in front of this many engines.
    SharedAddresses(usize),
}

impl Setup {
    pub fn engines_per_address(self) -> usize {
        if let Self::SharedAddresses(engines) = self { engines } else { 1 }
    }
}

/// A fleet and its traffic.
#[derive(Clone, Debug, Default)]
pub struct Scenario {
    pub seed: u64,
    pub engines: Vec<Profile>,
    pub setup: Setup,
    pub nodes: u8,
    pub has_events: bool,
    pub is_streamed: bool,
    /// All applications begin equally many conversations.
    pub applications: Vec<Application>,
    pub conversations_per_s: f64,
    pub conditions: Conditions,
}

impl Application {
    /// Single questions without a system prompt.
    pub fn questions(first: u32, answer: u32) -> Self {
        Self { systems: 1, first, answer, turns: 1, ..Self::default() }
    }

    pub fn draw(rng: &mut StdRng) -> Self {
        Self {
            systems: one_of(rng, &[1, 1, 4, 16]),
            system: one_of(rng, &[0, 300, 2_000, 6_000]),
            first: log_uniform(rng, 100.0..12_000.0) as u32,
            later: log_uniform(rng, 50.0..800.0) as u32,
            answer: log_uniform(rng, 40.0..2_000.0) as u32,
            turns: one_of(rng, &[1, 1, 3, 5, 10]),
            pause_s: one_of(rng, &[0.5, 3.0, 8.0]),
            keeps_answers: rng.random(),
            has_adapters: rng.random_bool(0.12),
            has_tools: false,
        }
    }

    /// Mean tokens of a prompt.
    pub fn prompt(&self) -> f64 {
        let growth = self.later + if self.keeps_answers { self.answer } else { 0 };
        f64::from(self.system + self.first) + f64::from(growth * (self.turns - 1)) / 2.0
    }
}

impl Scenario {
    /// One node with these engines, for traffic that the caller sends.
    pub fn of_fleet(engines: Vec<Profile>, has_events: bool) -> Self {
        Self { engines, nodes: 1, has_events, ..Self::default() }
    }

    /// Draws a fleet, and steady traffic from light load to overload, without any [`Conditions`].
    pub fn draw_steady(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        loop {
            let mut scenario = Self {
                seed,
                engines: draw_fleet(rng),
                setup: Setup::Plain,
                nodes: one_of(rng, &[1, 1, 1, 3]),
                has_events: rng.random(),
                is_streamed: rng.random_bool(0.75),
                applications: (0..one_of(rng, &[1, 1, 2])).map(|_| Application::draw(rng)).collect(),
                conversations_per_s: 0.0,
                conditions: Conditions::default(),
            };
            scenario.conversations_per_s = rng.random_range(0.2..1.25) * scenario.capacity();
            if scenario.is_playable() {
                return scenario;
            }
        }
    }

    /// Draws agents with long prompts and short answers, for four engines that publish events.
    pub fn draw_agents(seed: u64, setup: Setup) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let agents = Application {
            systems: one_of(rng, &[1, 4, 16]),
            system: one_of(rng, &[2_000, 6_000, 12_000]),
            first: log_uniform(rng, 2_000.0..24_000.0) as u32,
            later: 1_000,
            answer: 50,
            turns: one_of(rng, &[3, 5, 10]),
            pause_s: 3.0,
            keeps_answers: true,
            has_adapters: false,
            has_tools: rng.random(),
        };
        let mut scenario = Self {
            seed,
            engines: vec![ENGINE; 4],
            setup,
            nodes: 1,
            has_events: true,
            is_streamed: true,
            applications: vec![agents],
            conversations_per_s: 0.0,
            conditions: Conditions::default(),
        };
        let prefill_share = if setup == Setup::Roles { 0.5 } else { 1.0 };
        scenario.conversations_per_s = rng.random_range(0.5..1.2) * prefill_share * scenario.capacity();
        scenario
    }

    /// Draws agents that mostly pause. They leave the engines idle, but need most of the caches.
    pub fn draw_idle_agents(seed: u64, has_tools: bool) -> Self {
        let mut scenario = Self::draw_agents(seed, Setup::Plain);
        let agents = &mut scenario.applications[0];
        *agents = Application { systems: 1, first: 200, later: 2_000, turns: 8, pause_s: 10.0, has_tools, ..*agents };
        scenario.engines.fill(Profile { cache_tokens: 100_000, ..ENGINE });
        Self { conversations_per_s: 0.25, ..scenario }
    }

    /// Draws chats beside long documents that are read once.
    pub fn draw_documents(seed: u64) -> Self {
        let chats = Application { later: 500, turns: 8, pause_s: 8.0, ..Application::questions(3_000, 50) };
        let applications = vec![chats, Application::questions(30_000, 50)];
        Self { applications, conversations_per_s: 1.3, ..Self::draw_agents(seed, Setup::Plain) }
    }

    pub fn is_playable(&self) -> bool {
        let longest = self.applications.iter().map(|one| one.prompt() + f64::from(one.answer)).fold(0.0, f64::max);
        let has_memory = self.engines.iter().all(|engine| engine.cache_tokens as f64 > MIN_PROMPTS_IN_CACHE * longest);
        let slowest_turn_s = |one: &Application| f64::from(one.answer) * TOKEN_TARGET_S + one.pause_s;
        let reaches_load = self.applications.iter().all(|one| f64::from(one.turns) * slowest_turn_s(one) < DURATION_S);
        REQUESTS.contains(&self.requests()) && self.prompt_tokens() < MAX_PROMPT_TOKENS && has_memory && reaches_load
    }

    /// Requests of the steady traffic, if all conversations are completed.
    pub fn requests(&self) -> f64 {
        self.conversations_per_s * DURATION_S * self.mean(|one| one.turns.into())
    }

    /// Tokens of their prompts.
    pub fn prompt_tokens(&self) -> f64 {
        self.conversations_per_s * DURATION_S * self.mean(|one| f64::from(one.turns) * one.prompt())
    }

    /// Conversations per second at which the fleet is out of time, slots or memory, if it computes no token twice.
    pub fn capacity(&self) -> f64 {
        let generated = self.mean(|one| (one.turns * one.answer).into());
        let computed = self.mean(|one| (one.first + (one.turns - 1) * one.later).into());
        let read = self.mean(|one| f64::from(one.turns * one.answer) * (one.prompt() + f64::from(one.answer) / 2.0));
        let shared = self.mean(|one| f64::from(one.turns * one.answer) * f64::from(one.system) / one.systems as f64);
        let mut rate = 0.0;
        for engine in &self.engines {
            let step_s = (engine.overhead + engine.weights) / 1e6;
            let work_s = ((computed + generated) * engine.token + read * engine.kv_read) / 1e6;
            let batch = (engine.cache_tokens as f64 * generated / (read - shared)).min(engine.slots as f64);
            let within_target = (1.0 - step_s / TOKEN_TARGET_S).max(0.0) / work_s;
            rate += within_target.min(batch / (generated * step_s + batch * work_s));
        }
        rate
    }

    fn mean(&self, value: impl Fn(&Application) -> f64) -> f64 {
        self.applications.iter().map(value).sum::<f64>() / self.applications.len() as f64
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { setup, nodes, has_events, is_streamed, conditions, .. } = self;
        let load = self.conversations_per_s / self.capacity();
        write!(formatter, "load={load:.2} nodes={nodes} events={has_events} streamed={is_streamed}")?;
        write!(formatter, " setup={setup:?} priorities={} {conditions}", self.engines[0].has_priorities)?;
        for equal in self.engines.chunk_by(|a, b| a == b) {
            let Profile { overhead, weights, token, kv_read, cache_tokens, slots, adapter_places, .. } = equal[0];
            write!(
                formatter,
                "\n    {} engines: step={overhead:.0}+{weights:.0} token={token:.0} read={kv_read:.3} \
                 cache={cache_tokens} slots={slots} places={adapter_places} cascade={}",
                equal.len(),
                equal[0].reads_shared_blocks_once,
            )?;
        }
        self.applications.iter().try_for_each(|application| write!(formatter, "\n    {application:?}"))
    }
}

/// Draws the constants of an engine, each from a severalfold range. In some fleets, a part is slower or smaller.
pub fn draw_fleet(rng: &mut StdRng) -> Vec<Profile> {
    let step_us = log_uniform(rng, 6_000.0..24_000.0);
    let weights = step_us * one_of(rng, &[0.0, 0.7]);
    let profile = Profile {
        overhead: step_us - weights,
        weights,
        token: log_uniform(rng, 30.0..250.0),
        attention: one_of(rng, &[0.0, 0.001]),
        kv_read: log_uniform(rng, 0.02..0.25),
        cache_tokens: log_uniform(rng, 50_000.0..600_000.0) as u64,
        step_tokens: one_of(rng, &[2_048, 2_048, 8_192]),
        slots: one_of(rng, &[8, 16, 32, 256, 256, 256]),
        adapter_places: one_of(rng, &[2, 4, 8]),
        reads_shared_blocks_once: rng.random_bool(0.2),
        ..ENGINE
    };
    let mut engines = vec![profile; one_of(rng, &[2, 3, 4, 4, 6, 8])];
    let slower = profile.with_speed(rng.random_range(0.33..0.7));
    let smaller = Profile { cache_tokens: profile.cache_tokens / 4, ..profile };
    let different = rng.random_range(1..=engines.len() / 2);
    engines[..different].fill(one_of(rng, &[profile, profile, profile, slower, smaller]));
    engines
}

pub fn one_of<T: Copy>(rng: &mut StdRng, values: &[T]) -> T {
    *values.choose(rng).unwrap()
}

pub fn log_uniform(rng: &mut StdRng, range: Range<f64>) -> f64 {
    rng.random_range(range.start.ln()..range.end.ln()).exp()
}
