//! Removes router-only fields from a JSON body, and adds the fields that the client's key requires.
//!
//! The sanitizer scans the fields of the streaming body without parsing it. It therefore also handles bodies
//! that are too large for the parser, and invalid JSON that engines accept, such as `NaN`. A removed field is replaced
//! by spaces, so the length of a body changes only if a field is added.

#[cfg(test)]
mod tests;

use crate::request::prompt::Prompt;
use bytes::Bytes;
use memchr::{memchr2, memmem};
use prefixd_kinds::instructions::{EXTENSION_INSTRUCTIONS, Field, INSTRUCTIONS};
use prefixd_net::keys;
use std::sync::{Arc, OnceLock};

/// Beginning of the cache salts that prefixd sets.
const SALT_PREFIX: &str = "prefixd-";
/// Maximum number of bytes of a name that matters, with all its characters escaped.
const MAX_NAME_BYTES: usize = 256;
/// Maximum number of bytes of a field whose value is examined.
const MAX_FIELD_BYTES: usize = 16 << 10;

/// Whether the client has made the stored response with an id; `None` if that isn't known.
pub(crate) type IsAuthor = Box<dyn Fn(&str) -> Option<bool> + Send + Sync>;

/// Bytes by which a JSON object grows with these [`Rules::fields`].
pub(crate) fn added_bytes(fields: &[Field]) -> usize {
    fields.iter().map(|(name, value)| r#","":"#.len() + name.len() + value.get().len()).sum()
}

/// The edits to apply to a body. The default changes nothing.
#[derive(Default)]
pub(crate) struct Rules {
    pub(crate) removes_instructions: bool,
    /// Salt of the client's key or tenant. It is combined with the salt in the body.
    pub(crate) salt: Option<Arc<str>>,
    /// Id under which the engine is to store its response.
    pub(crate) response_id: Option<String>,
    /// True if the engine is to choose that id.
    pub(crate) removes_response_id: bool,
    /// Set if the request can refer to a stored response.
    pub(crate) is_author: Option<IsAuthor>,
    /// True if a stored response of an unknown client is refused.
    pub(crate) requires_author: bool,
    /// Receives the field `priority` of the body, whether or not the field is removed.
    pub(crate) priority: Option<Arc<OnceLock<i32>>>,
    /// Fields that the router sets, overriding the client's values.
    pub(crate) fields: Vec<Field>,
}

/// Why a body may not reach an engine.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("a JSON body must be encoded in UTF-8")]
    NotUtf8,
    #[error("an id, the priority, the cache salt or session_params is longer than 16 KiB")]
    LongField,
    #[error("cache_salt must not begin with {SALT_PREFIX:?}")]
    ReservedSalt,
    #[error("no response with this id was created with this key")]
    ForeignResponse,
    #[error("session_params can change the sessions of other clients, and requires --trust-clients")]
    Session,
}

/// Applies [`Rules`] to one body.
#[derive(Default)]
pub(crate) struct Sanitizer {
    rules: Rules,
    position: Position,
    /// The open containers within the body whose content is examined, the outermost first.
    scopes: Vec<Scope>,
    /// Open arrays and objects within the current value.
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// The current field from its comma on, until it is known whether the field stays.
    pending: Vec<u8>,
    /// Where in `pending` the name begins, and later where it ends.
    mark: usize,
    /// True once a field has been kept. No comma may precede the first kept field.
    has_field: bool,
    /// True if the body begins like UTF-16 or UTF-32, which Python reads as JSON too.
    has_wide_characters: bool,
    /// The client's own salt.
    client_salt: String,
}

#[derive(Copy, Clone, Default, PartialEq, Eq)]
enum Position {
    #[default]
    BeforeObject,
    BeforeName,
    InName,
    /// Before a value that may be an object with instructions, or a list of such objects.
    BeforeScope(Scope),
    InValue(Action),
    /// After the object, or in a body that is none.
    Outside,
}

/// A container from which engines read instructions.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Scope {
    Body,
    /// The field `parameters`, in which SGLang's `/vertex_generate` takes the fields of a body.
    Parameters,
    Sampling,
    /// The sampling parameters of each prompt of a batch.
    SamplingList,
    /// Arguments for the plugins of an engine.
    Extensions,
}

impl Scope {
    /// The scope that a field of this scope opens.
    fn inner(self, name: &str) -> Option<Self> {
        match (self, name) {
            (Self::Body, "parameters") => Some(Self::Parameters),
            (Self::Body | Self::Parameters, "sampling_params") => Some(Self::Sampling),
            (Self::Body, "vllm_xargs" | "custom_params") | (Self::Sampling, "extra_args" | "custom_params") => {
                Some(Self::Extensions)
            }
            _ => None,
        }
    }

    fn instructions(self) -> &'static [&'static str] {
        match self {
            Self::Body | Self::Parameters => &INSTRUCTIONS,
            Self::Sampling | Self::SamplingList => &[],
            Self::Extensions => &EXTENSION_INSTRUCTIONS,
        }
    }
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Action {
    Keep,
    Remove,
    Examine(Examined),
}

/// The fields whose value decides.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Examined {
    Priority,
    Salt,
    /// A session of SGLang is part of the prompt, so the field is refused instead of removed.
    Session,
    PreviousResponse,
    /// An engine would overwrite the stored response with this id.
    NewResponse,
}

impl Rules {
    /// True if the length of a body can change.
    pub(crate) fn add_fields(&self) -> bool {
        self.salt.is_some() || self.response_id.is_some() || !self.fields.is_empty()
    }

    fn action(&self, scope: Scope, name: &str) -> Action {
        match name {
            "priority" if scope == Scope::Body && self.priority.is_some() => Action::Examine(Examined::Priority),
            _ if self.removes_instructions && scope.instructions().contains(&name) => Action::Remove,
            _ if !matches!(scope, Scope::Body | Scope::Parameters) => Action::Keep,
            _ if self.fields.iter().any(|(field, _)| *field == name) => Action::Remove,
            "cache_salt" => Action::Examine(Examined::Salt),
            "session_params" if self.removes_instructions => Action::Examine(Examined::Session),
            "previous_response_id" if self.is_author.is_some() => Action::Examine(Examined::PreviousResponse),
            "request_id" if self.response_id.is_some() || self.removes_response_id => Action::Remove,
            "request_id" if self.is_author.is_some() => Action::Examine(Examined::NewResponse),
            _ => Action::Keep,
        }
    }
}

impl Sanitizer {
    pub(crate) fn new(rules: Rules) -> Self {
        Self { rules, ..Self::default() }
    }

    /// Takes the next piece, which may end anywhere. Returns the bytes that may pass now.
    pub(crate) fn push(&mut self, mut piece: &[u8], is_last: bool) -> Result<Bytes, Violation> {
        let mut output = Vec::with_capacity(self.pending.len() + piece.len());
        while let Some(&byte) = piece.first() {
            let taken = match self.position {
                Position::BeforeObject => self.before_object(byte, &mut output),
                Position::BeforeName => self.before_name(byte, &mut output)?,
                Position::InName => self.in_name(piece, &mut output),
                Position::BeforeScope(scope) => self.before_scope(scope, byte, &mut output),
                Position::InValue(action) => self.in_value(action, piece, &mut output)?,
                Position::Outside => {
                    output.extend_from_slice(piece);
                    piece.len()
                }
            };
            piece = &piece[taken..];
        }
        // An object that is still open is invalid for any engine.
        if is_last {
            output.append(&mut self.pending);
        }
        Ok(output.into())
    }

    /// This and the next four functions return the number of bytes that they have taken.
    fn before_object(&mut self, byte: u8, output: &mut Vec<u8>) -> usize {
        match byte {
            b'{' => self.position = Position::BeforeName,
            0 | 0xfe | 0xff => self.has_wide_characters = true,
            // The byte order mark of UTF-8.
            0xef | 0xbb | 0xbf => {}
            _ if byte.is_ascii_whitespace() => {}
            _ => self.position = Position::Outside,
        }
        output.push(byte);
        1
    }

    fn before_name(&mut self, byte: u8, output: &mut Vec<u8>) -> Result<usize, Violation> {
        match byte {
            0 => {
                self.has_wide_characters = true;
                output.append(&mut self.pending);
                output.push(byte);
            }
            b'"' if self.has_wide_characters => return Err(Violation::NotUtf8),
            b'"' => {
                self.mark = self.pending.len();
                self.pending.push(byte);
                self.is_in_string = true;
                self.position = Position::InName;
            }
            b'}' => self.close_scope(byte, output),
            _ if !byte.is_ascii_whitespace() => {
                output.append(&mut self.pending);
                output.push(byte);
                self.position = Position::Outside;
            }
            _ if self.pending.len() < MAX_FIELD_BYTES / 2 => self.pending.push(byte),
            _ => output.push(byte),
        }
        Ok(1)
    }

    fn in_name(&mut self, piece: &[u8], output: &mut Vec<u8>) -> usize {
        let taken = self.skip_string(&piece[..piece.len().min(MAX_NAME_BYTES)]);
        self.pending.extend_from_slice(&piece[..taken]);
        let quoted = &self.pending[self.mark..];
        if self.is_in_string && quoted.len() <= MAX_NAME_BYTES {
            return taken;
        }
        let name: String = serde_json::from_slice(quoted).unwrap_or_default();
        let action = self.rules.action(self.scope(), &name);
        match action {
            Action::Keep => self.keep_pending(output),
            Action::Remove => self.remove_pending(output),
            Action::Examine(_) => self.mark = self.pending.len(),
        }
        self.position = match self.scope().inner(&name) {
            Some(inner) if self.rules.removes_instructions => Position::BeforeScope(inner),
            _ => Position::InValue(action),
        };
        taken
    }

    fn before_scope(&mut self, scope: Scope, byte: u8, output: &mut Vec<u8>) -> usize {
        match byte {
            b'{' => {
                self.scopes.push(scope);
                self.has_field = false;
                self.position = Position::BeforeName;
            }
            b'[' if scope == Scope::Sampling && self.scope() != Scope::SamplingList => {
                self.scopes.push(Scope::SamplingList)
            }
            _ if byte == b':' || byte.is_ascii_whitespace() => {}
            _ => {
                self.position = Position::InValue(Action::Keep);
                return 0;
            }
        }
        output.push(byte);
        1
    }

    fn in_value(&mut self, action: Action, piece: &[u8], output: &mut Vec<u8>) -> Result<usize, Violation> {
        let length = self.skip_value(piece);
        match action {
            Action::Keep => output.extend_from_slice(&piece[..length]),
            Action::Remove => output.resize(output.len() + length, b' '),
            Action::Examine(_) if self.pending.len() + length > MAX_FIELD_BYTES => return Err(Violation::LongField),
            Action::Examine(_) => self.pending.extend_from_slice(&piece[..length]),
        }
        let Some(&separator) = piece.get(length) else { return Ok(length) };
        if let Action::Examine(field) = action {
            if self.may_stay(field)? {
                self.keep_pending(output);
            } else {
                self.remove_pending(output);
            }
        }
        if separator != b',' {
            self.close_scope(separator, output);
        } else if self.scope() == Scope::SamplingList {
            output.push(separator);
            self.position = Position::BeforeScope(Scope::Sampling);
        } else {
            self.pending.push(separator);
            self.position = Position::BeforeName;
        }
        Ok(length + 1)
    }

    fn scope(&self) -> Scope {
        self.scopes.last().copied().unwrap_or(Scope::Body)
    }

    /// Length of a piece up to the comma or bracket that ends the current value.
    fn skip_value(&mut self, piece: &[u8]) -> usize {
        let mut at = 0;
        while at < piece.len() {
            if self.is_in_string {
                at += self.skip_string(&piece[at..]);
                continue;
            }
            match piece[at] {
                b',' | b'}' if self.depth == 0 => break,
                b']' if self.depth == 0 && self.scope() == Scope::SamplingList => break,
                b'"' => self.is_in_string = true,
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            at += 1;
        }
        at
    }

    /// Length of a piece up to and including the quote that ends the current string.
    fn skip_string(&mut self, piece: &[u8]) -> usize {
        let mut at = 0;
        while at < piece.len() && self.is_in_string {
            if std::mem::take(&mut self.is_escaped) {
                at += 1;
                continue;
            }
            let Some(found) = memchr2(b'"', b'\\', &piece[at..]) else { return piece.len() };
            self.is_escaped = piece[at + found] == b'\\';
            self.is_in_string = self.is_escaped;
            at += found + 1;
        }
        at
    }

    /// Examines the pending field.
    fn may_stay(&mut self, field: Examined) -> Result<bool, Violation> {
        let value = self.pending[self.mark..].trim_ascii_start().strip_prefix(b":").unwrap_or_default();
        let text: String = serde_json::from_slice(value).unwrap_or_default();
        match field {
            Examined::Priority => {
                // vLLM also accepts `10.0` and `"10"`.
                let number: Option<f64> = serde_json::from_slice(value).ok().or_else(|| text.parse().ok());
                if let Some(number) = number
                    && let Some(priority) = &self.rules.priority
                {
                    priority.get_or_init(|| number as i32);
                }
                Ok(!self.rules.removes_instructions)
            }
            Examined::Salt if self.rules.salt.is_some() => {
                let is_list = value.trim_ascii_start().starts_with(b"[");
                self.client_salt =
                    if is_list { String::from_utf8_lossy(value.trim_ascii()).into_owned() } else { text };
                Ok(false)
            }
            // SGLang also takes a list, with a salt for each prompt.
            Examined::Salt if self.rules.removes_instructions && has_reserved_salt(value) => {
                Err(Violation::ReservedSalt)
            }
            Examined::Salt => Ok(true),
            Examined::Session if value.trim_ascii() == b"null" => Ok(true),
            Examined::Session => Err(Violation::Session),
            Examined::PreviousResponse | Examined::NewResponse => {
                let is_author = self.rules.is_author.as_ref().and_then(|is_author| is_author(&text));
                let may_be_unknown = text.is_empty() || field == Examined::NewResponse || !self.rules.requires_author;
                if is_author.unwrap_or(may_be_unknown) { Ok(true) } else { Err(Violation::ForeignResponse) }
            }
        }
    }

    fn keep_pending(&mut self, output: &mut Vec<u8>) {
        if !self.has_field && self.pending.starts_with(b",") {
            self.pending[0] = b' ';
        }
        self.has_field = true;
        output.append(&mut self.pending);
    }

    fn remove_pending(&mut self, output: &mut Vec<u8>) {
        self.pending.fill(b' ');
        output.append(&mut self.pending);
    }

    fn close_scope(&mut self, bracket: u8, output: &mut Vec<u8>) {
        output.append(&mut self.pending);
        if self.scopes.pop().is_some() {
            output.push(bracket);
            self.has_field = true;
            self.position = Position::InValue(Action::Keep);
            return;
        }
        if let Some(salt) = &self.rules.salt {
            let salt = derived_salt(&[salt.as_bytes(), self.client_salt.as_bytes()]);
            self.pending = format!(r#","cache_salt":"{salt}""#).into_bytes();
            self.keep_pending(output);
        }
        if let Some(id) = &self.rules.response_id {
            self.pending = format!(r#","request_id":"{id}""#).into_bytes();
            self.keep_pending(output);
        }
        for (name, value) in std::mem::take(&mut self.rules.fields) {
            self.pending = format!(r#","{name}":{value}"#).into_bytes();
            self.keep_pending(output);
        }
        output.push(b'}');
        self.position = Position::Outside;
    }
}

/// A cache salt that depends on all parts, and that no client may send.
pub(super) fn derived_salt(parts: &[&[u8]]) -> String {
    format!("{SALT_PREFIX}{:032x}", keys::hash(parts))
}

/// True if a prompt has a salt of the kind that the proxy sets for a key.
pub(crate) fn has_salt_of_key(prompt: &Prompt) -> bool {
    prompt.cache_salt.starts_with(SALT_PREFIX) && !prompt.has_extra_key
}

/// True if a string within a JSON value may begin with [`SALT_PREFIX`], in any spelling.
fn has_reserved_salt(value: &[u8]) -> bool {
    let text = match serde_json::from_slice::<serde_json::Value>(value) {
        Ok(parsed) => parsed.to_string(),
        // Python also accepts lone surrogates and NaN, beside which escaped letters could hide the prefix.
        Err(_) if memmem::find(value, br"\u00").is_some() => return true,
        Err(_) => String::from_utf8_lossy(value).into_owned(),
    };
    text.contains(&format!("\"{SALT_PREFIX}"))
}
