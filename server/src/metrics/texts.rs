//! Metrics of the work on texts: tokenized prompts and rendered templates.

use crate::metrics::sample::counters;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Result of tokenizing the prompt text of a lookup.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Tokenization {
    /// The lookup got its token ids.
    Ok,
    /// The node has no tokenizer for the model.
    UnknownModel,
    /// The text is longer than --max-prompt-bytes.
    TooLong,
    /// There were already --max-tokenizations.
    TooMany,
    /// The deadline passed.
    Late,
    /// The chat template or the tokenizer refused the text.
    Failed,
}

/// Result of RenderTemplate.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Rendering {
    /// Rendered.
    Ok,
    /// The tenant has no such template.
    NotFound,
    /// The template can't be rendered with these variables.
    Error,
}

impl Tokenization {
    const ALL: [(Self, &str); 6] = [
        (Self::Ok, "ok"),
        (Self::UnknownModel, "unknown_model"),
        (Self::TooLong, "too_long"),
        (Self::TooMany, "too_many"),
        (Self::Late, "late"),
        (Self::Failed, "failed"),
    ];
}

impl Rendering {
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
    tokenizations: [AtomicU64; Tokenization::ALL.len()],
    renderings: [AtomicU64; Rendering::ALL.len()],
}

impl TextCounters {
    /// Counts the prompt text of a lookup.
    pub fn record_tokenization(&self, result: Tokenization) {
        if let Some(counter) = self.tokenizations.get(result as usize) {
            counter.fetch_add(1, Relaxed);
        }
    }

    /// Counts a call of RenderTemplate.
    pub fn record_rendering(&self, result: Rendering) {
        if let Some(counter) = self.renderings.get(result as usize) {
            counter.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let tokenizations = Tokenization::ALL.into_iter().zip(&self.tokenizations);
        counters(
            encoder,
            "prefixd_tokenizations",
            "Prompt texts of lookups by result of the tokenization",
            tokenizations.map(|((_, result), n)| ([("result", result)], n.load(Relaxed))),
        )?;
        let renderings = Rendering::ALL.into_iter().zip(&self.renderings);
        counters(
            encoder,
            "prefixd_render_template_calls",
            "RenderTemplate calls by reason_code",
            renderings.map(|(result, n)| ([("reason_code", result.as_str())], n.load(Relaxed))),
        )
    }
}
