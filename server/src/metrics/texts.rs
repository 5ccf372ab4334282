//! Metrics of the work on texts: tokenized prompts and rendered templates.

use crate::metrics::family::counters_by;
use prefixd_tokenizer::TokenizeError;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Results of tokenizing the prompt text of a lookup, and their labels. `None` is success.
const TOKENIZATIONS: [(Option<TokenizeError>, &str); 6] = [
    (None, "ok"),
    (Some(TokenizeError::UnknownModel), "unknown_model"),
    (Some(TokenizeError::TooLong), "too_long"),
    (Some(TokenizeError::TooMany), "too_many"),
    (Some(TokenizeError::Late), "late"),
    (Some(TokenizeError::Failed), "failed"),
];

/// Result of RenderTemplate.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum RenderResult {
    /// Rendered.
    Ok,
    /// The tenant has no such template.
    NotFound,
    /// The template can't be rendered with these variables.
    Error,
}

impl RenderResult {
    const ALL: [Self; 3] = [Self::Ok, Self::NotFound, Self::Error];

    /// Reason code of the response.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::NotFound => "TEMPLATE_NOT_FOUND",
            Self::Error => "RENDER_ERROR",
        }
    }
}

/// Counters of the work on texts.
#[derive(Debug, Default)]
pub struct TextCounters {
    tokenizations: [AtomicU64; TOKENIZATIONS.len()],
    renderings: [AtomicU64; RenderResult::ALL.len()],
}

impl TextCounters {
    /// Counts the tokenization of a lookup's prompt, with its error if it failed.
    pub fn record_tokenization(&self, error: Option<TokenizeError>) {
        if let Some(position) = TOKENIZATIONS.iter().position(|(result, _)| *result == error) {
            self.tokenizations[position].fetch_add(1, Relaxed);
        }
    }

    /// Counts a call of RenderTemplate.
    pub fn record_rendering(&self, result: RenderResult) {
        self.renderings[result as usize].fetch_add(1, Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let labels = TOKENIZATIONS.into_iter().map(|(_, label)| label);
        let help = "Prompt texts of lookups by result of the tokenization";
        counters_by(encoder, "prefixd_tokenizations", help, "result", labels.zip(&self.tokenizations))?;

        let labels = RenderResult::ALL.into_iter().map(RenderResult::as_str);
        let help = "RenderTemplate calls by reason_code";
        counters_by(encoder, "prefixd_render_template_calls", help, "reason_code", labels.zip(&self.renderings))
    }
}
