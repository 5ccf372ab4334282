//! Reads the traces of `prefixd serve --record-trace`. They have hashes of text instead of blocks of tokens, and
//! describe the engines.

use crate::model::Profile;
use crate::replay::trace::{self, Chains, Error, MAX_OUTPUT_TOKENS, Request, Trace};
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
/// Upper limit of any plausible time or size of an engine.
const MAX_MEASURED: f64 = 1e9;

/// The engines of one pool and model while a trace was recorded.
#[derive(Debug, Clone)]
pub struct RecordedFleet {
    /// `POOL/MODEL`.
    pub name: String,
    /// The other fleets in the file, whose requests are left out.
    pub others: Vec<String>,
    /// Median number of engines.
    pub engines: usize,
    /// Medians of their speed and limits.
    pub engine: Measured,
    /// Share of the prompt tokens that were cached.
    pub cached: f64,
}

impl RecordedFleet {
    /// Returns a profile with the measured values. The others come from `preset`.
    pub fn profile(&self, preset: Profile) -> Profile {
        let mut profile = preset;
        if let Measured { step_us: Some(overhead), token_us: Some(token), read_us: Some(kv_read), .. } = self.engine {
            profile = Profile { overhead, weights: 0.0, token, attention: 0.0, kv_read, ..preset };
        }
        profile.cache_tokens = self.engine.cache_tokens.map_or(preset.cache_tokens, |tokens| tokens.ceil() as u64);
        profile.slots = self.engine.slots.map_or(preset.slots, |slots| slots.ceil() as usize);
        profile
    }
}

/// True if a regular file begins like a recorded trace.
pub fn is_recording(path: &Path) -> bool {
    let parse = |text: &[u8]| serde_json::from_slice::<TraceLine>(text).map(drop).map_err(|error| error.to_string());
    path.is_file() && trace::open(path).is_ok_and(|lines| trace::for_each_line(lines, Some(1), parse).is_ok())
}

/// Reads the requests for a fleet among the first `limit` lines. By default, that is the fleet with the most requests.
///
/// # Errors
/// The file can't be read, has an invalid line, or lacks the fleet.
pub fn read_recording(path: &Path, fleet: Option<&str>, limit: Option<usize>) -> Result<(Trace, RecordedFleet), Error> {
    let mut fleets: BTreeMap<String, Vec<TraceLine>> = BTreeMap::new();
    trace::for_each_line(trace::open(path)?, limit, |text| {
        match serde_json::from_slice::<TraceLine>(text) {
            Ok(line) if line.input_length > MAX_INPUT_TOKENS => return Err("input_length is too large".into()),
            Ok(line) => fleets.entry(line.fleet.clone()).or_default().push(line),
            // The node may still be writing the last line.
            Err(_) if !text.ends_with(b"\n") => {}
            Err(error) => return Err(error.to_string()),
        }
        Ok(())
    })?;
    let (largest, _) = fleets.iter().max_by_key(|(_, lines)| lines.len()).ok_or(Error::Empty)?;
    let name = fleet.unwrap_or(largest).to_owned();
    let lines = fleets.remove(&name);
    let others: Vec<String> = fleets.into_keys().collect();
    let mut lines = lines.ok_or_else(|| Error::UnknownFleet(others.join(", ")))?;
    lines.sort_by_key(|line| line.timestamp);

    let engine = Measured {
        step_us: median(&lines, |line| line.engine.step_us),
        token_us: median(&lines, |line| line.engine.token_us),
        read_us: median(&lines, |line| line.engine.read_us),
        cache_tokens: median(&lines, |line| line.engine.cache_tokens),
        slots: median(&lines, |line| line.engine.slots),
    };
    let engines = median(&lines, |line| Some(line.engines as f64)).map_or(1, |engines| engines as usize);
    let tokens: u64 = lines.iter().map(|line| u64::from(line.input_length)).sum();
    let cached = lines.iter().map(|line| f64::from(line.cached_length)).sum::<f64>() / tokens.max(1) as f64;
    let block_tokens =
        (tokens / lines.len() as u64 / BLOCKS_PER_PROMPT).next_power_of_two().clamp(MIN_BLOCK_TOKENS, MAX_BLOCK_TOKENS);
    let trace = Trace { requests: requests(&lines, block_tokens), block_tokens };
    Ok((trace, RecordedFleet { name, others, engines, engine, cached }))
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
    for line in lines {
        requests.push(Request {
            arrival_ms: line.timestamp - lines[0].timestamp,
            input_tokens: line.input_length.into(),
            output_tokens: u64::from(line.output_length).min(MAX_OUTPUT_TOKENS),
            blocks: chains.ids(contents(line, block_tokens, &mut positions)),
            answer_blocks: Vec::new(),
        });
    }
    add_answer_blocks(lines, &mut requests, block_tokens);
    trace::shorten_gaps(&mut requests);
    requests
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
    let mut by_end: HashMap<u64, usize> = HashMap::new();
    let mut turns = Vec::new();
    let mut repeated_tokens = 0.0;
    let mut cached_tokens = 0.0;
    for (next, line) in lines.iter().enumerate() {
        if let Some(&previous) = line.prefixes.iter().rev().find_map(|(hash, _)| by_end.get(hash)) {
            let TraceLine { input_length, output_length, .. } = lines[previous];
            let repeated = output_length.min(line.input_length.saturating_sub(input_length));
            turns.push((previous, next, repeated));
            let has_found_prompt = u64::from(line.cached_length) + ROUNDING_TOKENS >= u64::from(input_length);
            if has_found_prompt {
                repeated_tokens += f64::from(repeated);
                cached_tokens += f64::from(line.cached_length.saturating_sub(input_length).min(repeated));
            }
        }
        // The hash of the whole prompt may differ from that of its messages.
        by_end.extend(
            line.prefixes.chunk_by(|a, b| a.1 == b.1).next_back().into_iter().flatten().map(|(hash, _)| (*hash, next)),
        );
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

    fn line(input_length: u32, cached_length: u32, prefixes: &[(u64, u32)]) -> TraceLine {
        TraceLine { input_length, cached_length, output_length: 200, prefixes: prefixes.into(), ..TraceLine::default() }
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
