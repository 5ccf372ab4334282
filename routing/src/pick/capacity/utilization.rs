//! The share of a replica that its recent work would need if all requests were to meet their targets.
//!
//! A replica that spends the share *w* of its time on tokens has the rest for the fixed time *f* of its steps, so a step
//! takes *f* / (1 − *w*). The target for a step therefore limits *w*. Slots and memory limit the batch, and with it the
//! number of tokens over which *f* is spread.

use crate::pick::Resource;
use crate::pick::capacity::window::USABLE_ROOM;
use crate::pick::capacity::{Capacity, Typical};
use crate::pick::decaying::DecayingSum;

/// Weight of the time for prompts. Unlike answers, a prompt delays a few steps by much.
const PREFILL_WEIGHT: f64 = 1.15;

/// The recent increases of a replica's counters.
#[derive(Debug, Default)]
pub(super) struct RecentWork {
    pub(super) computed_tokens: DecayingSum<20>,
    pub(super) generated_tokens: DecayingSum<20>,
    pub(super) read_tokens: DecayingSum<20>,
    pub(super) answers: DecayingSum<20>,
}

impl Capacity {
    /// The needed share of the replica, which can exceed 1, and its scarcest resource. `slots` is the replica's announced
    /// limit, or 0.
    pub(in crate::pick) fn utilization(&self, now_us: u64, typical: &Typical, slots: u32) -> (f64, Resource) {
        let answers = self.batch(now_us, typical).answers;
        if slots > 0 {
            return (answers / (USABLE_ROOM * f64::from(slots)), Resource::Slots);
        }
        let Some(pace) = self.pace(typical) else { return (answers.min(1.0), Resource::Decode) };
        let step_time = typical.step_time;
        let token_s = pace * step_time.token_us() / 1e6;
        let generated_tokens = self.recent.generated_tokens.rate(now_us);
        let prefill = token_s * self.recent.computed_tokens.rate(now_us);
        let decode = token_s * step_time.of_answers(generated_tokens, self.recent.read_tokens.rate(now_us));
        let for_time = (PREFILL_WEIGHT * prefill + decode) / (1.0 - step_time.fixed() / typical.step_target(pace));

        let memory = self.typical_answers_that_fit(now_us, typical).max(1.0);
        let batch = USABLE_ROOM * memory.min(self.last_known_slots());
        let for_room = prefill + decode + token_s * step_time.fixed() * generated_tokens / batch;
        if for_room > for_time {
            return (for_room, if memory < self.last_known_slots() { Resource::Memory } else { Resource::Slots });
        }
        (for_time, if prefill > decode { Resource::Prefill } else { Resource::Decode })
    }

    /// Prompt tokens that the replica has recently computed in a second.
    pub(in crate::pick) fn computed_rate(&self, now_us: u64) -> f64 {
        self.recent.computed_tokens.rate(now_us)
    }

    /// Answers that have recently ended in a second.
    pub(in crate::pick) fn answer_rate(&self, now_us: u64) -> f64 {
        self.recent.answers.rate(now_us)
    }
}
