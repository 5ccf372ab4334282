//! Whether two engines turn a request into the same token ids. One model name doesn't prove that: an update can change
//! the template or the tokenizer of one engine after the other.

use std::time::{Duration, Instant};

/// Least time between two samples of an engine.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which a sample is believed.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(600);

/// How one process of an engine has rendered the fixed sample chats.
#[derive(Debug, Default)]
pub(crate) struct Rendering {
    /// Version of the engine at the last sample; empty if it is unknown.
    pub(crate) version: String,
    asked_at: Option<Instant>,
    sample: Option<(u64, Instant)>,
}

impl Rendering {
    /// Returns true if a sample is due, which the caller must then take.
    pub(crate) fn start_sample(&mut self) -> bool {
        let is_due = self.asked_at.is_none_or(|at| at.elapsed() >= SAMPLE_INTERVAL);
        if is_due {
            self.asked_at = Some(Instant::now());
        }
        is_due
    }

    /// Records the hash of a sample; `None` if the engine gave none.
    pub(crate) fn record_sample(&mut self, hash: Option<u64>) {
        self.sample = hash.zip(self.asked_at);
    }

    /// A hash that is equal for engines that render alike; `None` if it isn't known.
    pub(crate) fn hash(&self) -> Option<u64> {
        let (hash, at) = self.sample?;
        (at.elapsed() < SAMPLE_LIFETIME).then_some(hash)
    }
}
