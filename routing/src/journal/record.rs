//! The record of a finished request. docs/inspect-requests.md documents the fields.

use crate::pick::{Estimate, Policy};
use crate::request::parse::api_of_path;
use crate::request::prompt::Api;
use crate::{WaitCause, Waits};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::sync::Arc;
use strum::IntoStaticStr;

/// Maximum number of bytes of a text that a client has chosen.
pub(crate) const MAX_TEXT_BYTES: usize = 128;
/// The error of a request whose client left before its end.
pub(crate) const CLIENT_CLOSED: &str = "client_closed";
/// The error of a request whose gateway stopped reporting before its end.
pub(crate) const NOT_REPORTED: &str = "not_reported";
/// The error of a request for which Choose named no engine. Its gateway may still have served it.
pub(crate) const NOT_ROUTED: &str = "not_routed";

/// One line of the access log. It never contains a prompt or a key. Unknown values are `None`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestRecord {
    /// When the request arrived, in microseconds since the Unix epoch.
    pub start_us: u64,
    /// The header `x-request-id`: the client's, or a new one.
    pub id: String,
    /// The node that received the request.
    pub node: Arc<str>,
    /// True if the request came through Choose, so that its response is known only from its gateway's reports.
    pub is_reported: bool,
    /// HTTP method.
    pub method: Arc<str>,
    /// Path, without the query.
    pub path: Arc<str>,
    /// Name of the client's key in the token file, or the client that a gateway has named.
    pub key: Option<Arc<str>>,
    /// The header `User-Agent`.
    pub user_agent: Option<Arc<str>>,
    /// The client's session header.
    pub session: Option<Arc<str>>,
    /// Tenant of the engines.
    pub tenant: Option<Arc<str>>,
    /// Pool.
    pub pool: Option<Arc<str>>,
    /// Model or adapter, as the client names it.
    pub model: Option<Arc<str>>,
    /// Name of the last engine that received the request.
    pub engine: Option<Arc<str>>,
    /// The policy of the pool when the request arrived.
    pub routing: Option<Policy>,
    /// Why that engine was chosen, or none.
    pub reason: Option<Cow<'static, str>>,
    /// Id of the engine that computed the prompt for the last engine, if the prefill was separate.
    pub prefill_engine: Option<Arc<str>>,
    /// The part of `engine_us` that the separate prefill took.
    pub prefill_us: u64,
    /// True if a decode engine failed the request after a separate prefill, and the request was repeated without one.
    pub has_failed_transfer: bool,
    /// Id of the engine from which the last engine was told to pull blocks.
    pub pull_source: Option<Arc<str>>,
    /// Tokens of that pull: as predicted, unless the response has the cached tokens.
    pub pulled_tokens: u32,
    /// Id of the source of a pull that hung or failed, so that the request was repeated without one.
    pub failed_pull_source: Option<Arc<str>>,
    /// Number of engines that were tried.
    pub attempts: u32,
    /// The attempts that an engine failed or refused.
    pub failures: Vec<FailedAttempt>,
    /// Status of the response; `None` if the client left before it began.
    pub status: Option<u16>,
    /// The proxy's error code, the engine's status, or `client_closed`.
    pub error: Option<String>,
    /// Tokens of the prompt, according to the engine, or else counted or estimated.
    pub prompt_tokens: Option<u32>,
    /// Prompt tokens that the engine was expected to have.
    pub predicted_tokens: Option<u32>,
    /// Prompt tokens that were cached according to the response.
    pub cached_tokens: Option<u32>,
    /// Generated tokens according to the response, or else estimated from its stream.
    pub output_tokens: Option<u32>,
    /// True if `prompt_tokens` is estimated from the size of the text.
    pub is_prompt_estimated: bool,
    /// True if KV events confirm only a part of `predicted_tokens`, or none.
    pub is_prediction_estimated: bool,
    /// True if `output_tokens` is estimated.
    pub is_output_estimated: bool,
    /// Time until the body was read. This and the next six phases add up to `duration_us`.
    pub read_us: u64,
    /// Wait for admission.
    pub queue_us: u64,
    /// Time to parse and tokenize the prompt, and to choose the engine.
    pub choice_us: u64,
    /// Time of the attempts before the last one.
    pub retry_us: u64,
    /// Time from sending the last attempt to its first token, or to the response if that is no stream.
    pub engine_us: u64,
    /// Time for the rest of the response.
    pub output_us: u64,
    /// Time from the arrival to the first token of a stream.
    pub first_token_us: Option<u64>,
    /// Time from the arrival to the end.
    pub duration_us: u64,
    /// The waits within `queue_us`, `retry_us` and `engine_us`. The waits at engines are estimates.
    pub waits: Waits,
    /// Why prompt tokens were computed. Empty unless an engine has answered a prompt.
    pub computed: Vec<Computed>,
    /// The best candidates, the chosen one first. The access log leaves them out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<Estimate>,
}

/// An attempt that an engine failed or refused.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FailedAttempt {
    /// Id of the engine.
    pub engine: Arc<str>,
    /// Status of its response or its error event; `None` without a response.
    pub status: Option<u16>,
}

/// Prompt tokens that an engine computed for one cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Computed {
    /// The cause.
    pub cause: Cause,
    /// Number of the tokens.
    pub tokens: u32,
    /// The kind of change or detour, which has its own remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pattern: Option<Pattern>,
    /// What differed first, when the tokens were evicted, or why the request went elsewhere.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// Why an engine had to compute prompt tokens.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Cause {
    /// No earlier prompt had them.
    New,
    /// An engine had cached the tokens, but evicted them.
    Evicted,
    /// Another engine had them.
    OtherEngine,
    /// The client sent the tokens before, but has changed an earlier part of the prompt.
    ClientChange,
    /// The messages are the same, but the chat template renders them differently now.
    TemplateChange,
    /// The tokens were sent before, and without KV events an eviction can't be distinguished from a change by the
    /// template.
    Unknown,
}

/// A subdivision of a [`Cause`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pattern {
    /// The engine with the tokens had more work.
    Busy,
    /// It had no room according to admission control.
    NoRoom,
    /// It failed the request, or was no candidate.
    Unavailable,
    /// The pull from it failed, or brought fewer tokens than predicted.
    FailedPull,
    /// The template moves a later system message to the front.
    LateSystemMessage,
    /// The template drops the reasoning of earlier answers.
    DroppedReasoning,
}

impl Cause {
    /// All causes.
    pub const ALL: [Self; 6] =
        [Self::New, Self::Evicted, Self::OtherEngine, Self::ClientChange, Self::TemplateChange, Self::Unknown];

    /// Name in JSON and in metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Words that complete "the tokens were …".
    pub fn description(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Evicted => "evicted",
            Self::OtherEngine => "cached on another engine",
            Self::ClientChange => "changed by the client",
            Self::TemplateChange => "changed by the chat template",
            Self::Unknown => "evicted or changed by the chat template",
        }
    }
}

/// Why a request failed through no fault of its client.
pub(super) struct FailureCause {
    /// The end of a sentence, after "because".
    pub(super) what: &'static str,
    /// What the operator should do.
    pub(super) fix: &'static str,
}

impl RequestRecord {
    /// Time that the client waited for the first token, or for a response that is no stream.
    pub fn wait_us(&self) -> u64 {
        self.duration_us.saturating_sub(self.output_us)
    }

    /// True if the client received an error. A client that disconnected is not a failure.
    pub fn has_failed(&self) -> bool {
        self.error.as_deref().is_some_and(|error| ![CLIENT_CLOSED, NOT_REPORTED, NOT_ROUTED].contains(&error))
    }

    /// The cause of a failure with its remedy; `None` if the request hasn't failed, or its client is at fault.
    pub(super) fn failure_cause(&self) -> Option<FailureCause> {
        let error = self.error.as_deref().filter(|_| self.has_failed())?;
        // The error of an engine is its status, and an error of the proxy is a name.
        let (what, fix) = match (error.parse::<u16>(), error) {
            (Ok(401 | 403), _) if self.key.is_some() && !self.is_reported => {
                ("an engine refuses this node's key", "check --engine-key-file")
            }
            // A client can refer to an unknown response, but Choose has checked its model.
            (Ok(404), _)
                if self.is_reported
                    && matches!(api_of_path(&self.path), Api::Chat | Api::Completions | Api::Messages) =>
            {
                (
                    "an engine doesn't know the model or the path",
                    "compare the gateway's requests with the engine's /v1/models",
                )
            }
            (Ok(429), _) | (_, "busy") => ("the engines are saturated", "add engines"),
            (_, "overloaded") => ("it timed out in the queue", self.longest_wait(true).0.fix()),
            (Ok(501), _) => return None,
            (Ok(500..), _) | (_, "engine_failed" | "incomplete_response") => ("an engine failed", "see its log"),
            (_, "engine_timeout") => ("an engine stopped responding", "see its log"),
            (_, "no_engine") if self.tenant.is_some() => ("no engine is available", "see `prefixd ctl engine list`"),
            (_, "out_of_memory" | "too_many_requests") => ("the node is at its limits", "give it more memory"),
            _ => return None,
        };
        Some(FailureCause { what, fix })
    }

    /// True if the client left before any answer.
    pub(super) fn is_abandoned(&self) -> bool {
        self.error.as_deref() == Some(CLIENT_CLOSED) && self.first_token_us.is_none()
    }

    /// True if the request has succeeded, or got a first token before it ended otherwise.
    pub(crate) fn is_answered(&self) -> bool {
        self.first_token_us.is_some() || self.error.is_none() && matches!(self.status, Some(200..300))
    }

    /// The last engine, unless its attempt is among the failures.
    pub(super) fn engine_without_failure(&self) -> Option<&Arc<str>> {
        self.engine.as_ref().filter(|engine| self.failures.iter().all(|failure| failure.engine != **engine))
    }

    /// The value of `gen_ai.operation.name` in OpenTelemetry's conventions.
    pub(crate) fn operation(&self) -> &'static str {
        match api_of_path(&self.path) {
            Api::Chat | Api::Messages | Api::Responses => "chat",
            Api::Completions => "text_completion",
            _ if self.path.ends_with("/embeddings") => "embeddings",
            Api::Other | Api::Unknown => "other",
        }
    }

    /// Prompt tokens that the engine computed.
    pub fn computed_tokens(&self) -> u32 {
        self.computed.iter().fold(0, |sum, computed| sum.saturating_add(computed.tokens))
    }

    /// Tokens of other prompts that were ahead of this one when its engine was chosen.
    fn queued_tokens(&self) -> u32 {
        self.candidates.first().map_or(0, |chosen| chosen.queued_tokens)
    }

    /// The cause and the time of the longest wait in prefixd, or else at an engine.
    fn longest_wait(&self, is_in_prefixd: bool) -> (WaitCause, u64) {
        let waits = self.waits.iter().filter(|(cause, _)| cause.is_in_prefixd() == is_in_prefixd);
        waits.max_by_key(|(_, us)| *us).unwrap_or_default()
    }

    /// Describes the wait in prefixd.
    fn queue_explanation(&self) -> String {
        let time = format_us(self.queue_us);
        let (cause, cause_us) = self.longest_wait(true);
        let is_only_cause = cause_us == 0 || cause_us >= self.queue_us / 10 * 9;
        let separator = if is_only_cause { "" } else { ", mostly" };
        format!("The request waited {time}{separator} {}.", cause.description())
    }

    /// Says why the request failed, or what took most of [`RequestRecord::wait_us`].
    pub fn explanation(&self) -> String {
        if let Some(FailureCause { what, fix }) = self.failure_cause() {
            let failure = format!("The request failed because {what}: {fix}.");
            let was_only_queued = self.queue_us > 0 && self.attempts == 0;
            return if was_only_queued { format!("{} {failure}", self.queue_explanation()) } else { failure };
        }
        if self.error.as_deref() == Some(NOT_REPORTED) {
            return "The gateway didn't report the end of the request.".to_owned();
        }
        if let Some(reason) = self.reason.as_ref().filter(|_| self.is_reported && self.engine.is_none()) {
            return format!("The node named no engine, for the reason {reason}.");
        }
        if let Some(status @ 400..500) = self.status.filter(|_| self.is_reported) {
            return format!("The engine refused the request with the status {status}.");
        }
        let phases = [self.read_us, self.queue_us, self.choice_us, self.retry_us];
        let longest = phases.into_iter().fold(self.engine_us, u64::max);
        let time = format_us(longest);
        if longest == self.read_us {
            return format!("Reading the request took {time}.");
        }
        if longest == self.queue_us {
            return self.queue_explanation();
        }
        if longest == self.choice_us {
            return format!("Tokenizing the prompt and choosing the engine took {time}.");
        }
        if let Some(source) = self.failed_pull_source.as_ref().filter(|_| longest == self.retry_us) {
            return format!("A failed pull from {source} took {time}.");
        }
        if longest == self.retry_us && self.has_failed_transfer {
            return format!("An attempt whose blocks weren't transferred to the decode engine took {time}.");
        }
        if longest == self.retry_us && self.failures.is_empty() {
            return format!("The request waited {time} for one engine, and then moved to another engine.");
        }
        if longest == self.retry_us {
            let engines: Vec<&str> = self.failures.iter().map(|failure| &*failure.engine).collect();
            return format!("Failed attempts on {} took {time}.", engines.join(" and "));
        }
        let (cause, waited_us) = self.longest_wait(false);
        if waited_us > self.engine_us / 2 {
            let waited = format_us(waited_us.min(self.engine_us));
            return format!("The request waited about {waited} of {time} {}.", cause.description());
        }
        let Some(largest) = self.computed.iter().max_by_key(|computed| computed.tokens) else {
            return format!("The request was at the engine for {time}.");
        };
        let result = if self.first_token_us.is_some() { "the first token" } else { "the whole answer" };
        let mut summary = match &self.prefill_engine {
            Some(engine) => {
                let prefill = format_us(self.prefill_us);
                format!("Of the {time} for {result}, the prefill engine {engine} took {prefill}")
            }
            None => format!("The engine took {time} for {result}"),
        };
        if let Some(source) = &self.pull_source {
            summary += &format!(", and pulled {} tokens from {source}", self.pulled_tokens);
        }
        let computed = self.computed_tokens();
        let detail = if largest.detail.is_empty() { String::new() } else { format!(" ({})", largest.detail) };
        let cause = largest.cause.description();
        summary +=
            &format!(". It computed {computed} prompt tokens, of which {} were {cause}{detail}.", largest.tokens);
        let queued = self.queued_tokens();
        if queued > computed {
            summary += &format!(" About {queued} tokens of other prompts were ahead of them.");
        }
        summary
    }
}

/// A duration for people.
pub fn format_us(us: u64) -> String {
    match us {
        ..1_000_000 => format!("{} ms", us.div_ceil(1_000)),
        1_000_000..120_000_000 => format!("{:.1} s", us as f64 / 1e6),
        _ => format!("{} min", us / 60_000_000),
    }
}

/// Truncates a client-supplied string, and removes control characters.
pub(crate) fn bounded(text: &str) -> Arc<str> {
    let text = &text[..text.floor_char_boundary(MAX_TEXT_BYTES)];
    if text.contains(char::is_control) { text.replace(char::is_control, " ").into() } else { text.into() }
}

/// True if a client may choose this id for its request.
pub(crate) fn is_request_id(id: &[u8]) -> bool {
    (1..=MAX_TEXT_BYTES).contains(&id.len()) && id.iter().all(u8::is_ascii_graphic)
}
