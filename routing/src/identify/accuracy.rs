//! Compares the node's tokens with what the engines show, for each tenant, model and API, with and without tools. Nodes
//! share these observations.
//!
//! An engine *agrees* if the index shows the last block of a prompt, or if the response's usage has the predicted counts.
//! The usage also gives the [`Lengths`] of the prompts that the node can't tokenize.

use crate::identify::lengths::Lengths;
use crate::outbox::Outbox;
use crate::recent::FixedRecent;
use crate::request::prompt::Api;
use prefixd_kinds::Usage;
use prefixd_routing_protocols::live::{TokenObservation, update::Kind};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time after the latest comparison for which the results count.
const VALID_FOR: Duration = Duration::from_mins(10);
/// Number of differences among the remembered results from which the tokens keep differing.
const MIN_DIFFERENCES: u32 = 8;
/// Interval at which the other nodes get an observation that changes nothing.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A count above twice the bytes of the text and this many tokens of the template says nothing about lengths.
const MAX_TEMPLATE_TOKENS: u32 = 4_096;
const MAX_SUBJECTS: usize = 4_096;

/// The prompts that are tokenized alike.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Subject {
    pub(crate) tenant: Arc<str>,
    /// Base model.
    pub(crate) model: Arc<str>,
    /// Name of the API.
    pub(crate) api: &'static str,
    /// Engines often render tools in a way of their own.
    pub(crate) has_tools: bool,
    /// Digest of the node's tokenizer files; 0 if it has none.
    pub(crate) tokenizer: u64,
}

/// What the recent comparisons say about the node's tokens.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Agreement {
    Unknown,
    Confirmed,
    /// At least one of the remembered results is a difference.
    Refuted,
}

/// The counts that the usage of one response should have.
pub(crate) struct ExpectedUsage {
    pub(crate) subject: Subject,
    pub(crate) text_bytes: u32,
    /// `None` unless the whole prompt was tokenized as the engine is believed to do it.
    pub(crate) prompt_tokens: Option<u32>,
    pub(crate) cached_tokens: u32,
}

/// The observations of all subjects.
pub(crate) struct Accuracy {
    records: FixedRecent<Subject, Record, MAX_SUBJECTS>,
    outbox: Outbox,
}

#[derive(Copy, Clone, Default)]
struct Record {
    /// One bit for each of the latest comparisons, which is set for a difference.
    differences: u32,
    compared_at: Option<Instant>,
    lengths: Option<Lengths>,
    published_at: Option<Instant>,
}

impl Record {
    /// The results, unless they are too old.
    fn recent_differences(&self) -> Option<u32> {
        self.compared_at.filter(|at| at.elapsed() < VALID_FOR).map(|_| self.differences)
    }

    fn add(&mut self, agrees: Option<bool>, text_bytes: u32, tokens: u32) {
        if let Some(agrees) = agrees {
            self.differences = self.recent_differences().unwrap_or(0) << 1 | u32::from(!agrees);
            self.compared_at = Some(Instant::now());
        }
        if text_bytes > 0 {
            self.lengths.get_or_insert_default().add(text_bytes, tokens);
        }
    }
}

/// The name of an API in a [`Subject`].
pub(crate) fn name_of(api: Api) -> &'static str {
    match api {
        Api::Chat => "Chat Completions",
        Api::Completions => "Completions",
        Api::Responses => "Responses",
        Api::Messages => "Messages",
        Api::Other | Api::Unknown => "",
    }
}

impl Accuracy {
    pub(super) fn new(outbox: Outbox) -> Self {
        Self { records: FixedRecent::default(), outbox }
    }

    /// The results of a subject. Until it has some, those of the other requests to its API count.
    pub(crate) fn agreement(&self, subject: &Subject) -> Agreement {
        let differences = |subject: &Subject| self.records.get(subject)?.recent_differences();
        let of_others = || differences(&Subject { has_tools: !subject.has_tools, ..subject.clone() });
        match differences(subject).or_else(of_others) {
            None => Agreement::Unknown,
            Some(0) => Agreement::Confirmed,
            Some(_) => Agreement::Refuted,
        }
    }

    /// The estimator for texts without tokens; `None` until an engine has counted a prompt.
    pub(crate) fn lengths(&self, subject: &Subject) -> Option<Lengths> {
        self.records.get(subject)?.lengths
    }

    /// The subjects whose tokens keep differing.
    pub(crate) fn differing(&self) -> impl Iterator<Item = Subject> {
        let keeps_differing =
            |record: &Record| record.recent_differences().is_some_and(|bits| bits.count_ones() >= MIN_DIFFERENCES);
        self.records.iter().filter(move |(_, record)| keeps_differing(record)).map(|(subject, _)| subject)
    }

    /// Records whether the index has shown the last block of a prompt.
    pub(crate) fn record_sighting(&self, subject: &Subject, is_seen: bool) {
        self.record(subject, Some(is_seen), 0, 0);
    }

    /// Compares the usage of a response with what was expected.
    pub(crate) fn record_usage(&self, expected: &ExpectedUsage, usage: Usage) {
        let Some(tokens) = usage.prompt_tokens else { return };
        let agrees = match expected.prompt_tokens {
            Some(predicted) if predicted != tokens => Some(false),
            // Other tokens can have the same length, so only a hit confirms them. The cache may have changed since the
            // choice, so another count of cached tokens proves nothing.
            Some(_) if usage.cached_tokens == Some(expected.cached_tokens) && expected.cached_tokens > 0 => Some(true),
            _ => None,
        };
        let is_plausible = tokens <= expected.text_bytes.saturating_mul(2).saturating_add(MAX_TEMPLATE_TOKENS);
        self.record(&expected.subject, agrees, if is_plausible { expected.text_bytes } else { 0 }, tokens);
    }

    /// Records an observation of another node. Returns `None` if it has an unknown API.
    pub(crate) fn hear(&self, tenant: &str, observation: TokenObservation) -> Option<()> {
        let TokenObservation { model, api, tokenizer, agrees, text_bytes, tokens, has_tools } = observation;
        let mut names = [Api::Chat, Api::Completions, Api::Responses, Api::Messages].into_iter().map(name_of);
        let api = names.find(|name| *name == api)?;
        self.records.update(
            Subject { tenant: tenant.into(), model: model.into(), api, has_tools, tokenizer },
            |record| {
                let mut record = record.copied().unwrap_or_default();
                record.add(agrees, text_bytes, tokens);
                record
            },
        );
        Some(())
    }

    fn record(&self, subject: &Subject, agrees: Option<bool>, text_bytes: u32, tokens: u32) {
        let mut is_news = false;
        self.records.update(subject.clone(), |record| {
            let before = record.copied().unwrap_or_default();
            let mut record = before;
            record.add(agrees, text_bytes, tokens);
            let is_first_length = before.lengths.is_none() && text_bytes > 0;
            let is_due = before.published_at.is_none_or(|at| at.elapsed() >= REPEAT_INTERVAL);
            is_news = is_first_length || is_due || record.recent_differences() != before.recent_differences();
            if is_news {
                record.published_at = Some(Instant::now());
            }
            record
        });
        if is_news {
            let Subject { ref tenant, ref model, api, has_tools, tokenizer } = *subject;
            self.outbox.publish_deferred(tenant, || {
                let (model, api) = (model.to_string(), api.to_owned());
                Kind::TokenObservation(TokenObservation {
                    model,
                    api,
                    tokenizer,
                    agrees,
                    text_bytes,
                    tokens,
                    has_tools,
                })
            });
        }
    }
}
