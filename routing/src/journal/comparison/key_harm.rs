//! Notices that one key is harmed during a comparison, even if its requests are a small part of the traffic.
//!
//! A key may send only a few requests in a period, or always have some slow requests. A fixed window would miss the
//! harm to the first key, and report harm to the second. Each key therefore has sequential tests of the shares of its
//! slow and its failed requests (Page, "Continuous Inspection Schemes", 1954).

use crate::journal::comparison::harm::{self, SLOW_FACTOR, WINDOW_US};
use crate::journal::comparison::measures::Sums;
use crate::journal::record::RequestRecord;
use crate::journal::unanswered::Unanswered;
use lru::LruCache;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Most watched keys. A further key replaces the key that has been idle longest.
const MAX_KEYS: NonZeroUsize = NonZeroUsize::new(4_096).expect("the limit is positive");
/// Number of a key's usual requests at which their weight is halved, so that the usual times follow a gradual change.
const MAX_USUAL_REQUESTS: u64 = 200;
/// The harm that the tests look for: this share of the requests that are usually good is slow, or fails.
const HARMFUL_SLOW_SHARE: f64 = 0.8;
const HARMFUL_FAILED_SHARE: f64 = 0.2;
/// At least this share of a key's requests is expected to be bad.
const MIN_USUAL_SHARE: f64 = 0.01;
/// The natural logarithm of the likelihood ratio that shows harm. At least three bad requests are needed to reach it.
const ALARM_SCORE: f64 = 9.0;
/// The alarm score rises by this multiple of the logarithm of the number of keys, because each key can cause a false
/// alarm. 1 would be the Bonferroni correction; the rest allows for usual shares that are estimated too low.
const KEYS_WEIGHT: f64 = 1.5;
/// The limit of a score, so that a short burst of bad requests is soon forgotten.
const MAX_SCORE: f64 = 3.0 * ALARM_SCORE;

/// The keys that have recently sent requests to the compared pool.
pub(super) struct WatchedKeys(LruCache<Arc<str>, WatchedKey>);

/// The state of one key. The arrays have one element for prefixd's routing, and one for the baseline.
#[derive(Default)]
pub(super) struct WatchedKey {
    /// Requests since the start.
    pub(super) requests: u64,
    /// The requests by which a policy is judged: those before the start, and those with the other policy.
    usual: [Sums; 2],
    slow: ShareTest,
    failed: ShareTest,
    /// The longest wait of an answered request.
    longest_wait_us: Option<u64>,
    /// The score that shows harm, given the number of keys at this key's latest request.
    alarm_score: f64,
}

/// Tests whether a policy raises the share of a key's bad requests.
#[derive(Default)]
struct ShareTest {
    usual: [Count; 2],
    runs: [Run; 2],
}

#[derive(Copy, Clone, Default)]
struct Count {
    requests: u64,
    bad: u64,
}

/// The requests of a policy since its score was last zero.
#[derive(Default)]
struct Run {
    count: Count,
    score: f64,
    first_arrival_us: Option<u64>,
}

impl WatchedKeys {
    /// Learns what each key is used to from the requests before the start, the oldest first.
    pub(super) fn new(earlier: &[&RequestRecord]) -> Self {
        let mut by_key: BTreeMap<&Arc<str>, Vec<&RequestRecord>> = BTreeMap::new();
        for &record in earlier {
            if let Some(name) = &record.key {
                by_key.entry(name).or_default().push(record);
            }
        }
        let mut keys = Self(LruCache::new(MAX_KEYS));
        for (name, records) in by_key {
            keys.get(name).learn(&records);
        }
        keys
    }

    pub(super) fn get(&mut self, name: &Arc<str>) -> &mut WatchedKey {
        let keys = self.0.len() + usize::from(!self.0.contains(name));
        let key = self.0.get_or_insert_mut(Arc::clone(name), WatchedKey::default);
        key.alarm_score = ALARM_SCORE + KEYS_WEIGHT * (keys as f64).ln();
        key
    }

    /// Describes the harm if several overdue requests of one key hang, judged by the waits of that key.
    pub(super) fn of_overdue(&self, now_us: u64, overdue: Vec<Unanswered>) -> Option<String> {
        let mut by_key: BTreeMap<Arc<str>, Vec<Unanswered>> = BTreeMap::new();
        for request in overdue {
            if let Some(name) = request.key.clone() {
                by_key.entry(name).or_default().push(request);
            }
        }
        for (name, requests) in by_key {
            let Some(longest_wait_us) = self.0.peek(&name).and_then(|key| key.longest_wait_us) else { continue };
            if let Some(harm) = harm::of_overdue(now_us, &requests, longest_wait_us) {
                return Some(format!("{harm} for the key {name}"));
            }
        }
        None
    }
}

impl WatchedKey {
    /// Learns from the key's requests before the start, the oldest first. An earlier overload must not hide later
    /// harm, so the faster half of the requests defines what is slow, and consecutive slow requests count once.
    fn learn(&mut self, earlier: &[&RequestRecord]) {
        let mut by_wait = earlier.to_vec();
        by_wait.sort_by_key(|record| (!record.is_answered(), record.wait_us()));
        let mut faster_half = Sums::default();
        for record in &by_wait[..by_wait.len().div_ceil(2)] {
            faster_half.add(record);
        }
        let mut was_slow = false;
        for record in earlier {
            let is_slow = is_slow_for_key(record, &faster_half);
            self.record_wait(record);
            self.failed.add_usual(harm::has_failed(record, is_slow));
            if !is_slow {
                self.add_usual(0, record);
                self.add_usual(1, record);
            }
            if !is_slow || !was_slow {
                self.slow.add_usual(is_slow);
            }
            was_slow = is_slow;
        }
    }

    /// Adds a request of this key, and describes the harm if there is any.
    pub(super) fn add(&mut self, record: &RequestRecord, is_baseline: bool, is_measured: bool) -> Option<String> {
        let side = usize::from(is_baseline);
        let is_slow = is_slow_for_key(record, &self.usual[side]);
        self.requests += 1;
        self.record_wait(record);
        // A backlog outlasts the period that caused it, and must not become usual.
        let is_suspected = is_slow || self.slow.runs.iter().any(|run| run.score > 0.0);
        if is_measured && !is_suspected {
            self.add_usual(1 - side, record);
        }
        let has_failed = harm::has_failed(record, is_slow);
        let failed = self.failed.add(side, record.start_us, has_failed, HARMFUL_FAILED_SHARE, self.alarm_score);
        let slow = self.slow.add(side, record.start_us, is_slow, HARMFUL_SLOW_SHARE, self.alarm_score);

        let name = record.key.as_deref()?;
        if let Some(Count { requests, bad }) = failed {
            return Some(format!("{bad} of {requests} requests of the key {name} failed"));
        }
        let Count { requests, bad } = slow?;
        Some(format!("{bad} of {requests} requests of the key {name} took over {SLOW_FACTOR} times as long as before"))
    }

    fn add_usual(&mut self, side: usize, record: &RequestRecord) {
        let usual = &mut self.usual[side];
        usual.add(record);
        if usual.requests() >= MAX_USUAL_REQUESTS {
            usual.halve();
        }
    }

    fn record_wait(&mut self, record: &RequestRecord) {
        if record.is_answered() {
            self.longest_wait_us = self.longest_wait_us.max(Some(record.wait_us()));
        }
    }
}

impl ShareTest {
    fn add_usual(&mut self, is_bad: bool) {
        for usual in &mut self.usual {
            usual.add(is_bad);
        }
    }

    /// Adds a request, and returns the requests of its run if they show harm.
    fn add(
        &mut self,
        side: usize,
        arrival_us: u64,
        is_bad: bool,
        harmful_share: f64,
        alarm_score: f64,
    ) -> Option<Count> {
        // Half a bad request is assumed, so that a short history needs more evidence.
        let usual = self.usual[side];
        let usual_share = ((usual.bad as f64 + 0.5) / (usual.requests as f64 + 1.0)).max(MIN_USUAL_SHARE);
        let harmed_share = usual_share + harmful_share * (1.0 - usual_share);
        let likelihood_ratio = if is_bad { harmed_share / usual_share } else { 1.0 - harmful_share };

        let run = &mut self.runs[side];
        run.count.add(is_bad);
        run.score = (run.score + likelihood_ratio.ln()).min(MAX_SCORE);
        if run.score <= 0.0 {
            let harmless = std::mem::take(run).count;
            self.usual[1 - side].requests += harmless.requests;
            self.usual[1 - side].bad += harmless.bad;
            return None;
        }
        // Requests that arrive together are slow together, so they are no independent evidence.
        let has_lasted = arrival_us.abs_diff(*run.first_arrival_us.get_or_insert(arrival_us)) >= WINDOW_US;
        (is_bad && has_lasted && run.score >= alarm_score).then_some(run.count)
    }
}

impl Count {
    fn add(&mut self, is_bad: bool) {
        self.requests += 1;
        self.bad += u64::from(is_bad);
    }
}

/// A prompt that is longer than the key's usual prompts may take longer in proportion.
fn is_slow_for_key(record: &RequestRecord, usual: &Sums) -> bool {
    let usual_tokens = usual.mean_prompt_tokens().unwrap_or(f64::INFINITY);
    let relative_prompt = f64::from(record.prompt_tokens.unwrap_or(0)) / usual_tokens;
    harm::is_slow(record, usual, relative_prompt.max(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(arrival_s: u64, wait_ms: u64) -> RequestRecord {
        RequestRecord {
            key: Some("person".into()),
            start_us: arrival_s * 1_000_000,
            first_token_us: Some(wait_ms * 1_000),
            duration_us: wait_ms * 1_000,
            ..RequestRecord::default()
        }
    }

    fn used_to(waits_ms: &[u64]) -> WatchedKeys {
        let earlier: Vec<_> = waits_ms.iter().cycle().take(20).map(|wait_ms| answer(0, *wait_ms)).collect();
        WatchedKeys::new(&Vec::from_iter(&earlier))
    }

    /// The first harm in 200 requests, which arrive every `pause_s` and whose waits repeat.
    fn first_harm(usual_ms: &[u64], waits_ms: &[u64], pause_s: u64) -> Option<String> {
        let mut keys = used_to(usual_ms);
        let key = keys.get(&"person".into());
        let mut requests = (0..200_u64).zip(waits_ms.iter().cycle());
        requests.find_map(|(number, wait_ms)| key.add(&answer(number * pause_s, *wait_ms), true, true))
    }

    #[test]
    fn a_few_slow_requests_are_harm_unless_they_are_usual_or_arrive_together() {
        let harm = first_harm(&[100], &[10_000], 10).unwrap();
        assert_eq!(harm, "3 of 3 requests of the key person took over 3 times as long as before");
        assert!(first_harm(&[100], &[10_000, 100], 10).is_some());
        assert_eq!(first_harm(&[100], &[10_000], 0), None);
        let uneven = [vec![100_000; 3], vec![100; 14]].concat();
        assert_eq!(first_harm(&uneven, &uneven, 10), None);
    }

    #[test]
    fn an_overload_before_the_start_hides_no_harm() {
        let earlier = [vec![10_000; 6], vec![100; 14]].concat();
        let harm = first_harm(&earlier, &[10_000], 10).unwrap();
        assert!(harm.starts_with("5 of 5 requests"), "{harm}");
    }

    #[test]
    fn failures_of_one_key_are_harm() {
        let mut keys = used_to(&[100]);
        let key = keys.get(&"person".into());
        let refused = |number: u64| RequestRecord { error: Some("429".into()), ..answer(5 * number, 1) };
        let harm = (0..10).find_map(|number| key.add(&refused(number), true, true));
        assert_eq!(harm.as_deref(), Some("5 of 5 requests of the key person failed"));
    }

    #[test]
    fn requests_hang_by_the_waits_of_their_own_key() {
        let overdue = vec![Unanswered { key: Some("person".into()), ..Unanswered::default() }; 3];
        assert!(used_to(&[100]).of_overdue(20_000_000, overdue.clone()).is_some());
        assert_eq!(used_to(&[10_000]).of_overdue(20_000_000, overdue), None);
    }

    #[test]
    fn harm_needs_a_few_more_requests_among_a_thousand_keys() {
        let mut keys = used_to(&[100]);
        for number in 1..1_000 {
            keys.get(&format!("key-{number}").into());
        }
        let key = keys.get(&"person".into());
        let harm = (0..10).find_map(|number| key.add(&answer(10 * number, 10_000), true, true));
        assert_eq!(harm.as_deref(), Some("6 of 6 requests of the key person took over 3 times as long as before"));
    }
}
