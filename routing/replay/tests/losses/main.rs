//! Searches for fleets and traffic on which prefixd loses to a simple policy.
//! See docs/contributing/router-design.md#search-for-losses.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on says so by panicking")]

mod autoscaling;
mod client;
mod comparison;
mod conditions;
mod fleet;
mod play;
mod queue;
mod scenario;
mod verdict;

use client::Outcome;
use conditions::Conditions;
use fleet::Routing;
use play::play;
use prefixd_routing::pick::Tuning;
use prefixd_test_seeds::seeds;
use scenario::{Application, ENGINE, Scenario, Setup};
use verdict::Verdict;

/// The simulations spend much of their time in allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Share of the draws that may be lost.
const MAX_LOST_SHARE: f64 = 0.02;
/// Share by which the times of a draw may change by chance.
const NOISE: f64 = 0.05;
/// Number of plays of each draw. Near the fleet's capacity, the times of a single play vary by more than the margin.
const PLAYS: u64 = 3;
/// Number of the worst draws that are printed even if they aren't lost.
const PRINTED: usize = 3;

#[test]
#[ignore = "takes minutes without optimization"]
fn random_traffic() {
    let mut all = Vec::new();
    let mut failed_seeds = Vec::new();
    for seed in seeds(12) {
        let scenario = Scenario::draw(seed);
        // A client panics if its request isn't answered.
        match std::panic::catch_unwind(|| play_repeatedly(&scenario)) {
            Ok(verdicts) => all.push(verdicts),
            Err(_) => {
                println!("seed {seed} has panicked: {scenario}");
                failed_seeds.push(seed);
            }
        }
    }
    all.sort_by(|a, b| mean_deficit(b).total_cmp(&mean_deficit(a)));
    let lost = all.iter().filter(|verdicts| mean_deficit(verdicts) > 1.0).count();
    for (rank, verdicts) in all.iter().enumerate() {
        if rank < PRINTED.max(lost) || verdicts.iter().any(Verdict::is_unacceptable) {
            println!("mean deficit={:.1}", mean_deficit(verdicts));
            for verdict in verdicts {
                println!("{verdict}");
            }
        }
    }
    let plays = || all.iter().flatten();
    let violating = plays().filter(|verdict| !verdict.violations.is_empty()).count();
    let worst_ratio = plays().map(Verdict::plain_ratio).fold(0.0, f64::max);
    println!("LOSSES draws={} lost={lost} violating={violating} worst_plain_ratio={worst_ratio:.2}", all.len());
    assert!(failed_seeds.is_empty(), "these seeds have panicked: {failed_seeds:?}");
    assert!(lost as f64 <= MAX_LOST_SHARE * all.len() as f64, "{lost} of {} draws are lost", all.len());
    assert!(!plays().any(Verdict::is_unacceptable));
}

/// Plays a scenario with different arrivals and prompts. The first play has the scenario's own seed.
fn play_repeatedly(scenario: &Scenario) -> Vec<Verdict> {
    (0..PLAYS).map(|play| Verdict::play(Scenario { seed: scenario.seed ^ (play << 32), ..scenario.clone() })).collect()
}

fn mean_deficit(verdicts: &[Verdict]) -> f64 {
    verdicts.iter().map(Verdict::deficit).sum::<f64>() / verdicts.len() as f64
}

fn assert_not_lost(scenario: Scenario) {
    let verdict = Verdict::play(scenario);
    println!("{verdict}");
    assert!(!verdict.is_lost() && !verdict.is_unacceptable());
}

#[test]
#[ignore = "takes a minute without optimization"]
fn one_system_prompt() {
    let application =
        Application { systems: 1, system: 6_000, first: 150, answer: 800, turns: 1, ..Application::default() };
    assert_not_lost(Scenario {
        seed: 1,
        engines: vec![ENGINE; 4],
        setup: Setup::Plain,
        nodes: 1,
        has_events: true,
        is_streamed: true,
        applications: vec![application],
        conversations_per_s: 1.5,
        conditions: Conditions::default(),
    });
}

/// Without events, ended chats seem to overflow the small caches of this lightly loaded fleet.
#[test]
#[ignore = "takes a minute without optimization"]
fn guessed_evictions_hold_no_request() {
    assert_not_lost(Scenario::draw_steady(2_089));
}

/// Conversations of three turns overflow the caches. Holding them would leave the engines idle.
#[test]
#[ignore = "takes a minute without optimization"]
fn short_conversations_are_not_protected() {
    assert_not_lost(Scenario::draw_steady(2_414));
}

/// Agents join slow chats for 40 s. The protection of the caches must end soon after the agents have left.
#[test]
#[ignore = "takes a minute without optimization"]
fn people_are_not_held_after_a_rush() {
    assert_not_lost(Scenario::draw(36));
}

/// A job sends its requests directly to an engine that schedules by priority.
#[test]
#[ignore = "takes a minute without optimization"]
fn other_clients_do_not_go_first() {
    assert_not_lost(Scenario::draw(22));
}

/// Engines have finished the answers that their clients don't read, so these answers are no load.
#[test]
#[ignore = "takes a minute without optimization"]
fn unread_answers_do_not_unbalance_the_fleet() {
    assert_not_lost(Scenario::draw(35));
}

/// Prints the effect of each weight as a table, and checks that each weight has an effect.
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
    ablate("random fleets", (0..40).map(Scenario::draw_steady), &random);
    let documents = [("blocking", Tuning { blocking: 0.0, ..full })];
    ablate("documents beside chats", (0..6).map(Scenario::draw_documents), &documents);

    let idle = |has_tools| (0..12).map(move |seed| Scenario::draw_idle_agents(seed, has_tools));
    let spread = [("recent", Tuning { recent: 0.0, ..full }), ("popularity", Tuning { popularity: 0.0, ..full })];
    ablate("idle conversations", idle(false), &spread);
    ablate("idle agents", idle(true), &[("agent's turns", Tuning { agent_turns: 0.0, ..full })]);

    let agents = |setup| (0..12).map(move |seed| Scenario::draw_agents(seed, setup));
    let with_agents = (0..40).map(Scenario::draw_steady).chain(agents(Setup::Plain));
    ablate("random fleets and agents", with_agents, &[("rare", Tuning { rare: 0.0, ..full })]);
    ablate("agents, separate prefill", agents(Setup::Roles), &[("transferred", Tuning { transferred: 0.0, ..full })]);
    let pulls = [("pulled", Tuning { pulled: 0.0, ..full }), ("pullable", Tuning { pullable: 0.0, ..full })];
    ablate("agents, pulls", agents(Setup::HostTiers), &pulls);
}

/// Compares each variant with the complete cost function.
fn ablate(traffic: &str, scenarios: impl Iterator<Item = Scenario>, variants: &[(&str, Tuning)]) {
    let scenarios: Vec<Scenario> = scenarios.collect();
    let complete: Vec<Outcome> =
        scenarios.iter().map(|scenario| play(scenario, Routing::Prefixd(Tuning::default())).whole).collect();
    for (name, tuning) in variants {
        let mut first_token = Vec::new();
        let mut end_to_end = Vec::new();
        for (scenario, with) in scenarios.iter().zip(&complete) {
            let without = play(scenario, Routing::Prefixd(*tuning)).whole;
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
