//! The findings in the status of a node.

use prefixd_proto::admin::StatusResponse;
use prefixd_proto::finding::Finding;

/// True if the node has a finding with this code.
pub fn has_finding(status: &StatusResponse, code: &str) -> bool {
    status.findings.iter().any(|finding| finding.code == code)
}

/// The node's findings as text, one on each line.
pub fn findings_text(status: &StatusResponse) -> String {
    let lines: Vec<String> = status.findings.iter().map(|finding| Finding::from(finding.clone()).to_string()).collect();
    lines.join("\n")
}
