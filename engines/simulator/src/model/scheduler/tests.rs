use super::*;
use crate::model::LLAMA_8B;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// A sequence whose blocks have the numbers from `first`.
fn sequence(prompt_tokens: u64, answer_tokens: u64, first: u64) -> Sequence {
    let blocks = (first..first + prompt_tokens / LLAMA_8B.block_tokens).collect();
    Sequence { prompt_tokens, answer_tokens, blocks, ..Sequence::default() }
}

/// An engine that has got some requests, which are numbered from 0.
fn engine(profile: Profile, sequences: impl IntoIterator<Item = Sequence>) -> Scheduler {
    let mut engine = Scheduler::new(profile);
    for (request, sequence) in sequences.into_iter().enumerate() {
        engine.submit(Sequence { request, ..sequence });
    }
    engine
}

/// Runs steps until the engine is idle. Returns their durations and results.
fn run(engine: &mut Scheduler) -> Vec<(u64, StepResult)> {
    std::iter::from_fn(|| engine.begin_step().map(|duration_us| (duration_us, engine.end_step()))).collect()
}

/// Returns each request with the step of its first token.
fn first_tokens(steps: &[(u64, StepResult)]) -> Vec<(usize, usize)> {
    let mut all = Vec::new();
    for (at, (_, result)) in steps.iter().enumerate() {
        all.extend(result.answered.iter().map(|request| (*request, at)));
    }
    all
}

#[test]
fn prompts_fill_steps_in_order_of_arrival() {
    let steps = run(&mut engine(LLAMA_8B, [sequence(3_000, 3, 0), sequence(1_000, 1, 200), sequence(500, 1, 400)]));
    assert_eq!(first_tokens(&steps), [(0, 1), (1, 1), (2, 2)]);
    let first = Step { tokens: 2_048, answer_context: 0, prompt_context: 2_048.0 * 1_024.0 };
    assert_eq!(steps[0].0, LLAMA_8B.step_us(&first));
    let last = Step { tokens: 1, answer_context: 3_002, prompt_context: 0.0 };
    assert_eq!(steps[3].0, LLAMA_8B.step_us(&last));
}

#[test]
fn cached_blocks_are_not_computed_again() {
    let steps = run(&mut engine(LLAMA_8B, [sequence(160, 1, 0), sequence(160, 1, 0), sequence(100, 1, 0)]));
    assert_eq!(steps[0].1.admitted, [(0, 0), (1, 144), (2, 96)], "the last token is always computed");
    assert_eq!(steps[0].1.cache.stored, [StoredBlocks { request: 0, prompt: (0..10).collect(), new: 0..10 }]);
}

#[test]
fn requests_wait_for_memory_in_order() {
    let profile = Profile { cache_tokens: 1_900, ..LLAMA_8B };
    let steps = run(&mut engine(profile, [sequence(1_000, 10, 0), sequence(1_000, 10, 100), sequence(100, 10, 200)]));
    assert_eq!(first_tokens(&steps), [(0, 0), (1, 10), (2, 10)], "the third would fit, but isn't next");
}

#[test]
fn growing_answers_preempt_the_newest_request() {
    let profile = Profile { cache_tokens: 1_000, ..LLAMA_8B };
    let mut engine = engine(profile, [sequence(100, 600, 0), sequence(100, 600, 100)]);
    let steps = run(&mut engine);
    assert_eq!(first_tokens(&steps), [(0, 0), (1, 0)]);
    assert_eq!(steps[599].1.finished, [0]);
    assert_eq!((steps.len(), engine.totals().preemptions), (799, 1));
}

#[test]
fn slots_go_to_the_lowest_priority_value_only_if_the_engine_has_priorities() {
    for (has_priorities, expected) in [(false, [(0, 0), (1, 5)]), (true, [(1, 0), (0, 5)])] {
        let sequences = [2, 1].map(|priority| Sequence { priority, ..sequence(10, 5, 0) });
        let steps = run(&mut engine(Profile { slots: 1, has_priorities, ..LLAMA_8B }, sequences));
        assert_eq!(first_tokens(&steps), expected);
    }
}

#[test]
fn a_request_without_a_place_for_its_adapter_is_passed_over() {
    let sequences = ["a", "b", "a"].map(|name| Sequence { adapter: Some(name.into()), ..sequence(10, 5, 0) });
    assert_eq!(first_tokens(&run(&mut engine(LLAMA_8B, sequences))), [(0, 0), (2, 0), (1, 5)]);
}

#[test]
fn a_request_misses_the_step_that_is_scheduled_ahead() {
    let mut engine = engine(LLAMA_8B, [sequence(10, 5, 0)]);
    engine.begin_step();
    engine.submit(Sequence { request: 1, ..sequence(10, 5, 0) });
    engine.end_step();
    assert_eq!(first_tokens(&run(&mut engine)), [(1, 1)]);
}

#[test]
fn random_requests_end_and_their_events_describe_the_cache() {
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let profile = Profile { cache_tokens: 600, host_tokens: 800, step_tokens: 100, slots: 6, ..LLAMA_8B };
        let sequences = (0..30).map(|_| Sequence {
            source: [Source::Host, Source::Peer, Source::Prefill][rng.random_range(0..3)],
            ..sequence(rng.random_range(1..300), rng.random_range(1..200), 100 * rng.random_range(0..4))
        });
        let mut engine = engine(profile, sequences);
        let mut announced = BTreeSet::new();
        for _ in 0..6_000 {
            engine.begin_step();
            engine.remove(rng.random_range(0..3_000));
            for transfer in engine.take_transfers() {
                engine.end_transfer(transfer.request, rng.random_range(0..300));
            }
            let change = engine.end_step().cache;
            for block in change.evicted {
                assert!(announced.remove(&block), "seed {seed}");
            }
            for StoredBlocks { prompt, new, .. } in change.stored {
                announced.extend(&prompt[new]);
            }
        }
        assert_eq!((engine.waiting().count(), engine.running_tokens()), (0, 0), "seed {seed}");
        let cached = (0..400).filter(|block| engine.cache.cached_prefix(&[*block]) == 1);
        assert_eq!(announced, cached.collect(), "seed {seed}");
    }
}
