//! Infers how far a replica has got with its queue of prompts.
//!
//! Only the first prompt is assumed to be in progress. If its prefill is *visible*, the index shows each block as it is
//! computed, and a prompt without progress is eventually *lost*. Otherwise the prefill is assumed to take its estimated
//! time.

use crate::pick::replica::{Queued, ReplicaWork, TRANSIT_US};

/// Shortest interval at which the index is searched for progress.
const PROGRESS_INTERVAL_US: u64 = 10_000;
/// A prompt is lost if no request waits in the engine and no block appears for `LOST_US`, plus `LOST_US_PER_TOKEN` for
/// each remaining token. The engine has probably rejected it.
const LOST_US: u64 = 3_000_000;
const LOST_US_PER_TOKEN: f64 = 50.0;
/// Age at which a prompt without progress is lost even if requests wait in the engine.
const EXPIRE_US: u64 = 100_000_000;
/// Age at which an overdue prompt is forgotten.
const OVERDUE_LIMIT_US: u64 = 600_000_000;

impl ReplicaWork {
    /// Removes the prompts that are computed or lost, and updates the progress of the first remaining prompt.
    /// `is_cached` returns whether the index shows a block of an adapter on this replica.
    pub(in crate::pick) fn advance(
        &mut self,
        now_us: u64,
        typical_token_time: f64,
        is_cached: impl Fn(&str, u64) -> bool,
    ) {
        if now_us < self.checked_us + PROGRESS_INTERVAL_US {
            return;
        }
        let previous_check_us = std::mem::replace(&mut self.checked_us, now_us);
        self.sent_prefixes.expire(now_us);
        self.sent_prefixes.forget_indexed(&is_cached);
        while self.overdue.back().is_some_and(|oldest| now_us > oldest.sent_us + OVERDUE_LIMIT_US) {
            self.overdue.pop_back();
        }
        // These prompts have overtaken the first prompt, which the engine may have rejected.
        while self.queue.get(1).is_some_and(|second| second.is_computed(&is_cached))
            && self.queue.front().is_some_and(|first| !first.is_computed(&is_cached))
        {
            self.dequeue(1, now_us);
        }

        let us_per_token = self.token_time.us_per_token(now_us, typical_token_time);
        while let Some(first) = self.queue.front() {
            let active_us = self.progress_us.max(first.sent_us);
            if !first.is_visible() {
                let estimated_end_us = active_us + (first.remaining * us_per_token) as u64;
                if now_us < estimated_end_us {
                    return;
                }
                if let Some(first) = self.dequeue(0, estimated_end_us) {
                    self.add_overdue(first);
                }
                continue;
            }

            // New blocks have appeared at an unknown time since the previous check.
            let appeared_us = now_us.midpoint(previous_check_us.max(first.sent_us));
            let request = &first.assignment.request;
            let cached_prefixes = request.prefixes.partition_point(|prefix| is_cached(&request.adapter, prefix.hash));
            let indexed_tokens = request.prefixes[..cached_prefixes].last().map_or(0, |prefix| prefix.tokens);
            if cached_prefixes == request.prefixes.len() {
                self.complete_first(now_us, appeared_us, typical_token_time);
            } else if indexed_tokens > first.indexed_tokens {
                self.record_progress_of_first(appeared_us, indexed_tokens);
                return;
            } else if self.is_lost(now_us, active_us, first) {
                self.lose_first(now_us, cached_prefixes > 0);
            } else {
                return;
            }
        }
    }

    /// Removes the first prompt, whose last block appeared in the index at `appeared_us`.
    fn complete_first(&mut self, now_us: u64, appeared_us: u64, typical_token_time: f64) {
        let Some(first) = self.dequeue(0, appeared_us) else { return };
        self.record_prefill(now_us, appeared_us, &first, typical_token_time);
        self.sent_prefixes.forget(first.id());
        self.has_computed = true;
    }

    /// Records that the index has shown `indexed_tokens` leading tokens of the first prompt since `appeared_us`.
    fn record_progress_of_first(&mut self, appeared_us: u64, indexed_tokens: u32) {
        let Some(first) = self.queue.front_mut() else { return };
        let request = &first.assignment.request;
        let hashed_tokens = request.prefixes.last().map_or(0, |last| last.tokens);
        let missing_tokens = f64::from(hashed_tokens.max(request.tokens).saturating_sub(indexed_tokens));
        // The assignment counts only the beginning of a very long prompt, and omits the tokens of a pull that may have
        // failed. In no other case can the remaining tokens grow.
        let may_be_underestimated = hashed_tokens > request.tokens || first.assignment.pulls;
        let was_underestimated = may_be_underestimated && missing_tokens > first.remaining;
        let remaining = if was_underestimated { missing_tokens } else { missing_tokens.min(first.remaining) };

        self.remaining += remaining - first.remaining;
        first.remaining = remaining;
        first.indexed_tokens = indexed_tokens;
        self.progress_us = appeared_us;
        self.has_computed = true;
        if was_underestimated {
            self.cancel_timing_from(0);
        }
    }

    /// True if the engine is probably not working on the first prompt, which has shown no progress since `active_us`.
    fn is_lost(&self, now_us: u64, active_us: u64, first: &Queued) -> bool {
        if now_us > first.sent_us + EXPIRE_US {
            return true;
        }
        let is_late = now_us > active_us + LOST_US + (first.remaining * LOST_US_PER_TOKEN) as u64;
        match self.valid_report(now_us) {
            Some(report) if report.is_idle() => report.reported_us > active_us + TRANSIT_US,
            Some(report) => report.waiting_requests == 0 && is_late,
            None => is_late,
        }
    }

    /// Moves the first prompt to the overdue prompts, as lost. `has_begun` is true if the index shows a part of it.
    fn lose_first(&mut self, now_us: u64, has_begun: bool) {
        let Some(first) = self.queue.front() else { return };
        let lost = Queued { timed_tokens: None, is_lost: true, ..first.clone() };
        let progress_us = self.progress_us;
        if has_begun {
            self.withdraw(now_us, lost.id());
        } else {
            self.has_lost_request = true;
            self.take_back(now_us, lost.id(), 0);
        }
        // Losing a prompt is no progress: the next prompt has waited just as long.
        self.progress_us = progress_us;
        self.add_overdue(lost);
    }
}
