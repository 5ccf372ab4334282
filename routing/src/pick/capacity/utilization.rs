//! The share of a replica that its recent work would need if all requests were to meet their targets.
//!
//! A replica that spends the share *w* of its time on tokens has the rest for the fixed time *f* of its steps, so a
//! step takes *f* / (1 − *w*). The target for a step therefore limits *w*. Slots and memory limit the batch, and with
//! it the number of tokens over which *f* is spread.

use crate::pick::Resource;
use crate::pick::capacity::window::USABLE_ROOM;
use crate::pick::capacity::{Capacity, Typical};
use crate::pick::decaying::DecayingSum;

/// Weight of the prefill time. It counts more than decode time, because it is concentrated in a few long steps.
const PREFILL_WEIGHT: f64 = 1.15;
/// A replica is mostly idle if its tokens take less than this share of its time.
const MOSTLY_IDLE_UTILIZATION: f64 = 0.4;

/// The recent increases of a replica's counters.
#[derive(Debug, Default)]
pub(super) struct RecentWork {
    pub(super) computed_tokens: DecayingSum<20>,
    pub(super) generated_tokens: DecayingSum<20>,
    pub(super) read_tokens: DecayingSum<20>,
    pub(super) answers: DecayingSum<20>,
    /// The work of the last seconds without the fixed time of the steps, in computed tokens.
    pub(super) latest_work: DecayingSum<3>,
}

impl Capacity {
    /// The share of the replica that its recent work needs, which can exceed 1, and the scarcest resource. `slots` is
    /// [`crate::pick::Slots::count`].
    pub(in crate::pick) fn utilization(&self, now_us: u64, typical: &Typical, slots: u32) -> (f64, Resource) {
        let answers = self.batch(now_us, typical).answers;
        if slots > 0 {
            return (answers / (USABLE_ROOM * f64::from(slots)), Resource::Slots);
        }
        let Some(pace) = self.pace(typical) else { return (answers.min(1.0), Resource::Decode) };
        let step_time = typical.step_time;
        let seconds_per_token = pace * step_time.token_us() / 1e6;
        let output_rate = self.recent.generated_tokens.rate(now_us);
        let read_rate = self.recent.read_tokens.rate(now_us);
        let prefill_share = seconds_per_token * self.recent.computed_tokens.rate(now_us);
        let decode_share = seconds_per_token * step_time.of_answers(output_rate, read_rate);
        let max_token_share = 1.0 - step_time.fixed() / typical.step_target(pace);
        let limited_by_time = (PREFILL_WEIGHT * prefill_share + decode_share) / max_token_share;

        let memory = self.typical_answers_that_fit(now_us, typical).max(1.0);
        let slots = self.last_known_slots();
        let largest_batch = USABLE_ROOM * memory.min(slots);
        let fixed_share = seconds_per_token * step_time.fixed() * output_rate / largest_batch;
        let limited_by_batch = prefill_share + decode_share + fixed_share;

        if limited_by_batch > limited_by_time {
            let resource = if memory < slots { Resource::Memory } else { Resource::Slots };
            return (limited_by_batch, resource);
        }
        let resource = if prefill_share > decode_share { Resource::Prefill } else { Resource::Decode };
        (limited_by_time, resource)
    }

    /// True if the replica reports no queue, and its counters show that it has spent little of the last seconds on
    /// tokens. Prompts count from the time at which they are sent, so a replica isn't given several at once.
    pub(in crate::pick) fn is_mostly_idle(&self, now_us: u64, typical: &Typical) -> bool {
        let Some(report) = self.report.filter(|report| report.is_valid(now_us)) else { return false };
        let Some(us_per_token) = self.counted_us_per_token(typical) else { return false };
        let sent_rate = self.window.uncached_tokens.rate(now_us) * self.prefill_slowdown(now_us, typical);
        let work_rate = self.recent.latest_work.rate(now_us).max(sent_rate);
        let utilization = work_rate * us_per_token / 1e6;
        report.waiting_requests == 0 && utilization < MOSTLY_IDLE_UTILIZATION
    }

    /// Prompt tokens per second that the replica has recently computed.
    pub(in crate::pick) fn computed_rate(&self, now_us: u64) -> f64 {
        self.recent.computed_tokens.rate(now_us)
    }

    /// Answers per second that the replica has recently finished.
    pub(in crate::pick) fn answer_rate(&self, now_us: u64) -> f64 {
        self.recent.answers.rate(now_us)
    }
}
