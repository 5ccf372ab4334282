//! Records the token counts of the entries that the writer adds and removes. `apply` infers block sizes from them.

use crate::fingerprint;
use crate::period;
use crate::store::positions::PositionRange;
use crate::store::span::Span;

/// Highest token count that is recorded. It covers two blocks of 4,096 tokens, and limits the memory of a histogram.
pub(crate) const MAX_RECORDED_TOKENS: u32 = 8_192;

/// Token counts of the entries that were added and removed since the last [`TokenChanges::clear`]. An entry that was
/// reported again is in both lists. Left out are:
///
/// - hashes that can't be fingerprints because of their length, since no lookup by token ids matches them;
/// - entries of registered engines, whose block size is known (a bit of the last-seen time marks them);
/// - token counts below 1 or above [`MAX_RECORDED_TOKENS`].
#[derive(Default)]
pub(crate) struct TokenChanges {
    pub(crate) added: Vec<u32>,
    pub(crate) removed: Vec<u32>,
}

impl TokenChanges {
    /// Records that the spans `new` have replaced `old` in a range of a slab's positions. `width` is the length
    /// of the slab's hashes in bytes.
    pub(super) fn record(&mut self, width: u32, range: PositionRange, old: &[Span], new: &[Span]) {
        if width as usize == fingerprint::HASH_BYTES {
            push_token_counts(&mut self.removed, old, range);
            push_token_counts(&mut self.added, new, range);
        }
    }

    /// Empties both lists.
    pub(crate) fn clear(&mut self) {
        self.added.clear();
        self.removed.clear();
    }
}

fn push_token_counts(list: &mut Vec<u32>, spans: &[Span], range: PositionRange) {
    for span in spans.iter().filter(|span| !period::is_registered(span.seen_us)) {
        let Some(overlap) = span.range().intersection(range) else { continue };
        for position in overlap.iter() {
            if let Ok(tokens) = u32::try_from(span.tokens(position))
                && (1..=MAX_RECORDED_TOKENS).contains(&tokens)
            {
                list.push(tokens);
            }
        }
    }
}
