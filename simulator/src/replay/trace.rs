//! Reads and validates request traces in the format of Mooncake: one JSON object per line, optionally compressed with
//! gzip. The rest of the replay relies on the validation: an id always follows the same block, so that it stands for its
//! block and all blocks before it.

use serde::Deserialize;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

/// Tokens per full block in the traces of Mooncake.
pub const MOONCAKE_BLOCK_TOKENS: u64 = 512;

/// Maximum length of a line; enough for 65,536 ids of 20 digits.
const LINE_BYTES_MAX: u64 = 2 << 20;

/// A request of the trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Arrival time, in milliseconds since the start of the trace.
    pub arrival_ms: u64,
    /// Number of tokens of the prompt.
    pub input_tokens: u64,
    /// Number of tokens of the answer; 0 if unknown.
    pub output_tokens: u64,
    /// Blocks of the prompt; the last one may be partial.
    pub blocks: Vec<u64>,
}

/// A line of the file.
#[derive(Deserialize)]
struct Line {
    timestamp: f64,
    input_length: u64,
    #[serde(default)]
    output_length: u64,
    hash_ids: Vec<u64>,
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
    /// The file has no requests.
    #[error("the trace has no requests")]
    Empty,
}

/// Reads at most `limit` requests of a plain or compressed file whose ids stand for `block_tokens` each.
///
/// # Errors
/// A file that can't be read, and the first invalid line.
pub fn read(path: &Path, block_tokens: u64, limit: Option<usize>) -> Result<Vec<Request>, Error> {
    let mut file = BufReader::new(File::open(path)?);
    let is_gzip = file.fill_buf()?.starts_with(&[0x1f, 0x8b]);
    if is_gzip {
        parse(BufReader::new(flate2::bufread::MultiGzDecoder::new(file)), block_tokens, limit)
    } else {
        parse(file, block_tokens, limit)
    }
}

fn parse(mut lines: impl BufRead, block_tokens: u64, limit: Option<usize>) -> Result<Vec<Request>, Error> {
    let mut requests: Vec<Request> = Vec::new();
    let mut parents: HashMap<u64, Option<u64>> = HashMap::new();
    let mut text = Vec::new();
    let mut line = 0;
    while requests.len() < limit.unwrap_or(usize::MAX) {
        line += 1;
        let fail = |reason: String| Error::Line { line, reason };
        text.clear();
        let read_bytes = (&mut lines).take(LINE_BYTES_MAX).read_until(b'\n', &mut text)?;
        if read_bytes == 0 {
            break;
        }
        if read_bytes as u64 == LINE_BYTES_MAX {
            return Err(fail(format!("longer than {LINE_BYTES_MAX} bytes")));
        }
        if text.trim_ascii().is_empty() {
            continue;
        }
        let raw: Line = serde_json::from_slice(&text).map_err(|error| fail(error.to_string()))?;
        let request = validate(raw, block_tokens, &mut parents).map_err(fail)?;
        if requests.last().is_some_and(|last| last.arrival_ms > request.arrival_ms) {
            return Err(fail("timestamp is before the previous one; requests must be in order of arrival".into()));
        }
        requests.push(request);
    }
    if requests.is_empty() { Err(Error::Empty) } else { Ok(requests) }
}

fn validate(raw: Line, block_tokens: u64, parents: &mut HashMap<u64, Option<u64>>) -> Result<Request, String> {
    if !(raw.timestamp.is_finite() && raw.timestamp >= 0.0) {
        return Err(format!("invalid timestamp {}", raw.timestamp));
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
    if raw.output_length > i32::MAX as u64 {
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
        let requests = read(&plain, 512, None).unwrap();
        assert_eq!(requests, read(&packed, 512, None).unwrap());
        assert_eq!(requests.len(), 2);
        assert_eq!(requests[1], Request { arrival_ms: 7, input_tokens: 1024, output_tokens: 5, blocks: vec![1, 3] });
        assert_eq!(read(&plain, 512, Some(1)).unwrap().len(), 1);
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
