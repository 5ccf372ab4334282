//! Shortest remaining prefill first, with aging. See docs/schedule-prefills.md.
//!
//! Each prompt has a *deadline*: its arrival, plus a delay that grows with the time that its remaining prefill takes.
//! The earliest deadline goes first. After a prompt's deadline, only short prompts overtake it, and only for a grace
//! period. A prompt is *deferred* while the proxy sends it in slices, or holds it for other slices. Its origin publishes its deadline, so
//! that all nodes keep the same order.

use crate::pick::input::{Deferral, RequestId};

/// Time for which a prompt can be overtaken, as a multiple of the time for its remaining prefill.
const DELAY_FACTOR: f64 = 20.0;
/// Limits of the tokens that count for that time, and of the time itself. Long prompts therefore keep the order of
/// their arrival: among them, shortest first would gain little and lengthen the longest waits.
const MAX_DELAY_TOKENS: u32 = 8_192;
const MAX_DELAY_US: f64 = 30e6;
/// Time after its deadline for which a sliced prompt still yields to prompts that are shorter than a slice.
const GRACE_US: u64 = 30_000_000;
/// Usual number of new tokens in a slice.
pub(crate) const SLICE_TOKENS: u32 = 4_096;
/// Fewest uncached tokens of a prompt that is sliced.
pub(crate) const MIN_SLICED_TOKENS: u32 = SLICE_TOKENS * 3 / 2;
/// A held prompt is released when this many tokens remain on the engine, so that the engine is never idle. Shorter
/// prompts aren't held.
pub(crate) const LOOKAHEAD_TOKENS: u32 = 2_048;
/// Maximum number of parts of a prompt that an engine has at once: the part in progress, and the next one.
pub(crate) const MAX_PARTS_IN_FLIGHT: usize = 2;
/// Time without a finished slice after which a prompt no longer holds others back.
const STALL_US: u64 = 5_000_000;
/// Maximum number of deferred prompts of an engine. Further prompts aren't held.
const MAX_DEFERRED: usize = 256;

impl Deferral {
    fn tokens_in_engine(self) -> f64 {
        self.remaining_tokens.saturating_sub(self.unsent_tokens).into()
    }
}

/// The deadline of a prompt, given its arrival time and the tokens left to compute.
pub(crate) fn deadline_us(arrived_us: u64, remaining_tokens: u32, us_per_token: f64) -> u64 {
    let delay_us = DELAY_FACTOR * f64::from(remaining_tokens.min(MAX_DELAY_TOKENS)) * us_per_token;
    arrived_us.saturating_add(delay_us.min(MAX_DELAY_US) as u64)
}

/// The deadline of a slice that is sent now, given the deadline of its prompt. A prefill may last much longer than it
/// can be delayed, and short prompts must not wait for all of it.
pub(crate) fn slice_deadline_us(now_us: u64, prompt_deadline_us: u64, us_per_token: f64) -> u64 {
    let as_new_prompt_us = deadline_us(now_us, SLICE_TOKENS, us_per_token);
    as_new_prompt_us.clamp(prompt_deadline_us, prompt_deadline_us.saturating_add(GRACE_US))
}

/// The prompts that a new prompt would overtake.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Overtaken {
    pub(super) prompts: f64,
    /// Their tokens that the new prompt needn't wait for.
    pub(super) tokens: f64,
}

/// A number of tokens that an engine has computed in a time.
pub(super) struct Timed {
    pub(super) tokens: f64,
    pub(super) took_us: u64,
}

#[derive(Debug)]
struct Entry {
    id: RequestId,
    deferral: Deferral,
    changed_us: u64,
}

/// An earlier, deferred prompt whose beginning a request expects to find in the cache.
#[derive(Copy, Clone, Debug)]
pub(crate) struct SharedPrefix {
    pub(super) id: RequestId,
    /// Tokens of that prompt after the shared prefix.
    pub(super) later_tokens: u32,
}

/// The deferred prompts of one engine.
#[derive(Debug, Default)]
pub(super) struct DeferredPrompts {
    prompts: Vec<Entry>,
    /// When the engine last finished a slice, or received a slice while none was in flight.
    progress_us: u64,
    /// Tokens of other prompts that the engine has computed since.
    pub(super) other_tokens: f64,
    /// Increase of [`Deferral::repeated_tokens`] since this field was last reset.
    pub(super) repeated_tokens: u64,
}

impl DeferredPrompts {
    /// True if the prompt is deferred already, or another prompt can be.
    pub(super) fn has_room_for(&self, id: RequestId) -> bool {
        self.prompts.len() < MAX_DEFERRED || self.get(id).is_some()
    }

    /// Sets the state of a prompt. If a slice has finished, returns the work since the previous slice.
    pub(super) fn set(&mut self, now_us: u64, id: RequestId, deferral: Deferral) -> Option<Timed> {
        let had_slices = self.in_engine() > 0;
        let before = self.remove(id).unwrap_or_default();
        self.prompts.push(Entry { id, deferral, changed_us: now_us });
        self.repeated_tokens += deferral.repeated_tokens.saturating_sub(before.repeated_tokens);
        let computed = before.remaining_tokens.saturating_sub(deferral.remaining_tokens);
        if had_slices && computed == 0 {
            return None;
        }
        let tokens = f64::from(computed) + std::mem::take(&mut self.other_tokens);
        let took_us = now_us.saturating_sub(std::mem::replace(&mut self.progress_us, now_us));
        had_slices.then_some(Timed { tokens, took_us })
    }

    pub(super) fn remove(&mut self, id: RequestId) -> Option<Deferral> {
        let position = self.prompts.iter().position(|entry| entry.id == id)?;
        Some(self.prompts.swap_remove(position).deferral)
    }

    /// Number of the prompts of which the engine has a slice.
    pub(super) fn in_engine(&self) -> usize {
        self.all().filter(|deferral| deferral.tokens_in_engine() > 0.0).count()
    }

    /// Estimate of the tokens that the engine has yet to compute for the slices that it has.
    pub(super) fn tokens_in_engine(&self, now_us: u64, us_per_token: f64) -> f64 {
        let sent: f64 = self.active(now_us).map(|entry| entry.deferral.tokens_in_engine()).sum();
        let computed = now_us.saturating_sub(self.progress_us) as f64 / us_per_token - self.other_tokens;
        (sent - computed.max(0.0)).max(0.0)
    }

    /// Estimate of all tokens that the engine has yet to compute for these prompts.
    pub(super) fn remaining_tokens(&self, now_us: u64, us_per_token: f64) -> f64 {
        let unsent: f64 = self.all().map(|deferral| f64::from(deferral.unsent_tokens)).sum();
        unsent + self.tokens_in_engine(now_us, us_per_token)
    }

    /// The most remaining tokens of a prompt of which the engine has a slice.
    pub(super) fn longest_prefill(&self) -> u32 {
        let begun = self.all().filter(|deferral| deferral.tokens_in_engine() > 0.0);
        begun.map(|deferral| deferral.remaining_tokens).max().unwrap_or(0)
    }

    /// The work that a prompt with this deadline would overtake.
    pub(super) fn overtaken(&self, now_us: u64, deadline_us: u64, us_per_token: f64) -> Overtaken {
        let mut overtaken = Overtaken::default();
        for deferral in self.all() {
            if slice_deadline_us(now_us, deferral.deadline_us, us_per_token) > deadline_us {
                overtaken.prompts += 1.0;
                overtaken.tokens += f64::from(deferral.unsent_tokens);
            }
        }
        overtaken
    }

    /// True if the deadline of a deferred prompt has passed.
    pub(super) fn is_overdue(&self, now_us: u64, id: RequestId) -> bool {
        self.get(id).is_some_and(|own| now_us >= own.deadline_us)
    }

    /// Unsent tokens of the prompts that go before a prompt; `None` if the prompt isn't deferred, or its grace period
    /// has ended.
    pub(super) fn unsent_before(&self, now_us: u64, id: RequestId) -> Option<f64> {
        let own = self.get(id).filter(|own| now_us < own.deadline_us.saturating_add(GRACE_US))?;
        let mut tokens = 0.0;
        for Entry { id: other_id, deferral: other, .. } in self.active(now_us) {
            if (other.deadline_us, *other_id) < (own.deadline_us, id) {
                tokens += f64::from(other.unsent_tokens);
            }
        }
        Some(tokens)
    }

    /// Tokens of a shared prefix that its prompt has yet to compute; 0 if that prompt isn't deferred, or has stalled.
    pub(super) fn missing_tokens(&self, now_us: u64, prefix: SharedPrefix) -> u32 {
        let entry = self.active(now_us).find(|entry| entry.id == prefix.id);
        entry.map_or(0, |entry| entry.deferral.remaining_tokens.saturating_sub(prefix.later_tokens))
    }

    /// The prompts whose slices haven't stalled.
    fn active(&self, now_us: u64) -> impl Iterator<Item = &Entry> {
        self.prompts
            .iter()
            .filter(move |entry| entry.deferral.tokens_in_engine() == 0.0 || now_us < entry.changed_us + STALL_US)
    }

    fn get(&self, id: RequestId) -> Option<Deferral> {
        self.prompts.iter().find(|entry| entry.id == id).map(|entry| entry.deferral)
    }

    fn all(&self) -> impl Iterator<Item = Deferral> {
        self.prompts.iter().map(|entry| entry.deferral)
    }
}
