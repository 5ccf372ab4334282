//! Simulation of a picker and its engines with a virtual clock.

mod transfers;

use crate::event_queue::EventQueue;
use crate::knowledge::{Knowledge, REPORT_INTERVAL_US, Report};
use crate::nodes::Nodes;
use crate::picker::{Picker, Route, View};
use crate::policies::NamedPolicy;
use crate::workload::Request;
use prefixd_routing::pick::{LoadReport, Progress};
use prefixd_simulator::model::{CacheChange, Profile, Scheduler, Sequence, Source, Transfer};
use rand::{SeedableRng, rngs::StdRng};
use std::ops::Range;
use transfers::Link;

/// Interval of the picker's periodic work.
const TICK_US: u64 = 100_000;

/// Engines, and what they get.
#[derive(Clone, Copy)]
pub struct Setup<'a> {
    /// Requests in order of arrival.
    pub requests: &'a [Request],
    /// Speed and memory of the engines.
    pub profile: Profile,
    /// Number of engines.
    pub engines: usize,
    /// How many of the engines only compute prompts, for the others. 0: all engines do both.
    pub prefill_engines: usize,
    /// Seed of random choices and delays.
    pub seed: u64,
}

/// What happened to a request.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
pub struct Outcome {
    /// Engine that generated the answer.
    pub engine: usize,
    /// Engine that computed the prompt.
    pub prefill_engine: usize,
    /// Arrival at the picker.
    pub arrived_us: u64,
    /// Time of the first token.
    pub answered_us: u64,
    /// Time of the last token.
    pub finished_us: u64,
    /// Prompt tokens that were cached.
    pub cached_tokens: u64,
    /// The part of the cached tokens that was pulled from a peer.
    pub pulled_tokens: u64,
    /// Engine from which the computing engine pulls, if it does.
    peer: usize,
}

enum Event {
    Arrival(usize),
    /// A request that has waited since a time asks again.
    Retry(usize, u64),
    /// A request has passed the API server of an engine.
    Received(usize, Sequence),
    EndOfStep(usize),
    Report(usize),
    IndexChange(usize, CacheChange),
    HostIndexChange(usize, CacheChange),
    /// A peer begins to serve the pull of an engine.
    PullAccepted(usize, Transfer),
    /// An engine has received a prompt up to a number of tokens.
    EndOfTransfer(usize, Transfer, u64),
    Tick,
}

struct Simulation<'a> {
    setup: Setup<'a>,
    /// Cluster that is asked for matches, if it isn't the simulated index.
    nodes: Option<&'a mut Nodes>,
    events: EventQueue<Event>,
    engines: Vec<Scheduler>,
    /// Time of each engine's current step; `None` while the engine is idle.
    steps_us: Vec<Option<Range<u64>>>,
    links: Vec<Link>,
    knowledge: Knowledge,
    picker: Picker,
    outcomes: Vec<Outcome>,
    /// Requests that wait for the answer of an earlier one.
    next: Vec<Vec<usize>>,
    finished: usize,
    rng: StdRng,
}

/// Simulates a policy at a number of requests per second. Returns the outcome of each request.
pub fn simulate(setup: Setup<'_>, policy: NamedPolicy, requests_per_s: f64) -> Vec<Outcome> {
    run(Simulation::new(setup, policy, None), requests_per_s)
}

/// Like [`simulate`], but the index is that of a cluster. The outcomes are incomplete if the user stops it.
pub fn simulate_with_nodes(
    setup: Setup<'_>,
    policy: NamedPolicy,
    requests_per_s: f64,
    nodes: &mut Nodes,
) -> Vec<Outcome> {
    run(Simulation::new(setup, policy, Some(nodes)), requests_per_s)
}

fn run(mut simulation: Simulation<'_>, requests_per_s: f64) -> Vec<Outcome> {
    let setup = simulation.setup;
    for (number, request) in setup.requests.iter().enumerate() {
        simulation.events.add((request.arrival_s / requests_per_s * 1e6) as u64, Event::Arrival(number));
    }
    for engine in 0..setup.engines {
        let first_us = REPORT_INTERVAL_US * (engine as u64 + 1) / setup.engines as u64;
        simulation.events.add(first_us, Event::Report(engine));
    }
    simulation.events.add(TICK_US, Event::Tick);
    while simulation.finished < setup.requests.len()
        && !simulation.nodes.as_ref().is_some_and(|nodes| nodes.is_stopped())
        && let Some((now_us, event)) = simulation.events.next()
    {
        simulation.handle(now_us, event);
    }
    simulation.outcomes
}

impl<'a> Simulation<'a> {
    fn new(setup: Setup<'a>, policy: NamedPolicy, nodes: Option<&'a mut Nodes>) -> Self {
        Self {
            setup,
            nodes,
            events: EventQueue::new(),
            engines: (0..setup.engines).map(|_| Scheduler::new(setup.profile)).collect(),
            steps_us: vec![None; setup.engines],
            links: vec![Link::default(); setup.engines],
            knowledge: Knowledge::new(setup.engines),
            picker: Picker::new(setup.engines, policy),
            outcomes: vec![Outcome::default(); setup.requests.len()],
            next: vec![Vec::new(); setup.requests.len()],
            finished: 0,
            rng: StdRng::seed_from_u64(setup.seed),
        }
    }

    fn handle(&mut self, now_us: u64, event: Event) {
        match event {
            Event::Arrival(request) => self.arrive(now_us, request),
            Event::Retry(request, arrived_us) => self.route(now_us, request, arrived_us),
            Event::Received(engine, sequence) => {
                self.engines[engine].submit(sequence);
                self.begin_step(now_us, engine);
            }
            Event::EndOfStep(engine) => self.end_step(now_us, engine),
            Event::IndexChange(engine, change) => {
                self.knowledge.apply(engine, &change);
                if let Some(nodes) = &mut self.nodes {
                    nodes.report(engine, change);
                }
            }
            Event::HostIndexChange(engine, change) => self.knowledge.apply_to_host(engine, &change),
            Event::PullAccepted(engine, transfer) => self.begin_transfer(now_us, engine, transfer),
            Event::EndOfTransfer(engine, transfer, tokens) => self.end_transfer(now_us, engine, transfer, tokens),
            Event::Tick => {
                self.picker.tick(now_us, &self.knowledge);
                self.events.add(now_us + TICK_US, Event::Tick);
            }
            Event::Report(engine) => {
                let scheduler = &self.engines[engine];
                let load = LoadReport {
                    reported_us: now_us,
                    waiting_requests: scheduler.waiting().count() as u32,
                    running_requests: scheduler.running().count() as u32,
                    running_tokens: scheduler.running_tokens() as f64,
                };
                self.knowledge.reports[engine] = Report { load, totals: scheduler.totals() };
                self.events.add(now_us + REPORT_INTERVAL_US, Event::Report(engine));
            }
        }
    }

    /// Routes a request, unless its conversation isn't that far.
    fn arrive(&mut self, now_us: u64, number: usize) {
        let request = &self.setup.requests[number];
        if let Some(previous) = request.previous {
            match self.outcomes[previous].finished_us {
                0 => return self.next[previous].push(number),
                finished_us if now_us < finished_us + request.think_us => {
                    return self.events.add(finished_us + request.think_us, Event::Arrival(number));
                }
                _ => {}
            }
        }
        self.route(now_us, number, now_us);
    }

    /// Sends a request to an engine, unless it must wait for room.
    fn route(&mut self, now_us: u64, number: usize, arrived_us: u64) {
        let request = &self.setup.requests[number];
        let mut gpu_blocks = self.knowledge.cached_blocks(&request.blocks);
        if let Some(nodes) = &mut self.nodes {
            gpu_blocks = nodes.cached_blocks(&request.blocks, &gpu_blocks);
        }
        let host_blocks = self.knowledge.host_blocks(&request.blocks);
        let cached_blocks: Vec<u32> = gpu_blocks.iter().zip(&host_blocks).map(|(gpu, host)| *gpu.max(host)).collect();
        let view = View {
            now_us,
            waited_us: now_us - arrived_us,
            number,
            request,
            previous_engine: request.previous.map(|previous| self.outcomes[previous].engine),
            cached_blocks: &cached_blocks,
            gpu_blocks: &gpu_blocks,
            host_blocks: &host_blocks,
            prefill_engines: self.setup.prefill_engines,
            knowledge: &self.knowledge,
            profile: &self.setup.profile,
        };
        let Route { engine, prefill, pulls } = match self.picker.admit(&view) {
            Ok(route) => route,
            Err(retry_us) => return self.events.add(now_us + retry_us, Event::Retry(number, arrived_us)),
        };
        let prefill_engine = prefill.unwrap_or(engine);
        let (peer, _) = view.best_peer();
        self.outcomes[number] = Outcome { engine, prefill_engine, peer, arrived_us, ..Outcome::default() };
        self.send(now_us, number, prefill_engine, if pulls { Source::Peer } else { Source::Host });
    }

    fn send(&mut self, now_us: u64, number: usize, engine: usize, source: Source) {
        let request = &self.setup.requests[number];
        let is_prefill_only = engine < self.setup.prefill_engines;
        let sequence = Sequence {
            request: number,
            prompt_tokens: request.tokens,
            answer_tokens: if is_prefill_only { 1 } else { request.answer_tokens },
            blocks: request.blocks.iter().chain(&request.answer_blocks).copied().collect(),
            source,
            keeps_memory: is_prefill_only,
            ..Sequence::default()
        };
        let received_us = self.engines[engine].receive(now_us, request.tokens);
        self.events.add(received_us, Event::Received(engine, sequence));
    }

    /// Begins a step, unless the engine is in one.
    fn begin_step(&mut self, now_us: u64, engine: usize) {
        if self.steps_us[engine].is_some() {
            return;
        }
        if let Some(duration_us) = self.engines[engine].begin_step() {
            self.steps_us[engine] = Some(now_us..now_us + duration_us);
            self.events.add(now_us + duration_us, Event::EndOfStep(engine));
        }
        for transfer in self.engines[engine].take_transfers() {
            self.request_transfer(now_us, engine, transfer);
        }
    }

    fn end_step(&mut self, now_us: u64, engine: usize) {
        self.steps_us[engine] = None;
        let mut result = self.engines[engine].end_step();
        for (number, cached_tokens) in result.admitted {
            if self.outcomes[number].prefill_engine == engine {
                self.outcomes[number].cached_tokens = cached_tokens;
            }
        }
        if engine < self.setup.prefill_engines {
            result.answered.clear();
            for number in result.finished.drain(..) {
                self.send(now_us, number, self.outcomes[number].engine, Source::Prefill);
            }
        }
        for number in result.answered {
            self.outcomes[number].answered_us = now_us;
            self.picker.update(now_us, number, &Progress::FirstToken);
        }
        for number in result.finished {
            self.outcomes[number].finished_us = now_us;
            self.finished += 1;
            self.picker.update(now_us, number, &Progress::Ended);
            for next in std::mem::take(&mut self.next[number]) {
                self.events.add(now_us + self.setup.requests[next].think_us, Event::Arrival(next));
            }
        }
        if result.cache != CacheChange::default() {
            let at_us = self.knowledge.arrival_us(now_us, engine, &mut self.rng);
            self.events.add(at_us, Event::IndexChange(engine, result.cache));
        }
        for change in result.host {
            let at_us = self.knowledge.arrival_us(now_us, engine, &mut self.rng);
            self.events.add(at_us, Event::HostIndexChange(engine, change));
        }
        self.begin_step(now_us, engine);
    }
}

#[cfg(test)]
pub mod tests;
