//! The replica time that each key uses in a pool.
//!
//! The time for prefills is divided by the keys' recent uncached tokens, and the rest by their answers in flight. A key
//! therefore pays for long answers while they run, and an idle key saves up no credit.

use crate::pick::decaying::DecayingSum;
use crate::pick::input::Claim;
use std::collections::BTreeMap;

/// Time over which prefills are averaged.
const PREFILL_SECONDS: u64 = 10;
/// Least number of requests into which a pool is divided, so that weights also apply to small pools.
const MIN_REQUESTS: f64 = 32.0;
/// Waiting requests from which a key has a backlog, and the time for which that is remembered.
const BACKLOG_REQUESTS: usize = 4;
const BACKLOG_US: u64 = 30_000_000;
/// Several waits of this length show a backlog to the nodes that don't have the queue, and may become the owner.
const BACKLOG_WAIT_US: u64 = 3_000_000;
/// Time after its latest request for which a key is active, and for which it is expected to return.
const ACTIVE_US: u64 = 60_000_000;
const KNOWN_US: u64 = 3_600_000_000;
/// Recent requests from which keys without a backlog get room. A monitor's request in each minute stays below that.
const MIN_INTERACTIVE_REQUESTS: f64 = 2.5;
/// Share of the pool up to which the keys without a backlog pass the backlog of other keys.
const MAX_PASSING_SHARE: f64 = 0.25;
/// Further keys count as using nothing.
const MAX_KEYS: usize = 10_000;

#[derive(Copy, Clone, Debug, Default)]
struct Usage {
    uncached_tokens: DecayingSum<PREFILL_SECONDS>,
    requests: DecayingSum<60>,
    long_waits: DecayingSum<10>,
    answers: f64,
    active_until_us: u64,
    backlog_until_us: u64,
}

/// The keys of one pool.
#[derive(Debug, Default)]
pub(super) struct Keys {
    each: BTreeMap<u64, Usage>,
    all: Usage,
    shared_until_us: u64,
    /// Share of the replicas' time that prefills take, as of the last sweep.
    prefill_share: f64,
    /// Share of that time for the active keys without a backlog; `None` if they have hardly any requests.
    pub(super) interactive_share: Option<f64>,
}

impl Keys {
    /// Records a request that was sent.
    pub(super) fn send(&mut self, now_us: u64, claim: &Claim, uncached_tokens: u32) {
        let Some(key) = claim.key() else { return };
        self.change(key, |usage| {
            usage.requests.add(now_us, 1.0);
            usage.long_waits.add(now_us, f64::from(claim.waited_us >= BACKLOG_WAIT_US));
            if usage.long_waits.at(now_us) >= BACKLOG_REQUESTS as f64 {
                usage.backlog_until_us = now_us + BACKLOG_US;
            }
            usage.uncached_tokens.add(now_us, uncached_tokens.into());
            usage.active_until_us = now_us + ACTIVE_US;
        });
        if self.each.len() > 1 {
            self.shared_until_us = now_us + KNOWN_US;
        }
    }

    /// Adds answers in flight, or removes them with a negative number.
    pub(super) fn add_answers(&mut self, key: Option<u64>, answers: f64) {
        let Some(key) = key else { return };
        self.change(key, |usage| usage.answers = (usage.answers + answers).max(0.0));
    }

    /// Records that a request waits behind this many requests of its own key.
    pub(super) fn wait(&mut self, now_us: u64, key: u64, own_ahead: usize) {
        if own_ahead >= BACKLOG_REQUESTS {
            self.change(key, |usage| usage.backlog_until_us = now_us + BACKLOG_US);
        }
    }

    /// True if several keys have recently used the pool at the same time.
    pub(super) fn are_several(&self, now_us: u64) -> bool {
        now_us < self.shared_until_us
    }

    pub(super) fn has_any_backlog(&self, now_us: u64) -> bool {
        now_us < self.all.backlog_until_us
    }

    pub(super) fn has_backlog(&self, now_us: u64, key: u64) -> bool {
        self.each.get(&key).is_some_and(|usage| now_us < usage.backlog_until_us)
    }

    /// True if a key has no backlog, while another key has one.
    fn is_interactive(&self, now_us: u64, key: u64) -> bool {
        self.has_any_backlog(now_us) && !self.has_backlog(now_us, key)
    }

    /// True if a key is interactive, and such keys use so little of the pool that they needn't wait for a backlog.
    pub(super) fn passes_backlogs(&self, now_us: u64, key: u64) -> bool {
        let share = self.share(now_us, key).max(self.interactive_share.unwrap_or(0.0));
        self.is_interactive(now_us, key) && share < MAX_PASSING_SHARE
    }

    /// A key's share of the replica time, from 0 to 1.
    pub(super) fn share(&self, now_us: u64, key: u64) -> f64 {
        let Some(usage) = self.each.get(&key) else { return 0.0 };
        let of_prefills = usage.uncached_tokens.at(now_us) / self.all.uncached_tokens.at(now_us).max(1.0);
        if self.all.answers == 0.0 {
            return of_prefills;
        }
        self.prefill_share * of_prefills + (1.0 - self.prefill_share) * usage.answers / self.all.answers
    }

    /// The same as a number of average requests.
    pub(super) fn used_requests(&self, now_us: u64, key: u64) -> f64 {
        self.share(now_us, key) * self.all.answers.max(MIN_REQUESTS)
    }

    /// Forgets idle keys. The pool could compute `tokens_per_second` if it did nothing else.
    pub(super) fn sweep(&mut self, now_us: u64, tokens_per_second: f64) {
        self.each.retain(|_, usage| usage.answers > 0.0 || now_us < usage.active_until_us.max(usage.backlog_until_us));
        let prefill_rate = self.all.uncached_tokens.rate(now_us);
        self.prefill_share = (prefill_rate / tokens_per_second).min(1.0);
        let mut share = 0.0;
        let mut requests = 0.0;
        for (key, usage) in self.each.iter().filter(|(key, _)| self.is_interactive(now_us, **key)) {
            share += self.share(now_us, *key);
            requests += usage.requests.at(now_us);
        }
        self.interactive_share = (requests >= MIN_INTERACTIVE_REQUESTS).then_some(share);
    }

    fn change(&mut self, key: u64, change: impl Fn(&mut Usage)) {
        change(&mut self.all);
        if self.each.len() < MAX_KEYS || self.each.contains_key(&key) {
            change(self.each.entry(key).or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_inference_of_a_second_key_gets_room() {
        let mut keys = Keys::default();
        keys.wait(0, 1, BACKLOG_REQUESTS);
        keys.send(0, &Claim::default(), 10);
        assert!(!keys.are_several(0));
        for expected in [false, false, true] {
            keys.send(0, &Claim { client: 2, digest: 1, ..Claim::default() }, 10);
            keys.sweep(0, 1e4);
            assert_eq!((keys.are_several(0), keys.interactive_share.is_some()), (true, expected));
        }
    }
}
