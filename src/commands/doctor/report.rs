//! Results of the checks of `prefixd doctor`, and their output.

use crate::{print, table};
use prefixd_proto::finding::Severity;
use prefixd_server::advice::summary::StatusSummary;
use serde_json::json;
use std::process::ExitCode;

/// Something that is wrong, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) what: String,
    pub(crate) cure: String,
}

impl Problem {
    pub(crate) fn new(what: impl Into<String>, cure: impl Into<String>) -> Self {
        Self { what: what.into(), cure: cure.into() }
    }
}

/// Result of a check that found nothing that prevents hits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ok(String),
    /// Hits are possible, but fewer or later than they could be.
    Warning(Problem),
    /// The check was not possible, for this reason.
    Skipped(String),
}

/// A check has failed, so that the later ones are left out.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Failed;

/// Prints the results of the checks, as text when they are known, or as JSON at the end.
pub(crate) struct Report {
    prints_json: bool,
    checks: Vec<serde_json::Value>,
    /// Name of the first check that has failed.
    first_failed: Option<String>,
}

impl Report {
    pub(crate) fn text() -> Self {
        Self { prints_json: false, checks: Vec::new(), first_failed: None }
    }

    pub(crate) fn json() -> Self {
        Self { prints_json: true, ..Self::text() }
    }

    /// Adds the result of a check.
    pub(crate) fn add(&mut self, name: &str, result: Result<Outcome, Problem>) -> Result<(), Failed> {
        let (word, text, cure) = match &result {
            Ok(Outcome::Ok(text)) => ("ok", text, None),
            Ok(Outcome::Warning(problem)) => ("warning", &problem.what, Some(&problem.cure)),
            Ok(Outcome::Skipped(reason)) => ("skipped", reason, None),
            Err(problem) => ("failed", &problem.what, Some(&problem.cure)),
        };
        if self.prints_json {
            self.checks.push(json!({"name": name, "result": word, "text": text, "cure": cure}));
        } else {
            let word = match word {
                "failed" => "FAILED:",
                "skipped" => "skipped because",
                "warning" => "warning:",
                word => word,
            };
            print::line(&format!("{name:9}  {word} {}", table::escape(text)));
            if let Some(cure) = cure {
                print::line(&format!("{:9}  {}", "", table::escape(cure)));
            }
        }
        if result.is_err() {
            self.first_failed.get_or_insert_with(|| name.to_owned());
            return Err(Failed);
        }
        Ok(())
    }

    /// Like [`Self::add`], for a check that is only worth mentioning if it was possible.
    pub(crate) fn add_unless_skipped(&mut self, name: &str, result: Result<Outcome, Problem>) -> Result<(), Failed> {
        if matches!(result, Ok(Outcome::Skipped(_))) {
            return Ok(());
        }
        self.add(name, result)
    }

    /// Prints the verdict, or the whole report as JSON, and returns the exit code.
    pub(crate) fn finish(self, result: Result<(), Failed>, status: Option<&StatusSummary>) -> ExitCode {
        // The status describes the nodes, which can work although a check has failed.
        let explains_failure = status.is_some_and(|status| status.severity() > Some(Severity::Degraded));
        let verdict = match &self.first_failed {
            Some(check) if !explains_failure => Some(format!("FAILING: see the check of the {check}")),
            _ => status.map(StatusSummary::to_string),
        };
        if self.prints_json {
            print::line(&print::pretty_json(&json!({
                "hits_possible": result.is_ok(),
                "verdict": verdict,
                "findings": status.map(StatusSummary::findings),
                "checks": self.checks,
            })));
        } else if let Some(verdict) = verdict.filter(|_| status.is_some()) {
            print::line(&format!("{:9}  {}", "verdict", table::escape(&verdict)));
        }
        if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}
