//! Ledger queries that decide the order of prefills.

use crate::pick::input::Claim;
use crate::pick::ledger::Ledger;

/// A prompt is held only if at least this many short requests are expected on its replica during its prefill.
const MIN_EXPECTED_REQUESTS: f64 = 0.05;
/// A prompt is held only if it is this many times as long as the mean short request. Reordering prompts of similar
/// lengths gains less than it costs.
const MIN_LENGTH_RATIO: f64 = 2.0;

impl Ledger {
    /// True if several API keys or priorities compete for a pool.
    pub(super) fn is_shared(&self, now_us: u64, pool: u64, claim: &Claim) -> bool {
        claim.has_rivals || self.pools.get(&pool).is_some_and(|pool| pool.keys.are_several(now_us))
    }

    /// True if a request doesn't yield to shorter prompts, because it has a priority or passes another key's backlog.
    pub(super) fn has_precedence(&self, now_us: u64, replica: &str, claim: &Claim) -> bool {
        let pool = self.pools.get(&self.pool_of(Some(replica)));
        claim.priority > 0 || pool.is_some_and(|pool| pool.keys.passes_backlogs(now_us, claim.client))
    }

    /// True if holding a prompt of `tokens` uncached tokens is likely to help: a much shorter request is expected on
    /// the replica during that prefill, and would find a slot and memory there. Holding doesn't help if other
    /// clients fill the engine's queue, or if the address may have several engines that compute prompts in parallel.
    pub(super) fn would_yielding_help(&mut self, now_us: u64, replica: &str, tokens: u32) -> bool {
        let pool = self.pool_of(Some(replica));
        let typical = self.pool(pool).statistics.typical(now_us);
        if let Some(replica) = self.replicas.get(replica) {
            let capacity = &replica.capacity;
            let has_other_clients = capacity.competing_requests(now_us) > 0.0;
            if capacity.is_full(now_us, &typical) || has_other_clients || capacity.has_partial_metrics(now_us) {
                return false;
            }
        }
        let prefill_seconds = f64::from(tokens) * self.typical_token_time(now_us, pool) / 1e6;
        let pool_size = self.pool(pool).size.max(1);
        let short_requests_per_second = self.pool(pool).short_requests.rate(now_us);
        let mean_short_tokens = self.pool(pool).short_tokens.rate(now_us) / short_requests_per_second;
        let expected_requests = prefill_seconds * short_requests_per_second / pool_size as f64;
        f64::from(tokens) >= MIN_LENGTH_RATIO * mean_short_tokens && expected_requests >= MIN_EXPECTED_REQUESTS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pick::tests::{Fleet, blocks, request};
    use crate::pick::{Assignment, Claim, HashedPrefix, History, Order, Request, RequestId};
    use std::sync::Arc;

    const NOW_US: u64 = 1_000_000;

    /// A ledger whose first replica takes 100 µs for a token.
    fn measured() -> Ledger {
        let mut ledger = Ledger::default();
        let history = History { token_time_weight: 1e9, token_time_product: 1e11, ..History::default() };
        ledger.merge_history(NOW_US, &Fleet::new(1).names[0], history);
        ledger
    }

    #[test]
    fn a_long_prompt_yields_only_to_proven_work_and_not_to_the_backlog_of_another_key() {
        for (backlog, reports_cache, expects_wait) in [(0, true, true), (100, true, false), (0, false, false)] {
            let ledger = &mut measured();
            let fleet = Fleet::new(1);
            let mut offer = |client, number, length| {
                let prompt = blocks(0, number, length);
                let claim = Claim { client, digest: number, may_wait: true, ..Claim::default() };
                let request = Request { id: RequestId { origin: 0, number }, claim, ..request(&prompt) };
                let mut candidates = fleet.candidates(&prompt);
                candidates[0].order = Order::Held;
                candidates[0].reports_cache = reports_cache;
                ledger.pool(0).keys.wait(NOW_US, 1, backlog);
                ledger.admit(NOW_US, &request, &candidates, fleet.is_cached())
            };
            for number in 1..=10 {
                offer(1, number, 60).unwrap();
            }
            assert_eq!(offer(2, 11, 500).is_err(), expects_wait);
        }
    }

    #[test]
    fn a_transferred_prompt_is_charged_to_its_decode_replica() {
        let outline = Arc::from([HashedPrefix { tokens: 4_000, hash: 1 }]);
        let claim = Claim { outline, tokens: 8_000, ..Claim::default() };
        let assignment = Assignment {
            request: Request { tokens: 8_000, claim, ..Request::default() },
            replica: "prefill".into(),
            decoder: Some("decode".into()),
            uncached: 8_000,
            pulls: false,
            reports_cache: false,
            capacity_tokens: 100_000,
            order: Order::Unchanged,
        };
        let mut ledger = Ledger::default();
        ledger.assign(NOW_US, assignment);
        assert_eq!(&*ledger.reservations().next().unwrap().replica, "decode");
        assert_eq!(ledger.take_repeated_tokens(), [(Arc::from("decode"), 8_000)]);
        assert!(ledger.take_repeated_tokens().is_empty());
    }
}
