//! Metrics about the policy file.

use crate::metrics::family::counters;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counters of the policy file.
#[derive(Debug, Default)]
pub struct PolicyCounters {
    valid: AtomicU64,
    invalid: AtomicU64,
}

impl PolicyCounters {
    /// Counts a new content of the file.
    pub fn record_file(&self, is_valid: bool) {
        let counter = if is_valid { &self.valid } else { &self.invalid };
        counter.fetch_add(1, Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        counters(
            encoder,
            "prefixd_policy_file_contents",
            "New contents of the policy file by result",
            [("good", &self.valid), ("bad", &self.invalid)].map(|(result, n)| ([("result", result)], n.load(Relaxed))),
        )
    }
}
