use super::*;
use crate::recording::requests;
use crate::{Options, Targets, size};
use prefixd_routing::pick::Policy;
use prefixd_simulator::model::LLAMA_70B;

/// An engine on a CPU, with one slot that it doesn't report.
fn slow_engine() -> Profile {
    Profile { slots: 1, ..Profile::from_rates(100_000, 1_000, 40) }
}

/// Records 48 unrelated requests on two slow engines. `lengths` gives the tokens of a prompt and of its answer.
fn record(interval_ms: u64, is_stream: bool, lengths: fn(u32) -> (u32, u32)) -> (Vec<Request>, Recording) {
    let mut lines = Vec::new();
    for number in 0..48 {
        let (input_length, output_length) = lengths(number);
        lines.push(TraceLine {
            timestamp: interval_ms * u64::from(number),
            input_length,
            output_length,
            prefixes: vec![(u64::from(number) + 1, 4 * input_length)],
            engines: 2,
            routing: Some(Policy::RoundRobin),
            ..TraceLine::default()
        });
    }
    let trace = requests(&lines, LLAMA_70B.block_tokens);
    let mut recording = Recording::new(lines);
    let outcomes = recording.replay(&trace, slow_engine(), 1);
    for (line, outcome) in recording.lines.iter_mut().zip(outcomes) {
        line.replica = Some(outcome.engine as u64);
        line.first_token_us = is_stream.then_some(outcome.answered_us - outcome.arrived_us);
        line.duration_us = outcome.finished_us - outcome.arrived_us;
    }
    (trace, recording)
}

fn varied(number: u32) -> (u32, u32) {
    (200 + number * 370 % 1_100, 5 + number * 23 % 59)
}

fn assert_assumes(recording: &Recording, trace: &[Request], words: &str) {
    let assumptions = recording.fit(trace, LLAMA_70B, 1).assumptions;
    assert!(assumptions.iter().any(|one| one.contains(words)), "{assumptions:?}");
}

#[test]
fn the_speed_and_the_slots_of_engines_that_report_nothing_are_fitted_with_and_without_streams() {
    for is_stream in [true, false] {
        let (trace, recording) = record(850, is_stream, varied);
        let fit = recording.fit(&trace, LLAMA_70B, 1);
        let check = recording.check(&trace, fit.profile, 1);
        assert!(fit.assumptions.is_empty() && check.disagreements().is_empty(), "{fit:#?} {check:#?}");
        assert!((850.0..1_150.0).contains(&check.prompt_tokens_per_s), "{check:#?}");
        assert_eq!(check.slots, 1);
        assert!(!recording.check(&trace, LLAMA_70B, 1).disagreements().is_empty());
    }
}

#[test]
fn equal_requests_without_streams_leave_the_first_token_open() {
    let (trace, recording) = record(3_000, false, |_| (800, 30));
    assert_assumes(&recording, &trace, "the time to the first token is assumed");
}

#[test]
fn unequal_engines_unconfirmed_hits_and_an_unknown_policy_are_assumptions() {
    let (trace, recording) = record(3_000, true, varied);
    let changed = |change: fn(&mut TraceLine)| {
        let mut lines = recording.lines.clone();
        lines.iter_mut().for_each(change);
        Recording::new(lines)
    };
    let unequal = changed(|line| {
        if line.replica == Some(0) {
            line.first_token_us = line.first_token_us.map(|time_us| 2 * time_us);
            line.duration_us *= 2;
        }
    });
    assert_assumes(&unequal, &trace, "equal engines are assumed");
    let with_false_hits = changed(|line| {
        line.cached_length = 190;
        line.is_cached_length_estimated = true;
    });
    assert_assumes(&with_false_hits, &trace, "the cache hits are assumed");
    assert_assumes(&changed(|line| line.routing = None), &trace, "prefixd is assumed");
}

#[test]
fn a_sizing_must_not_meet_a_target_that_the_recording_missed() {
    let (trace, recording) = record(3_000, true, |_| (800, 30));
    let contradiction = |speed: f64| {
        let profile = slow_engine().with_speed(speed);
        let options = Options { engines: 2, copies: None, profile, loads: Vec::new(), full_rate: None, seed: 1 };
        let targets = Targets { ttft_s: 0.75, tpot_s: 1.0, percentile: 90.0 };
        recording.contradiction(targets, &size(&options, &trace, targets, false, |_| {}))
    };
    assert_eq!(contradiction(1.0), None);
    assert!(contradiction(1.2).unwrap().contains("missed the targets"));
}
