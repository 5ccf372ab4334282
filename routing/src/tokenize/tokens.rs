//! The tokens of one sequence.

use crate::request::prompt::Truncation;
use prefixd_index::fingerprint::Media;
use std::sync::Arc;

/// `<|start|>system<|message|>` in the vocabulary of gpt-oss, whose prompts vLLM renders with code instead of the
/// template.
const HARMONY_START: [u32; 3] = [200_006, 17_360, 200_008];

/// Token ids of a sequence, or of its beginning.
#[derive(Clone, Debug)]
pub(crate) struct Tokens {
    pub(crate) ids: Arc<[u32]>,
    /// Images and the like, in their order.
    pub(crate) media: Vec<Media>,
    /// False if `ids` has only the beginning.
    pub(crate) is_complete: bool,
    /// True if these are the ids that the engine computes.
    pub(crate) is_exact: bool,
}

impl Tokens {
    /// The exact ids of a whole text.
    pub(crate) fn exact(ids: Arc<[u32]>) -> Self {
        Self { ids, media: Vec::new(), is_complete: true, is_exact: true }
    }

    /// Ids that a chat template gave, which may not be how the engine renders this chat.
    pub(super) fn of_template(ids: Arc<[u32]>, is_complete: bool, is_faithful: bool) -> Self {
        let is_exact = is_complete && is_faithful && !ids.starts_with(&HARMONY_START);
        Self { ids, media: Vec::new(), is_complete, is_exact }
    }

    /// Cuts the ids as the engine does. They are no longer exact if that depends on its settings.
    pub(crate) fn truncated(mut self, truncation: Option<Truncation>) -> Self {
        let Some(Truncation { max_tokens, cuts_left }) = truncation else { return self };
        let excess = self.ids.len().saturating_sub(max_tokens.unwrap_or(usize::MAX));
        self.is_exact &= max_tokens.is_some() && (excess == 0 || cuts_left.is_some());
        if excess > 0 {
            let start = if cuts_left == Some(false) { 0 } else { excess };
            self.ids = self.ids[start..][..self.ids.len() - excess].into();
        }
        self
    }
}
