use super::*;
use crate::replay::model::MODEL_8B;
use crate::replay::policies;

/// Prompts of 2 to 6 blocks from 20 conversations, one request per second.
pub fn conversations() -> Vec<Request> {
    let request = |number: u64| {
        let (chat, turn) = (number % 20, number / 20);
        let blocks = std::iter::once(0).chain((0..=turn).map(|block| 1 + chat * 100 + block)).collect();
        Request {
            arrival_s: number as f64,
            tokens: 512 * (turn + 2) + 100,
            answer_tokens: 50,
            blocks,
            previous: number.checked_sub(20).map(|number| number as usize),
            gateway: (number * 7 % 3) as usize,
        }
    };
    (0..100).map(request).collect()
}

/// Setup with these requests.
pub fn setup(requests: &[Request], engines: usize) -> Setup<'_> {
    Setup { requests, model: MODEL_8B, engines, gateways: 3, seed: 1 }
}

#[test]
fn one_engine_gives_all_policies_the_same_result() {
    let requests = conversations();
    let expected = simulate(setup(&requests, 1), policies::PREFIXD, 10.0);
    let times = |outcomes: &[Outcome]| outcomes.iter().map(|o| (o.arrived_us, o.answered_us)).collect::<Vec<_>>();
    for policy in policies::ALL {
        assert_eq!(times(&simulate(setup(&requests, 1), policy, 10.0)), times(&expected), "{}", policy.name);
    }
}

#[test]
fn same_seed_gives_the_same_result() {
    let requests = conversations();
    for policy in policies::ALL {
        let run = || simulate(setup(&requests, 4), policy, 10.0);
        assert_eq!(run(), run(), "{}", policy.name);
    }
}

#[test]
fn an_idle_engine_answers_at_once() {
    let requests = &conversations()[..1];
    let outcome = simulate(setup(requests, 1), policies::PREFIXD, 1.0)[0];
    // 1,124 tokens after 562 others on average.
    assert_eq!(outcome.answered_us, 1_500 + 33_158 + 840);
    assert_eq!(outcome.finished_us - outcome.answered_us, 49 * 7_900 + 3_354, "49 more tokens");
}

#[test]
fn a_conversation_continues_after_its_last_answer() {
    let requests = conversations();
    let outcomes = simulate(setup(&requests, 2), policies::PREFIXD, 1_000.0);
    for (request, outcome) in requests.iter().zip(&outcomes) {
        if let Some(previous) = request.previous {
            assert!(outcome.arrived_us >= outcomes[previous].finished_us + THINK_US);
            assert!(outcome.cached_tokens >= 512);
        }
    }
}
