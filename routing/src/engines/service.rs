//! Whether the operator lets an engine serve requests, according to the replicated overrides.

/// Fractions of a drain's duration at which the first and the last conversation move to another engine. Short
/// conversations end before the first, and responses have time to end after the last.
const FIRST_MOVE: f64 = 0.2;
const LAST_MOVE: f64 = 0.9;

/// The administrative state of an engine, which is independent of its health. The most restrictive state is first.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    Removed,
    Draining(Drain),
    #[default]
    Active,
}

/// The period in which conversations leave an engine, in microseconds of cluster time.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Drain {
    pub(crate) deadline_us: u64,
    pub(crate) since_us: u64,
}

impl Service {
    /// False if the engine must get no request, even if no other engine is available.
    pub(crate) fn allows_requests(self, now_us: u64) -> bool {
        match self {
            Self::Active => true,
            Self::Draining(drain) => now_us < drain.deadline_us,
            Self::Removed => false,
        }
    }
}

impl Drain {
    /// Probability that a conversation stays for a turn at `now_us`, given that it stayed at `previous_us`.
    ///
    /// This is the conditional survival function of a uniform distribution. The moves are therefore spread evenly,
    /// however often conversations have turns, and nodes needn't agree on a schedule.
    pub(crate) fn stay_probability(self, previous_us: u64, now_us: u64) -> f64 {
        let remaining = self.remaining_share(now_us);
        if remaining == 0.0 { 0.0 } else { remaining / self.remaining_share(previous_us.min(now_us)) }
    }

    /// Share of the conversations that should still be on the engine at a time.
    fn remaining_share(self, at_us: u64) -> f64 {
        let duration_us = self.deadline_us.saturating_sub(self.since_us).max(1);
        let progress = at_us.saturating_sub(self.since_us) as f64 / duration_us as f64;
        ((LAST_MOVE - progress) / (LAST_MOVE - FIRST_MOVE)).clamp(0.0, 1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversations_leave_evenly_whatever_their_pauses() {
        let drain = Drain { since_us: 1_000, deadline_us: 2_000 };
        for pause_us in [1, 10, 50] {
            for (until_us, expected) in [(1_200, 1.0), (1_550, 0.5), (1_900, 0.0), (3_000, 0.0)] {
                let turns = (1_000..=until_us).step_by(pause_us as usize);
                let share: f64 = turns.map(|now_us| drain.stay_probability(now_us - pause_us, now_us)).product();
                assert!((share - expected).abs() < 1e-9, "{share} at {until_us} with pauses of {pause_us}");
            }
        }
    }
}
