//! Tests of pulls in the cost function.

use super::*;

/// Sends a prompt of which every replica can pull the first 16,000 tokens. Computing them takes 1.6 s.
fn pick(pool: &mut Pool, prompt: &[u64], time_us: u32) -> Choice {
    let mut candidates = pool.fleet.candidates(prompt);
    for candidate in &mut candidates {
        candidate.pull = Pull { tokens: 16_000, time_us };
    }
    pool.send(request(prompt), &candidates)
}

#[test]
fn a_pull_counts_only_if_it_is_faster_than_computing() {
    for (time_us, expected) in [(400_000, (true, 165)), (1_700_000, (false, 16_165))] {
        let choice = pick(&mut Pool::new(1), &blocks(0, 1, 1_010), time_us);
        assert_eq!((choice.pulls, choice.uncached), expected);
    }
}

#[test]
fn a_conversation_moves_only_if_pulling_is_faster_than_waiting() {
    for (queued_blocks, time_us, moves) in [(100, 400_000, false), (1_000, 400_000, true), (1_000, 1_700_000, false)] {
        let mut pool = Pool::new(2);
        let busy = pool.pick(&blocks(0, 2, queued_blocks)).replica;
        let chat = blocks(0, 1, 1_010);
        pool.fleet.store(busy, &chat[..1_000]);
        let choice = pick(&mut pool, &chat, time_us);
        assert_eq!((choice.replica != busy, choice.pulls), (moves, moves), "{queued_blocks} blocks, {time_us} µs");
    }
}

#[test]
fn neither_a_pull_nor_a_prompt_behind_it_changes_the_token_time() {
    let mut pool = Pool::new(1);
    let [pulled, behind, later] = [1, 2, 3].map(|name| blocks(0, name, 1_500));
    let is_timed = |pool: &Pool| pool.ledger.histories(pool.now_us)[0].1.token_time_weight > 0.0;
    pick(&mut pool, &pulled, 400_000);
    pool.pick(&behind);
    pool.computed(0, &pulled);
    pool.computed(0, &behind);
    assert!(!is_timed(&pool));
    pool.pick(&later);
    pool.computed(0, &later);
    assert!(is_timed(&pool));
}

#[test]
fn the_tokens_of_a_failed_pull_count_as_queued() {
    let mut pool = Pool::new(1);
    let chat = blocks(0, 1, 1_010);
    pick(&mut pool, &chat, 400_000);
    assert_eq!(pool.queued(), 165.0);
    pool.computed(0, &chat[..128]);
    assert_eq!(pool.queued(), 16_165.0 - 2_048.0);
}
