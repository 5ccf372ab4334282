//! Ledger queries that decide the order of prefills.

use crate::pick::input::{Candidate, Claim, Order};
use crate::pick::ledger::Ledger;
use std::sync::Arc;

/// Fewest short requests that must be expected at a replica during a prefill for it to be held.
const MIN_EXPECTED_REQUESTS: f64 = 0.05;
/// Least ratio of its length to theirs. Reordering prompts of similar lengths gains less than it costs.
const MIN_LENGTH_RATIO: f64 = 2.0;

impl Ledger {
    /// Microseconds for a token on a typical replica in the pool of a replica.
    pub(crate) fn token_time_of_pool(&mut self, now_us: u64, replica: &str) -> f64 {
        self.typical_token_time(now_us, self.pool_of(Some(replica)))
    }

    /// True if several keys or priorities compete for a pool.
    pub(super) fn is_shared(&self, now_us: u64, pool: u64, claim: &Claim) -> bool {
        claim.has_rivals || self.pools.get(&pool).is_some_and(|pool| pool.keys.are_several(now_us))
    }

    /// The time from which the deadline of a request counts in its replica. In a shared pool, the wait in the queue
    /// doesn't count, since an old backlog would overtake the requests that the queue has put first.
    pub(crate) fn deadline_start_us(&self, sent_us: u64, replica: &str, claim: &Claim) -> u64 {
        if claim.waited_us == 0 || self.is_shared(sent_us, self.pool_of(Some(replica)), claim) {
            return sent_us;
        }
        claim.arrived_us(sent_us)
    }

    /// True if a request doesn't yield to shorter prompts, because of its priority or of another key's backlog.
    pub(crate) fn has_precedence(&self, now_us: u64, replica: &str, claim: &Claim) -> bool {
        let pool = self.pools.get(&self.pool_of(Some(replica)));
        claim.priority > 0 || pool.is_some_and(|pool| pool.keys.passes_backlogs(now_us, claim.client))
    }

    /// True if a short request is likely enough to arrive at a replica while it computes `tokens` tokens, and
    /// would find room there. A prompt that yields must otherwise queue for a slot or for memory again.
    pub(super) fn would_yielding_help(&mut self, now_us: u64, replica: &str, tokens: u32) -> bool {
        let pool = self.pool_of(Some(replica));
        let typical = self.pool(pool).statistics.typical(now_us);
        if self.replicas.get(replica).is_some_and(|replica| replica.capacity.is_full(now_us, &typical)) {
            return false;
        }
        let seconds = f64::from(tokens) * self.typical_token_time(now_us, pool) / 1e6;
        let replicas = self.replicas.values().filter(|replica| replica.pool == pool).count().max(1);
        let requests_per_second = self.pool(pool).short_requests.rate(now_us);
        let short_tokens = self.pool(pool).short_tokens.rate(now_us) / requests_per_second;
        let is_much_longer = f64::from(tokens) >= MIN_LENGTH_RATIO * short_tokens;
        is_much_longer && seconds * requests_per_second / replicas as f64 >= MIN_EXPECTED_REQUESTS
    }

    /// Without events, the cost counts only the beginning of a long prompt. The estimate that operators see for the
    /// chosen replica assumes that half of an unanswered prompt is left.
    pub(super) fn add_unseen_prefill_to_estimate(&mut self, chosen: &Candidate) {
        if !chosen.reports_cache
            && chosen.order == Order::Unchanged
            && let Some(replica) = self.replicas.get(&chosen.replica)
            && let Some(estimate) = self.estimates.first_mut()
        {
            estimate.queued_tokens = estimate.queued_tokens.max(replica.longest_prefill(false) / 2);
        }
    }

    /// The prompt tokens that were transferred to each decode replica through any node since the last call.
    pub(crate) fn take_repeated_tokens(&mut self) -> Vec<(Arc<str>, u64)> {
        let mut all = Vec::new();
        for (name, replica) in &mut self.replicas {
            let tokens = std::mem::take(&mut replica.repeated_tokens);
            if tokens > 0 {
                all.push((Arc::clone(name), tokens));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pick::tests::{Fleet, blocks, request};
    use crate::pick::{History, Request, RequestId};

    const NOW_US: u64 = 1_000_000;

    /// A ledger whose first replica takes 100 µs for a token.
    fn measured() -> Ledger {
        let mut ledger = Ledger::default();
        let history = History { token_time_weight: 1e9, token_time_product: 1e11, ..History::default() };
        ledger.merge_history(NOW_US, &Fleet::new(1).names[0], history);
        ledger
    }

    #[test]
    fn a_prompt_that_was_held_keeps_its_deadline_unless_the_pool_is_shared() {
        for (waited_us, has_rivals, expected_tokens) in
            [(0, false, 8_005), (20 * NOW_US, false, 16_010), (20 * NOW_US, true, 8_005)]
        {
            let ledger = &mut measured();
            let fleet = Fleet::new(1);
            for (number, length, waited_us) in [(1, 500, 0), (2, 500, waited_us), (3, 10, 0)] {
                let prompt = blocks(0, number, length);
                let mut request = request(&prompt);
                request.id.number = number;
                request.claim.waited_us = waited_us;
                request.claim.has_rivals = has_rivals;
                let mut candidates = fleet.candidates(&prompt);
                candidates[0].order = Order::Priority;
                ledger.choose(30 * NOW_US, &request, &candidates, fleet.is_cached());
            }
            assert_eq!(ledger.take_estimates()[0].queued_tokens, expected_tokens);
        }
    }

    #[test]
    fn a_long_prompt_does_not_yield_to_the_backlog_of_another_key() {
        for (backlog, expects_wait) in [(0, true), (100, false)] {
            let ledger = &mut measured();
            let fleet = Fleet::new(1);
            let mut offer = |client, number, length| {
                let prompt = blocks(0, number, length);
                let claim = Claim { client, digest: number, may_wait: true, ..Claim::default() };
                let request = Request { id: RequestId { origin: 0, number }, claim, ..request(&prompt) };
                let mut candidates = fleet.candidates(&prompt);
                candidates[0].order = Order::Held;
                ledger.pool(0).keys.wait(NOW_US, 1, backlog);
                ledger.admit(NOW_US, &request, &candidates, fleet.is_cached())
            };
            for number in 1..=10 {
                offer(1, number, 60).unwrap();
            }
            assert_eq!(offer(2, 11, 500).is_err(), expects_wait);
        }
    }
}
