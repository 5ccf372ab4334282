//! Extracts the first token, progress, id, usage and in-stream errors from a response while it is forwarded. Both the
//! proxy and the endpoint picker use this module.
//!
//! A [`Reader`] never delays or changes a byte, and its memory is bounded. It parses the events of a stream only up to
//! the first token (`events`), and then keeps the end of the body, where all APIs have the usage and a late error.
//! `output` counts the tokens of a stream that ends without a usage.
//!
//! Only `correction` changes a response, after the proxy has sent a separate prefill.

pub(crate) mod correction;
mod editor;
mod events;
mod output;
mod scanner;
#[cfg(test)]
mod tests;
pub(crate) mod usage;

pub(crate) use events::is_empty_abort;
pub(crate) use prefixd_kinds::Usage;

use crate::request::prompt::Api;
use events::Event;
use memchr::{memchr, memmem};
use output::OutputCounter;

/// Bytes at the beginning of a body in which its id is looked for.
const HEAD_BYTES: usize = 512;
/// Bytes at the end of a body that are kept at least.
const TAIL_BYTES: usize = 2 << 10;
/// Bytes of a line of a stream that are examined.
const MAX_LINE_BYTES: usize = 4 << 10;
/// Prefixes of the pieces with which servers keep an idle stream open.
const KEEPALIVES: [&[u8]; 2] = [b":", b"event: ping"];

/// Form of a response's body.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// The engine sends the body after generation has finished.
    Whole,
    /// Server-sent events.
    Events,
    /// One JSON object in each line.
    Lines,
    /// A stream that can't be read, in which any byte counts as a token.
    OpaqueStream,
}

impl Form {
    /// The form of a body with these values of `Content-Type` and `Content-Encoding`.
    pub(crate) fn of(content_type: Option<&str>, content_encoding: Option<&str>) -> Self {
        let content_type = content_type.unwrap_or_default();
        let is_compressed = content_encoding.is_some_and(|coding| coding != "identity");
        if content_type.starts_with("text/event-stream") {
            return if is_compressed { Self::OpaqueStream } else { Self::Events };
        }
        if content_type.starts_with("application/x-ndjson") {
            return if is_compressed { Self::OpaqueStream } else { Self::Lines };
        }
        Self::Whole
    }

    /// The prefix that precedes the JSON in a line of a stream; `None` if the body has no such lines.
    fn data_prefix(self) -> Option<&'static [u8]> {
        match self {
            Self::Events => Some(b"data:"),
            Self::Lines => Some(b""),
            Self::Whole | Self::OpaqueStream => None,
        }
    }
}

/// The progress that a chunk of a body indicates.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    /// Nothing about the engine's work.
    None,
    /// The engine has computed the prompt.
    FirstToken,
    /// The engine has generated further tokens.
    Progress,
    /// The stream has an error instead of its first token, with this HTTP status.
    Error(u16),
}

/// The information extracted from the end of a body.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ending {
    pub(crate) usage: Usage,
    /// Estimate of the output tokens that have passed; 0 unless the body is a stream.
    pub(crate) estimated_output_tokens: u32,
    /// HTTP status of an error that ended the stream.
    pub(crate) error: Option<u16>,
    /// True if a stream has had the last event of its API.
    pub(crate) is_complete: bool,
}

/// Reads one body with a successful status.
#[derive(Debug)]
pub(crate) struct Reader {
    api: Api,
    form: Form,
    /// True until the first token or an error.
    is_waiting: bool,
    /// See [`Reader::take_empty_abort`].
    has_empty_abort: bool,
    /// The incomplete line of a stream.
    line: Vec<u8>,
    /// The first bytes; `None` once the id was taken, or if the API stores no responses.
    head: Option<Vec<u8>>,
    tail: Vec<u8>,
    /// Usage in the first events, where the Messages API reports the prompt tokens.
    early_usage: Usage,
    output: OutputCounter,
    /// Pieces of a [`Form::OpaqueStream`], each of which counts as a token.
    opaque_pieces: u32,
}

impl Reader {
    pub(crate) fn new(api: Api, form: Form) -> Self {
        let may_be_stored = !matches!(api, Api::Messages | Api::Other);
        Self {
            api,
            form,
            is_waiting: form != Form::Whole,
            has_empty_abort: false,
            line: Vec::new(),
            head: may_be_stored.then(Vec::new),
            tail: Vec::new(),
            early_usage: Usage::default(),
            output: OutputCounter::new(api),
            opaque_pieces: 0,
        }
    }

    /// Reads the next piece of the body. Pieces may end anywhere.
    pub(crate) fn read(&mut self, piece: &[u8]) -> Signal {
        if let Some(head) = &mut self.head {
            append_up_to(head, piece, HEAD_BYTES);
        }
        if self.form == Form::Whole && self.tail.is_empty() {
            self.has_empty_abort = is_empty_abort(piece);
        }
        self.keep_tail(piece);
        if self.form == Form::Whole || piece.is_empty() {
            return Signal::None;
        }
        if self.form == Form::OpaqueStream {
            self.opaque_pieces = self.opaque_pieces.saturating_add(1);
        } else {
            self.output.read(piece);
        }
        if !self.is_waiting {
            let is_keepalive = KEEPALIVES.iter().any(|beginning| piece.starts_with(beginning));
            return if is_keepalive { Signal::None } else { Signal::Progress };
        }
        let signal = match self.form.data_prefix() {
            Some(prefix) => self.read_first_events(piece, prefix),
            None => Signal::FirstToken,
        };
        if signal != Signal::None {
            self.is_waiting = false;
            self.line = Vec::new();
        }
        signal
    }

    /// Returns, once, the id under which the engine stores a response of the Responses API.
    pub(crate) fn take_id(&mut self) -> Option<String> {
        let head = self.head.as_ref()?;
        let id = first_text(head, b"\"id\"");
        if id.is_none() && head.len() < HEAD_BYTES {
            return None;
        }
        let id = id.filter(|id| id.starts_with("resp_")).map(str::to_owned);
        self.head = None;
        id
    }

    /// Returns true, once, if the engine has aborted the request before its first token.
    pub(crate) fn take_empty_abort(&mut self) -> bool {
        std::mem::take(&mut self.has_empty_abort)
    }

    /// The last bytes of the body.
    pub(crate) fn tail(&self) -> &[u8] {
        &self.tail
    }

    /// Examines the end of the body.
    pub(crate) fn finish(&self) -> Ending {
        let mut usage = usage::last_in(&self.tail, self.api).or(self.early_usage);
        if self.api == Api::Messages && self.form == Form::Events && !events::has_message_delta(&self.tail) {
            usage.output_tokens = None;
        }
        let prefix = self.form.data_prefix();
        let error = prefix.and_then(|prefix| events::last_error(&self.tail, prefix));
        let is_complete = prefix.is_some() && events::is_complete(&self.tail);
        Ending { usage, estimated_output_tokens: self.output.tokens().max(self.opaque_pieces), error, is_complete }
    }

    fn read_first_events(&mut self, mut piece: &[u8], prefix: &[u8]) -> Signal {
        while let Some(end) = memchr(b'\n', piece) {
            append_up_to(&mut self.line, &piece[..end], MAX_LINE_BYTES);
            piece = &piece[end + 1..];
            match Event::of_line(&self.line, prefix, self.api) {
                Event::Token => {
                    self.has_empty_abort = is_empty_abort(&self.line);
                    return Signal::FirstToken;
                }
                Event::Error(status) => return Signal::Error(status),
                Event::Preamble => self.early_usage = usage::last_in(&self.line, self.api).or(self.early_usage),
                Event::None => {}
            }
            self.line.clear();
        }
        append_up_to(&mut self.line, piece, MAX_LINE_BYTES);
        Signal::None
    }

    fn keep_tail(&mut self, piece: &[u8]) {
        if piece.len() > TAIL_BYTES {
            // The beginning of the piece is skipped, so earlier bytes aren't adjacent to its end.
            self.tail.clear();
        }
        let piece = &piece[piece.len().saturating_sub(TAIL_BYTES)..];
        if self.tail.len() + piece.len() > 2 * TAIL_BYTES {
            let kept = TAIL_BYTES - piece.len();
            self.tail.drain(..self.tail.len() - kept);
        }
        self.tail.extend_from_slice(piece);
    }
}

fn append_up_to(buffer: &mut Vec<u8>, bytes: &[u8], limit: usize) {
    let count = bytes.len().min(limit.saturating_sub(buffer.len()));
    buffer.extend_from_slice(&bytes[..count]);
}

/// The text that follows the first occurrence of a quoted key in the beginning of a JSON document.
fn first_text<'j>(json: &'j [u8], key: &[u8]) -> Option<&'j str> {
    let after_key = &json[memmem::find(json, key)? + key.len()..];
    let value = after_key.trim_ascii_start().strip_prefix(b":")?.trim_ascii_start().strip_prefix(b"\"")?;
    std::str::from_utf8(&value[..memchr(b'"', value)?]).ok()
}
