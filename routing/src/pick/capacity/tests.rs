use super::*;
use crate::pick::input::WorkCounters;

const SECOND: u64 = 1_000_000;
const REQUEST: Footprint = Footprint { answers: 1, prompt_tokens: 1_000, max_answer_tokens: 0, adapter: None };

/// A replica with 100,000 tokens of memory and two places for adapters, which makes 50 steps in a second.
#[derive(Default)]
struct Replica {
    capacity: Capacity,
    statistics: PoolStatistics,
    now_us: u64,
    generated_tokens: f64,
    computed_tokens: f64,
    is_computing_prompt: bool,
}

impl Replica {
    /// Reports the same load for some seconds.
    fn run(&mut self, seconds: u64, running_requests: u32, waiting_requests: u32, running_tokens: f64) {
        for _ in 0..seconds {
            self.now_us += SECOND;
            self.generated_tokens += f64::from(50 * running_requests);
            let load = LoadReport { reported_us: self.now_us, running_requests, waiting_requests, running_tokens };
            let work = Some(WorkCounters {
                steps: None,
                generated_tokens: self.generated_tokens,
                computed_tokens: self.computed_tokens,
            });
            let reading = Reading {
                load,
                work,
                cache_tokens: Some(1e5),
                blocked_requests: 0,
                max_running: None,
                adapter_places: Some(2),
                shared_context_tokens: Some(4_096),
            };
            self.capacity.report(load);
            self.capacity.read(reading, self.is_computing_prompt, &mut self.statistics);
        }
    }

    fn outlook(&self, request: Footprint) -> Outlook {
        self.capacity.outlook(self.now_us, request, request.prompt_tokens.into(), &self.statistics.typical(self.now_us))
    }
}

#[test]
fn a_queue_in_front_of_free_memory_shows_the_slots() {
    let mut replica = Replica::default();
    replica.run(3, 16, 5, 95_000.0);
    assert_eq!(replica.capacity.slots(replica.now_us), f64::INFINITY);
    replica.run(3, 16, 5, 20_000.0);
    for (running, must_wait) in [(15, false), (16, true), (17, false)] {
        replica.run(1, running, 0, 20_000.0);
        assert_eq!(replica.outlook(REQUEST).wait > 0.0, must_wait, "{running} requests run");
    }
}

#[test]
fn a_replica_without_a_known_limit_has_that_of_the_others_until_it_runs_more() {
    let mut limited = Replica::default();
    limited.run(3, 8, 5, 0.0);
    for (most_running, must_wait) in [(2, true), (20, false)] {
        let mut other = Replica::default();
        other.run(3, most_running, 0, 0.0);
        for _ in 0..20 {
            other.capacity.track(other.now_us, REQUEST);
        }
        other.capacity.untracked_answers = 0.0;
        let replicas = [&limited.capacity, &other.capacity];
        let typical = other.statistics.typical(other.now_us).with_load_of(other.now_us, replicas.into_iter());
        let outlook = other.capacity.outlook(other.now_us, REQUEST, 1_000.0, &typical);
        assert_eq!(outlook.wait > 0.0, must_wait, "{most_running} requests have run");
    }
}

#[test]
fn no_sample_ends_before_a_long_prompt_is_counted() {
    let mut replica = Replica { is_computing_prompt: true, ..Replica::default() };
    let typical = replica.statistics.typical(0);
    replica.run(30, 3, 0, 0.0);
    replica.is_computing_prompt = false;
    replica.run(1, 3, 0, 0.0);
    assert_eq!(replica.capacity.pace(&typical), None);
    replica.computed_tokens += 200_000.0;
    replica.run(1, 3, 0, 0.0);
    assert!(replica.capacity.pace(&typical).is_some());
}

/// A replica that has run ten requests and received a prompt of `longest_prompt` tokens, and has then repeated these
/// numbers of running and waiting requests for two minutes. Its prompts take a quarter of that time by the step time.
fn after_queue(loads: &[(u32, u32)], longest_prompt: u32) -> Replica {
    let mut replica = before_queue(longest_prompt);
    for &(running, waiting) in loads.iter().cycle().take(120) {
        replica.computed_tokens += 2_500.0;
        replica.run(1, running, waiting, 60_000.0);
    }
    replica
}

fn before_queue(longest_prompt: u32) -> Replica {
    let mut replica = Replica::default();
    replica.run(2, 10, 0, 0.0);
    replica.capacity.send(replica.now_us, Footprint { prompt_tokens: longest_prompt, ..REQUEST }, 0);
    for _ in 0..20 {
        replica.capacity.track(replica.now_us, REQUEST);
    }
    replica
}

fn slowdown(replica: &Replica) -> f64 {
    replica.capacity.prefill_slowdown(replica.now_us, &replica.statistics.typical(replica.now_us))
}

#[test]
fn only_requests_that_keep_waiting_for_earlier_prompts_show_a_slowdown() {
    assert!(slowdown(&after_queue(&[(2, 5)], 1_000)) > 3.0);
    for (loads, longest_prompt, reason) in [
        (&[(2, 0)][..], 1_000, "no request waits"),
        (&[(2, 1), (2, 0)], 1_000, "the queues are brief"),
        (&[(10, 5), (9, 5), (9, 5)], 1_000, "the slots are in use, except for an answer that has just ended"),
        (&[(10, 5), (10, 5), (2, 5)], 1_000, "the slots are mostly in use"),
        (&[(2, 5)], 50_000, "one long prompt waits for memory"),
        (&[(2, 50)], 1_000, "the prompts of other clients may wait for memory"),
    ] {
        assert_eq!(slowdown(&after_queue(loads, longest_prompt)), 1.0, "{reason}");
    }
}

/// Lets a replica compute a prompt at the rate that the step time predicts, while other requests wait.
fn compute(replica: &mut Replica, seconds: u64, waiting: u32, is_counted_first: bool) {
    let typical = replica.statistics.typical(replica.now_us);
    let token_us = replica.capacity.counted_us_per_token(&typical).unwrap_or(typical.step_time.token_us());
    for second in 1..=seconds {
        if second == if is_counted_first { 1 } else { seconds } {
            replica.computed_tokens += (seconds * SECOND) as f64 / token_us;
        }
        replica.run(1, 2, waiting, 10_000.0);
    }
}

#[test]
fn the_time_of_a_long_prompt_is_not_charged_to_a_short_one() {
    for is_counted_first in [true, false] {
        let mut replica = before_queue(1_000);
        for _ in 0..4 {
            for (seconds, waiting) in [(1, 0), (1, 1), (20, 1), (1, 1), (1, 0)] {
                compute(&mut replica, seconds, waiting, is_counted_first);
            }
        }
        assert!(slowdown(&replica) < 1.2, "{} if counted first: {is_counted_first}", slowdown(&replica));
    }
}

#[test]
fn answers_that_were_preempted_show_no_slowdown() {
    let mut replica = before_queue(50);
    for _ in 0..120 {
        replica.computed_tokens += 2_500.0;
        replica.run(1, 2, 5, 97_000.0);
    }
    assert_eq!(slowdown(&replica), 1.0);
}

#[test]
fn a_stall_is_no_slowdown() {
    let mut replica = after_queue(&[(2, 5)], 1_000);
    let before = slowdown(&replica);
    replica.run(100, 2, 5, 60_000.0);
    replica.computed_tokens += 2_500.0;
    replica.run(1, 2, 5, 60_000.0);
    assert!(slowdown(&replica) < 1.2 * before, "{} after {before}", slowdown(&replica));
}

#[test]
fn a_slowdown_is_forgotten_after_some_minutes_and_at_a_restart() {
    let mut replica = after_queue(&[(2, 5)], 1_000);
    replica.run(900, 3, 0, 0.0);
    assert!(slowdown(&replica) < 1.1);

    let mut replica = after_queue(&[(2, 5)], 1_000);
    replica.generated_tokens = 0.0;
    replica.computed_tokens = 0.0;
    replica.run(1, 0, 0, 0.0);
    assert_eq!(slowdown(&replica), 1.0);
}

#[test]
fn only_a_prompt_that_does_not_fit_waits_for_memory() {
    let mut replica = Replica::default();
    replica.run(2, 10, 0, 80_000.0);
    assert_eq!(replica.outlook(REQUEST).wait, 0.0);
    assert!(replica.outlook(Footprint { prompt_tokens: 30_000, ..REQUEST }).wait > 0.0);
}

#[test]
fn only_a_further_adapter_waits_for_a_place() {
    let request = |adapter| Footprint { adapter: Some(adapter), ..REQUEST };
    let mut replica = Replica::default();
    replica.capacity.track(0, request(1));
    replica.capacity.track(0, request(2));
    replica.run(2, 2, 0, 2_000.0);
    assert_eq!([REQUEST, request(2), request(3)].map(|one| replica.outlook(one).wait > 0.0), [false, false, true]);
    replica.capacity.untrack(replica.now_us, request(1));
    assert_eq!(replica.outlook(request(3)).wait, 0.0);
}

#[test]
fn the_counters_show_the_length_of_answers_across_a_restart() {
    let mut replica = Replica::default();
    for second in 0..100 {
        if second == 50 {
            replica.generated_tokens = 0.0;
        }
        replica.capacity.send(0, REQUEST, 0);
        replica.run(1, 20, 0, 0.0);
    }
    let typical = replica.statistics.typical(replica.now_us);
    assert!((950.0..1_050.0).contains(&typical.answer_tokens), "{typical:?}");
}

#[test]
fn requests_of_other_clients_count() {
    let mut replica = Replica::default();
    replica.capacity.track(0, REQUEST);
    replica.capacity.untrack(1, REQUEST);
    replica.run(1, 2, 0, 0.0);
    assert_eq!(replica.capacity.known_answers(), 1.0, "the report may include the request that has ended");
    replica.run(1, 2, 0, 0.0);
    assert_eq!(replica.capacity.known_answers(), 2.0);
    assert!(replica.capacity.has_other_clients());
}

#[test]
fn two_long_prompts_overflow_a_shared_context() {
    let long = Footprint { prompt_tokens: 2_100, ..REQUEST };
    let mut replica = Replica::default();
    replica.run(1, 0, 0, 0.0);
    let typical = replica.statistics.typical(SECOND);
    assert!(!replica.capacity.overflows_context(SECOND, long, &typical));
    replica.capacity.track(SECOND, long);
    assert_eq!([REQUEST, long].map(|one| replica.capacity.overflows_context(SECOND, one, &typical)), [false, true]);
}

#[test]
fn missing_requests_and_repeatedly_falling_counters_make_the_metrics_partial() {
    for (tracked, falls, expected) in [(10, 0, false), (20, 0, true), (10, 1, false), (10, 2, true)] {
        let mut replica = Replica::default();
        for _ in 0..tracked {
            replica.capacity.track(0, REQUEST);
        }
        replica.run(10, 10, 0, 0.0);
        for _ in 0..falls {
            replica.generated_tokens = 0.0;
            replica.run(2, 10, 0, 0.0);
        }
        assert_eq!(replica.capacity.has_partial_metrics(replica.now_us), expected, "{tracked} {falls}");
    }
}

#[test]
fn the_metrics_of_several_engines_show_no_speed() {
    let mut replica = Replica::default();
    for generated_tokens in [1e6, 0.0].repeat(5) {
        replica.generated_tokens = generated_tokens;
        replica.run(3, 10, 0, 0.0);
    }
    assert_eq!(replica.capacity.pace(&replica.statistics.typical(replica.now_us)), None);
}

#[test]
fn without_counters_the_limits_of_requests_shorten_the_assumed_answer() {
    for (has_counters, max_answer_tokens, expected) in
        [(false, 8, 10.0), (false, 0, 256.0), (false, 4_000, 256.0), (true, 8, 256.0)]
    {
        let mut pool = PoolStatistics { has_counters, ..PoolStatistics::default() };
        for _ in 0..246 {
            pool.add(0, Footprint { max_answer_tokens, ..REQUEST });
        }
        assert_eq!(pool.typical(0).answer_tokens.round(), expected);
    }
}
