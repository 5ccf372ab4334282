//! Metrics about the policy file.

use crate::config::policy_file::Validity;
use crate::metrics::family::counters_by;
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
    /// Counts a newly read version of the file.
    pub fn record_file(&self, validity: Validity) {
        let counter = match validity {
            Validity::Valid => &self.valid,
            Validity::Invalid => &self.invalid,
        };
        counter.fetch_add(1, Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let results = [("good", &self.valid), ("bad", &self.invalid)];
        let help = "Versions of --policy-file that this node has read: good or bad";
        counters_by(encoder, "prefixd_policy_file_contents", help, "result", results)
    }
}
