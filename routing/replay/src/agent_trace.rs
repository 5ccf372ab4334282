//! Reads the traces of kv-cache-tester: one JSON file for each conversation of an agent, with ids that are local to it. The
//! files don't say which conversations ran at the same time, so a given number of them is played at once.

use crate::trace::{Chains, Error, MAX_OUTPUT_TOKENS, MOONCAKE_BLOCK_TOKENS, Request, Trace, Turn};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Longest pause between two requests of a conversation. The first conversations start within this time too.
const MAX_PAUSE_S: f64 = 300.0;
/// Pause between a conversation and the one that follows it.
const NEXT_PAUSE_S: f64 = 10.0;

/// A conversation, a subagent in it, or a request.
#[derive(Deserialize)]
struct Item {
    /// Seconds since the start of what contains it.
    #[serde(default)]
    t: f64,
    #[serde(default, rename = "in")]
    input_tokens: u32,
    #[serde(default, rename = "out")]
    output_tokens: u32,
    #[serde(default)]
    hash_ids: Vec<u64>,
    #[serde(default)]
    requests: Vec<Item>,
    /// Tokens that an id stands for; only in a conversation.
    #[serde(default)]
    block_size: u64,
    /// Tokens of the tool definitions, with which its prompts begin.
    #[serde(default)]
    tool_tokens: u64,
}

/// True if a path names such a file, or a folder of them.
pub fn is_agent_trace(path: &Path) -> bool {
    path.is_dir() || is_json(path) && read_file(path).is_ok()
}

/// Reads the conversations in a file or folder, and plays `at_once` of them at a time, until `limit` requests are reached.
///
/// # Errors
/// A file that can't be read or parsed.
pub fn read_conversations(path: &Path, at_once: usize, limit: Option<usize>) -> Result<Trace, Error> {
    let mut files: Vec<PathBuf> = match path.is_dir() {
        true => std::fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<Result<_, Error>>()?,
        false => vec![path.to_owned()],
    };
    files.retain(|file| is_json(file));
    files.sort();
    let mut free_at: Vec<f64> = (0..at_once).map(|slot| MAX_PAUSE_S * slot as f64 / at_once as f64).collect();
    let (mut requests, mut chains) = (Vec::new(), Chains::default());
    for (file, number) in files.iter().zip(1..) {
        let (conversation, mut turns) = (read_file(file)?, Vec::new());
        flatten(&conversation, 0.0, &mut turns);
        turns.sort_by(|a, b| a.0.total_cmp(&b.0));
        let Some(now_s) = free_at.iter_mut().min_by(|a, b| a.total_cmp(b)) else { break };
        let mut last_s = turns.first().map_or(0.0, |first| first.0);
        for (at_s, turn, agent) in turns {
            *now_s += (at_s - std::mem::replace(&mut last_s, at_s)).min(MAX_PAUSE_S);
            let blocks = chains.ids(contents(turn, agent, conversation.block_size, number));
            let (input_tokens, output_tokens) =
                (turn.input_tokens.into(), MAX_OUTPUT_TOKENS.min(turn.output_tokens.into()));
            requests.push(Request {
                arrival_ms: (*now_s * 1e3) as u64,
                input_tokens,
                output_tokens,
                blocks,
                answer_blocks: Vec::new(),
                turn: Turn::Unknown,
                session: None,
            });
        }
        *now_s += NEXT_PAUSE_S;
    }
    requests.sort_by_key(|request| request.arrival_ms);
    requests.truncate(limit.unwrap_or(usize::MAX));
    if requests.is_empty() { Err(Error::Empty) } else { Ok(Trace { requests, block_tokens: MOONCAKE_BLOCK_TOKENS }) }
}

fn is_json(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "json")
}

fn read_file(path: &Path) -> Result<Item, Error> {
    let invalid = |reason: String| Error::Conversation { file: path.display().to_string(), reason };
    let item: Item = serde_json::from_slice(&std::fs::read(path)?).map_err(|error| invalid(error.to_string()))?;
    match MOONCAKE_BLOCK_TOKENS.checked_rem(item.block_size) {
        Some(0) => Ok(item),
        _ => Err(invalid(format!("block_size must be a divisor of {MOONCAKE_BLOCK_TOKENS}"))),
    }
}

/// Adds the requests of an agent and of its subagents, each with its time and its agent.
fn flatten<'a>(agent: &'a Item, start_s: f64, turns: &mut Vec<(f64, &'a Item, &'a Item)>) {
    for item in &agent.requests {
        if item.input_tokens > 0 && !item.hash_ids.is_empty() {
            turns.push((start_s + item.t, item, agent));
        }
        flatten(item, start_s + item.t, turns);
    }
}

/// The contents of a prompt's blocks. Agents whose tool definitions are equally long are taken to have the same ones.
fn contents(turn: &Item, agent: &Item, block_size: u64, conversation: u64) -> impl Iterator<Item = u64> {
    let ids = (MOONCAKE_BLOCK_TOKENS / block_size) as usize;
    let first = agent.requests.iter().find(|item| !item.hash_ids.is_empty()).map_or(&[][..], |item| &item.hash_ids);
    let equal = first.iter().zip(&turn.hash_ids).take_while(|(a, b)| a == b).count() / ids;
    let shared = equal.min((agent.tool_tokens / MOONCAKE_BLOCK_TOKENS) as usize);
    let blocks = u64::from(turn.input_tokens).div_ceil(MOONCAKE_BLOCK_TOKENS) as usize;
    let content = move |(at, ids): (usize, &[u64])| match at < shared {
        true => agent.tool_tokens,
        false => ids.iter().fold(conversation, |hash, id| xxh3_64_with_seed(&id.to_le_bytes(), hash)),
    };
    turn.hash_ids.chunks(ids).take(blocks).enumerate().map(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn conversations_share_only_their_tools() {
        let dir = tempfile::tempdir().unwrap();
        let turn = |t: f64, ids: &[u64]| json!({"t": t, "type": "s", "in": 256 * ids.len(), "out": 9, "hash_ids": ids});
        let subagent = json!({"t": 5.0, "type": "subagent", "requests": [turn(1.0, &[8, 9])]});
        let requests = [turn(0.0, &[1, 2, 3, 4]), subagent, turn(9_000.0, &[1, 2, 3, 4, 5, 6])];
        for name in ["a.json", "b.json"] {
            let text = json!({"block_size": 256, "tool_tokens": 600, "requests": requests}).to_string();
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let requests = read_conversations(dir.path(), 1, None).unwrap().requests;
        let shape: Vec<_> = requests.iter().map(|one| (one.arrival_ms / 1_000, one.blocks.clone())).collect();
        let first = [(0, vec![1, 2]), (6, vec![3]), (306, vec![1, 2, 4])];
        assert_eq!(shape, [first, [(316, vec![1, 5]), (322, vec![6]), (622, vec![1, 5, 7])]].concat());
        assert!(is_agent_trace(&dir.path().join("a.json")));
    }
}
