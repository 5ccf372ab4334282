//! The wait for a slot, on engines that run only a few requests at once.
//!
//! A new conversation takes a free slot if there is one, and otherwise the shortest queue. A later turn stays on its
//! engine unless the expected wait costs more than computing the prompt elsewhere.

use crate::pick::input::Slots;

/// Assumed duration of a request before one has ended, in microseconds.
const USUAL_DURATION_US: f64 = 10e6;
/// Requests over which the duration is averaged.
const MEAN_REQUESTS: f64 = 8.0;
/// Wait that a later turn accepts at no cost.
const FREE_WAIT_US: f64 = 1e6;
/// Cost of each position in a queue for any other request. It outweighs a shared prefix.
const POSITION_US: f64 = 60e6;
/// Cost of loading a model, in positions. A second engine loads it once two requests would be ahead in the queue.
const LOADING_POSITIONS: f64 = 2.5;

/// The times for which requests keep the slots of one engine.
#[derive(Debug, Default)]
pub(super) struct SlotUse {
    /// Moving average of the durations, in microseconds.
    mean_duration_us: Option<f64>,
    /// When a request last ended, or the engine stopped being idle.
    freed_us: u64,
}

impl SlotUse {
    /// Records the first request of an idle engine.
    pub(super) fn begin(&mut self, now_us: u64) {
        self.freed_us = now_us;
    }

    pub(super) fn end(&mut self, now_us: u64, sent_us: u64) {
        self.freed_us = now_us;
        let duration_us = now_us.saturating_sub(sent_us) as f64;
        let mean_us = self.mean_duration_us.get_or_insert(duration_us);
        *mean_us += (duration_us - *mean_us) / MEAN_REQUESTS;
    }

    /// Cost of the wait for a slot, in microseconds. `known` requests are in flight, and `starting` further
    /// requests were just routed.
    pub(super) fn cost_us(&self, now_us: u64, slots: Slots, known: f64, starting: u32) -> f64 {
        let busy = known + f64::from(starting);
        let position = (busy + 1.0 - f64::from(slots.count)).max(0.0);
        if slots.must_load_model {
            return (position + LOADING_POSITIONS) * POSITION_US;
        }
        if !slots.has_previous_turn {
            return position * POSITION_US;
        }
        let usual_us = self.mean_duration_us.unwrap_or(USUAL_DURATION_US) / f64::from(slots.count);
        // Requests that have run for long are likely to run for as long again.
        let current_us = if known > 0.0 { now_us.saturating_sub(self.freed_us) as f64 } else { 0.0 };
        (position * usual_us.max(current_us).min(POSITION_US) - FREE_WAIT_US).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Slots = Slots { count: 2, has_previous_turn: false, must_load_model: false };
    const LATER: Slots = Slots { has_previous_turn: true, ..NEW };

    #[test]
    fn only_a_later_turn_waits_and_only_briefly() {
        let mut engine = SlotUse::default();
        engine.begin(0);
        engine.end(100_000, 0);
        engine.begin(100_000);
        assert_eq!(engine.cost_us(200_000, NEW, 1.0, 0), 0.0);
        assert_eq!(engine.cost_us(200_000, NEW, 1.0, 1), POSITION_US);
        assert_eq!(engine.cost_us(200_000, LATER, 1.0, 1), 0.0);
        assert_eq!(engine.cost_us(5_100_000, LATER, 1.0, 1), 4e6);
    }
}
