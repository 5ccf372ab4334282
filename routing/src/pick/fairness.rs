//! Measures the share of a pool's time that each API key uses.
//!
//! The time for prefills is divided among the keys by their recent uncached tokens, and the remaining time by their
//! answers in flight. A key is therefore charged for long answers while they run, and an idle key saves up no credit.
//!
//! A key has a *backlog* if several of its requests wait at once. While any key has a backlog, the other keys are
//! *interactive*.

use crate::pick::decaying::DecayingSum;
use crate::pick::input::Claim;
use std::collections::BTreeMap;

/// Time over which prefills are averaged.
const PREFILL_SECONDS: u64 = 10;
/// A share of the pool is expressed in requests as if at least this many were in flight, so that weights also take
/// effect in small pools.
const MIN_REQUESTS: f64 = 32.0;
/// A key has a backlog if one of its requests waits behind this many others of the same key.
const BACKLOG_REQUESTS: usize = 4;
/// How long a backlog is remembered.
const BACKLOG_US: u64 = 30_000_000;
/// Only the owner sees the queue. The other nodes, which may become the owner, infer a backlog when `BACKLOG_REQUESTS`
/// recent requests have waited this long.
const BACKLOG_WAIT_US: u64 = 3_000_000;
/// How long a key is remembered after its latest request.
const ACTIVE_US: u64 = 60_000_000;
/// How long a pool counts as shared after several keys have used it.
const SHARED_US: u64 = 3_600_000_000;
/// Replicas keep room for the interactive keys only if those have sent this many recent requests. A monitor that sends
/// one request per minute stays below this number.
const MIN_INTERACTIVE_REQUESTS: f64 = 2.5;
/// Interactive keys pass the backlogs, and replicas keep room for them, while they use less than this share of the
/// pool.
const MAX_PASSING_SHARE: f64 = 0.25;
/// Maximum number of keys whose use is measured. Further keys count as using nothing.
const MAX_KEYS: usize = 10_000;

/// The recent use of a pool by one key, or by all keys.
#[derive(Copy, Clone, Debug, Default)]
struct Usage {
    uncached_tokens: DecayingSum<PREFILL_SECONDS>,
    requests: DecayingSum<60>,
    /// Recent requests that waited for at least [`BACKLOG_WAIT_US`].
    long_waits: DecayingSum<10>,
    /// Number of tracked answers in flight.
    answers: f64,
    active_until_us: u64,
    backlog_until_us: u64,
}

/// The keys of one pool.
#[derive(Debug, Default)]
pub(super) struct Keys {
    each: BTreeMap<u64, Usage>,
    /// The sum over all keys.
    all: Usage,
    shared_until_us: u64,
    /// Share of the replicas' time that prefills take, as of the last sweep.
    prefill_share: f64,
    /// Share of the pool that the interactive keys use, as of the last sweep; `None` if they send hardly any requests.
    interactive_share: Option<f64>,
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
            self.shared_until_us = now_us + SHARED_US;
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

    /// True if another key has more answers in flight than this key.
    pub(super) fn has_busier_rival(&self, key: u64) -> bool {
        let own_answers = self.each.get(&key).map_or(0.0, |usage| usage.answers);
        self.each.values().any(|usage| usage.answers > own_answers)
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

    /// The share of the pool for which replicas keep room; `None` if the interactive keys use hardly any of the pool,
    /// or too much to pass the backlogs.
    pub(super) fn reserved_share(&self) -> Option<f64> {
        self.interactive_share.filter(|share| *share < MAX_PASSING_SHARE)
    }

    /// A key's share of the pool's time, from 0 to 1.
    pub(super) fn share(&self, now_us: u64, key: u64) -> f64 {
        let Some(usage) = self.each.get(&key) else { return 0.0 };
        let of_prefills = usage.uncached_tokens.at(now_us) / self.all.uncached_tokens.at(now_us).max(1.0);
        if self.all.answers == 0.0 {
            return of_prefills;
        }
        self.prefill_share * of_prefills + (1.0 - self.prefill_share) * usage.answers / self.all.answers
    }

    /// A key's share of the pool, expressed as a number of average requests.
    pub(super) fn used_requests(&self, now_us: u64, key: u64) -> f64 {
        self.share(now_us, key) * self.all.answers.max(MIN_REQUESTS)
    }

    /// Forgets idle keys, and updates the shares. `tokens_per_second` is the rate at which the pool would compute
    /// prompts if it did nothing else.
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

    /// Applies a change to a key's usage and to the sum over all keys.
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

    #[test]
    fn no_room_is_kept_for_a_key_that_uses_much_of_the_pool() {
        for (answers, has_room) in [(10.0, true), (60.0, false)] {
            let mut keys = Keys::default();
            keys.wait(0, 1, BACKLOG_REQUESTS);
            keys.add_answers(Some(1), 90.0);
            for _ in 0..3 {
                keys.send(0, &Claim { client: 2, digest: 1, ..Claim::default() }, 10);
            }
            keys.add_answers(Some(2), answers);
            keys.sweep(0, 1e4);
            assert_eq!(keys.reserved_share().is_some(), has_room, "{answers} answers");
        }
    }
}
