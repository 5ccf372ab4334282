use super::*;
use crate::policies;
use crate::workload::THINK_US;
use prefixd_simulator::model::LLAMA_8B;

const PROFILE: Profile = Profile { block_tokens: 512, ..LLAMA_8B };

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
            think_us: THINK_US,
            ..Request::default()
        }
    };
    (0..100).map(request).collect()
}

/// Setup with these requests.
pub fn setup(requests: &[Request], engines: usize) -> Setup<'_> {
    Setup { requests, profile: PROFILE, engines, prefill_engines: 0, seed: 1 }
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
    assert_eq!(outcome.answered_us, PROFILE.server_us(1_124) + 1_500 + 33_158 + 840);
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

/// A request whose blocks have the numbers from `first`.
fn request(arrival_s: f64, first: u64, blocks: u64) -> Request {
    let tokens = 512 * blocks + 100;
    Request {
        arrival_s,
        tokens,
        answer_tokens: 50,
        blocks: (first..first + blocks).collect(),
        previous: None,
        ..Request::default()
    }
}

#[test]
fn an_evicted_prompt_is_loaded_from_the_host_tier() {
    let requests = [request(0.0, 0, 20), request(10.0, 100, 20), request(20.0, 0, 20), request(30.0, 0, 20)];
    let mut setup = setup(&requests, 1);
    setup.profile = Profile { cache_tokens: 21 * 512, ..PROFILE };
    assert_eq!(simulate(setup, policies::PREFIXD, 1.0)[2].cached_tokens, 0);
    setup.profile.host_tokens = 30 * 512;
    assert_eq!(simulate(setup, policies::PREFIXD, 1.0)[2].cached_tokens, 10 * 512);
    setup.profile.host_tokens = 40 * 512;
    let outcomes = simulate(setup, policies::PREFIXD, 1.0);
    let [loaded_us, cached_us] = [2, 3].map(|at| outcomes[at].answered_us - outcomes[at].arrived_us);
    assert_eq!(loaded_us, cached_us + PROFILE.load_us(20 * 512));
}

#[test]
fn a_prefix_is_pulled_from_a_busy_engine_only_over_a_fast_network() {
    let requests = [request(0.0, 0, 100), request(10.0, 0, 200), request(10.1, 0, 100)];
    let mut setup = setup(&requests, 2);
    setup.profile.host_tokens = 1_000_000;
    let without = simulate(setup, policies::PREFIXD, 1.0);
    let pulled = simulate(setup, policies::WITH_PULLS, 1.0)[2];
    assert_eq!((pulled.pulled_tokens, pulled.cached_tokens), (51_200, 51_200));
    assert!(pulled.answered_us > pulled.arrived_us + setup.profile.transfer_us(51_200));
    assert!(pulled.answered_us < without[2].answered_us);
    setup.profile.network_gbps = 10.0;
    assert_eq!(simulate(setup, policies::WITH_PULLS, 1.0), without);
}

#[test]
fn a_separate_prefill_costs_a_transfer_and_does_not_delay_other_answers() {
    let requests = [request(0.0, 0, 0), request(0.1, 0, 40)];
    let combined = simulate(setup(&requests, 1), policies::PREFIXD, 1.0);
    let separate = simulate(Setup { prefill_engines: 1, ..setup(&requests, 2) }, policies::PREFIXD, 1.0);
    assert_eq!([separate[0].prefill_engine, separate[1].prefill_engine, separate[1].engine], [1, 0, 1]);
    assert_eq!(separate[1].cached_tokens, 0, "transferred tokens aren't cache hits");
    assert!(2 * separate[0].finished_us < combined[0].finished_us);
    assert!(separate[1].answered_us > combined[1].answered_us + PROFILE.transfer_us(18_000));
}

#[test]
fn all_requests_finish_on_prefill_and_decode_engines_with_little_memory() {
    let requests = conversations();
    let mut profile = Profile { cache_tokens: 3_000, ..PROFILE };
    profile.host_tokens = 2_000;
    let outcomes = simulate(Setup { profile, prefill_engines: 2, ..setup(&requests, 3) }, policies::WITH_PULLS, 100.0);
    assert!(outcomes.iter().all(|outcome| outcome.engine == 2 && outcome.finished_us > outcome.answered_us));
}
