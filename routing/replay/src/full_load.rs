//! Finds the highest rate that a fleet keeps up with, if prefixd chooses the engines.

use crate::policies::PREFIXD;
use crate::results::PolicyResult;
use crate::simulation::{Setup, simulate};

/// Longest mean time to the first token, as a share of the simulated time. If requests come 2% faster than they are served, the queue
/// grows so much that the mean is above it.
const MAX_WAIT: f64 = 0.01;
/// Accuracy of the result.
const ACCURACY: f64 = 0.01;
/// Highest result.
const MAX_RATE: f64 = 1e6;

/// Returns the highest number of requests per second that the engines keep up with.
pub fn highest_rate(setup: Setup<'_>) -> f64 {
    let keeps_up = |rate: f64| {
        let duration_s = setup.requests.len() as f64 / rate;
        PolicyResult::new("", setup, &simulate(setup, PREFIXD, rate)).mean_s <= MAX_WAIT * duration_s
    };
    let (mut low, mut high) = (0.0, setup.engines as f64);
    while keeps_up(high) && high < MAX_RATE {
        (low, high) = (high, 2.0 * high);
    }
    while high - low > ACCURACY * high {
        let middle = (low + high) / 2.0;
        if keeps_up(middle) {
            low = middle;
        } else {
            high = middle;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Request;
    use prefixd_simulator::model::{LLAMA_8B, Profile};

    #[test]
    fn finds_the_rate_at_which_engines_are_always_busy() {
        let request = |number: u64| Request {
            arrival_s: number as f64,
            tokens: 2_048,
            answer_tokens: 1,
            blocks: (4 * number..4 * number + 4).collect(),
            previous: None,
            ..Request::default()
        };
        let requests: Vec<Request> = (0..2_000).map(request).collect();
        let rate = highest_rate(Setup {
            requests: &requests,
            profile: Profile { block_tokens: 512, ..LLAMA_8B },
            engines: 2,
            prefill_engines: 0,
            seed: 1,
        });
        // Each prompt fills a step of 64.7 ms.
        let busy = 2.0 / 0.0647;
        assert!((0.97 * busy..1.03 * busy).contains(&rate), "{rate} instead of {busy}");
    }
}
