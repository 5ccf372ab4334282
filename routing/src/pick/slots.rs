//! The wait for a slot, on replicas that run only a few requests at once.
//!
//! A new conversation takes a free slot if there is one, and otherwise the shortest queue. A later turn stays on its
//! replica unless the expected wait costs more than computing the prompt elsewhere.

use crate::pick::input::{Progress, RequestId, Slots};

/// Assumed duration of a request before one has ended, in microseconds.
const USUAL_DURATION_US: f64 = 10e6;
/// Requests over which the duration is averaged.
const MEAN_REQUESTS: f64 = 8.0;
/// Part of the wait that costs nothing for a later turn on the replica of its previous turn.
const FREE_WAIT_US: f64 = 1e6;
/// Cost of each position in a replica's queue, for a request whose previous turn wasn't there. It is high enough to
/// outweigh a cached prefix.
pub(super) const POSITION_US: f64 = 60e6;
/// Assumed time to load a model before a load has been timed, and the least time that is charged for a load.
const USUAL_LOAD_US: u64 = 15_000_000;
const MIN_LOAD_US: u64 = 5_000_000;
/// Weight of the time to load a model. A load may displace another model, which must then be loaded again.
const LOAD_WEIGHT: f64 = 2.0;
/// Cap on the cost of loading a model, in multiples of [`POSITION_US`].
const MAX_LOAD_POSITIONS: f64 = 2.5;

/// Measures how long requests occupy the slots of one replica, and how long it takes to load a model.
#[derive(Debug, Default)]
pub(super) struct SlotUse {
    /// Moving average of the durations, in microseconds.
    mean_duration_us: Option<f64>,
    /// When a request last ended, or the replica stopped being idle.
    freed_us: u64,
    /// The request for which the idle replica loads a model.
    pub(super) loading_for: Option<RequestId>,
    /// Duration of the latest load of a model, in microseconds.
    load_us: Option<u64>,
}

impl SlotUse {
    /// Records the first request of an idle replica.
    pub(super) fn begin(&mut self, now_us: u64) {
        self.freed_us = now_us;
    }

    /// Records the end of a request that was sent at `sent_us`.
    pub(super) fn end(&mut self, now_us: u64, sent_us: u64) {
        self.freed_us = now_us;
        let duration_us = now_us.saturating_sub(sent_us) as f64;
        let mean_us = self.mean_duration_us.get_or_insert(duration_us);
        *mean_us += (duration_us - *mean_us) / MEAN_REQUESTS;
    }

    /// If a request has made the replica load a model, measures that load by the progress of the request, which was
    /// sent `age_us` ago.
    pub(super) fn time_load(&mut self, id: RequestId, progress: &Progress, age_us: u64) {
        if self.loading_for != Some(id) {
            return;
        }
        self.load_us = match progress {
            Progress::FirstToken => Some(age_us),
            // The time of a whole response is only an upper bound.
            Progress::Ended => Some(age_us.min(self.load_us.unwrap_or(USUAL_LOAD_US))),
            _ => return,
        };
        self.loading_for = None;
    }

    /// Cost of the wait for a slot, in microseconds. `known` requests are in flight, and `starting` further
    /// requests were just routed.
    pub(super) fn cost_us(&self, now_us: u64, slots: Slots, known: f64, starting: u32) -> f64 {
        let busy = known + f64::from(starting);
        let position = (busy + 1.0 - f64::from(slots.count)).max(0.0);
        if slots.must_load_model {
            let load_us = self.load_us.unwrap_or(USUAL_LOAD_US).max(MIN_LOAD_US) as f64;
            return position * POSITION_US + (LOAD_WEIGHT * load_us).min(MAX_LOAD_POSITIONS * POSITION_US);
        }
        if !slots.has_previous_turn {
            return position * POSITION_US;
        }
        let usual_interval_us = self.mean_duration_us.unwrap_or(USUAL_DURATION_US) / f64::from(slots.count);
        // If no slot has become free for a long time, the next one is likely to take as long again.
        let current_interval_us = if known > 0.0 { now_us.saturating_sub(self.freed_us) as f64 } else { 0.0 };
        let us_per_position = usual_interval_us.max(current_interval_us).min(POSITION_US);
        (position * us_per_position - FREE_WAIT_US).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Slots = Slots { count: 2, has_previous_turn: false, must_load_model: false };
    const LATER: Slots = Slots { has_previous_turn: true, ..NEW };

    #[test]
    fn a_new_conversation_queues_only_if_loading_the_model_was_slow() {
        let cold = Slots { must_load_model: true, ..NEW };
        let id = RequestId::default();
        let mut replica = SlotUse { loading_for: Some(id), ..SlotUse::default() };
        let queueing = replica.cost_us(0, NEW, 2.0, 0);
        assert!((1.0..queueing).contains(&replica.cost_us(0, cold, 0.0, 0)));
        replica.time_load(id, &Progress::FirstToken, 40_000_000);
        assert!(replica.cost_us(0, cold, 0.0, 0) > queueing);
    }

    #[test]
    fn only_a_later_turn_waits_and_only_briefly() {
        let mut replica = SlotUse::default();
        replica.begin(0);
        replica.end(100_000, 0);
        replica.begin(100_000);
        assert_eq!(replica.cost_us(200_000, NEW, 1.0, 0), 0.0);
        assert_eq!(replica.cost_us(200_000, NEW, 1.0, 1), POSITION_US);
        assert_eq!(replica.cost_us(200_000, LATER, 1.0, 1), 0.0);
        assert_eq!(replica.cost_us(5_100_000, LATER, 1.0, 1), 4e6);
    }
}
