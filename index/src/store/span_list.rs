//! Builds the list of [spans](crate::store::span) of one replica in a [slab](crate::store::slab): cuts new blocks into
//! spans, and joins neighbours that one span can describe.

use crate::block_hash::Block;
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

/// Splits `blocks`, which start at `position`, into spans, and calls `each` with them. Within a span, the token counts
/// rise by a constant step, or are equal while the hashes fall. The last entry of a span is therefore always the first
/// to be evicted.
pub(super) fn cut_into_spans(
    slot: u32,
    position: u32,
    blocks: &[Block<'_>],
    attributes: EntryAttributes,
    mut each: impl FnMut(Span),
) {
    let EntryAttributes { seen_us, tier, accesses } = attributes;
    let mut start = position;
    let mut rest = blocks;
    while let [Block { tokens, .. }, ..] = *rest {
        let mut span = Span { slot, start, end: start + 1, seen_us, tier, accesses, base: tokens, step: 0 };
        let mut steps = rest.windows(2).map(|pair| step_between(pair[0], pair[1]));
        if let Some(step) = steps.next().flatten()
            && let Some(base) = base_tokens(tokens, step, start)
        {
            let equal_steps = 1 + steps.take_while(|&next| next == Some(step)).count();
            span = Span { end: span.end + equal_steps as u32, base, step, ..span };
        }
        each(span);
        start = span.end;
        rest = &rest[span.len() as usize..];
    }
}

/// Returns the rise of the token count from one block to the next, if both may share a span.
#[inline]
fn step_between(previous: Block<'_>, next: Block<'_>) -> Option<i32> {
    let step = next.tokens.checked_sub(previous.tokens)?;
    let keeps_eviction_order = step > 0 || (step == 0 && next.hash < previous.hash);
    keeps_eviction_order.then_some(step)
}

/// Extrapolates the token count `tokens` at position `at` to position 0. Returns `None` on overflow.
fn base_tokens(tokens: i32, step: i32, at: u32) -> Option<i32> {
    tokens.checked_sub(step.checked_mul(i32::try_from(at).ok()?)?)
}

/// Appends `span` to `new`. Where it overlaps the `old` spans, it is split and takes their access counts. `old`
/// must be sorted by position.
pub(super) fn push_keeping_accesses(span: &Span, old: &[Span], new: &mut Vec<Span>) {
    let mut rest_start = span.start;
    for overlap in old.iter().filter_map(|old| old.part_in(span.range())) {
        if rest_start < overlap.start {
            new.push(span.with_range(rest_start, overlap.start));
        }
        new.push(Span { accesses: overlap.accesses, ..span.with_range(overlap.start, overlap.end) });
        rest_start = overlap.end;
    }
    new.extend(span.part_from(rest_start));
}

/// Joins neighbouring spans that one span can represent. `spans` must be sorted by position, and none may be empty.
pub(super) fn join(slab: &Slab<'_>, spans: &mut Vec<Span>) {
    spans.dedup_by(|next, last| match joined(slab, last, next) {
        Some(both) => {
            *last = both;
            true
        }
        None => false,
    });
}

/// Returns one span with the entries of `left` and `right`, if the rules of [`cut_into_spans`] allow it.
fn joined(slab: &Slab<'_>, left: &Span, right: &Span) -> Option<Span> {
    let attributes = |span: &Span| (span.slot, span.seen_us, span.tier, span.accesses);
    if left.end != right.start || attributes(left) != attributes(right) {
        return None;
    }
    let step = right.tokens(right.start).checked_sub(left.tokens(left.last_position()))?;
    let has_step = |span: &Span| span.len() == 1 || span.step == step;
    if step < 0 || !has_step(left) || !has_step(right) {
        return None;
    }
    // With equal token counts, the hashes must fall to keep the eviction order.
    if step == 0 && *slab.hash(right.start) >= *slab.hash(left.last_position()) {
        return None;
    }
    let base = base_tokens(left.tokens(left.start), step, left.start)?;
    Some(Span { base, step, ..left.with_range(left.start, right.end) })
}
