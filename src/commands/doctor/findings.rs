//! Reports the findings of the nodes. The doctor doesn't look for these problems itself.

use super::node_metrics::MetricsPage;
use super::report::Problem;
use prefixd_proto::finding::{Finding, Severity};
use prefixd_server::advice::summary::sentence;
use std::collections::BTreeMap;

/// The severities that fail the command, as they fail `prefixd ctl status`.
const OUTAGES: [Severity; 3] = [Severity::NotReady, Severity::WritesDown, Severity::Failing];
/// The severities that a lost quorum causes.
const WITHOUT_QUORUM: [Severity; 2] = [Severity::NotReady, Severity::WritesDown];

/// A finding, as the doctor prints it.
pub(super) struct NodeProblem {
    pub(super) problem: Problem,
    /// True if the command fails.
    pub(super) is_failing: bool,
    /// True if a lost quorum would explain the finding.
    pub(super) follows_from_quorum: bool,
}

/// Describes a finding in the status of a node.
pub(super) fn from_status(finding: &Finding) -> NodeProblem {
    let cure = format!("{} See {} in docs/findings.md.", sentence(&finding.fix), finding.code.name);
    let problem = Problem::new(&finding.problem, cure.trim_start());
    NodeProblem {
        problem,
        is_failing: OUTAGES.contains(&finding.severity),
        follows_from_quorum: WITHOUT_QUORUM.contains(&finding.severity),
    }
}

/// Describes the findings in the nodes' metrics, each code once. The metrics lack the details.
pub(super) fn from_metrics(pages: &[MetricsPage]) -> Vec<NodeProblem> {
    let mut by_code = BTreeMap::new();
    for page in pages {
        for sample in page.series("prefixd_findings") {
            let Some(code) = sample.label("code") else { continue };
            let has_severity = |severity: &Severity| sample.has_label("severity", severity.as_str());
            let is_failing = OUTAGES.iter().any(has_severity);
            let follows_from_quorum = WITHOUT_QUORUM.iter().any(has_severity);
            if is_failing || !by_code.contains_key(&code) {
                let what = format!("{} reports the finding {code}", page.address);
                let cure = "Run `prefixd ctl status` on that node for the details, or see docs/findings.md.";
                by_code
                    .insert(code, NodeProblem { problem: Problem::new(what, cure), is_failing, follows_from_quorum });
            }
        }
    }
    by_code.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_each_code_in_the_metrics_once_with_its_worst_severity() {
        let page = |address: &str, severity: &str| MetricsPage {
            address: address.into(),
            text: format!("prefixd_findings{{code=\"handshakes_failing\",severity=\"{severity}\"}} 1\n"),
        };
        let found = from_metrics(&[page("a", "degraded"), page("b", "failing"), page("c", "degraded")]);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].problem.what, "b reports the finding handshakes_failing");
        assert!(found[0].is_failing);
    }
}
