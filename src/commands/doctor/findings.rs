//! Displays the findings of the nodes. The doctor doesn't look for these problems itself.

use super::report::{Outcome, Problem};
use prefixd_proto::finding::{Finding, Severity};
use prefixd_server::advice::summary::sentence;
use prefixd_server::finding_codes::{ALL_ENGINES_STOPPED, NO_ENGINES};

/// Converts a finding to the result of a check, which fails if lookups get no hints. It is no fault to have no engines.
pub(super) fn to_result(finding: &Finding) -> Result<Outcome, Problem> {
    let cure = format!("{} See {} in docs/findings.md.", sentence(&finding.fix), finding.code.name);
    let problem = Problem::new(format!("{}{}", finding.problem, finding.reported_by()), cure.trim_start());
    if finding.severity == Severity::Degraded || [NO_ENGINES, ALL_ENGINES_STOPPED].contains(&finding.code) {
        return Ok(Outcome::Warning(problem));
    }
    Err(problem)
}
