//! Requests of a simulation: those of the trace, several times for large fleets.

use crate::trace::{self, MAX_BRANCHES, Turn};
use prefixd_routing::pick::SessionHashes;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::collections::HashMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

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
    /// The hashes by which sticky sessions route it.
    pub session: SessionHashes,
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
    let inferred = infer_previous_turns(trace, block_tokens);
    let mut numbers: HashMap<(usize, usize), usize> = HashMap::new();
    let mut requests: Vec<Request> = Vec::with_capacity(arrivals.len());
    for (arrival_ms, copy, at) in arrivals {
        let Some(request) = trace.get(at) else { continue };
        let blocks: Arc<[u64]> =
            full_blocks(request, block_tokens).iter().map(|&id| block_id(&mut ids, copy, id)).collect();
        let (previous_at, think_us) = match request.turn {
            Turn::Unknown => (inferred[at], THINK_US),
            Turn::First => (None, 0),
            Turn::Next { previous, pause_us } => (Some(previous), pause_us.min(THINK_US)),
        };
        let previous: Option<usize> = previous_at.and_then(|earlier| numbers.get(&(copy, earlier)).copied());
        let conversation = previous.map_or(requests.len(), |previous| requests[previous].conversation);
        let session = match &request.session {
            Some(recorded) => recorded.rehashed(|hash| xxh3_64_with_seed(&hash.to_le_bytes(), copy as u64)),
            None => SessionHashes::named(conversation as u64 + 1),
        };
        numbers.insert((copy, at), requests.len());
        requests.push(Request {
            arrival_s: (arrival_ms - first_ms) as f64 * seconds_per_ms,
            tokens: request.input_tokens.max(1),
            answer_tokens: request.output_tokens.max(1),
            previous,
            think_us,
            answer_blocks: request.answer_blocks.iter().map(|&id| block_id(&mut ids, copy, id)).collect(),
            conversation,
            session,
            blocks,
        });
    }
    requests
}

/// Returns a number for a block of a copy.
fn block_id(ids: &mut HashMap<(usize, u64), u64>, copy: usize, id: u64) -> u64 {
    let next = ids.len() as u64;
    *ids.entry((copy, id)).or_insert(next)
}

fn full_blocks(request: &trace::Request, block_tokens: u64) -> &[u64] {
    let count = (request.input_tokens / block_tokens) as usize;
    &request.blocks[..count.min(request.blocks.len())]
}

/// Returns for each request the position of its previous turn: the newest shorter prompt whose full blocks are its
/// longest beginning. A beginning doesn't count if it has only one block, or if conversations branch there, as they do
/// after a system prompt or a document.
fn infer_previous_turns(trace: &[trace::Request], block_tokens: u64) -> Vec<Option<usize>> {
    // Both maps are by the last full block of a prompt.
    let mut newest: HashMap<u64, usize> = HashMap::new();
    let mut branches: HashMap<u64, usize> = HashMap::new();
    let mut links = Vec::with_capacity(trace.len());
    for (position, request) in trace.iter().enumerate() {
        let blocks = full_blocks(request, block_tokens);
        let is_shorter = |earlier: usize| trace[earlier].input_tokens < request.input_tokens;
        let link = blocks.iter().skip(1).rev().find_map(|block| {
            let earlier = *newest.get(block)?;
            is_shorter(earlier).then_some((*block, earlier))
        });
        links.push(link);
        let Some(&last) = blocks.last() else { continue };
        // The turns of one conversation grow, and leave each block once.
        if let Some((block, _)) = link
            && block != last
        {
            *branches.entry(block).or_default() += 1;
        }
        if newest.insert(last, position).is_some_and(|earlier| !is_shorter(earlier)) {
            *branches.entry(last).or_default() += 1;
        }
    }
    let unless_shared = |link: Option<(u64, usize)>| {
        let (block, earlier) = link?;
        let is_shared = branches.get(&block).is_some_and(|count| *count > MAX_BRANCHES);
        if is_shared { None } else { Some(earlier) }
    };
    links.into_iter().map(unless_shared).collect()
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
        assert_eq!(requests.iter().map(|r| r.previous).collect::<Vec<_>>(), [None, Some(0), None, Some(1)]);
        assert_eq!(requests.iter().map(|r| r.blocks.len()).collect::<Vec<_>>(), [2, 2, 1, 3], "full blocks only");
        assert_eq!(requests[0].blocks, requests[1].blocks);
    }

    #[test]
    fn questions_after_one_system_prompt_are_separate_sessions() {
        let short = |number: u64| request(number, 1_100 + number % 3, &[1, 2, 100 + number]);
        let long = |number: u64| request(number, 1_600, &[1, 2, 100 + number, 200 + number]);
        let mut trace: Vec<_> = (0..20).map(|number| if number < 10 { short(number) } else { long(number) }).collect();
        trace.push(request(20, 2_100, &[1, 2, 115, 7, 8]));
        let sessions: Vec<u64> = requests(&trace, 512, 1, 1).iter().map(|request| request.session.current).collect();
        assert_eq!(sessions[..20], Vec::from_iter(1..=20_u64));
        assert_eq!(sessions[20], sessions[15]);
    }

    #[test]
    fn each_copy_has_its_own_recorded_sessions() {
        let named = |arrival_ms: u64| trace::Request {
            session: Some(SessionHashes::named(7)),
            ..request(arrival_ms, 512, &[arrival_ms])
        };
        let requests = requests(&[named(0), named(10_000)], 512, 2, 1);
        let in_first_session = requests.iter().filter(|request| request.session == requests[0].session);
        assert_eq!(in_first_session.count(), 2);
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
