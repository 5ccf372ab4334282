//! The queue of an engine whose prefills are ordered by their deadlines.

use crate::pick::engine::{EngineWork, Queued};
use crate::pick::input::{Deferral, MAX_UNPROVEN_TOKENS, Order, Request, RequestId};
use crate::pick::order::{LOOKAHEAD_TOKENS, Overtaken, SharedPrefix, deadline_us};
use hashbrown::HashSet;

impl EngineWork {
    /// Takes a prompt out of the queue, or records the progress of a prompt that is deferred already.
    pub(in crate::pick) fn defer(&mut self, now_us: u64, id: RequestId, deferral: Deferral, typical_token_time: f64) {
        if !self.deferred.has_room_for(id) {
            return;
        }
        if self.position(id).is_some() {
            let queued = self.withdraw(now_us, id);
            self.parked.extend(queued);
        } else if let Some(queued) = self.take_overdue(id) {
            self.parked.push(queued);
        }
        if let Some(timed) = self.deferred.set(now_us, id, deferral) {
            let expected = self.token_time.us_per_token(now_us, typical_token_time);
            self.token_time.add(now_us, timed.tokens, timed.took_us, expected);
            self.has_computed = true;
        }
    }

    /// Returns the rest of a deferred prompt to the queue.
    pub(in crate::pick) fn release(&mut self, now_us: u64, id: RequestId) {
        let Some(deferral) = self.deferred.remove(id) else { return };
        let Some(mut queued) = self.unpark(id) else { return };
        let was_sliced = deferral.repeated_tokens > 0;
        queued.remaining = deferral.remaining_tokens.min(MAX_UNPROVEN_TOKENS).into();
        queued.deadline_us = deferral.deadline_us;
        queued.sent_us = now_us;
        self.enqueue(now_us, queued, !was_sliced);
    }

    /// Estimated microseconds until the next part of a held prompt is due; 0 if it is due now.
    pub(in crate::pick) fn hold_us(&self, now_us: u64, id: RequestId, typical_token_time: f64) -> u64 {
        let Some(unsent) = self.deferred.unsent_before(now_us, id) else { return 0 };
        // With a guessed time per token, the engine could be idle while prompts are held.
        if !self.token_time.is_measured(now_us) {
            return 0;
        }
        let us_per_token = self.token_time.us_per_token(now_us, typical_token_time);
        if self.deferred.is_overdue(now_us, id) {
            return (unsent * us_per_token) as u64;
        }
        let in_engine =
            self.tokens_in_queue(now_us, us_per_token) + self.deferred.tokens_in_engine(now_us, us_per_token);
        let excess = (in_engine - f64::from(LOOKAHEAD_TOKENS)).max(0.0);
        ((unsent + excess) * us_per_token) as u64
    }

    /// The deferred prompt that has yet to compute a long prefix of a request.
    pub(in crate::pick) fn shared_prefix(&self, now_us: u64, request: &Request) -> Option<SharedPrefix> {
        if self.parked.is_empty() {
            return None;
        }
        let hashes: HashSet<u64> = request.prefixes.iter().map(|prefix| prefix.hash).collect();
        for earlier in self.parked.iter().map(|queued| &queued.assignment.request) {
            let shared = earlier.prefixes.iter().take_while(|prefix| hashes.contains(&prefix.hash)).last();
            let Some(shared) = shared.filter(|_| earlier.adapter == request.adapter) else { continue };
            let later_tokens = earlier.claim.tokens.max(earlier.tokens).saturating_sub(shared.tokens);
            let prefix = SharedPrefix { id: earlier.id, later_tokens };
            if self.deferred.missing_tokens(now_us, prefix) > LOOKAHEAD_TOKENS {
                return Some(prefix);
            }
        }
        None
    }

    /// The work that a request with `tokens` uncached tokens would overtake. Its deadline counts from `start_us`.
    pub(in crate::pick) fn overtaken(
        &self,
        now_us: u64,
        start_us: u64,
        tokens: u32,
        typical_token_time: f64,
        order: Order,
    ) -> Overtaken {
        if order == Order::Unchanged {
            return Overtaken::default();
        }
        let deadline_us = deadline_us(start_us, tokens, typical_token_time);
        let mut overtaken = self.deferred.overtaken(now_us, deadline_us, typical_token_time);
        for queued in self.queue.range(self.position_for(deadline_us, order)..) {
            overtaken.prompts += 1.0;
            overtaken.tokens += queued.remaining;
        }
        overtaken
    }

    /// Position in the queue for a prompt with this deadline. The first prompt has begun, and is never interrupted.
    pub(super) fn position_for(&self, deadline_us: u64, order: Order) -> usize {
        if order != Order::Priority {
            return self.queue.len();
        }
        let later = self.queue.iter().skip(1).rev().take_while(|queued| queued.deadline_us > deadline_us);
        self.queue.len() - later.count()
    }

    pub(super) fn unpark(&mut self, id: RequestId) -> Option<Queued> {
        let position = self.parked.iter().position(|queued| queued.assignment.request.id == id)?;
        Some(self.parked.swap_remove(position))
    }
}
