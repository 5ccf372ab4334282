//! Builds the list of spans of one replica in a slab: cuts new blocks into spans, and joins neighbours that one span
//! can describe.

use crate::store::slab::Slab;
use crate::store::span::Span;

/// Attributes that all entries of one write share.
#[derive(Copy, Clone, Debug)]
pub(crate) struct EntryAttributes {
    pub(crate) seen_us: u64,
    pub(crate) tier: i32,
    /// Access count of new entries; existing ones keep theirs.
    pub(crate) accesses: u32,
}

/// Hash and cumulative token count of a block.
pub(crate) type Block<'h> = (&'h [u8], i32);

/// Splits blocks into spans. Within a span, token counts rise by a constant step, or are equal while hashes fall; so
/// its last position is the first in eviction order.
pub(super) fn cut_into_spans(
    slot: u32,
    position: u32,
    blocks: &[Block<'_>],
    attributes: EntryAttributes,
    mut each: impl FnMut(Span),
) {
    let mut begin = 0;
    while let Some(&(_, first)) = blocks.get(begin) {
        let step_to = |at: usize| {
            let (hash, tokens) = *blocks.get(at)?;
            let (before, was) = *blocks.get(at - 1)?;
            let step = tokens.checked_sub(was)?;
            (step > 0 || (step == 0 && hash < before)).then_some(step)
        };
        let start = position + begin as u32;
        let step = step_to(begin + 1).filter(|step| base(first, *step, start).is_some());
        let mut end = begin + 1;
        if let Some(step) = step {
            while step_to(end) == Some(step) {
                end += 1;
            }
        }
        let step = step.unwrap_or(0);
        each(Span {
            slot,
            start,
            end: position + end as u32,
            seen_us: attributes.seen_us,
            tier: attributes.tier,
            accesses: attributes.accesses,
            base: base(first, step, start).unwrap_or(first),
            step,
        });
        begin = end;
    }
}

/// Token count at position 0, if it is `tokens` at position `at`.
fn base(tokens: i32, step: i32, at: u32) -> Option<i32> {
    tokens.checked_sub(step.checked_mul(i32::try_from(at).ok()?)?)
}

/// Adds a new span, split so that existing entries keep their access counts.
pub(super) fn push_keeping_accesses(piece: &Span, old: &[Span], new: &mut Vec<Span>) {
    let mut from = piece.start;
    for span in old.iter().filter(|span| span.end > piece.start && span.start < piece.end) {
        let (low, high) = (span.start.max(piece.start), span.end.min(piece.end));
        new.extend((from < low).then(|| piece.cut(from, low)));
        new.push(Span { accesses: span.accesses, ..piece.cut(low, high) });
        from = high;
    }
    new.extend((from < piece.end).then(|| piece.cut(from, piece.end)));
}

/// Joins neighbouring spans that one span can represent.
pub(super) fn join(slab: &Slab<'_>, spans: &mut Vec<Span>) {
    spans.dedup_by(|next, last| match joined(slab, last, next) {
        Some(both) => {
            *last = both;
            true
        }
        None => false,
    });
}

fn joined(slab: &Slab<'_>, left: &Span, right: &Span) -> Option<Span> {
    let attributes = |span: &Span| (span.slot, span.seen_us, span.tier, span.accesses);
    if left.end != right.start || attributes(left) != attributes(right) {
        return None;
    }
    let step = right.tokens(right.start).checked_sub(left.tokens(left.end - 1))?;
    let has_step = |span: &Span| span.len() == 1 || span.step == step;
    if step < 0 || !has_step(left) || !has_step(right) {
        return None;
    }
    if step == 0 && *slab.hash(right.start) >= *slab.hash(left.end - 1) {
        return None;
    }
    let base = base(left.tokens(left.start), step, left.start)?;
    Some(Span { base, step, ..left.cut(left.start, right.end) })
}
