//! The findings of the node's status as a metric, so that alerts agree with the status.

use crate::metrics::family::gauges;
use prefixd_proto::finding::Finding;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::BTreeMap;
use std::fmt;

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, findings: &[Finding]) -> fmt::Result {
    let mut counts = BTreeMap::new();
    for finding in findings {
        let labels = [("code", &*finding.code.name), ("severity", finding.severity.as_str())];
        *counts.entry(labels).or_insert(0.0) += 1.0;
    }
    gauges(encoder, "prefixd_findings", "Current findings of this node", counts)
}
