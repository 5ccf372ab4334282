//! Reads the traces of `prefixd serve --record-trace`. They have hashes of text instead of blocks of tokens, and
//! describe the engines.

use crate::model::Profile;
use crate::replay::trace::{self, Chains, Error, MAX_BRANCHES, MAX_OUTPUT_TOKENS, Request, Trace, Turn};
use prefixd_routing::journal::TraceLine;
use prefixd_routing::pick::Measured;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;

/// Blocks of a mean prompt, within limits for their size. More blocks would make the replay slower.
const BLOCKS_PER_PROMPT: u64 = 64;
const MIN_BLOCK_TOKENS: u64 = 16;
const MAX_BLOCK_TOKENS: u64 = 512;
/// Tokens at the end of a cached prompt that an engine may compute again, because they fill no block.
const ROUNDING_TOKENS: u64 = 128;
const MAX_INPUT_TOKENS: u32 = 1 << 24;
/// Upper limit of any plausible time or size of an engine, and of each part of a step.
const MAX_MEASURED: f64 = 1e9;
const MAX_STEP_US: f64 = 10e6;
/// A prefill shows the time of a token if it is expected to last this many steps.
const MIN_PREFILL_STEPS: f64 = 2.0;
/// Fewest streams whose times correct the speed.
const MIN_TIMED_STREAMS: usize = 20;
/// Fewest requests from which percentiles and rates mean something.
const MIN_REQUESTS: usize = 100;

/// The engines of one pool and model while a trace was recorded.
#[derive(Debug, Clone)]
pub struct RecordedFleet {
    /// Median number of engines.
    pub engines: usize,
    /// Medians of their speed and limits.
    pub engine: Measured,
    /// Share of the prompt tokens that were cached.
    pub cached: f64,
    /// Mean seconds to the first token of the streams; `None` without streams.
    pub first_token_s: Option<f64>,
    /// Mean seconds to the end of the responses.
    pub end_to_end_s: f64,
    /// What a replay of this recording leaves out or can't know.
    pub warnings: Vec<String>,
}

impl RecordedFleet {
    /// Returns a profile with the measured values. The others come from `preset`, as does the speed if `keeps_speed`.
    pub fn profile(&self, preset: Profile, keeps_speed: bool) -> Profile {
        let mut profile = preset;
        if let Measured { step_us: Some(overhead), token_us: Some(token), read_us, .. } = self.engine
            && !keeps_speed
        {
            let kv_read = read_us.unwrap_or(0.0);
            profile = Profile { overhead, weights: 0.0, token, attention: 0.0, kv_read, ..preset };
        }
        profile.cache_tokens = self.engine.cache_tokens.map_or(preset.cache_tokens, |tokens| tokens.ceil() as u64);
        profile.slots = self.engine.slots.map_or(preset.slots, |slots| slots.ceil() as usize);
        profile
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
pub fn read_recording(path: &Path, fleet: Option<&str>, limit: Option<usize>) -> Result<(Trace, RecordedFleet), Error> {
    let mut fleets: BTreeMap<String, Vec<TraceLine>> = BTreeMap::new();
    let mut invalid_lines = 0;
    trace::for_each_line(trace::open(path)?, limit, |text| {
        match serde_json::from_slice::<TraceLine>(text) {
            Ok(line) if line.input_length <= MAX_INPUT_TOKENS => {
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
    let mut lines = lines.ok_or_else(|| Error::UnknownFleet(others.join(", ")))?;

    let mut warnings = warnings(&lines);
    if !others.is_empty() {
        warnings.push(format!("only {name:?} is replayed: select one of {others:?} with --fleet"));
    }
    if invalid_lines > 0 {
        warnings.push(format!("{invalid_lines} invalid lines are left out"));
    }
    lines.retain(|line| !line.is_unserved);
    lines.sort_by_key(|line| line.timestamp);

    let engine = typical_engine(&lines);
    let first_token_s = mean_s(&lines, |line| line.first_token_us);
    let end_to_end_s = mean_s(&lines, |line| Some(line.duration_us)).unwrap_or(0.0);
    let engines = median(&lines, |line| Some(line.engines as f64)).map_or(1, |engines| engines as usize);
    let tokens: u64 = lines.iter().map(|line| u64::from(line.input_length)).sum();
    let cached = lines.iter().map(|line| f64::from(line.cached_length)).sum::<f64>() / tokens.max(1) as f64;
    let block_tokens =
        (tokens / lines.len() as u64 / BLOCKS_PER_PROMPT).next_power_of_two().clamp(MIN_BLOCK_TOKENS, MAX_BLOCK_TOKENS);
    let trace = Trace { requests: requests(&lines, block_tokens), block_tokens };
    Ok((trace, RecordedFleet { engines, engine, cached, first_token_s, end_to_end_s, warnings }))
}

fn warnings(lines: &[TraceLine]) -> Vec<String> {
    let total = lines.len();
    let unserved = lines.iter().filter(|line| line.is_unserved).count();
    let without_length = lines.iter().filter(|line| !line.is_unserved && line.output_length == 0).count();
    let mut warnings = Vec::new();
    if unserved > 0 {
        warnings.push(format!(
            "{unserved} of {total} requests got no answer and are left out, so the demand was higher: --copies adds users"
        ));
    }
    if without_length > 0 {
        warnings.push(format!("{without_length} of {total} answers have no known length, and count as one token"));
    }
    if total < MIN_REQUESTS {
        warnings.push(format!("{total} requests are too few for reliable results"));
    }
    warnings
}

fn typical_engine(lines: &[TraceLine]) -> Measured {
    let median_us = |value| median(lines, value).map(|time_us| time_us.min(MAX_STEP_US));
    let mut engine = Measured {
        step_us: median_us(|line| line.engine.step_us),
        token_us: median_us(|line| line.engine.token_us),
        read_us: median_us(|line| line.engine.read_us),
        cache_tokens: median(lines, |line| line.engine.cache_tokens),
        slots: median(lines, |line| line.engine.slots),
    };
    // Under uniform traffic, the engines' counters can't separate the time of a token from the time of a step.
    if let Some(between_tokens_us) = lower_quartile_us(lines.iter().filter_map(between_tokens_us).collect()) {
        engine.step_us = engine.step_us.map(|step_us| step_us.min(between_tokens_us));
    }
    engine.token_us = timed_token_us(lines, engine).or(engine.token_us);
    engine
}

fn between_tokens_us(line: &TraceLine) -> Option<f64> {
    let output_us = line.duration_us.checked_sub(line.first_token_us?)?;
    (line.output_length > 1).then(|| output_us as f64 / f64::from(line.output_length - 1))
}

/// The time of a prompt token according to the first tokens of streams.
fn timed_token_us(lines: &[TraceLine], counted: Measured) -> Option<f64> {
    let step_us = counted.step_us?;
    let min_tokens = MIN_PREFILL_STEPS * step_us / counted.token_us?;
    let mut times_us = Vec::new();
    for line in lines {
        let tokens = f64::from(line.input_length.saturating_sub(line.cached_length));
        if let Some(prefill_us) = line.prefill_us.filter(|_| tokens >= min_tokens) {
            times_us.push((prefill_us as f64 - step_us) / tokens);
        }
    }
    lower_quartile_us(times_us)
}

/// The time of the streams that other requests hardly delayed; `None` for too few streams.
fn lower_quartile_us(mut times_us: Vec<f64>) -> Option<f64> {
    times_us.retain(|time_us| *time_us > 0.0 && *time_us < MAX_STEP_US);
    times_us.sort_by(f64::total_cmp);
    (times_us.len() >= MIN_TIMED_STREAMS).then(|| times_us[times_us.len() / 4])
}

fn mean_s(lines: &[TraceLine], time_us: fn(&TraceLine) -> Option<u64>) -> Option<f64> {
    let times_s: Vec<f64> = lines.iter().filter_map(time_us).map(|time_us| time_us as f64 / 1e6).collect();
    (!times_s.is_empty()).then(|| times_s.iter().sum::<f64>() / times_s.len() as f64)
}

fn median(lines: &[TraceLine], value: fn(&TraceLine) -> Option<f64>) -> Option<f64> {
    let mut values: Vec<f64> =
        lines.iter().filter_map(value).filter(|value| *value > 0.0 && *value < MAX_MEASURED).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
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
    use crate::replay::workload;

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
    fn a_recording_with_a_torn_first_line_and_no_time_for_context_has_its_measured_speed() {
        let engine = Measured { step_us: Some(7.0), token_us: Some(3.0), read_us: Some(0.0), ..Measured::default() };
        let text = serde_json::to_string(&TraceLine { engine, ..line(400, 0, &[(1, 1_600)]) }).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{}\n{text}\n", &text[9..])).unwrap();
        assert!(is_recording(file.path()));
        let (_, fleet) = read_recording(file.path(), None, None).unwrap();
        assert_eq!(fleet.profile(Profile::from_rates(1_000, 1_000, 100), false).token, 3.0);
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
    fn timed_streams_correct_the_speed_from_the_counters() {
        let engine = Measured { step_us: Some(30_000.0), token_us: Some(300.0), ..Measured::default() };
        let timed = |prefill_us| TraceLine {
            engine,
            prefill_us: Some(prefill_us),
            first_token_us: Some(prefill_us),
            duration_us: prefill_us + 199 * 20_000,
            ..line(1_000, 0, &[])
        };
        let lines = [vec![timed(1_020_000); 10], vec![timed(9_000_000); 10]].concat();
        assert_eq!(typical_engine(&lines).step_us, Some(20_000.0));
        assert_eq!(typical_engine(&lines).token_us, Some(1_000.0));
        assert_eq!(typical_engine(&lines[1..]).token_us, Some(300.0));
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
}
