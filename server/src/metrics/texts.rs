//! Metrics of tokenization and template rendering.

use crate::metrics::family::counters_by;
use prefixd_tokenizer::TokenizeError;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use strum::{EnumCount, VariantArray};

/// Result of RenderTemplate.
#[derive(Copy, Clone, Debug, PartialEq, Eq, EnumCount, VariantArray)]
pub enum RenderResult {
    /// Rendered.
    Ok,
    /// The tenant has no such template.
    NotFound,
    /// The template can't be rendered with these variables.
    Error,
}

impl RenderResult {
    /// Reason code of the response.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::NotFound => "TEMPLATE_NOT_FOUND",
            Self::Error => "RENDER_ERROR",
        }
    }
}

/// The `result` label of a tokenization.
#[derive(Copy, Clone, EnumCount, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum TokenizeResult {
    Ok,
    UnknownModel,
    TooLong,
    TooMany,
    Late,
    Failed,
}

/// Tokenizations and renderings by result.
#[derive(Debug, Default)]
pub struct TextCounters {
    tokenizations: [AtomicU64; TokenizeResult::COUNT],
    renderings: [AtomicU64; RenderResult::COUNT],
}

impl TextCounters {
    /// Counts the tokenization of a lookup's prompt.
    pub fn record_tokenization<T>(&self, result: &Result<T, TokenizeError>) {
        let label = match result {
            Ok(_) => TokenizeResult::Ok,
            Err(TokenizeError::UnknownModel) => TokenizeResult::UnknownModel,
            Err(TokenizeError::TooLong) => TokenizeResult::TooLong,
            Err(TokenizeError::TooMany) => TokenizeResult::TooMany,
            Err(TokenizeError::Late) => TokenizeResult::Late,
            Err(TokenizeError::Failed) => TokenizeResult::Failed,
        };
        self.tokenizations[label as usize].fetch_add(1, Relaxed);
    }

    /// Counts a call of RenderTemplate.
    pub fn record_rendering(&self, result: RenderResult) {
        self.renderings[result as usize].fetch_add(1, Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let labels = TokenizeResult::VARIANTS.iter().map(Into::into);
        let help = "Tokenizations for lookups by text: ok, unknown_model, too_long, too_many, late or failed";
        counters_by(encoder, "prefixd_tokenizations", help, "result", labels.zip(&self.tokenizations))?;

        let labels = RenderResult::VARIANTS.iter().copied().map(RenderResult::as_str);
        let help = "RenderTemplate calls";
        counters_by(encoder, "prefixd_render_template_calls", help, "reason_code", labels.zip(&self.renderings))
    }
}
