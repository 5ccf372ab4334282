//! Reads and validates request traces with one JSON object per line, optionally compressed with gzip: those of Mooncake and
//! of Qwen Bailian. The rest of the replay relies on the result: an id always follows the same block,
//! so that it stands for its block and all blocks before it.

use prefixd_routing::pick::SessionHashes;
use serde::Deserialize;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

/// Tokens per full block in the traces of Mooncake.
pub const MOONCAKE_BLOCK_TOKENS: u64 = 512;

/// The same for Qwen Bailian.
const BAILIAN_BLOCK_TOKENS: u64 = 16;
/// Most tokens of an answer.
pub(super) const MAX_OUTPUT_TOKENS: u64 = 1 << 20;
/// Most requests that continue the same prompt within one conversation, as after a retry. A prompt with more is the
/// common beginning of unrelated requests.
pub(super) const MAX_BRANCHES: usize = 2;
/// Longest time without a request. Longer ones, as between two recordings in a file, are shortened.
const MAX_GAP_MS: u64 = 600_000;
/// Maximum length of a line; enough for 65,536 ids of 20 digits.
const LINE_BYTES_MAX: u64 = 2 << 20;

/// A trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    /// The requests, in order of arrival.
    pub requests: Vec<Request>,
    /// Tokens that an id stands for.
    pub block_tokens: u64,
}

/// A request of the trace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Request {
    /// Arrival time, in milliseconds since the start of the trace.
    pub arrival_ms: u64,
    /// Number of tokens of the prompt.
    pub input_tokens: u64,
    /// Number of tokens of the answer; 0 if unknown.
    pub output_tokens: u64,
    /// Blocks of the prompt; the last one may be partial.
    pub blocks: Vec<u64>,
    /// Blocks after the full blocks of the prompt that the answer completes, and that the next turn repeats.
    pub answer_blocks: Vec<u64>,
    /// Its place in a conversation.
    pub turn: Turn,
    /// Its session as a node saw it. `None` if the trace doesn't say, so that each conversation counts as a session.
    pub session: Option<SessionHashes>,
}

/// The place of a request in a conversation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Turn {
    /// The trace doesn't say, so the previous turn is inferred from the blocks.
    #[default]
    Unknown,
    /// The request continues no other.
    First,
    /// The request continues an earlier one.
    Next {
        /// Position of the earlier request in the trace.
        previous: usize,
        /// Time since the end of its response.
        pause_us: u64,
    },
}

/// A line of the file.
#[derive(Deserialize)]
struct Line {
    timestamp: f64,
    input_length: u64,
    #[serde(default)]
    output_length: u64,
    hash_ids: Vec<u64>,
    /// Only in the traces of Qwen Bailian. Their times are in seconds, and an id may stand for its block alone.
    chat_id: Option<i64>,
}

/// Numbers blocks by their content and the block before them.
#[derive(Default)]
pub(super) struct Chains(HashMap<(u64, u64), u64>);

impl Chains {
    /// The ids of a prompt whose blocks have these contents.
    pub(super) fn ids(&mut self, contents: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let next = |parent: &mut u64, content| {
            let new = self.0.len() as u64 + 1;
            *parent = *self.0.entry((*parent, content)).or_insert(new);
            Some(*parent)
        };
        contents.into_iter().scan(0, next).collect()
    }
}

/// An error in a trace.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file can't be read.
    #[error("can't read the trace: {0}")]
    Io(#[from] io::Error),
    /// A line is invalid.
    #[error("line {line}: {reason}")]
    Line {
        /// Line number, starting at 1.
        line: usize,
        /// The reason.
        reason: String,
    },
    /// A file with a conversation is invalid.
    #[error("{file}: {reason}")]
    Conversation {
        /// Its name.
        file: String,
        /// The reason.
        reason: String,
    },
    /// A recorded trace lacks the wanted fleet. The value lists its fleets.
    #[error("the trace has only these fleets: {0}")]
    UnknownFleet(String),
    /// The file has no requests.
    #[error("the trace has no requests")]
    Empty,
}

/// Reads at most `limit` requests of a plain or compressed file. In the format of Mooncake, ids stand for
/// `block_tokens` each.
///
/// # Errors
/// A file that can't be read, and the first invalid line.
pub fn read(path: &Path, block_tokens: u64, limit: Option<usize>) -> Result<Trace, Error> {
    parse(open(path)?, block_tokens, limit)
}

/// Opens a plain or compressed file.
pub(super) fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file = BufReader::new(File::open(path)?);
    if file.fill_buf()?.starts_with(&[0x1f, 0x8b]) {
        return Ok(Box::new(BufReader::new(flate2::bufread::MultiGzDecoder::new(file))));
    }
    Ok(Box::new(file))
}

/// Passes at most `limit` lines that aren't blank to a function, and adds the number of the line to its error.
pub(super) fn for_each_line(
    mut lines: impl BufRead,
    limit: Option<usize>,
    mut read: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), Error> {
    let mut remaining = limit.unwrap_or(usize::MAX);
    let mut text = Vec::new();
    for line in 1.. {
        text.clear();
        if remaining == 0 || (&mut lines).take(LINE_BYTES_MAX).read_until(b'\n', &mut text)? == 0 {
            break;
        }
        if text.len() as u64 == LINE_BYTES_MAX {
            return Err(Error::Line { line, reason: format!("longer than {LINE_BYTES_MAX} bytes") });
        }
        if !text.trim_ascii().is_empty() {
            read(&text).map_err(|reason| Error::Line { line, reason })?;
            remaining -= 1;
        }
    }
    Ok(())
}

fn parse(lines: impl BufRead, block_tokens: u64, limit: Option<usize>) -> Result<Trace, Error> {
    let mut requests: Vec<Request> = Vec::new();
    let mut parents: HashMap<u64, Option<u64>> = HashMap::new();
    let mut chains = Chains::default();
    let mut is_bailian = None;
    for_each_line(lines, limit, |text| {
        let raw: Line = serde_json::from_slice(text.trim_ascii_end()).map_err(|error| error.to_string())?;
        if *is_bailian.get_or_insert(raw.chat_id.is_some()) != raw.chat_id.is_some() {
            return Err("has another format than the first line".into());
        }
        if raw.chat_id.is_some() {
            let raw = Line { timestamp: raw.timestamp * 1e3, hash_ids: chains.ids(raw.hash_ids), ..raw };
            requests.push(validate(raw, BAILIAN_BLOCK_TOKENS, &mut parents)?);
            return Ok(());
        }
        let request = validate(raw, block_tokens, &mut parents)?;
        if requests.last().is_some_and(|last| last.arrival_ms > request.arrival_ms) {
            return Err("timestamp is before the previous one; requests must be in order of arrival".into());
        }
        requests.push(request);
        Ok(())
    })?;
    requests.sort_by_key(|request| request.arrival_ms);
    shorten_gaps(&mut requests);
    let block_tokens = if is_bailian.ok_or(Error::Empty)? { BAILIAN_BLOCK_TOKENS } else { block_tokens };
    Ok(Trace { requests, block_tokens })
}

/// Limits the time between requests, which are in order of arrival.
pub(super) fn shorten_gaps(requests: &mut [Request]) {
    let mut last_ms = requests.first().map_or(0, |first| first.arrival_ms);
    let mut skipped_ms = 0;
    for request in requests {
        skipped_ms += (request.arrival_ms - last_ms).saturating_sub(MAX_GAP_MS);
        last_ms = request.arrival_ms;
        request.arrival_ms -= skipped_ms;
    }
}

fn validate(raw: Line, block_tokens: u64, parents: &mut HashMap<u64, Option<u64>>) -> Result<Request, String> {
    if !(0.0..1e18).contains(&raw.timestamp) {
        return Err("invalid timestamp".into());
    }
    if raw.input_length > i32::MAX as u64 {
        return Err(format!("input_length {} is too large for a lookup", raw.input_length));
    }
    let blocks = raw.input_length.div_ceil(block_tokens);
    if blocks != raw.hash_ids.len() as u64 {
        return Err(format!(
            "{} hash_ids for {} tokens; expected {blocks}, one per {block_tokens} tokens (--block-tokens)",
            raw.hash_ids.len(),
            raw.input_length
        ));
    }
    if raw.output_length > MAX_OUTPUT_TOKENS {
        return Err(format!("output_length {} is too large", raw.output_length));
    }
    let mut parent = None;
    for &id in &raw.hash_ids {
        if *parents.entry(id).or_insert(parent) != parent {
            return Err(format!(
                "hash id {id} follows a different block than before; an id must stand for a whole prefix"
            ));
        }
        parent = Some(id);
    }
    Ok(Request {
        arrival_ms: raw.timestamp as u64,
        input_tokens: raw.input_length,
        output_tokens: raw.output_length,
        blocks: raw.hash_ids,
        answer_blocks: Vec::new(),
        turn: Turn::Unknown,
        session: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const TWO: &str = "{\"timestamp\": 0, \"input_length\": 1000, \"output_length\": 5, \"hash_ids\": [1, 2]}\n\n\
                       {\"timestamp\": 7, \"input_length\": 1024, \"output_length\": 5, \"hash_ids\": [1, 3]}";

    fn assert_error(text: &str, part: &str) {
        let error = parse(text.as_bytes(), 512, None).unwrap_err().to_string();
        assert!(error.contains(part), "{part:?} is not in {error:?}");
    }

    #[test]
    fn reads_plain_and_compressed_files() {
        let dir = tempfile::tempdir().unwrap();
        let (plain, packed) = (dir.path().join("t.jsonl"), dir.path().join("t.jsonl.gz"));
        std::fs::write(&plain, TWO).unwrap();
        let mut encoder = flate2::write::GzEncoder::new(File::create(&packed).unwrap(), flate2::Compression::fast());
        encoder.write_all(TWO.as_bytes()).unwrap();
        encoder.finish().unwrap();
        let requests = read(&plain, 512, None).unwrap().requests;
        assert_eq!(requests, read(&packed, 512, None).unwrap().requests);
        assert_eq!(requests.len(), 2);
        assert_eq!(
            requests[1],
            Request { arrival_ms: 7, input_tokens: 1024, output_tokens: 5, blocks: vec![1, 3], ..Request::default() }
        );
        assert_eq!(read(&plain, 512, Some(1)).unwrap().requests.len(), 1);
    }

    #[test]
    fn shortens_long_gaps() {
        let requests = parse(TWO.replace(": 7,", ": 1e12,").as_bytes(), 512, None).unwrap().requests;
        assert_eq!(requests[1].arrival_ms, MAX_GAP_MS);
    }

    #[test]
    fn chains_the_blocks_of_bailian() {
        let text = r#"{"chat_id": 1, "timestamp": 2.5, "input_length": 20, "output_length": 5, "hash_ids": [7, 8]}
                      {"chat_id": 2, "timestamp": 1.0, "input_length": 40, "output_length": 5, "hash_ids": [7, 9, 8]}"#;
        let Trace { requests, block_tokens } = parse(text.as_bytes(), 512, None).unwrap();
        assert_eq!((block_tokens, requests[0].arrival_ms, requests[1].arrival_ms), (16, 1_000, 2_500));
        assert_eq!((&*requests[0].blocks, &*requests[1].blocks), (&[1, 3, 4][..], &[1, 2][..]));
    }

    #[test]
    fn errors_name_the_line() {
        assert_error("", "no requests");
        assert_error(&format!("{TWO}\nnonsense"), "line 4");
        assert_error("{\"timestamp\":0,\"input_length\":1000,\"hash_ids\":[1]}", "expected 2");
        assert_error("{\"timestamp\":-1,\"input_length\":1,\"hash_ids\":[1]}", "invalid timestamp");
        assert_error("{\"timestamp\":0,\"input_length\":99999999999,\"hash_ids\":[1]}", "too large for a lookup");
        assert_error(
            &format!("{TWO}\n{{\"timestamp\":8,\"input_length\":512,\"hash_ids\":[2]}}"),
            "follows a different block",
        );
        assert_error(
            &format!("{TWO}\n{{\"timestamp\":6,\"input_length\":512,\"hash_ids\":[1]}}"),
            "is before the previous one",
        );
        assert_error("{\"timestamp\":0,\"input_length\":1024,\"hash_ids\":[1,1]}", "follows a different block");
    }
}
