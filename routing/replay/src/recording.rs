//! Reads the traces of `prefixd serve --record-trace`. They have hashes of text instead of blocks of tokens, and the
//! times that the engines took.
//!
//! [`fit`] derives the engines from these times, with [`speed`], [`timeline`] and [`simplex`]. [`check`] then compares
//! a whole simulation with the recording.

mod check;
mod fit;
mod simplex;
mod speed;
mod timeline;

pub use check::{Check, CheckedTime};
pub use fit::Fit;

use crate::policies::{self, NamedPolicy, PREFIXD};
use crate::trace::{self, Chains, Error, MAX_BRANCHES, MAX_OUTPUT_TOKENS, Request, Trace, Turn};
use prefixd_routing::journal::TraceLine;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;

/// Blocks of a mean prompt, within limits for their size. More blocks would make the replay slower.
const BLOCKS_PER_PROMPT: u64 = 64;
const MIN_BLOCK_TOKENS: u64 = 16;
const MAX_BLOCK_TOKENS: u64 = 512;
/// Tokens at the end of a cached prompt that an engine may compute again, because they fill no block.
const ROUNDING_TOKENS: u64 = 128;
const MAX_INPUT_TOKENS: u32 = 1 << 24;
/// Longest plausible request: a day.
const MAX_DURATION_US: u64 = 86_400_000_000;
/// Upper limit of any plausible time or size of an engine.
const MAX_MEASURED: f64 = 1e9;
const MAX_ENGINES: usize = 1_024;
/// Fewest requests from which percentiles and rates mean something.
const MIN_REQUESTS: usize = 100;
/// Largest share of the requests or tokens for which a value may be assumed without preventing a verdict.
const MAX_ASSUMED_SHARE: f64 = 0.1;

/// The recorded requests of one pool and model.
#[derive(Debug)]
pub struct Recording {
    /// The served requests in order of arrival; at least one.
    lines: Vec<TraceLine>,
    /// The policy of most requests.
    policy: NamedPolicy,
    /// Median number of engines.
    pub engines: usize,
    /// What a replay must assume about the requests, whatever engines it simulates.
    pub assumptions: Vec<String>,
    /// What a replay leaves out, but has little effect on its results.
    pub warnings: Vec<String>,
}

impl Recording {
    /// Takes the lines of one fleet, of which at least one was served.
    fn new(mut lines: Vec<TraceLine>) -> Self {
        let total = lines.len();
        lines.retain(|line| !line.is_unserved);
        lines.sort_by_key(|line| line.timestamp);
        let unserved = total - lines.len();
        let without_length = lines.iter().filter(|line| line.output_length == 0).count();

        let mut assumptions = Vec::new();
        let mut warnings = Vec::new();
        let gaps = [
            (unserved, "requests got no answer and are left out, so the assumed demand is too low"),
            (without_length, "answers have no known length, so one token is assumed"),
        ];
        for (count, problem) in gaps {
            if count as f64 > MAX_ASSUMED_SHARE * total as f64 {
                assumptions.push(format!("{count} of {total} {problem}"));
            } else if count > 0 {
                warnings.push(format!("{count} of {total} {problem}"));
            }
        }
        let longest = lines.iter().map(|line| u64::from(line.input_length) + u64::from(line.output_length)).max();
        if let Some(longest) = longest
            && let Some(cache_tokens) = median_of_field(&lines, |line| line.engine.cache_tokens)
            && cache_tokens < longest as f64
        {
            assumptions.push(format!(
                "the reported cache of {cache_tokens:.0} tokens can't hold an answered request of {longest} tokens: \
                 check the engines' metrics"
            ));
        }
        if total < MIN_REQUESTS {
            warnings.push(format!("{total} requests are too few for reliable percentiles"));
        }

        let mut policy = PREFIXD;
        let uses = |named: NamedPolicy| lines.iter().filter(|line| line.routing == Some(named.policy)).count();
        for other in policies::SIMPLE {
            if uses(other) > uses(policy) {
                policy = other;
            }
        }
        let engines = median_of_field(&lines, |line| Some(line.engines as f64)).map_or(1, |engines| engines as usize);
        Self { lines, policy, engines: engines.min(MAX_ENGINES), assumptions, warnings }
    }
}

/// True if a regular file begins like a recorded trace. The first line may be incomplete, as after `tail -c`.
pub fn is_recording(path: &Path) -> bool {
    let mut has_request = false;
    let parse = |text: &[u8]| {
        has_request |= serde_json::from_slice::<TraceLine>(text).is_ok();
        Ok(())
    };
    let is_readable =
        path.is_file() && trace::open(path).is_ok_and(|lines| trace::for_each_line(lines, Some(2), parse).is_ok());
    is_readable && has_request
}

/// Reads the requests for a fleet among the first `limit` lines. By default, that is the fleet with the most requests.
///
/// # Errors
/// The file can't be read, or has no served request for the fleet.
pub fn read_recording(path: &Path, fleet: Option<&str>, limit: Option<usize>) -> Result<(Trace, Recording), Error> {
    let mut fleets: BTreeMap<String, Vec<TraceLine>> = BTreeMap::new();
    let mut invalid_lines = 0;
    trace::for_each_line(trace::open(path)?, limit, |text| {
        match serde_json::from_slice::<TraceLine>(text) {
            Ok(line) if line.input_length <= MAX_INPUT_TOKENS && line.duration_us <= MAX_DURATION_US => {
                fleets.entry(line.fleet.clone()).or_default().push(line)
            }
            // The node may still be writing the last line.
            _ => invalid_lines += usize::from(text.ends_with(b"\n")),
        }
        Ok(())
    })?;
    fleets.retain(|_, lines| lines.iter().any(|line| !line.is_unserved));
    let (largest, _) = fleets.iter().max_by_key(|(_, lines)| lines.len()).ok_or(Error::Empty)?;
    let name = fleet.unwrap_or(largest).to_owned();
    let lines = fleets.remove(&name);
    let others: Vec<String> = fleets.into_keys().collect();
    let lines = lines.ok_or_else(|| Error::UnknownFleet(others.join(", ")))?;

    let has_many_invalid_lines = invalid_lines as f64 > MAX_ASSUMED_SHARE * (lines.len() + invalid_lines) as f64;
    let mut recording = Recording::new(lines);
    if !others.is_empty() {
        recording.warnings.push(format!("only {name:?} is replayed: select one of {others:?} with --fleet"));
    }
    if has_many_invalid_lines {
        recording
            .assumptions
            .push(format!("{invalid_lines} invalid lines are left out, so the assumed demand is too low"));
    } else if invalid_lines > 0 {
        recording.warnings.push(format!("{invalid_lines} invalid lines are left out"));
    }
    let lines = &recording.lines;
    let tokens: u64 = lines.iter().map(|line| u64::from(line.input_length)).sum();
    let block_tokens =
        (tokens / lines.len() as u64 / BLOCKS_PER_PROMPT).next_power_of_two().clamp(MIN_BLOCK_TOKENS, MAX_BLOCK_TOKENS);
    let trace = Trace { requests: requests(lines, block_tokens), block_tokens };
    Ok((trace, recording))
}

/// The median of the plausible values of a field, which are positive.
fn median_of_field(lines: &[TraceLine], field: fn(&TraceLine) -> Option<f64>) -> Option<f64> {
    let is_plausible = |value: &f64| *value > 0.0 && *value < MAX_MEASURED;
    let values: Vec<f64> = lines.iter().filter_map(field).filter(is_plausible).collect();
    if values.is_empty() { None } else { Some(speed::median(values)) }
}

fn requests(lines: &[TraceLine], block_tokens: u64) -> Vec<Request> {
    let mut chains = Chains::default();
    let mut positions = HashMap::new();
    let mut requests = Vec::new();
    for (line, turn) in lines.iter().zip(turns(lines)) {
        requests.push(Request {
            arrival_ms: line.timestamp - lines[0].timestamp,
            input_tokens: line.input_length.into(),
            output_tokens: u64::from(line.output_length).min(MAX_OUTPUT_TOKENS),
            blocks: chains.ids(contents(line, block_tokens, &mut positions)),
            answer_blocks: Vec::new(),
            turn,
            session: line.session.clone(),
        });
    }
    add_answer_blocks(lines, &mut requests, block_tokens);
    trace::shorten_gaps(&mut requests);
    requests
}

/// A request continues the newest request whose whole prompt is the longest proper prefix of its own. Equal
/// prompts, such as greetings, are continued by different requests.
fn turns(lines: &[TraceLine]) -> Vec<Turn> {
    let mut by_end: HashMap<u64, Vec<usize>> = HashMap::new();
    let mut branches = vec![0; lines.len()];
    let mut turns = Vec::new();
    for (position, line) in lines.iter().enumerate() {
        // The hash of the whole prompt may differ from that of its messages, so a prompt can have several ends.
        let prompt_bytes = line.prefixes.last().map_or(0, |(_, bytes)| *bytes);
        let (proper, ends) = line.prefixes.split_at(line.prefixes.partition_point(|(_, bytes)| *bytes < prompt_bytes));
        let mut turn = Turn::First;
        let take_newest = |(hash, _): &(u64, u32)| {
            let equal = by_end.get_mut(hash)?;
            if equal.len() > 1 { equal.pop() } else { equal.last().copied() }
        };
        if let Some(previous) = proper.iter().rev().find_map(take_newest)
            && branches[previous] < MAX_BRANCHES
        {
            branches[previous] += 1;
            let interval_us = (line.timestamp - lines[previous].timestamp).saturating_mul(1_000);
            turn = Turn::Next { previous, pause_us: interval_us.saturating_sub(lines[previous].duration_us) };
        }
        turns.push(turn);
        for (hash, _) in ends {
            by_end.entry(*hash).or_default().push(position);
        }
    }
    turns
}

/// For each full block of a prompt, the hash of the shortest prefix that contains it. `positions` has the tokens of the
/// earlier prefixes. The remaining tokens are spread evenly over the new text.
fn contents(line: &TraceLine, block_tokens: u64, positions: &mut HashMap<u64, u64>) -> Vec<u64> {
    let prompt_tokens = u64::from(line.input_length);
    let prompt_bytes = line.prefixes.last().map_or(0, |(_, bytes)| *bytes);
    let mut contents = Vec::new();
    let mut tokens = 0;
    let mut start = 0;
    for &(hash, end) in &line.prefixes {
        let remaining_bytes = u64::from(prompt_bytes.saturating_sub(start).max(1));
        let estimate = tokens + (prompt_tokens - tokens) * u64::from(end.saturating_sub(start)) / remaining_bytes;
        tokens = (*positions.entry(hash).or_insert(estimate)).clamp(tokens, prompt_tokens);
        start = end;
        contents.resize((tokens / block_tokens) as usize, hash);
    }
    contents
}

/// Lets the next turn find as much of an answer cached as the recorded turns did. That depends on the chat template.
fn add_answer_blocks(lines: &[TraceLine], requests: &mut [Request], block_tokens: u64) {
    let mut turns = Vec::new();
    let mut repeated_tokens = 0.0;
    let mut cached_tokens = 0.0;
    for (next, line) in lines.iter().enumerate() {
        if let Turn::Next { previous, .. } = requests[next].turn {
            let TraceLine { input_length, output_length, .. } = lines[previous];
            let repeated = output_length.min(line.input_length.saturating_sub(input_length));
            turns.push((previous, next, repeated));
            let has_found_prompt = u64::from(line.cached_length) + ROUNDING_TOKENS >= u64::from(input_length);
            if has_found_prompt {
                repeated_tokens += f64::from(repeated);
                cached_tokens += f64::from(line.cached_length.saturating_sub(input_length).min(repeated));
            }
        }
    }
    let share = cached_tokens / f64::max(repeated_tokens, 1.0);
    for (previous, next, repeated) in turns {
        let end = (requests[previous].input_tokens + (share * f64::from(repeated)) as u64) / block_tokens;
        if requests[next].blocks.starts_with(&requests[previous].blocks) {
            let blocks = requests[next].blocks.get(requests[previous].blocks.len()..end as usize);
            requests[previous].answer_blocks = blocks.unwrap_or_default().to_vec();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload;

    fn line(input_length: u32, cached_length: u32, prefixes: &[(u64, u32)]) -> TraceLine {
        TraceLine { input_length, cached_length, output_length: 200, prefixes: prefixes.into(), ..TraceLine::default() }
    }

    #[test]
    fn short_questions_after_one_system_prompt_are_independent_and_a_turn_keeps_its_short_pause() {
        let short = TraceLine { duration_us: 30_000, ..line(410, 0, &[(1, 1_600), (2, 1_640)]) };
        let other = line(700, 400, &[(1, 1_600), (3, 2_800)]);
        let next = TraceLine { timestamp: 50, ..line(700, 400, &[(1, 1_600), (2, 1_640), (4, 2_800)]) };
        let replayed = workload::requests(&requests(&[short, other.clone(), other, next], 100), 100, 1, 1);
        assert_eq!(Vec::from_iter(replayed.iter().map(|request| request.previous)), [None, None, None, Some(0)]);
        assert_eq!(replayed[3].think_us, 20_000);
    }

    #[test]
    fn a_recording_with_a_torn_first_line_is_read_and_its_speed_is_an_assumption() {
        let mut without_times = TraceLine { fleet: "default/m".into(), engines: 2, ..line(400, 0, &[(1, 1_600)]) };
        without_times.engine.step_us = Some(7.0);
        without_times.engine.token_us = Some(3.0);
        let text = serde_json::to_string(&without_times).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{}\n{text}\n", &text[9..])).unwrap();
        assert!(is_recording(file.path()));
        let (trace, recording) = read_recording(file.path(), None, None).unwrap();
        assert!(recording.assumptions.iter().any(|one| one.contains("1 invalid lines")), "{recording:?}");
        let fit = recording.fit(&trace.requests, prefixd_simulator::model::LLAMA_70B, 1);
        assert_eq!(fit.profile.token, 3.0);
        assert!(fit.assumptions.iter().any(|one| one.contains("no times")), "{fit:?}");
    }

    #[test]
    fn a_prompt_that_many_requests_extend_does_not_join_them() {
        let mut lines = vec![line(400, 0, &[(1, 1_600)])];
        lines.extend((2..10).map(|question| line(500, 400, &[(1, 1_600), (question, 2_000)])));
        let replayed = workload::requests(&requests(&lines, 100), 100, 1, 1);
        assert_eq!(replayed.iter().filter(|request| request.conversation == 0).count(), 1 + MAX_BRANCHES);
    }

    #[test]
    fn chats_with_the_same_greeting_are_separate_conversations() {
        let greeting = line(10, 0, &[(1, 40)]);
        let lines =
            [greeting.clone(), greeting, line(200, 0, &[(1, 40), (2, 800)]), line(200, 0, &[(1, 40), (3, 800)])];
        let replayed = workload::requests(&requests(&lines, 100), 100, 1, 1);
        assert_ne!(replayed[2].conversation, replayed[3].conversation);
    }

    #[test]
    fn a_turn_shares_the_previous_prompt_and_as_much_of_its_answer_as_was_cached() {
        for (cached, answer_blocks) in [(600, 2), (400, 0)] {
            // The new text of the second turn has more tokens for each byte.
            let first = line(400, 0, &[(1, 1_000), (2, 2_000)]);
            let second = line(1_000, cached, &[(1, 1_000), (2, 2_000), (3, 2_500)]);
            let other = line(400, 200, &[(1, 1_000), (4, 2_000)]);
            let requests = requests(&[first, second, other], 100);
            assert_eq!(requests[0].blocks, requests[1].blocks[..4]);
            assert_eq!(requests[0].answer_blocks, requests[1].blocks[4..4 + answer_blocks]);
            assert_eq!(requests[2].blocks, [1, 2, 11, 12]);
        }
    }

    #[test]
    fn a_reported_cache_must_hold_each_answered_request() {
        for (cache_tokens, is_possible) in [(1.0, false), (600.0, true)] {
            let mut answered = line(400, 0, &[(1, 1_600)]);
            answered.engine.cache_tokens = Some(cache_tokens);
            assert_eq!(Recording::new(vec![answered]).assumptions.is_empty(), is_possible);
        }
    }
}
