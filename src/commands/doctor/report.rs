//! Results of the checks, and their output.

use crate::{print, table};
use prefixd_server::advice::summary::StatusSummary;
use serde_json::json;
use std::process::ExitCode;

/// Something that is wrong, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) what: String,
    pub(super) cure: String,
}

impl Problem {
    pub(super) fn new(what: impl Into<String>, cure: impl Into<String>) -> Self {
        Self { what: what.into(), cure: cure.into() }
    }
}

/// Result of a check that found nothing that prevents hits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Ok(String),
    /// Hits are possible, but fewer or later than they could be.
    Warning(Problem),
    /// The check was not possible, for this reason.
    Skipped(String),
}

/// A check has failed, so that the later ones are left out.
#[derive(Debug)]
pub(super) struct Failed;

/// Prints the results of the checks, as text when they are known, or as JSON at the end.
pub(super) struct Report {
    prints_json: bool,
    checks: Vec<serde_json::Value>,
}

impl Report {
    pub(super) fn new(prints_json: bool) -> Self {
        Self { prints_json, checks: Vec::new() }
    }

    /// Adds the result of a check.
    pub(super) fn add(&mut self, name: &str, result: Result<Outcome, Problem>) -> Result<(), Failed> {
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
        result.map(drop).map_err(|_| Failed)
    }

    /// Like [`Self::add`], for a check that is only worth mentioning if it was possible.
    pub(super) fn add_unless_skipped(&mut self, name: &str, result: Result<Outcome, Problem>) -> Result<(), Failed> {
        if matches!(result, Ok(Outcome::Skipped(_))) {
            return Ok(());
        }
        self.add(name, result)
    }

    /// Prints what is left, and returns the exit code.
    pub(super) fn finish(self, result: Result<(), Failed>, verdict: Option<&StatusSummary>) -> ExitCode {
        if self.prints_json {
            print::line(&print::pretty_json(&json!({
                "hits_possible": result.is_ok(),
                "verdict": verdict.map(StatusSummary::to_string),
                "findings": verdict.map(StatusSummary::findings),
                "checks": self.checks,
            })));
        } else if let Some(verdict) = verdict {
            // The verdict describes the nodes, which can be healthy although a check has failed.
            let contradicts_checks = result.is_err() && verdict.severity().is_none();
            if !contradicts_checks {
                print::line(&format!("{:9}  {}", "verdict", table::escape(&verdict.to_string())));
            }
        }
        if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}
