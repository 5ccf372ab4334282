use super::*;
use crate::replay::model::MODEL_8B;

/// Request with this many prompt and answer tokens. Its blocks have the numbers from `first`.
fn request(tokens: u64, answer_tokens: u64, first: u64) -> Request {
    let blocks = (first..first + tokens / MODEL_8B.block_tokens).collect();
    Request { arrival_s: 0.0, tokens, answer_tokens, blocks, previous: None, gateway: 0 }
}

/// Runs steps until the engine is idle. Returns their durations and results.
fn run(engine: &mut Engine<'_>) -> Vec<(u64, StepResult)> {
    std::iter::from_fn(|| engine.begin_step().map(|duration_us| (duration_us, engine.end_step()))).collect()
}

/// Returns the steps in which each request is in the list that `list` selects.
fn steps_of(steps: &[(u64, StepResult)], list: impl Fn(&StepResult) -> Vec<usize>) -> Vec<(usize, usize)> {
    let in_step = |(at, (_, result)): (usize, &(u64, StepResult))| list(result).into_iter().map(move |r| (r, at));
    steps.iter().enumerate().flat_map(in_step).collect()
}

#[test]
fn prompts_fill_steps_in_order_of_arrival() {
    let requests = [request(3_000, 3, 0), request(1_000, 1, 100), request(500, 1, 200)];
    let mut engine = Engine::new(MODEL_8B, &requests);
    (0..3).for_each(|number| engine.submit(number));
    assert_eq!(engine.waiting_tokens(), 4_500);
    let steps = run(&mut engine);
    // 2,048 tokens of the first prompt; its rest, the second, and the begin of the third; the rest of that.
    assert_eq!(steps_of(&steps, |result| result.answered.clone()), [(0, 1), (1, 1), (2, 2)]);
    assert_eq!(steps_of(&steps, |result| result.finished.clone()), [(1, 1), (2, 2), (0, 3)]);
    let first = Step { tokens: 2_048, answer_context: 0, prompt_context: 2_048.0 * 1_024.0 };
    assert_eq!(steps[0].0, MODEL_8B.step_us(&first));
    let last = Step { tokens: 1, answer_context: 3_002, prompt_context: 0.0 };
    assert_eq!(steps[3].0, MODEL_8B.step_us(&last));
    assert_eq!(engine.running_tokens(), 0);
}

#[test]
fn cached_blocks_are_not_computed_again() {
    let requests = [request(1_536, 1, 0), request(1_536, 1, 0), request(1_100, 1, 0)];
    let mut engine = Engine::new(MODEL_8B, &requests);
    engine.submit(0);
    let steps = run(&mut engine);
    assert_eq!(steps[0].1.admitted, [(0, 0)]);
    assert_eq!(steps[0].1.cache.stored, [StoredBlocks { prompt: Arc::clone(&requests[0].blocks), new: 0..3 }]);
    engine.submit(1);
    engine.submit(2);
    let steps = run(&mut engine);
    assert_eq!(steps[0].1.admitted, [(1, 1_535), (2, 1_024)], "the last token is always computed");
    assert!(steps[0].1.cache.stored.is_empty());
    assert_eq!(engine.running_tokens(), 0);
}

#[test]
fn requests_wait_for_memory_in_order() {
    let mut model = MODEL_8B;
    model.running_tokens = 2_000;
    let requests = [request(1_000, 10, 0), request(1_000, 10, 100), request(100, 10, 200)];
    let mut engine = Engine::new(model, &requests);
    (0..3).for_each(|number| engine.submit(number));
    engine.begin_step();
    assert_eq!((engine.waiting_requests(), engine.running_tokens()), (2, 1_010), "the third would fit, but isn't next");
    engine.end_step();
    let steps = run(&mut engine);
    let admitted = steps_of(&steps, |result| result.admitted.iter().map(|(number, _)| *number).collect());
    assert_eq!(admitted, [(1, 9), (2, 9)], "the first answer takes ten steps");
}

#[test]
fn only_so_many_requests_run_at_once() {
    let requests: Vec<Request> = (0..300).map(|_| request(1, 1_000, 0)).collect();
    let mut engine = Engine::new(MODEL_8B, &requests);
    (0..300).for_each(|number| engine.submit(number));
    engine.begin_step();
    assert_eq!(engine.waiting_requests(), 300 - MAX_RUNNING);
}
