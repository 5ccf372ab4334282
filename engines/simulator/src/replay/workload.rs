//! Requests of a simulation: those of the trace, several times for large fleets.

use crate::replay::trace::{self, Turn};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::collections::HashMap;
use std::sync::Arc;

/// Number of engines for each copy of the trace, so that the number of conversations grows with the fleet.
const ENGINES_PER_COPY: usize = 4;
/// Most requests of all copies, unless the trace itself has more.
const MAX_REQUESTS: usize = 32_000;
/// Most time in the trace by which copies are shifted against each other.
const MAX_SHIFT_MS: u64 = 60_000;
/// The same as a share of the trace's duration. The load is lower until the last copy begins and after the first ends.
const MAX_SHIFT_SHARE: f64 = 0.05;
/// Least time between an answer and the next turn, unless a shorter pause was recorded.
pub(super) const THINK_US: u64 = 1_000_000;

/// A request.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Request {
    /// Arrival in seconds, if there is one request per second.
    pub arrival_s: f64,
    /// Tokens of the prompt, at least 1.
    pub tokens: u64,
    /// Tokens of the answer, at least 1.
    pub answer_tokens: u64,
    /// Full blocks of the prompt. Each id stands for its block and all blocks before it.
    pub blocks: Arc<[u64]>,
    /// Earlier request whose prompt this one extends. Its answer must be complete before.
    pub previous: Option<usize>,
    /// Least time between that answer and this request.
    pub think_us: u64,
    /// See [`trace::Request::answer_blocks`].
    pub answer_blocks: Vec<u64>,
    /// Number of the first request of its conversation.
    pub conversation: usize,
}

/// Copies of a trace that a fleet should get, and that it gets within the limit of requests.
pub fn copies(trace_requests: usize, engines: usize) -> (usize, usize) {
    let wanted = (engines / ENGINES_PER_COPY).max(1);
    (wanted, wanted.min(MAX_REQUESTS / trace_requests.max(1)).max(1))
}

/// Creates the requests of some copies of a trace, in order of arrival.
pub fn requests(trace: &[trace::Request], block_tokens: u64, copies: usize, seed: u64) -> Vec<Request> {
    let mut rng = StdRng::seed_from_u64(seed);
    let times_ms = trace.iter().map(|request| request.arrival_ms);
    let trace_ms = times_ms.clone().max().unwrap_or(0) - times_ms.min().unwrap_or(0);
    let max_shift_ms = ((MAX_SHIFT_SHARE * trace_ms as f64) as u64).clamp(1, MAX_SHIFT_MS);
    let mut arrivals: Vec<(u64, usize, usize)> = Vec::new();
    for copy in 0..copies {
        let shift_ms = if copy == 0 { 0 } else { rng.random_range(0..max_shift_ms) };
        arrivals.extend(trace.iter().enumerate().map(|(at, request)| (request.arrival_ms + shift_ms, copy, at)));
    }
    arrivals.sort_unstable();
    let first_ms = arrivals.first().map_or(0, |first| first.0);
    let duration_ms = arrivals.last().map_or(0, |last| last.0 - first_ms).max(1);
    let seconds_per_ms = arrivals.len() as f64 / duration_ms as f64;
    let mut ids = HashMap::new();
    let mut prompts = HashMap::new();
    let mut numbers = HashMap::new();
    let mut requests: Vec<Request> = Vec::with_capacity(arrivals.len());
    for (arrival_ms, copy, at) in arrivals {
        let Some(request) = trace.get(at) else { continue };
        let full = (request.input_tokens / block_tokens) as usize;
        let blocks: Arc<[u64]> = request.blocks.iter().take(full).map(|&id| block_id(&mut ids, copy, id)).collect();
        let (previous, think_us) = match request.turn {
            Turn::Unknown => (previous(&prompts, &blocks), THINK_US),
            Turn::First => (None, 0),
            Turn::Next { previous, pause_us } => (numbers.get(&(copy, previous)).copied(), pause_us.min(THINK_US)),
        };
        numbers.insert((copy, at), requests.len());
        requests.push(Request {
            arrival_s: (arrival_ms - first_ms) as f64 * seconds_per_ms,
            tokens: request.input_tokens.max(1),
            answer_tokens: request.output_tokens.max(1),
            previous,
            think_us,
            answer_blocks: request.answer_blocks.iter().map(|&id| block_id(&mut ids, copy, id)).collect(),
            conversation: previous.map_or(requests.len(), |previous| requests[previous].conversation),
            blocks: Arc::clone(&blocks),
        });
        if let Some(last) = blocks.last() {
            prompts.insert(*last, requests.len() - 1);
        }
    }
    requests
}

/// Returns a number for a block of a copy.
fn block_id(ids: &mut HashMap<(usize, u64), u64>, copy: usize, id: u64) -> u64 {
    let next = ids.len() as u64;
    *ids.entry((copy, id)).or_insert(next)
}

/// Returns the newest request whose prompt is the longest proper beginning of this one. Prompts of a single block don't count: all
/// conversations may begin with it. `prompts` has the newest request for each last block.
fn previous(prompts: &HashMap<u64, usize>, blocks: &[u64]) -> Option<usize> {
    let earlier = blocks.get(1..blocks.len().saturating_sub(1)).unwrap_or(&[]);
    earlier.iter().rev().find_map(|block| prompts.get(block)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(arrival_ms: u64, input_tokens: u64, blocks: &[u64]) -> trace::Request {
        trace::Request {
            arrival_ms,
            input_tokens,
            output_tokens: 7,
            blocks: blocks.to_vec(),
            ..trace::Request::default()
        }
    }

    #[test]
    fn a_conversation_continues_after_the_last_answer() {
        let trace = [
            request(1_000, 1_024, &[9, 8]),
            request(2_000, 1_100, &[9, 8, 7]),
            request(2_500, 600, &[9, 6]),
            request(5_000, 2_000, &[9, 8, 5, 4]),
        ];
        let requests = requests(&trace, 512, 1, 1);
        assert_eq!(requests.iter().map(|r| r.arrival_s).collect::<Vec<_>>(), [0.0, 1.0, 1.5, 4.0]);
        assert_eq!(requests.iter().map(|r| r.previous).collect::<Vec<_>>(), [None, None, None, Some(1)]);
        assert_eq!(requests.iter().map(|r| r.blocks.len()).collect::<Vec<_>>(), [2, 2, 1, 3], "full blocks only");
        assert_eq!(requests[0].blocks, requests[1].blocks);
    }

    #[test]
    fn the_copies_of_a_short_trace_overlap() {
        let trace = [request(0, 512, &[1]), request(10_000, 600, &[2])];
        let tokens: Vec<u64> = requests(&trace, 512, 8, 1).iter().map(|request| request.tokens).collect();
        assert!(tokens.is_sorted(), "{tokens:?}");
    }

    #[test]
    fn large_fleets_get_copies_with_their_own_blocks() {
        let trace = [request(0, 512, &[1]), request(1_000_000, 512, &[1])];
        assert_eq!([copies(2, 3), copies(2, 13), copies(16_000, 13)], [(1, 1), (3, 3), (3, 2)]);
        let requests = requests(&trace, 512, 3, 1);
        let mut blocks: Vec<u64> = requests.iter().map(|request| request.blocks[0]).collect();
        blocks.sort_unstable();
        assert_eq!(blocks, [0, 0, 1, 1, 2, 2]);
        let last = requests.last().unwrap().arrival_s;
        assert!((last - 6.0).abs() < 1e-9, "one request per second: {last}");
    }
}
