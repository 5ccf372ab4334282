//! Searches for fleets and traffic on which prefixd loses to a simple policy. See docs/SIMULATION.md.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on says so by panicking")]

mod autoscaling;
mod comparison;
mod play;
mod queue;
mod scenario;

use play::{Outcome, play};
use prefixd_routing::pick::{Policy, Tuning};
use prefixd_test_seeds::seeds;
use scenario::{Application, ENGINE, Scenario, Setup};
use std::fmt;

const RIVALS: [Policy; 3] = [Policy::RoundRobin, Policy::LeastRequests, Policy::Sticky];
/// A draw is lost if the share within targets is this much lower than the best rival's, or the end-to-end time is this
/// much longer.
const SHARE_MARGIN: f64 = 0.05;
const TIME_MARGIN: f64 = 0.1;
/// Share of the draws that may be lost, and the limit of the end-to-end time in every draw.
const MAX_LOST_SHARE: f64 = 0.02;
const MAX_TIME_RATIO: f64 = 1.3;
/// Share by which the times of a draw may change by chance.
const NOISE: f64 = 0.05;
/// Number of the worst draws that are printed.
const PRINTED: usize = 5;

/// The outcomes of one scenario.
struct Comparison {
    scenario: Scenario,
    own: Outcome,
    rival: Policy,
    best: Outcome,
}

impl Comparison {
    /// Plays all policies. The best rival has the lowest end-to-end time per share within targets. A rival that
    /// leaves a request unanswered is left out.
    fn play(scenario: Scenario) -> Self {
        let rating = |outcome: &Outcome| outcome.end_to_end_s / outcome.within_targets.max(0.01);
        let outcomes = RIVALS.into_iter().filter_map(|policy| {
            let outcome = std::panic::catch_unwind(|| play(&scenario, policy, Tuning::default()));
            Some((policy, outcome.ok()?))
        });
        let (rival, best) = outcomes.min_by(|a, b| rating(&a.1).total_cmp(&rating(&b.1))).unwrap();
        Self { own: play(&scenario, Policy::LowestCost, Tuning::default()), scenario, rival, best }
    }

    fn time_ratio(&self) -> f64 {
        self.own.end_to_end_s / self.best.end_to_end_s
    }

    /// The larger of the two deficits, as a multiple of its margin.
    fn deficit(&self) -> f64 {
        let share = (self.best.within_targets - self.own.within_targets) / SHARE_MARGIN;
        share.max((self.time_ratio() - 1.0) / TIME_MARGIN)
    }

    fn is_lost(&self) -> bool {
        self.deficit() > 1.0
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenario, own, rival, best } = self;
        write!(formatter, "seed {}: {scenario}\n    prefixd: {own}\n    {rival:?}: {best}", scenario.seed)
    }
}

#[test]
#[ignore = "takes minutes without optimization"]
fn random_traffic() {
    let mut all: Vec<Comparison> = seeds(12).map(Scenario::draw).map(Comparison::play).collect();
    all.sort_by(|a, b| b.deficit().total_cmp(&a.deficit()));
    for comparison in all.iter().take(PRINTED) {
        println!("{comparison}");
    }
    let lost = all.iter().filter(|comparison| comparison.is_lost()).count();
    let worst_ratio = all.iter().map(Comparison::time_ratio).fold(0.0, f64::max);
    println!("LOSSES draws={} lost={lost} worst_time_ratio={worst_ratio:.2}", all.len());
    assert!(lost as f64 <= (MAX_LOST_SHARE * all.len() as f64).ceil() && worst_ratio <= MAX_TIME_RATIO);
}

#[test]
#[ignore = "takes a minute without optimization"]
fn one_system_prompt() {
    let application =
        Application { systems: 1, system: 6_000, first: 150, answer: 800, turns: 1, ..Application::default() };
    let comparison = Comparison::play(Scenario {
        seed: 1,
        engines: vec![ENGINE; 4],
        setup: Setup::Plain,
        nodes: 1,
        has_events: true,
        is_streamed: true,
        applications: vec![application],
        conversations_per_s: 1.5,
    });
    assert!(!comparison.is_lost(), "{comparison}");
}

/// Without events, ended chats seem to overflow the small caches of this lightly loaded fleet.
#[test]
#[ignore = "takes a minute without optimization"]
fn guessed_evictions_hold_no_request() {
    let comparison = Comparison::play(Scenario::draw(2_089));
    assert!(!comparison.is_lost(), "{comparison}");
}

/// Conversations of three turns overflow the caches. Holding them would leave the engines idle.
#[test]
#[ignore = "takes a minute without optimization"]
fn short_conversations_are_not_protected() {
    let comparison = Comparison::play(Scenario::draw(2_414));
    assert!(!comparison.is_lost(), "{comparison}");
}

/// Prints the table of docs/ROUTING.md, and checks that each weight has an effect.
#[test]
#[ignore = "takes minutes without optimization"]
fn ablation() {
    let full = Tuning::default();
    let random = [
        ("answer", Tuning { answer: 0.0, ..full }),
        ("interruption", Tuning { interruption: 0.0, ..full }),
        ("room", Tuning { room: 0.0, ..full }),
        ("place", Tuning { place: 0.0, ..full }),
        ("congestion", Tuning { congestion: 0.0, ..full }),
    ];
    ablate("random fleets", (0..40).map(Scenario::draw), &random);
    let documents = [("blocking", Tuning { blocking: 0.0, ..full })];
    ablate("documents beside chats", (0..6).map(Scenario::draw_documents), &documents);

    let idle = |has_tools| (0..12).map(move |seed| Scenario::draw_idle_agents(seed, has_tools));
    let spread = [("recent", Tuning { recent: 0.0, ..full }), ("popularity", Tuning { popularity: 0.0, ..full })];
    ablate("idle conversations", idle(false), &spread);
    ablate("idle agents", idle(true), &[("agent's turns", Tuning { agent_turns: 0.0, ..full })]);

    let agents = |setup| (0..12).map(move |seed| Scenario::draw_agents(seed, setup));
    let with_agents = (0..40).map(Scenario::draw).chain(agents(Setup::Plain));
    ablate("random fleets and agents", with_agents, &[("rare", Tuning { rare: 0.0, ..full })]);
    ablate("agents, separate prefill", agents(Setup::Roles), &[("transferred", Tuning { transferred: 0.0, ..full })]);
    let pulls = [("pulled", Tuning { pulled: 0.0, ..full }), ("pullable", Tuning { pullable: 0.0, ..full })];
    ablate("agents, pulls", agents(Setup::HostTiers), &pulls);
}

/// Compares each variant with the complete cost function.
fn ablate(traffic: &str, scenarios: impl Iterator<Item = Scenario>, variants: &[(&str, Tuning)]) {
    let scenarios: Vec<Scenario> = scenarios.collect();
    let complete: Vec<Outcome> =
        scenarios.iter().map(|scenario| play(scenario, Policy::LowestCost, Tuning::default())).collect();
    for (name, tuning) in variants {
        let mut first_token = Vec::new();
        let mut end_to_end = Vec::new();
        for (scenario, with) in scenarios.iter().zip(&complete) {
            let without = play(scenario, Policy::LowestCost, *tuning);
            first_token.push(without.first_token_s / with.first_token_s);
            end_to_end.push(without.end_to_end_s / with.end_to_end_s);
        }
        println!("| {name} | {traffic} | {} | {} |", mean_and_range(&first_token), mean_and_range(&end_to_end));
        let is_needed = first_token.iter().chain(&end_to_end).any(|ratio| *ratio > 1.0 + NOISE);
        assert!(is_needed, "no draw needs the weight {name}");
    }
}

/// Formats the geometric mean, the minimum and the maximum of some ratios.
fn mean_and_range(ratios: &[f64]) -> String {
    let mean = (ratios.iter().map(|ratio| ratio.ln()).sum::<f64>() / ratios.len() as f64).exp();
    let least = ratios.iter().copied().fold(f64::INFINITY, f64::min);
    let most = ratios.iter().copied().fold(0.0, f64::max);
    format!("{mean:.2} ({least:.2} to {most:.2})")
}
