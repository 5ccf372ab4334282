//! Finds the requests of this node that wait at their engines, by sampling the engines' queues every second.
//!
//! An engine reports how many requests wait, but not which. The node takes its share of that number, and assigns it to
//! its newest unanswered requests, because engines start requests in the order of arrival. The lack of a first token
//! alone is no wait: the engine may be reasoning, or generating an answer that isn't streamed.

use crate::WaitCause;
use crate::engines::pool::Replica;
use crate::engines::tenant::Tenant;
use crate::journal::answer_times::AnswerTimes;
use crate::journal::unanswered::{Unanswered, UnansweredRequests};
use crate::journal::waiting::WaitingCounts;
use crate::pick::EngineQueue;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which the load report of an engine includes a request.
const REPORT_DELAY_US: u64 = 3_000_000;
/// Requests that were sent this far apart have reached their engine in the same order.
const ORDERED_US: u64 = 1_000_000;
/// An engine hangs if it has made no progress for this time, besides the time for a prefill.
const HANGING_SILENCE: Duration = Duration::from_secs(10);
/// A request counts as waiting from this probability on.
const LIKELY: f64 = 0.5;

/// The state of one replica at the time of a sample.
#[derive(Default)]
struct Sample {
    now_us: u64,
    /// Time since the previous sample.
    interval_us: u64,
    queue: EngineQueue,
    /// See [`Replica::slots`].
    slots: u32,
    /// See [`AnswerTimes::waiting_share`].
    waiting_share: f64,
    /// See [`AnswerTimes::newest_answered_us`].
    newest_answered_us: u64,
    is_suspended: bool,
    is_silent: bool,
}

/// The unanswered requests of one replica.
struct OnReplica<'r> {
    tenant: Arc<Tenant>,
    replica: Arc<Replica>,
    requests: Vec<&'r mut Unanswered>,
}

/// Adds the time since the previous sample to the requests that wait, and adds these requests to `counts`.
pub(super) fn sample(
    now_us: u64,
    interval_us: u64,
    unanswered: &UnansweredRequests,
    times: &AnswerTimes,
    counts: &mut WaitingCounts,
) {
    let mut all = unanswered.lock();
    let mut by_replica = BTreeMap::new();
    for request in all.values_mut() {
        let Some((tenant, replica)) = request.at_engine.replica.clone() else { continue };
        let key = (Arc::clone(&tenant.name), Arc::clone(&replica.key));
        by_replica.entry(key).or_insert(OnReplica { tenant, replica, requests: Vec::new() }).requests.push(request);
    }
    for OnReplica { tenant, replica, mut requests } in by_replica.into_values() {
        let engine = &replica.engine;
        let queue = tenant.engine_queue(&replica);
        let is_suspended = engine.condition().is_suspended();
        let is_silent = engine.health().unexplained_silence(Instant::now()) >= HANGING_SILENCE;
        let waiting_share = times.waiting_share(now_us, replica.name());
        let state = Sample {
            now_us,
            interval_us,
            queue,
            slots: replica.slots,
            waiting_share,
            newest_answered_us: times.newest_answered_us(replica.name()),
            is_suspended,
            is_silent,
        };
        state.apply(&mut requests, counts);
    }
}

impl Sample {
    /// Updates and counts this node's unanswered requests on the replica.
    fn apply(&self, requests: &mut [&mut Unanswered], counts: &mut WaitingCounts) {
        let own = requests.len() as f64;
        let waiting = self.queue.waiting.unwrap_or_else(|| self.guessed_waiting());
        let mut unassigned = waiting * own / self.queue.unanswered.max(own);
        let have_all_started = self.queue.waiting == Some(0.0) && self.queue.unanswered >= own;
        requests.sort_by_key(|request| Reverse(request.at_engine.since_us));
        for request in requests {
            if have_all_started && self.now_us >= request.at_engine.since_us + REPORT_DELAY_US {
                request.at_engine.has_started = true;
            }
            let was_overtaken = self.newest_answered_us >= request.at_engine.since_us + ORDERED_US;
            if was_overtaken && self.queue.waiting.is_none() {
                request.at_engine.has_started = true;
            }
            let probability = if request.at_engine.has_started { 0.0 } else { unassigned.min(1.0) };
            unassigned -= probability;
            if let Some(cause) = self.add_time(request, probability) {
                counts.add(request.model.as_ref(), cause, request.at_engine.waited_us());
            }
        }
    }

    /// The number of waiting requests on a replica that reports no load.
    fn guessed_waiting(&self) -> f64 {
        let EngineQueue { unanswered, streaming, .. } = self.queue;
        let do_streams_fill_slots = self.slots > 0 && streaming == f64::from(self.slots);
        if do_streams_fill_slots {
            return unanswered;
        }
        let requests = unanswered + streaming;
        // At least one request is running.
        (self.waiting_share * requests).min(requests - 1.0).min(unanswered).max(0.0)
    }

    /// Adds the interval to a request that is in the engine's queue with this probability. Returns the cause if the
    /// request currently waits.
    fn add_time(&self, request: &mut Unanswered, probability: f64) -> Option<WaitCause> {
        let is_queued = probability >= LIKELY;
        let is_hanging = !is_queued && request.is_overdue(self.now_us) && (self.is_silent || self.queue.is_idle);
        let beyond_prefill_us = request.wait_us(self.now_us).saturating_sub(request.prefill_us);
        let at_engine = &mut request.at_engine;
        let interval_us = self.interval_us.min(self.now_us.saturating_sub(at_engine.since_us));
        if self.is_suspended {
            at_engine.waits.add(WaitCause::StalledEngine, interval_us);
            return Some(WaitCause::StalledEngine);
        }
        if is_hanging {
            let unexplained_us = beyond_prefill_us.saturating_sub(at_engine.waits.total_us());
            at_engine.waits.add(WaitCause::StalledEngine, unexplained_us);
            return Some(WaitCause::StalledEngine);
        }
        let cause = if at_engine.is_prefill_step { WaitCause::PrefillEngineQueue } else { WaitCause::EngineQueue };
        let queued_us = (probability * interval_us as f64) as u64;
        if self.queue.waiting.is_some() {
            at_engine.waits.add(cause, queued_us);
        } else if !at_engine.has_started {
            at_engine.unreported_us += interval_us;
            at_engine.guessed_us += queued_us;
        }
        is_queued.then_some(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    /// Streams that were sent in this order.
    fn streams<const N: usize>() -> [Unanswered; N] {
        std::array::from_fn(|position| {
            let mut request = Unanswered { is_stream: true, ..Unanswered::default() };
            request.at_engine.since_us = position as u64;
            request
        })
    }

    /// Takes a sample in each of the seconds. Returns the number of the requests that wait at the end.
    fn observe(requests: &mut [Unanswered], seconds: std::ops::RangeInclusive<u64>, mut state: Sample) -> u64 {
        let mut requests: Vec<&mut Unanswered> = requests.iter_mut().collect();
        let mut counts = WaitingCounts::default();
        state.interval_us = SECOND_US;
        for second in seconds {
            counts = WaitingCounts::default();
            state.now_us = second * SECOND_US + 100;
            state.apply(&mut requests, &mut counts);
        }
        counts.groups.iter().map(|group| group.requests).sum()
    }

    fn reporting(waiting: f64, unanswered: f64) -> Sample {
        let queue = EngineQueue { waiting: Some(waiting), unanswered, ..EngineQueue::default() };
        Sample { queue, ..Sample::default() }
    }

    #[test]
    fn the_newest_requests_of_a_node_have_its_share_of_the_queue() {
        let mut requests = streams::<4>();
        assert_eq!(observe(&mut requests, 1..=20, reporting(6.0, 12.0)), 2);
        let seconds = requests.map(|request| request.at_engine.waits.of(WaitCause::EngineQueue) / SECOND_US);
        assert_eq!(seconds, [0, 0, 20, 20]);
    }

    #[test]
    fn reasoning_is_no_wait_even_if_other_clients_queue_later() {
        let mut requests = streams::<3>();
        assert_eq!(observe(&mut requests, 1..=25, reporting(0.0, 3.0)), 0);
        assert_eq!(observe(&mut requests, 26..=50, reporting(50.0, 60.0)), 0);
        assert!(requests.iter().all(|request| request.at_engine.waited_us() == 0));
        assert_eq!(observe(&mut streams::<3>(), 1..=25, Sample { slots: 1, ..Sample::default() }), 0, "no report");
    }

    #[test]
    fn a_request_has_started_once_a_later_request_is_answered() {
        let mut requests = streams::<1>();
        observe(&mut requests, 1..=3, Sample::default());
        observe(&mut requests, 4..=25, Sample { newest_answered_us: 2 * SECOND_US, ..Sample::default() });
        assert_eq!(requests[0].at_engine.unreported_us, 3 * SECOND_US);
    }

    #[test]
    fn an_overdue_request_on_a_silent_engine_has_waited_all_the_time() {
        let mut requests = streams::<1>();
        assert_eq!(observe(&mut requests, 1..=20, Sample { is_silent: true, ..Sample::default() }), 1);
        assert_eq!(requests[0].at_engine.waits.of(WaitCause::StalledEngine) / SECOND_US, 20);
    }
}
