//! Problems that a node reports to operators. Programs decide by a finding's code and severity, never by its wording.
//!
//! Each crate that makes findings declares their codes in its `finding_codes.rs`. docs/findings.md lists all codes.

use crate::admin as wire;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;

/// The effect of a problem, from the mildest to the worst.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Everything works, but something must be fixed.
    Degraded,
    /// Lookups get no hints.
    NoHints,
    /// The node doesn't know the state of the cluster.
    NotReady,
    /// The cluster accepts no reports.
    WritesDown,
    /// The lookups or requests of clients fail.
    Failing,
}

impl Severity {
    /// Name in JSON and in metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Degraded => "degraded",
            Self::NoHints => "no_hints",
            Self::NotReady => "not_ready",
            Self::WritesDown => "writes_down",
            Self::Failing => "failing",
        }
    }
}

/// A kind of problem. Two codes are equal if their names are.
#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
pub struct Code {
    /// Stable identifier in snake case, for JSON and metric labels.
    #[serde(rename = "code")]
    pub name: Cow<'static, str>,
    /// Title for people, without a full stop. It is public even if the finding is private.
    pub headline: Cow<'static, str>,
}

impl Code {
    /// Declares a kind of problem.
    pub const fn new(name: &'static str, headline: &'static str) -> Self {
        Self { name: Cow::Borrowed(name), headline: Cow::Borrowed(headline) }
    }
}

impl PartialEq for Code {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

/// A current problem and its fix. Both texts begin in lower case and have no full stop; `Display` joins them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The effect of the problem.
    pub severity: Severity,
    /// The kind of problem.
    #[serde(flatten)]
    pub code: Code,
    /// What is wrong.
    pub problem: String,
    /// What the operator should do. As in the protobuf message and in JSON, it is always present but may be empty.
    pub fix: String,
    /// True if `problem` may name tenants, engines or files, so that callers without a token must not see it.
    pub is_private: bool,
    /// Names of the members that report the problem. It is empty in a cluster of one node, and for a problem that
    /// follows from the list of members.
    #[serde(default)]
    pub nodes: Vec<String>,
}

impl Finding {
    /// Creates a private finding.
    pub fn new(severity: Severity, code: Code, problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { severity, code, problem: problem.into(), fix: fix.into(), is_private: true, nodes: Vec::new() }
    }

    /// Allows callers without a token to see the problem.
    #[must_use]
    pub fn public(self) -> Self {
        Self { is_private: false, ..self }
    }

    /// Returns a suffix for the description, such as ` (reported by n1, n2)`. It is empty without `nodes`.
    pub fn reported_by(&self) -> String {
        if self.nodes.is_empty() { String::new() } else { format!(" (reported by {})", self.nodes.join(", ")) }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problem)?;
        if !self.fix.is_empty() {
            write!(f, "; {}", self.fix)?;
        }
        f.write_str(&self.reported_by())
    }
}

impl From<Finding> for wire::Finding {
    fn from(finding: Finding) -> Self {
        let severity = match finding.severity {
            Severity::Degraded => wire::Severity::Degraded,
            Severity::NoHints => wire::Severity::NoHints,
            Severity::NotReady => wire::Severity::NotReady,
            Severity::WritesDown => wire::Severity::WritesDown,
            Severity::Failing => wire::Severity::Failing,
        };
        Self {
            severity: severity.into(),
            code: finding.code.name.into_owned(),
            headline: finding.code.headline.into_owned(),
            problem: finding.problem,
            fix: finding.fix,
            is_private: finding.is_private,
        }
    }
}

impl From<wire::Finding> for Finding {
    /// A severity that this release doesn't know becomes [`Severity::Degraded`].
    fn from(finding: wire::Finding) -> Self {
        let severity = match finding.severity() {
            wire::Severity::Unspecified | wire::Severity::Degraded => Severity::Degraded,
            wire::Severity::NoHints => Severity::NoHints,
            wire::Severity::NotReady => Severity::NotReady,
            wire::Severity::WritesDown => Severity::WritesDown,
            wire::Severity::Failing => Severity::Failing,
        };
        Self {
            severity,
            code: Code { name: finding.code.into(), headline: finding.headline.into() },
            nodes: Vec::new(),
            problem: finding.problem,
            fix: finding.fix,
            is_private: finding.is_private,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protobuf_and_json_keep_every_field() {
        use Severity::{Degraded, Failing, NoHints, NotReady, WritesDown};
        for severity in [Degraded, NoHints, NotReady, WritesDown, Failing] {
            let sent = Finding::new(severity, Code::new("example", "An example"), "it is broken", "repair it");
            let received = Finding::from(wire::Finding::from(sent.clone()));
            let json = serde_json::to_value(received).unwrap();
            let expected = serde_json::json!({
                "severity": severity.as_str(), "code": "example", "headline": "An example",
                "problem": "it is broken", "fix": "repair it", "is_private": true, "nodes": [],
            });
            assert_eq!(json, expected);
            assert_eq!(serde_json::from_value::<Finding>(json).unwrap(), sent);
        }
    }
}
